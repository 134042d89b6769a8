"""Fast cleanup of the tables that tests write to."""

from django.db import IntegrityError
from django.db.backends.base.base import BaseDatabaseWrapper

# Ordered so that deleting does not violate foreign keys.
TABLES = (
    "shop_rendering",
    "shop_receipt",
    "shop_order",
    "shop_productimport",
    "shop_product",
    "django_pgqueue_answer",
    "django_pgqueue_rejection",
    "django_pgqueue_revocation",
    "django_pgqueue_event",
    "django_pgqueue_failure",
    "django_pgqueue_effect",
    "django_pgqueue_worker",
    "django_pgqueue_job",
    "django_pgqueue_prerequisite",
    "django_pgqueue_schedulerun",
    "django_pgqueue_schedule",
    "django_pgqueue_limitstate",
    "django_pgqueue_queue",
    "django_pgqueue_jobstats",
    "django_admin_log",
    "django_session",
    "auth_user_user_permissions",
    "auth_user_groups",
    "auth_group_permissions",
    "auth_group",
    "auth_user",
)

# Dead rows are not vacuumed between tests and would slow later scans, so larger tables are truncated.
_LARGE_BYTES = 1024 * 1024


def empty_tables(connection: BaseDatabaseWrapper) -> None:
    """Delete all rows from the test tables, using TRUNCATE if any table has grown large."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT relname, pg_relation_size(oid) > %s FROM pg_class"
            " WHERE relname = ANY (%s) AND relkind = 'r' AND pg_table_is_visible(oid)",
            [_LARGE_BYTES, list(TABLES)],
        )
        found = dict(cursor.fetchall())
        tables = [table for table in TABLES if table in found]
        if any(found.values()):
            cursor.execute(f"TRUNCATE {', '.join(tables)}")
        elif tables:
            delete = "; ".join(f"DELETE FROM {table}" for table in tables)
            try:
                cursor.execute(delete)
            except IntegrityError:
                # A killed worker's last commit has added a row to a table that was just emptied.
                cursor.execute(delete)
