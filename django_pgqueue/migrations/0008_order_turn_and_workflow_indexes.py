"""Index the line of each ordered key, the ready jobs that take turns, and the jobs of each workflow."""

from django.db import migrations, models
from django.db.models.lookups import IsNull

from django_pgqueue.migrations._operations import AddIndexOnline
from django_pgqueue.models.querysets import Negated


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("django_pgqueue", "0007_workflow_id")]

    operations = [
        AddIndexOnline(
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
        AddIndexOnline(
            model_name="job",
            index=models.Index(
                condition=models.Q(IsNull(models.Case(models.When(state="ready", then="limit_key")), False)),
                fields=["task", "queue", "priority", "run_after", "id"],
                name="pgqueue_job_turns",
            ),
        ),
        AddIndexOnline(
            model_name="job",
            index=models.Index(
                condition=models.Q(("workflow_id__isnull", False)),
                fields=["workflow_id"],
                name="pgqueue_job_workflow",
            ),
        ),
    ]
