"""Make the queue's SQL follow Python's clock while a test mocks it with freezegun or time-machine.

The queue reads the time from PostgreSQL, which those libraries cannot mock. A job's due time is computed when the job
is enqueued, before any test helper is called, so importing this module adds an execute wrapper to every connection.
The wrapper changes nothing unless the clock is mocked. Only the test helpers import this module.
"""

import datetime
import re
import sys
from collections.abc import Callable
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

# A call of the database's clock. The group matches if the call sets or checks a lease. Leases stay on the real clock,
# so that a task that moves the clock keeps its job.
_CLOCK_CALL = re.compile(r'(lease_until"? [-=<>] \(?)?(?:statement|clock)_timestamp\(\)', re.IGNORECASE)
# An INSERT of a job without a delay. It leaves `run_after` to the column's default, which is the real time.
_INSERT_WITHOUT_DUE_TIME = re.compile(
    r"(INSERT INTO django_pgqueue_job \()(?![^)]*run_after)([^)]*\) VALUES \()"
)
# A migration must not store the mocked time as a column's default.
_NEEDS_REAL_TIME = re.compile(r"\s*(?:CREATE|ALTER) ", re.IGNORECASE)


def get_mocked_time() -> datetime.datetime | None:
    """Return the current time in UTC if freezegun or time-machine is mocking the clock, otherwise None."""
    escape_hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    is_travelling = escape_hatch is not None and escape_hatch.is_travelling()
    if is_travelling or datetime.datetime.__module__.startswith("freezegun"):
        return datetime.datetime.now(datetime.UTC)
    return None


def _execute_at_mocked_time(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
) -> Any:
    is_queue_query = isinstance(sql, str) and "django_pgqueue" in sql and not _NEEDS_REAL_TIME.match(sql)
    if is_queue_query and (now := get_mocked_time()):
        timestamp = f"('{now.isoformat()}'::timestamptz)"
        sql = _INSERT_WITHOUT_DUE_TIME.sub(rf"\1run_after, \2{timestamp}, ", sql)
        sql = _CLOCK_CALL.sub(lambda call: call[0] if call[1] else timestamp, sql)
    return execute(sql, params, many, context)


vars(_execute_at_mocked_time)["is_needed"] = get_mocked_time  # See `db.prepared`.


def follow_mocked_time(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    """Make the queue's queries on `connection` use the mocked time whenever a test mocks the clock."""
    if connection.vendor == "postgresql" and _execute_at_mocked_time not in connection.execute_wrappers:
        # Insert it first, because an open `execute_wrapper()` block removes the last wrapper when it exits.
        connection.execute_wrappers.insert(0, _execute_at_mocked_time)


connection_created.connect(follow_mocked_time)
for _connection in connections.all(initialized_only=True):
    follow_mocked_time(_connection)
