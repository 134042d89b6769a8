"""Record the time zone of each next run that was computed before schedules had a column for it."""

from django.db import migrations

from django_pgqueue.conf import get_default_zone
from django_pgqueue.migrations._operations import PostgresSQL

RECORD_ZONES = """
    UPDATE django_pgqueue_schedule SET next_run_zone = COALESCE(NULLIF(time_zone, ''), %s)
    WHERE next_run_zone = '' AND next_run_at IS NOT NULL
"""


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0015_explicit_burst")]

    operations = [PostgresSQL([(RECORD_ZONES, [str(get_default_zone() or "UTC")])], "")]
