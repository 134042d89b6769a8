"""Index the unfinished jobs of ordered limits."""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL
from django_pgqueue.models.querysets import Negated


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("django_pgqueue", "0005_schedule_versions")]

    operations = [
        # An interrupted run leaves an invalid index behind.
        PostgresSQL("DROP INDEX CONCURRENTLY IF EXISTS pgqueue_job_ordered", ""),
        AddIndexConcurrently(
            model_name="job",
            index=models.Index(
                models.F("limit_key"),
                Negated("id"),
                condition=models.Q(
                    ("awaits_prerequisites", None),
                    ("limit_concurrency", 0),
                    ("state__in", ("scheduled", "blocked", "ready", "running")),
                ),
                name="pgqueue_job_ordered",
            ),
        ),
    ]
