"""Record until when a task may still return its result, and allow a failure after a job's completion."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0008_order_turn_and_workflow_indexes")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="job",
            name="result_pending_until",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="result pending until"
            ),
        ),
        migrations.AlterField(
            model_name="failure",
            name="kind",
            field=models.CharField(
                choices=[
                    ("error", "error"),
                    ("lease_expired", "lease expired"),
                    ("timeout", "timeout"),
                    ("crashed", "crashed"),
                    ("interrupted", "interrupted"),
                    ("cancelled", "cancelled"),
                    ("prerequisite", "prerequisite"),
                    ("after_completion", "error after completion"),
                ],
                max_length=20,
                verbose_name="kind",
            ),
        ),
    ]
