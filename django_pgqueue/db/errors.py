"""Classify database errors and recover from them in the queue's own transactions.

`retry_conflicts()` retries a transaction a limited number of times. `in_parts()` splits a failed batch to
isolate the rows that caused the error, for example through a project's trigger.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

import psycopg
from django.db import DatabaseError
from django.db.utils import Error, InterfaceError, NotSupportedError, OperationalError

from ..log import log_extra, logger, escape_unprintable
from .driver import is_stale_statement_error

T = TypeVar("T")

# Connection exception, invalid transaction state (read-only), invalid authorization, transaction rollback (a conflict),
# insufficient resources, operator intervention, system error.
_OUTAGE_CLASSES = frozenset({"08", "25", "28", "40", "53", "57", "58"})
LOCK_NOT_AVAILABLE = "55P03"
# serialization_failure and deadlock_detected: PostgreSQL rolled the transaction back, so nothing of it happened.
_CONFLICTS = frozenset({"40001", "40P01"})


def sqlstate(error: BaseException) -> str | None:
    """Return the SQLSTATE of a database error, None if the server sent none (a lost connection)."""
    cause = error.__cause__
    # A state that psycopg has no class for, as a trigger may raise, is in the server's reply alone.
    return getattr(cause, "sqlstate", None) or getattr(getattr(cause, "diag", None), "sqlstate", None)


def is_conflict(error: BaseException) -> bool:
    """Return whether PostgreSQL rolled the transaction back because it conflicted with another one.

    This includes a prepared statement that a concurrent schema change has invalidated.
    """
    # Reading attributes of a job's exception may raise.
    if not issubclass(type(error), Error | psycopg.Error):
        return False
    return (sqlstate(error) or getattr(error, "sqlstate", None)) in _CONFLICTS or is_stale_statement_error(error)


MAX_LINE_CHARS = 300


def first_line(error: BaseException) -> str:
    """Return the first line of an exception's message, escaped for the log. Never raises."""
    try:
        return escape_unprintable(str(error).strip().partition("\n")[0][:MAX_LINE_CHARS])
    except BaseException:  # A job's exception can define any __str__().
        return "<could not be rendered>"


def is_connect_failure(error: BaseException) -> bool:
    """Return whether a connection could not be opened: the pool or server is full, or the server is unavailable.

    This checks the driver's message, because a refused connection has no SQLSTATE and server messages are translated.
    """
    # Unlike isinstance(), this runs none of the exception's code.
    if not issubclass(type(error), OperationalError):
        return False
    cause = error.__cause__
    return (
        isinstance(cause, psycopg.errors.ConnectionTimeout)
        or type(cause).__module__.startswith("psycopg_pool")
        or str(cause).startswith(("connection failed", "connection is bad"))
    )


def is_outage(error: BaseException) -> bool:
    """Whether the server is away, or refuses every write for now (read-only, out of space, a conflict).

    That is worth another try, and says nothing about the values or the rows. Any other refusal is about them: Django's
    name for it does not tell, for it calls what a trigger raises by the same one as a lost connection.
    """
    state = sqlstate(error)
    if state is None:
        return isinstance(error, OperationalError | InterfaceError)
    return state[:2] in _OUTAGE_CLASSES or state == LOCK_NOT_AVAILABLE


def is_unavailable(error: BaseException) -> bool:
    """Return whether the connection was lost or refused, or the server is read-only.

    Unlike `is_outage()`, this excludes errors that a new connection cannot fix, such as lock and statement timeouts.
    """
    state = sqlstate(error)
    if state is None:
        return isinstance(error, OperationalError | InterfaceError)
    # Connection exceptions, sessions terminated by the server, and read_only_sql_transaction.
    return state.startswith(("08", "57P", "25006"))


def is_lock_timeout(error: BaseException) -> bool:
    """Whether a statement gave up on a lock of somebody else's instead of waiting for it."""
    return sqlstate(error) == LOCK_NOT_AVAILABLE


MAX_CONFLICT_ATTEMPTS = 6


def retry_conflicts(work: Callable[[], T]) -> T:
    """Run `work`, one whole transaction of the queue's own, again after a conflict: see `is_conflict`.

    At most CONFLICT_TRIES runs, with jitter between. Only for work without effects outside the database.
    """
    for attempt in range(MAX_CONFLICT_ATTEMPTS):
        try:
            return work()
        except (OperationalError, NotSupportedError) as error:
            if not is_conflict(error) or attempt == MAX_CONFLICT_ATTEMPTS - 1:
                raise
            threading.Event().wait(random.uniform(0.005, 0.02) * 2**attempt)
    raise AssertionError("unreachable")


def bisect_on_error(
    work: Callable[[Sequence[T]], object],
    items: Sequence[T],
    on_error: Callable[[T, DatabaseError], object],
    *,
    split_on: Callable[[DatabaseError], bool] = lambda error: not is_outage(error),
) -> None:
    """Process a batch, and bisect it after a database error to isolate the items that fail.

    Args:
        work: Processes some of the items. Each call must be a separate transaction.
        items: The batch.
        refused: Called with each item that fails on its own, and its error.
        split_on: Returns whether an error may be caused by individual items. Defaults to every error
            except outages, conflicts and lock timeouts.

    Raises:
        DatabaseError: If `split_on` returns false for the error.
    """
    if not items:
        return
    try:
        work(items)
    except DatabaseError as error:
        if not split_on(error):
            raise
        if len(items) == 1:
            on_error(items[0], error)
            return
        middle = len(items) // 2
        bisect_on_error(work, items[:middle], on_error, split_on=split_on)
        bisect_on_error(work, items[middle:], on_error, split_on=split_on)


# A row's id, or the key of a lease, which begins with it.
RowKey = TypeVar("RowKey", int, tuple[int, int, int])
INITIAL_BACKOFF_SECONDS = 5.0
MAX_BACKOFF_SECONDS = 600.0
MAX_TRACKED_ROWS = 1000


class RowErrorBackoff(Generic[RowKey]):
    """Rows that the database has refused to change: each is logged once, and passed over for a while, ever longer.

    `what` is what could not be done, with a place for the row's id; `pause` the first while, in seconds. Used by one
    thread.
    """

    def __init__(self, message: str, *, delay: float = INITIAL_BACKOFF_SECONDS) -> None:
        self._message = message
        self._initial_delay = delay
        self._delays: dict[RowKey, tuple[float, float]] = {}  # until when, and how long that is; oldest first

    def __len__(self) -> int:
        return len(self._delays)

    def record_error(self, key: RowKey, error: BaseException) -> None:
        """Pass this one over from now on."""
        previous = self._delays.pop(key, None)
        if previous is None:
            job_id = key if isinstance(key, int) else key[0]
            logger.error(
                f"{self._message}: the database refuses it (%s). The others go on, and it is tried again now and then",
                job_id,
                first_line(error),
                extra={**log_extra("row_update_failed"), "job_id": job_id},
            )
        delay = (
            max(min(previous[1] * 2, MAX_BACKOFF_SECONDS), self._initial_delay) if previous else self._initial_delay
        )
        self._delays[key] = (time.monotonic() + delay, delay)
        if len(self._delays) > MAX_TRACKED_ROWS:
            del self._delays[next(iter(self._delays))]

    def get_skipped_rows(self) -> list[RowKey]:
        """Return those whose time has not come."""
        if not self._delays:
            return []
        now = time.monotonic()
        return [key for key, (until, _) in self._delays.items() if until > now]
