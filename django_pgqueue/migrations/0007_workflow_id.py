"""Record the workflow that a job belongs to.

Workers lock jobs and limits in either order, so one transaction that altered both tables could deadlock with them.
"""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0006_limit_pauses")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="job",
            name="workflow_id",
            field=models.BigIntegerField(blank=True, editable=False, null=True, verbose_name="workflow id"),
        ),
    ]
