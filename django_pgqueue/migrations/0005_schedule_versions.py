"""Record the time zone of each schedule's next run, and which versions of the schedules are stored and declared."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0004_layouts_and_key_seed")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="schedule",
            name="next_run_zone",
            field=models.TextField(
                blank=True, db_default="", default="", editable=False, verbose_name="time zone"
            ),
        ),
        migrations.AddField(
            model_name="schedule",
            name="last_sync",
            field=models.JSONField(blank=True, editable=False, null=True, verbose_name="last sync"),
        ),
        migrations.AddField(
            model_name="worker",
            name="schedules",
            field=models.JSONField(blank=True, editable=False, null=True, verbose_name="schedules"),
        ),
    ]
