"""Keep a job from starting its last attempt while slots cannot connect to a database that it may need.

A task that fails to connect has already started, so on its last attempt it fails permanently. A worker whose own
connections still work would lose a whole backlog in that way, as when PostgreSQL is at `max_connections`. After one
such failure, a slot therefore connects before it starts a last attempt.

A process's slots share one `ConnectFailures`, whose dictionary needs no lock. The process pool's parent passes each
child's failures on to the other children.
"""

import math
import time
from collections.abc import Callable
from typing import NamedTuple

from django.db import DEFAULT_DB_ALIAS, connections

from ...db.connections import borrow_connection
from ...db.errors import is_connect_failure, is_login_refused
from ...db.sessions import CURRENT_TRACKER
from ...jobs.running.claimed_job import AttemptOptions
from ...jobs.running.local_job import LocalJob
from ...jobs.running.reconnect import RECONNECT_INTERVAL_SECONDS

# How often a job is postponed for lack of a connection before its task's error counts, as a permanent problem must.
MAX_NO_CONNECTION_RELEASES = 20
# How long a slot waits for a connection. It then postpones the job, so that jobs with more attempts get a turn.
WAIT_SECONDS = 3.0
# A server that is nearly full accepts some connections, so one success does not end the precaution.
PRECAUTION_SECONDS = 60.0
# How often a failure that continues is reported again, so that new children learn of it.
REPORT_SECONDS = 10.0


class ConnectFailure(NamedTuple):
    """A task that could not connect to the database `alias`."""

    alias: str
    task: str


class NoConnection(Exception):
    """Raised before a job's task starts, if its slot cannot connect. The cause is the database error."""


class ConnectFailures:
    """The recent failures to connect. `on_new` is called with those that the other processes may not know."""

    def __init__(self, *, on_new: Callable[[ConnectFailure], object], keeps_connections: bool) -> None:
        self._on_new = on_new
        self._keeps_connections = keeps_connections
        self._failed_at: dict[ConnectFailure, float] = {}

    def add(self, failure: ConnectFailure) -> None:
        """Remember a failure that has just occurred in any of the worker's processes."""
        self._failed_at[failure] = time.monotonic()

    def record(self, failure: ConnectFailure) -> None:
        """Remember a failure of one of this process's slots."""
        if time.monotonic() - self._failed_at.get(failure, -math.inf) > REPORT_SECONDS:
            self._on_new(failure)
            self.add(failure)

    def require_connections(self, job: LocalJob) -> None:
        """Before a job's last attempt, connect to each database that has failed. Raise NoConnection if one still does.

        Any task may need the queue's database and the default one. Another database holds up only the tasks that have
        failed on it, and only for a while, because it may be one shard of many.
        """
        if not self._failed_at or not job.lease.is_last_attempt:
            return
        for failure, failed_at in self._failed_at.copy().items():
            is_own = failure.task == job.lease.task
            if failure.alias in (job.using, DEFAULT_DB_ALIAS):
                self._connect(job, failure, seconds=WAIT_SECONDS, is_needed=is_own)
            elif is_own and not has_waited_too_often(job):
                self._connect(job, failure, seconds=0.0, is_needed=True)
            else:
                continue
            if time.monotonic() - failed_at > PRECAUTION_SECONDS:
                self._failed_at.pop(failure, None)

    def _connect(self, job: LocalJob, failure: ConnectFailure, *, seconds: float, is_needed: bool) -> None:
        # In this phase, the wait counts neither as a timeout nor as an unresponsive child.
        job.start_import(AttemptOptions())
        deadline = time.monotonic() + seconds
        while error := _try_to_connect(failure.alias, keep=is_needed or self._keeps_connections):
            self.record(failure)
            is_futile = is_login_refused(error) or job.stop_reason is not None or time.monotonic() >= deadline
            if is_futile or job.stopping.wait(RECONNECT_INTERVAL_SECONDS):
                raise NoConnection from error


def _try_to_connect(alias: str, *, keep: bool) -> Exception | None:
    """Return the error if the database refuses a connection. The task meets any other error itself."""
    try:
        tracker = CURRENT_TRACKER.get()
        is_parked = tracker is not None and alias in tracker.parked
        was_connected = is_parked or connections[alias].connection is not None
        with borrow_connection(alias):
            connections[alias].ensure_connection()
        if not (keep or was_connected):  # Hundreds of threads whose jobs run no query would fill the server.
            connections[alias].close()
    except Exception as error:
        return error if is_connect_failure(error) else None
    return None


def has_waited_too_often(job: LocalJob) -> bool:
    """Return whether the job has been released MAX_NO_CONNECTION_RELEASES times, for any reason."""
    return job.lease.generation - job.lease.attempt >= MAX_NO_CONNECTION_RELEASES
