"""Record a job's own maximum of attempts, and when a debounced job was first enqueued."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0013_answers")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            "job", "declared_max_attempts", models.IntegerField(blank=True, editable=False, null=True)
        ),
        migrations.AddField(
            "job", "first_enqueued_at", models.DateTimeField(blank=True, editable=False, null=True)
        ),
    ]
