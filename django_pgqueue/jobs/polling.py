"""Poll a job's row at increasing intervals, for `JobResult.wait()` and `await_()`."""

import math
from datetime import timedelta

from django.db import connections
from django.tasks.exceptions import TaskResultDoesNotExist

from ..constants import FINISHED_STATES, State
from ..current_job import CURRENT_JOB
from ..db.connections import get_idle_pooled_connections, in_test_transaction
from ..db.sessions import CURRENT_TRACKER
from ..db.sql import AWAITED_STATE, ROW_IS_UNCOMMITTED
from ..exceptions import DoNotRetry
from .lease import seconds_since_boot

# Each pause is this share of the time waited so far, which bounds how late the caller learns of the result.
POLL_SHARE = 0.1
MIN_POLL_SECONDS = 0.01
MAX_POLL_SECONDS = 1.0

# Takes no lock. Index: primary key.
POLL_STATE = f"SELECT {AWAITED_STATE}, queue FROM django_pgqueue_job WHERE id = %(id)s"

# Also returns whether the current transaction wrote the row, which is then invisible to workers, and whether
# the transaction can see other commits.
POLL_STATE_IN_TRANSACTION = f"""
    SELECT {AWAITED_STATE}, queue,
           CASE WHEN state IN ('scheduled', 'blocked', 'ready', 'running') THEN {ROW_IS_UNCOMMITTED} ELSE false END,
           current_setting('transaction_isolation') = 'read committed'
    FROM django_pgqueue_job
    WHERE id = %(id)s
"""


class UnboundedWait(DoNotRetry, RuntimeError):
    """Raised if a job waits for another without a timeout. A retry would only enqueue the other job again."""


class ResultPoller:
    """Poll a job until it finishes. `timeout` is a timedelta, a number of seconds, or None for no limit."""

    def __init__(self, job_id: int, *, timeout: timedelta | float | None, using: str) -> None:
        # Even if the other job has finished, so that the error does not depend on timing.
        if timeout is None and (job := CURRENT_JOB.get()) is not None:
            raise UnboundedWait(
                f"Job {job.lease.job_id} cannot wait for job {job_id} without a timeout, because waiting jobs could"
                " occupy every worker slot forever. Use chain() to run one job after another, or pass a timeout."
            )
        self._job_id = job_id
        self._using = using
        self._timeout_seconds = _timeout_to_seconds(timeout)
        self._started_at = seconds_since_boot()  # freezegun stops time.monotonic().

    def poll(self) -> float | None:
        """Check the job's state. Return the seconds until the next poll, or None if the job has finished.

        Raise TimeoutError after the timeout, TaskResultDoesNotExist if the job was deleted, and RuntimeError
        if the current transaction could never see the job finish.
        """
        state, queue = self._fetch_job_state_and_queue()
        if state in FINISHED_STATES:
            return None
        waited = seconds_since_boot() - self._started_at
        remaining = self._timeout_seconds - waited
        if remaining <= 0:
            hint = f". Check that a worker is running for queue {queue!r}." if state == State.READY else ""
            raise TimeoutError(f"job {self._job_id} is still {state} after {self._timeout_seconds:g} s{hint}")
        return min(max(waited * POLL_SHARE, MIN_POLL_SECONDS), MAX_POLL_SECONDS, remaining)

    def _fetch_job_state_and_queue(self) -> tuple[str, str]:
        connection = connections[self._using]
        # A session that the caller already has may have settings such as its tenant. A job's is never replaced.
        is_borrowed = connection.connection is None and CURRENT_TRACKER.get() is None
        connection.ensure_connection()
        in_transaction = connection.in_atomic_block or not connection.get_autocommit()
        with connection.cursor() as cursor:
            cursor.execute(POLL_STATE_IN_TRANSACTION if in_transaction else POLL_STATE, {"id": self._job_id})
            row = cursor.fetchone()
        if is_borrowed and connection in get_idle_pooled_connections():
            connection.close()
        if row is None:
            raise TaskResultDoesNotExist(str(self._job_id))
        state, queue, *visibility = row
        if visibility and state not in FINISHED_STATES:
            self._raise_if_transaction_prevents_waiting(*visibility)
        return state, queue

    def _raise_if_transaction_prevents_waiting(self, is_uncommitted: bool, is_read_committed: bool) -> None:
        if is_uncommitted and in_test_transaction(connections[self._using]):
            raise RuntimeError(
                f"Cannot wait for job {self._job_id}: it was enqueued in the test case's own transaction, so workers"
                " cannot see it. Run it with django_pgqueue.testing.run_jobs(), or use TransactionTestCase and a"
                " worker."
            )
        if is_uncommitted:
            raise RuntimeError(
                f"Cannot wait for job {self._job_id}: it was enqueued or changed in this transaction on"
                f" {self._using!r}, so workers cannot see it yet. Call wait() after the transaction.atomic() block."
            )
        if not is_read_committed:
            raise RuntimeError(
                f"Cannot wait for job {self._job_id}: the transaction on {self._using!r} does not use READ COMMITTED,"
                " so it would never see the job finish. Call wait() outside the transaction."
            )


def _timeout_to_seconds(timeout: timedelta | float | None) -> float:
    if timeout is None:
        return math.inf
    if isinstance(timeout, timedelta):
        return timeout.total_seconds()
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or math.isnan(timeout):
        raise TypeError(f"timeout must be a timedelta, a number of seconds or None, not {timeout!r}")
    return float(timeout)
