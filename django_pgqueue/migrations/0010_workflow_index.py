"""Index the jobs of each workflow."""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("django_pgqueue", "0009_workflow_id")]

    operations = [
        # An interrupted run leaves an invalid index behind.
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
