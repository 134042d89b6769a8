"""Have PostgreSQL plan each lookup of a job's prerequisites or dependents as an index scan for one row.

A large group gives one job most of the table's rows. With the true statistics, the planner would expect that of every
job, and read the whole table for each step of a workflow.
"""

from django.db import migrations

from django_pgqueue.migrations._operations import PostgresSQL

# The option takes effect with the next ANALYZE. Analyzing a new table would make the planner expect it to stay empty.
ALTER_COLUMNS = """
    ALTER TABLE django_pgqueue_prerequisite ALTER job_id {0}, ALTER depends_on_id {0};
    DO $$ BEGIN
        IF EXISTS (SELECT FROM django_pgqueue_prerequisite) THEN ANALYZE django_pgqueue_prerequisite; END IF;
    END $$
"""


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0010_reset_next_run")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        PostgresSQL(
            ALTER_COLUMNS.format("SET (n_distinct = -1)"), ALTER_COLUMNS.format("RESET (n_distinct)")
        ),
    ]
