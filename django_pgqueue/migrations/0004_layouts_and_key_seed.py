"""Record the order and the key types of the dictionaries in results, and a seed for each schedule's keys."""

from django.db import migrations, models

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0003_worker_unknown_tasks")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        # The tables are locked in the order in which workers use them.
        # A column that is added with a random default rewrites its table, so the default follows.
        migrations.AddField(
            model_name="schedule",
            name="key_seed",
            field=models.UUIDField(
                blank=True, editable=False, null=True, serialize=False, verbose_name="key seed"
            ),
        ),
        migrations.AlterField(
            model_name="schedule",
            name="key_seed",
            field=models.UUIDField(
                blank=True,
                db_default=models.Func(function="gen_random_uuid"),
                editable=False,
                null=True,
                serialize=False,
                verbose_name="key seed",
            ),
        ),
        PostgresSQL("UPDATE django_pgqueue_schedule SET key_seed = DEFAULT", ""),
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
