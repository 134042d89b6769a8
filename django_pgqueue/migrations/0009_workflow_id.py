"""Record the workflow that a job belongs to."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0008_limit_turns")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="job",
            name="workflow_id",
            field=models.BigIntegerField(blank=True, editable=False, null=True, verbose_name="workflow id"),
        ),
    ]
