"""Discard a schedule's next run time when its timing changes, even through `QuerySet.update()`, an upsert or SQL."""

from django.db import migrations

from django_pgqueue.migrations._operations import PostgresSQL

# A statement that sets the time itself keeps it. So does a worker that enables a schedule again after a deploy has
# disabled it, because it decides itself whether an occurrence is still due.
CREATE_TRIGGER = """
    CREATE OR REPLACE FUNCTION django_pgqueue_reset_next_run() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN NEW.next_run_at := NULL; RETURN NEW; END $$;
    CREATE TRIGGER pgqueue_reset_next_run BEFORE UPDATE OF rule, time_zone, enabled ON django_pgqueue_schedule
    FOR EACH ROW WHEN (NEW.next_run_at = OLD.next_run_at AND (
        (NEW.rule, NEW.time_zone) <> (OLD.rule, OLD.time_zone)
        OR (NEW.enabled AND NOT OLD.enabled AND NOT OLD.disabled_by_sync)))
    EXECUTE FUNCTION django_pgqueue_reset_next_run()
"""


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0009_pending_results")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        PostgresSQL(CREATE_TRIGGER, "DROP FUNCTION django_pgqueue_reset_next_run() CASCADE"),
    ]
