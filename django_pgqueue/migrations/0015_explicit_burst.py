"""Record whether an operator has typed a limit's burst."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0014_restored_attempts_and_max_delay")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="limitstate",
            name="is_burst_explicit",
            field=models.BooleanField(editable=False, null=True),
        ),
    ]
