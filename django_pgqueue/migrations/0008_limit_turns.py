"""Index the ready jobs that have a limit, in the order in which they take turns."""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models
from django.db.models.lookups import IsNull

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("django_pgqueue", "0007_limit_pauses")]

    operations = [
        # An interrupted run leaves an invalid index behind.
        PostgresSQL("DROP INDEX CONCURRENTLY IF EXISTS pgqueue_job_turns", ""),
        AddIndexConcurrently(
            model_name="job",
            index=models.Index(
                condition=models.Q(IsNull(models.Case(models.When(state="ready", then="limit_key")), False)),
                fields=["task", "queue", "priority", "run_after", "id"],
                name="pgqueue_job_turns",
            ),
        ),
    ]
