"""Transactions inside a task that commit only if the worker still owns the job ("fenced" transactions).

`fenced_atomic()` runs the transaction, `atomic_with_job_completion()` also marks the job as done, and
`jobs.async_transaction` adapts both for `async with`. Their SQL is in `jobs.store`. If a task returns or raises
without completing its job, the worker saves the outcome with the fenced `UPDATE` in `jobs.finish`.

A task's writes in these blocks commit only if its worker still owns the job. Writes to other databases raise
an error, because the fence cannot protect them (`jobs.cross_database`).
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

from django.db import DatabaseError, InterfaceError, OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from ..constants import RETRIED_AS_NEW_JOB, EventKind, FailureKind, FencingMode, JobWriteKind, State, Verdict
from ..db.connections import (
    get_atomic_blocks,
    in_application_transaction,
    replace_lost_connection,
)
from ..db.errors import (
    is_database_unavailable,
    is_transaction_conflict,
    retry_on_conflict,
)
from ..db.session_state import SessionLost
from ..exceptions import JobCancelled, LeaseLost
from ..models import Event
from ..serialization import encode_result
from ..tracebacks import FormattedException, format_exception_as_text
from .claimed_job import ClaimedJob, CommittedResult, Phase
from .cross_database import forbid_cross_database_writes
from .lease import Lease, LeaseKey, seconds_since_boot
from .outcomes import AttemptOutcome
from .progress import PROGRESS_INTERVAL_SECONDS, save_progress
from .reconnect import RECONNECT_INTERVAL_SECONDS, is_in_transaction, retry_while_database_unavailable
from .rejections import diagnose_failed_job_updates
from .store import get_job_store, get_transaction_id, renew_lease_of_locked_job


@contextmanager
def fenced_atomic(
    claimed_job: ClaimedJob, action: JobWriteKind, *, allow_other_databases: bool = False
) -> Iterator[int]:
    """Run a transaction that commits only if this worker still owns the job, and yield the transaction ID.

    The job's row is locked first, so other workers cannot claim the job. The lease is renewed before the
    commit if necessary. If the worker no longer owns the job, roll back, save a `Rejection` row and raise
    LeaseLost. Writes to other databases raise CrossDatabaseWrite, unless `allow_other_databases` is true.

    Once the worker has ended the attempt at the shutdown timeout, a block raises WorkerShutdown instead of beginning or
    committing. Only `once()` may still try to save a result, because its side effect has happened.
    """
    connection = connections[claimed_job.using]
    fence = FencedTransaction(claimed_job, connection, action)
    stack = ExitStack()

    def begin_transaction() -> None:
        require_autocommit(connection)
        if action != JobWriteKind.EFFECT:  # once() runs no task code in the block.
            raise_if_ended_by_shutdown(claimed_job)
            _require_original_session(claimed_job)
        _save_progress_before_lock(claimed_job, is_last_block=action == JobWriteKind.COMPLETE)
        stack.enter_context(fence)

    try:
        with stack:
            retry_while_database_unavailable(claimed_job, begin_transaction)
            if not allow_other_databases:
                stack.enter_context(forbid_cross_database_writes(claimed_job.using))
            yield fence.transaction_id
            if action != JobWriteKind.COMPLETE:  # complete() does this before its UPDATE.
                fence.begin_commit()
            # complete() compares the transaction ID in its UPDATE, and once() runs no task code in the block.
            if action == JobWriteKind.FENCE:
                fence.require_same_transaction()
            fence.prepare_commit()
    except TransactionEndedByTask:
        # The row lock was released early, so another worker may have reclaimed the job. Here, an empty
        # verdict means "checked, and the lease still owns the job", so the error to report is the task's
        # misuse of the transaction.
        if (lost := record_rejected_write(claimed_job, action)).verdict:
            raise lost from None
        raise transaction.TransactionManagementError(
            "This block cannot commit because its transaction is over or the job's row was changed inside it. Do not "
            "run COMMIT or ROLLBACK, in SQL or on the psycopg connection, inside complete(), fence() or a "
            "transactional task. To roll back, raise an exception or use a nested transaction.atomic() block."
        ) from None
    except LeaseLost as error:
        if action != JobWriteKind.EFFECT:
            raise_if_ended_by_shutdown(claimed_job)  # The row lock may have waited for the release.
        if error.__cause__ is not None and is_database_unavailable(error.__cause__):
            raise  # There is no connection to record a rejection on. The heartbeat has recorded the lost lease.
        # Here, an empty verdict means "not checked yet": _lock_job_row() and JobContext.check() raise
        # LeaseLost without looking up the reason. Look it up and record it, if the error is for this claim.
        if not error.verdict and (error.job_id, error.generation) == claimed_job.lease.key[:2]:
            raise record_rejected_write(claimed_job, action) from None
        raise
    except Exception as error:
        # The side effect of once() has happened, so that attempt must count.
        if action != JobWriteKind.EFFECT:
            raise_if_ended_by_shutdown(claimed_job)  # The worker may have terminated the block's session.
            fence.record_transaction_conflict(error)
        raise
    finally:
        fence.clean_up()


class WorkerShutdown(BaseException):
    """Raised from a fenced block after the worker has released or failed the job at the shutdown timeout.

    Like SystemExit, this is not an Exception. A task that catches errors to skip bad items must stop instead.
    """


def raise_if_ended_by_shutdown(claimed_job: ClaimedJob) -> None:
    """Raise WorkerShutdown if the worker is stopping, and has ended the attempt without waiting for the task."""
    if claimed_job.has_ended and claimed_job.stopping.is_set() and claimed_job.committed is None:
        raise WorkerShutdown(f"The worker is shutting down, and has given up job {claimed_job.lease.job_id}.")


def _save_progress_before_lock(claimed_job: ClaimedJob, *, is_last_block: bool) -> None:
    """Save changed progress on the task's connection, because the heartbeat skips a locked row.

    Otherwise, a task that runs one fenced block after another would show no progress. Such a task saves at most
    once a second.
    """
    progress, using = claimed_job.unsaved_progress, claimed_job.using
    if progress is None or claimed_job.store is not None or is_in_transaction(connections[using]):
        return
    if is_last_block or time.monotonic() - claimed_job.progress_saved_at >= PROGRESS_INTERVAL_SECONDS:
        try:
            if save_progress([(claimed_job.lease, progress)], using=using):
                claimed_job.record_saved_progress(progress)
        except DatabaseError as error:  # An error, for example in a trigger, must not affect the job.
            if is_database_unavailable(error):
                raise


@contextmanager
def atomic_if_job_owned(claimed_job: ClaimedJob) -> Iterator[None]:
    """Run the transaction for `JobContext.fence()`, which commits only if this worker owns the job."""
    with fenced_atomic(claimed_job, JobWriteKind.FENCE):
        yield


class Completion:
    """The object that `context.complete()` yields. Set `result` inside the block to save it as the job's
    result.
    """

    def __init__(self, result: Any = None) -> None:
        self.result = result
        self.failure: tuple[FailureKind, FormattedException] | None = None
        self.cause: BaseException | None = None

    def record_handled_failure(self, error: BaseException) -> None:
        """Commit the block's writes, but fail the job permanently with `error`, or cancel it for JobCancelled.

        This is for integrations that report failures themselves. The worker does not log the failure, and does not
        enqueue the job's `on_failure` callback. If `result` is RETRIED_AS_NEW_JOB, only the attempt fails, and the job
        is done.

        :meta private:
        """
        kind = FailureKind.CANCELLED if isinstance(error, JobCancelled) else FailureKind.ERROR
        self.failure, self.cause = (kind, format_exception_as_text(error)), error


@contextmanager
def atomic_with_job_completion(
    claimed_job: ClaimedJob, result: Any = None, *, allow_other_databases: bool = False
) -> Iterator[Completion]:
    """Commit the task's writes and mark the job as done together, if this worker still owns the job.

    If the reply to COMMIT is lost, the job's row shows whether the transaction committed. Raise RuntimeError inside
    another transaction, and TransactionManagementError if the task ended the transaction or marked it for rollback.
    """
    completion = Completion(result)
    outcome: AttemptOutcome | None = None
    finished_at: datetime | None = None
    pid = 0
    store = get_job_store(claimed_job)
    connection = connections[claimed_job.using]
    was_in_atomic_block = connection.in_atomic_block

    def mark_completed() -> None:
        if outcome is not None:
            claimed_job.record_completion(
                CommittedResult(outcome.result, finished_at, completion.failure, completion.cause)
            )

    claimed_job.raise_if_timed_out()
    if claimed_job.phase is Phase.COMPLETING:
        raise RuntimeError(
            "complete() cannot be used inside a transactional task or another complete() block, which already "
            "completes the job. Use fence() instead."
        )
    require_no_transaction(
        connection,
        "complete()",
        "The outer transaction could roll back after the job is reported as done. Make complete() the outermost "
        "block, or use fence() inside other transactions",
    )
    try:
        with fenced_atomic(
            claimed_job, JobWriteKind.COMPLETE, allow_other_databases=allow_other_databases
        ) as transaction_id:
            # Register this callback first, so that the completion is recorded even if a task's callback
            # raises.
            connection.on_commit(mark_completed)
            pid = store.get_backend_pid(claimed_job)
            yield completion
            if not claimed_job.begin_commit():
                raise_if_ended_by_shutdown(claimed_job)
            claimed_job.raise_if_timed_out()  # A later timeout waits for the commit.
            _raise_if_marked_for_rollback(connection)
            lease = claimed_job.lease
            if lease.is_strict:  # Expiry was checked when the row was locked, and the lock is still held.
                lease = lease._replace(fencing=FencingMode.TOKEN)
            if completion.failure is None:
                text = encode_result(completion.result, extended_types=claimed_job.options.extended_types)
                outcome = AttemptOutcome.done(lease, text)
            else:  # The payload is left out, because it holds the failure callback.
                kind, failure = completion.failure
                outcome = AttemptOutcome.failed(lease._replace(payload="{}"), failure, None, kind)
                outcome = outcome._replace(log=claimed_job.format_log())
                if completion.result == RETRIED_AS_NEW_JOB:
                    text = encode_result(RETRIED_AS_NEW_JOB, extended_types=False)
                    outcome = outcome._replace(action=JobWriteKind.COMPLETE, state=State.DONE, result=text)
            if claimed_job.unsaved_progress is not None:
                outcome = outcome._replace(progress=claimed_job.unsaved_progress)
            accepted = store.complete_job(outcome, connection, transaction_id)
            if not accepted:
                raise TransactionEndedByTask
            ((_, finished_at),) = accepted.values()
    except (OperationalError, InterfaceError) as error:
        if outcome is None or was_in_atomic_block or claimed_job.committed or is_transaction_conflict(error):
            raise
        if not pid or not _was_completion_committed(claimed_job, outcome.action, pid):
            raise
        mark_completed()
    finally:
        claimed_job.end_transaction()


def require_autocommit(connection: BaseDatabaseWrapper) -> None:
    """Raise RuntimeError if the task has turned autocommit off, because atomic blocks would never commit."""
    if not (connection.get_autocommit() or (connection.in_atomic_block and connection.commit_on_exit)):
        raise RuntimeError(
            f"Cannot commit the job's writes, because autocommit is off on {connection.alias!r}. Call "
            "transaction.set_autocommit(True), and use transaction.atomic() to group statements."
        )


def _require_original_session(claimed_job: ClaimedJob) -> None:
    tracker, alias = claimed_job.connections, claimed_job.using
    if tracker is not None and alias in tracker.closed_changes:
        raise SessionLost.build(alias, tracker.closed_changes[alias], was_closed=True)


def require_no_transaction(connection: BaseDatabaseWrapper, operation: str, explanation: str) -> None:
    """Raise RuntimeError inside a transaction, other than the one in which `TestCase` wraps a test."""
    if in_application_transaction(connection):
        raise RuntimeError(
            f"Cannot use {operation} inside a transaction on {connection.alias!r}. {explanation}."
        )


def _raise_if_marked_for_rollback(connection: BaseDatabaseWrapper) -> None:
    if connection.needs_rollback:
        raise transaction.TransactionManagementError(
            "Cannot complete the job, because the transaction is marked for rollback by set_rollback(True) or by a "
            "caught database error. Raise an exception to roll back, and put transaction.atomic() around "
            "statements whose errors you catch."
        ) from connection.rollback_exc


def record_rejected_write(claimed_job: ClaimedJob, action: JobWriteKind) -> LeaseLost:
    """Record that a task tried to write after losing its lease, and return a LeaseLost error to raise.

    The record survives a rollback of the task's transaction. If the worker turns out to still own the job,
    nothing is recorded and the error's `verdict` attribute is empty.
    """
    lease = claimed_job.lease
    verdict = get_job_store(claimed_job).record_rejection(claimed_job, action)
    if verdict is None:
        return _make_lease_lost_error(lease)
    claimed_job.record_lost_lease()
    return _make_lease_lost_error(lease, verdict)


def _make_lease_lost_error(lease: Lease, verdict: str = "") -> LeaseLost:
    return LeaseLost(lease.job_id, lease.generation, verdict)


def _was_completion_committed(claimed_job: ClaimedJob, action: JobWriteKind, pid: int) -> bool:
    """Return whether the job's completion was saved, after the connection was lost during COMMIT.

    The job's row is read once the old PostgreSQL server process `pid` has exited. Retry while the database is
    unavailable, and return False if the worker stops waiting for the job.
    """
    while not claimed_job.has_ended:
        claimed_job.restart_commit_timer()
        try:
            with replace_lost_connection(claimed_job.using, pid):
                (rejection,) = diagnose_failed_job_updates(
                    [claimed_job.lease], action, using=claimed_job.using
                )
        except (OperationalError, InterfaceError):
            time.sleep(RECONNECT_INTERVAL_SECONDS)
            continue
        return rejection is not None and rejection.verdict == Verdict.ALREADY_ACCEPTED
    return False


class TransactionEndedByTask(Exception):
    """Raised when a task runs its own COMMIT or ROLLBACK in `context.fence()` or `context.complete()`.

    `fenced_atomic()` converts this internal exception to LeaseLost or TransactionManagementError.
    """


# The number of consecutive transaction conflicts that a job may have without using up an attempt.
MAX_UNCOUNTED_CONFLICTS = 10


# The claim that each fenced atomic block has locked.
_BLOCK_CLAIMS: WeakKeyDictionary[transaction.Atomic, LeaseKey] = WeakKeyDictionary()


class FencedTransaction:
    """A transaction that checks that the worker still owns a job, and locks the job's row until it ends.

    The heartbeat cannot renew the lease while the row is locked, so the transaction renews it before
    committing if less than half of it remains. If these transactions are nested, the outermost one locks and
    renews.
    """

    def __init__(
        self, claimed_job: ClaimedJob, connection: BaseDatabaseWrapper, action: JobWriteKind
    ) -> None:
        self._claimed_job = claimed_job
        self._completes_job = action == JobWriteKind.COMPLETE
        self._saves_side_effect = action == JobWriteKind.EFFECT
        self._connection = connection
        blocks = get_atomic_blocks(self._connection)
        self._outer_block_holds_job_lock = any(
            _BLOCK_CLAIMS.get(block) == claimed_job.lease.key for block in blocks
        )
        self._uses_savepoint = bool(blocks)
        self._is_committed = False
        self.transaction_id = 0  # Set when this block locks the row.
        self._expires: float | None = None  # In `seconds_since_boot()` seconds. None until the row is locked.
        self._renewed_at: float | None = None
        self._block = transaction.atomic(using=claimed_job.using)
        _BLOCK_CLAIMS[self._block] = claimed_job.lease.key

    def __enter__(self) -> None:
        """Begin the transaction and lock the job's row. Raise LeaseLost if the lease is no longer valid."""
        if self._uses_savepoint:
            self._begin_and_lock_job()
        else:  # Above READ COMMITTED, a concurrent renewal causes a serialization failure.
            retry_on_conflict(self._begin_and_lock_job)

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Commit the transaction, or roll it back if the block raised an exception."""
        self._block.__exit__(exc_type, error, traceback)

    def _begin_and_lock_job(self) -> None:
        self._block.__enter__()
        try:
            self._lock_job_row()
        except BaseException as error:
            self._block.__exit__(type(error), error, error.__traceback__)
            raise

    def _lock_job_row(self) -> None:
        # Register this callback first, so that the job's timeout applies again to the task's callbacks, which
        # may block.
        self._connection.on_commit(self._on_commit)
        if self._outer_block_holds_job_lock:
            return
        lease = self._claimed_job.lease
        lock = get_job_store(self._claimed_job).lock_job(self._claimed_job, self._connection)
        if lock is None or (lease.is_strict and lock.lease_remaining.total_seconds() <= 0):
            raise LeaseLost(lease.job_id, lease.generation)
        if self._saves_side_effect:
            self._claimed_job.begin_transaction(completes_job=False)
        elif not self._claimed_job.begin_transaction(
            completes_job=self._completes_job, transaction_id=lock.transaction_id
        ):
            raise_if_ended_by_shutdown(self._claimed_job)
        self._expires = seconds_since_boot() + lock.lease_remaining.total_seconds()
        self.transaction_id = lock.transaction_id

    def begin_commit(self) -> None:
        """Record that the task's code in the block has finished."""
        job = self._claimed_job
        # A savepoint commits nothing, and the outer transaction keeps the row locked.
        may_commit = not job.has_ended if self._uses_savepoint else job.begin_commit()
        if not (may_commit or self._saves_side_effect):
            raise_if_ended_by_shutdown(job)

    def require_same_transaction(self) -> None:
        """Raise an error if the task has ended this transaction with its own COMMIT or ROLLBACK."""
        # A nested block needs no query: its savepoint cannot be released in another transaction.
        if self._uses_savepoint or self._connection.needs_rollback:
            return
        if get_transaction_id(self._connection) != self.transaction_id:
            raise TransactionEndedByTask

    def prepare_commit(self) -> None:
        """Renew the job's lease just before the commit, if the lease is running out.

        Raise TransactionManagementError if the task has left a nested `atomic()` block open.
        """
        if get_atomic_blocks(self._connection)[-1:] != [self._block]:
            raise transaction.TransactionManagementError(
                "Cannot commit, because an inner atomic() block is still open, for example in an unfinished "
                "generator. Exit it before the end of complete(), fence() or the transactional task."
            )
        if not self._completes_job and not self._connection.needs_rollback:
            self._renew_lease_if_due()

    def clean_up(self) -> None:
        """Record that the task's transaction is over, and renew the lease if needed after a rollback.

        The heartbeat could not renew the lease while the job's row was locked, and a rollback undoes any
        renewal made inside the transaction.
        """
        self._return_to_running_phase()
        if not self._is_committed and not self._connection.in_atomic_block:
            self._renewed_at = None
            self._renew_lease_after_unlock()

    def record_transaction_conflict(self, error: BaseException) -> None:
        """Record a deadlock or serialization failure, so that it does not use up one of the job's attempts.

        After MAX_UNCOUNTED_CONFLICTS consecutive conflicts, the attempt counts as usual.
        """
        if self._uses_savepoint or self._is_committed or not is_transaction_conflict(error):
            return
        lease, using = self._claimed_job.lease, self._claimed_job.using
        recent_generations = (lease.generation - MAX_UNCOUNTED_CONFLICTS, lease.generation - 1)
        events = Event.objects.using(using).filter(job_id=lease.job_id, kind=EventKind.CONFLICT)
        with suppress(DatabaseError, InterfaceError):
            if events.filter(generation__range=recent_generations).count() < MAX_UNCOUNTED_CONFLICTS:
                self._claimed_job.record_conflict(error)

    def _return_to_running_phase(self) -> None:
        # complete() does this itself, once it knows whether its commit has succeeded.
        if not (self._outer_block_holds_job_lock or self._completes_job):
            self._claimed_job.end_transaction()

    def _on_commit(self) -> None:
        self._return_to_running_phase()
        self._is_committed = True
        if self._renewed_at is not None:
            self._claimed_job.record_renewal(sent_at=self._renewed_at)
        if self._uses_savepoint and not self._completes_job:
            self._renew_lease_after_unlock()  # The task's outer transaction may have held the lock much longer.

    def _renew_lease_after_unlock(self) -> None:
        """Renew the lease after the row lock is released, unless the job has finished or the connection is
        closed.
        """
        if self._connection.connection is not None and not self._claimed_job.is_finished:
            with suppress(DatabaseError, InterfaceError):
                self._renew_lease_if_due()
                if self._renewed_at is not None:
                    self._claimed_job.record_renewal(sent_at=self._renewed_at)

    def _renew_lease_if_due(self) -> None:
        if self._expires is None:
            return
        duration = self._claimed_job.lease.duration.total_seconds()
        expires = self._expires if self._renewed_at is None else self._renewed_at + duration
        now = seconds_since_boot()
        if expires - now < duration / 2:
            renew_lease_of_locked_job(self._claimed_job.lease, using=self._claimed_job.using)
            self._renewed_at = now
