"""Index the line of each ordered key, the ready jobs that take turns, and the jobs of each workflow."""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models
from django.db.models.lookups import IsNull

from django_pgqueue.migrations._operations import PostgresSQL
from django_pgqueue.models.querysets import Negated


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("django_pgqueue", "0007_workflow_id")]

    # An interrupted run leaves indexes behind, of which the last is invalid.
    operations = [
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
        PostgresSQL("DROP INDEX CONCURRENTLY IF EXISTS pgqueue_job_turns", ""),
        AddIndexConcurrently(
            model_name="job",
            index=models.Index(
                condition=models.Q(IsNull(models.Case(models.When(state="ready", then="limit_key")), False)),
                fields=["task", "queue", "priority", "run_after", "id"],
                name="pgqueue_job_turns",
            ),
        ),
        PostgresSQL("DROP INDEX CONCURRENTLY IF EXISTS pgqueue_job_workflow", ""),
        AddIndexConcurrently(
            model_name="job",
            index=models.Index(
                condition=models.Q(("workflow_id__isnull", False)),
                fields=["workflow_id"],
                name="pgqueue_job_workflow",
            ),
        ),
    ]
