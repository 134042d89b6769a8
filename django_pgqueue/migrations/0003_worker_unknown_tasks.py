"""Record the tasks that each worker cannot import."""

from django.db import migrations, models

import django_pgqueue.models.fields
from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0002_stalled_workers")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="worker",
            name="unknown_tasks",
            field=django_pgqueue.models.fields.TextArrayField(
                blank=True, db_default=models.Value("{}"), default=list, verbose_name="unknown tasks"
            ),
        ),
    ]
