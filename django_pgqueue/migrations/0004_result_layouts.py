"""Record the order and the key types of the dictionaries in results."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0003_worker_unknown_tasks")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="job",
            name="result_layout",
            field=models.TextField(blank=True, editable=False, null=True, verbose_name="result layout"),
        ),
        migrations.AddField(
            model_name="effect",
            name="result_layout",
            field=models.TextField(blank=True, editable=False, null=True, verbose_name="result layout"),
        ),
    ]
