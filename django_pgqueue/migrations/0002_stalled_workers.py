"""Record each worker's leases, by which other workers can tell that it has stalled."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0001_initial")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.AddField(
            model_name="worker",
            name="lease",
            field=models.DurationField(blank=True, null=True, verbose_name="lease"),
        ),
        migrations.AddField(
            model_name="worker",
            name="max_silence",
            field=models.DurationField(blank=True, null=True, verbose_name="maximum silence"),
        ),
        migrations.AlterField(
            model_name="event",
            name="kind",
            field=models.CharField(
                choices=[
                    ("released", "released"),
                    ("snoozed", "snoozed"),
                    ("conflict", "conflict"),
                    ("unknown_task", "no matching task"),
                    ("retried", "retried"),
                    ("run_now", "run now"),
                    ("cancel_requested", "cancellation requested"),
                    ("rescheduled", "rescheduled"),
                    ("changed", "changed"),
                    ("replaced", "replaced"),
                    ("lease_revoked", "lease revoked"),
                    ("rolled_back", "rolled back"),
                    ("expired", "expired"),
                    ("enqueued", "enqueued by hand"),
                ],
                max_length=20,
                verbose_name="kind",
            ),
        ),
    ]
