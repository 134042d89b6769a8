"""Record until when a job has paused its limit."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0005_schedule_versions")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="limitstate",
            name="paused_until",
            field=models.DateTimeField(blank=True, editable=False, null=True, verbose_name="paused until"),
        ),
        migrations.AddField(
            model_name="limitstate",
            name="paused_by_job_id",
            field=models.BigIntegerField(blank=True, editable=False, null=True, verbose_name="paused by job"),
        ),
    ]
