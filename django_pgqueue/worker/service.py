"""Building blocks for the worker's threads.

`Service` is a thread with its own database connection, which it replaces after a failure. `Wakeup` is an
event that a thread can wait for together with a socket. `Outage` tracks and logs a period in which the
database is unavailable.
"""

from __future__ import annotations

import math
import os
import select
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

import psycopg
from django.db import DatabaseError, InterfaceError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from .. import constants
from ..db.connections import adopt, close_all, discard, keep_statements, server_process
from ..db.errors import first_line, is_outage
from ..db.sessions import cut, end_predecessor, guard, guard_transactions, guards
from ..log import about, logger

# A statement of the worker that takes longer than this is stuck: no statement of it comes near.
STUCK_SECONDS = 20.0
# One that takes longer than this was held up, by a lock or a server that stood still, as those of others may have been.
SLOW_ATTEMPT_SECONDS = 1.0
RETRY_SECONDS = 0.2
LOGGED_FAILURES = (1, 10, 100, 1000)
# For statements outside a transaction too, with which psycopg's isolation level has nothing to do.
ISOLATION = {"default_transaction_isolation": "read committed"}
# How rarely a failure is logged that the next attempt mends, if it comes again and again.
TRANSIENT_ERROR_LOG_SECONDS = 3600.0


class ServiceThread:
    """One thread: its session, its waits, its failures and its end.

    `name` is the session's `application_name`, `lease` what its guards are derived from; without `using` the thread
    opens no session of its own. With `keeps` the server keeps its statements. `opens_within` is in how many seconds it
    must be open; None is what holds for every session.
    """

    def __init__(
        self,
        role: str,
        *,
        name: str = "",
        using: str = "",
        lease: timedelta = constants.LEASE.default,
        use_prepared_statements: bool = False,
        connect_timeout: int | None = None,
    ) -> None:
        self.role = role
        self._name = name
        self._using = using
        self._lease = lease
        self._use_prepared_statements = use_prepared_statements
        self._connect_timeout = connect_timeout
        self._pid: int | None = None  # the server process of the last session that was opened
        self.is_direct = True  # whether that is the server's own session, and not a pooler's
        self.wakeup = WakeupEvent()  # ends a wait; set by any thread
        self.stopping = False  # written by whoever stops it, read by the thread
        self.failures = 0  # in a row; written by the thread
        self.was_slow = False  # the last attempt; the thread's own
        self._warned_at = -math.inf
        self._unlogged_failures = 0  # failures since the last warning
        # Written by the thread, read by the worker's watch.
        self.busy_since: float | None = None
        self.last_attempt_at = time.monotonic()  # the end of its last attempt, however that went
        self.has_succeeded = False  # whether any attempt has succeeded
        self.connection: BaseDatabaseWrapper | None = None
        self.thread: threading.Thread | None = None

    def start(self, target: Callable[[], None]) -> None:
        """Run `body` on the thread."""
        self.last_attempt_at = time.monotonic()
        self.thread = threading.Thread(target=target, name=f"pgqueue-{self.role}", daemon=True)
        self.thread.start()

    def stop(self) -> None:
        """Let the thread end after what it is at."""
        self.stopping = True
        self.wakeup.set()

    @contextmanager
    def connection_scope(self) -> Iterator[None]:
        """Give the current thread its session, and close all that it has opened at the end."""
        if self._using:
            self.connection = adopt(self._using, name=self._name, opens_within=self._connect_timeout)
        try:
            yield
        finally:
            close_all()

    def wait(self, seconds: float) -> bool:
        """Wait until woken, at most `seconds`; return whether somebody has."""
        woken = self.wakeup.wait(seconds)
        self.wakeup.clear()
        return woken

    def attempt(self, work: Callable[[], object]) -> Exception | None:
        """Do `work` on the session; return the error if the database failed it, with a fresh session for the next."""
        self.busy_since = started_at = time.monotonic()
        try:
            self._ensure_connection()
            work()
        except (DatabaseError, InterfaceError, psycopg.Error) as error:
            self.failures += 1
            discard(self._using)
            self.connection = connections[self._using]
            return error
        finally:
            self.busy_since = None
            self.last_attempt_at = time.monotonic()
            self.was_slow = self.last_attempt_at - started_at > SLOW_ATTEMPT_SECONDS
        self.failures, self.has_succeeded = 0, True
        return None

    def _ensure_connection(self) -> None:
        """Open the session if there is none, guarded, once the one before it has surely ended."""
        connection = connections[self._using]
        if connection.connection is not None:
            return
        connection.ensure_connection()
        with connection.wrap_database_errors:
            self.is_direct = guard(connection, {**guards(self._lease), **ISOLATION})
            if self.is_direct:
                guard_transactions(connection, self._lease)
                if self._pid is not None:
                    end_predecessor(connection, self._pid, patience=STUCK_SECONDS / 4)
        self._pid = server_process(self._using)
        if self._use_prepared_statements and self.is_direct:
            keep_statements(self._using)

    def log_failure(self, event: str, text: str, error: Exception) -> None:
        """Log a failed attempt, now and then while they go on; `text` has a place for what the database said.

        One that the next attempt has mended each time, as where a pooler ends idle sessions, only once an hour.
        """
        self._unlogged_failures += 1
        now = time.monotonic()
        if self.failures not in LOGGED_FAILURES or (
            self.failures == 1 and now - self._warned_at < TRANSIENT_ERROR_LOG_SECONDS
        ):
            return
        detail = first_line(error)
        if self.failures == 1 and self._unlogged_failures > 1:
            detail += f"; {self._unlogged_failures} times since the last such line"
        self._warned_at, self._unlogged_failures = now, 0
        logger.warning(text, detail, extra=about(event))

    def get_retry_delay(self, max_seconds: float, step: float = RETRY_SECONDS) -> float:
        """Return for how many seconds to wait after a failed attempt: `step` more each time."""
        return min(step * self.failures, max_seconds)

    def disconnect_if_stuck(self, seconds: float | None = None) -> None:
        """Cut the connection if a statement does not return: the server, or the way to it, is frozen.

        One that is just being opened has a limit of its own.
        """
        max_seconds = STUCK_SECONDS if seconds is None else min(seconds, STUCK_SECONDS)
        since, connection = self.busy_since, self.connection
        if since is None or connection is None or connection.connection is None:
            return
        if time.monotonic() - since > max_seconds:
            logger.warning(
                "A statement of the %s thread has not returned for %.0f s; cutting its connection, and trying again",
                *(self.role, max_seconds),
                extra=about("statement_stuck"),
            )
            cut(connection)


class WakeupEvent(threading.Event):
    """Costs other threads what an Event does: `set` writes to a pipe only while one is in `wait_with`.

    Only one thread at a time may be in there.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_polled = False
        self._pipe: tuple[int, int] | None = None  # opened for the first wait with a socket

    def set(self) -> None:
        """Do as an Event does."""
        super().set()
        if self._is_polled and self._pipe is not None:
            with suppress(BlockingIOError):  # it is full, which wakes just as well
                os.write(self._pipe[1], b"!")

    def wait_with_socket(self, socket: int, seconds: float) -> bool:
        """Wait until set, or until `socket` has something to read, at most so long; return whether it has."""
        reader, _ = self._pipe = self._pipe or self._open_pipe()
        poll = select.poll()  # select() takes no descriptor above 1,023
        poll.register(reader, select.POLLIN)
        poll.register(socket, select.POLLIN)
        deadline = time.monotonic() + seconds
        self._is_polled = True  # before the look at the flag: whoever sets it after that writes
        try:
            while not self.is_set() and (remaining := deadline - time.monotonic()) > 0:
                ready = [descriptor for descriptor, _ in poll.poll(remaining * 1000)]
                if reader in ready:
                    os.read(reader, 4096)  # maybe written for the wait before this one
                if socket in ready:
                    return True
            return False
        finally:
            self._is_polled = False

    def _open_pipe(self) -> tuple[int, int]:
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        for descriptor in (reader, writer):  # not sooner than nobody can write any more
            weakref.finalize(self, os.close, descriptor)
        return reader, writer


OUTAGE_MIN_RETRY_SECONDS = 0.1
OUTAGE_MAX_RETRY_SECONDS = 5.0
OUTAGE_LOG_INTERVAL_SECONDS = 30.0


class OutageTracker:
    """Whether the database is away, since when, and how long to wait before the next try."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._is_logged = False  # this one
        self._logged_at = -math.inf
        self._start_logged_at = -math.inf  # when a first failed try was logged last
        self._pause = 0.0

    @property
    def is_active(self) -> bool:
        """Whether the last try failed."""
        return self._since is not None

    def record_failure(self, error: BaseException) -> float:
        """Note a failed try; return for how many seconds to wait. Logged at once, then twice a minute.

        One that the next try mends each time, as where a pooler ends idle sessions, only once an hour.
        """
        now = time.monotonic()
        if self._since is None:
            self._since = now
            self._is_logged = False
            self._pause = OUTAGE_MIN_RETRY_SECONDS
            should_log = now - self._start_logged_at >= TRANSIENT_ERROR_LOG_SECONDS
            self._start_logged_at = now if should_log else self._start_logged_at
        else:
            self._pause = min(self._pause * 2, OUTAGE_MAX_RETRY_SECONDS)
            should_log = not self._is_logged or now - self._logged_at >= OUTAGE_LOG_INTERVAL_SECONDS
        if should_log:
            self._is_logged, self._logged_at = True, now
            logger.warning(
                "The database %s (%s: %s); trying again, and jobs wait meanwhile",
                "does not answer" if is_outage(error) else "refuses what a worker must do",
                type(error).__name__,
                first_line(error),
                extra=about("outage"),
            )
        return self._pause

    def record_success(self) -> None:
        """Note a try that succeeded."""
        if self._since is not None:
            seconds = time.monotonic() - self._since
            self._since = None
            if self._is_logged:
                logger.warning("The database is back after %.1f s", seconds, extra=about("outage_over"))
