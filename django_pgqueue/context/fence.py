"""Blocks of business writes that commit only if their writer still owns the job."""

from __future__ import annotations

import threading
import time
from asyncio import CancelledError, ensure_future, shield
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Generic, TypeVar

from asgiref.sync import sync_to_async
from django.db import DatabaseError, InterfaceError, OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.asyncio import async_unsafe
from psycopg.pq import TransactionStatus

from ..connections import end_session, replace, server_process
from ..exceptions import JobCancelled, JobTimeout, LeaseLost, Snooze
from ..faults import first_line, is_conflict, is_unavailable, sqlstate
from ..holding import Holding
from ..lease import Lease
from ..log import about, logger
from ..outcomes import Ending
from ..payloads import encode_result
from ..sessions import end_predecessor
from ..states import Action, Fencing, Verdict
from ..verdicts import sort_out
from .elsewhere import no_writes_elsewhere
from .grip import Grip, TransactionEnded
from .rows import rows_of

T = TypeVar("T")

ASK_AGAIN_SECONDS = 0.5
WAIT_LOG_INTERVAL_SECONDS = 60.0

# The event loop sets this event when the awaiting coroutine is cancelled. The job's synchronous thread reads it.
_caller_cancelled: ContextVar[threading.Event | None] = ContextVar("django_pgqueue_cancelled", default=None)


class Completion:
    """What `complete()` yields: `result` may be set inside the block."""

    def __init__(self, result: Any = None) -> None:
        self.result = result


class Block(Generic[T]):
    """A context manager for `with`, and for `async with` in async tasks. Enter it once.

    Under `async with` the transaction is a thread's, which hears of no cancellation (`asyncio.timeout()`, an operator):
    that waits for the thread. Else the task would go on inside a transaction which nobody commits, or end before it
    knows that its own commit has ended the job.
    """

    def __init__(self, make: Callable[[], AbstractContextManager[T]]) -> None:
        self._manager = make()
        self._is_open = False

    @async_unsafe("A block of the job's context in an async task is entered by `async with`, not by `with`.")
    def __enter__(self) -> T:
        entered = self._manager.__enter__()
        self._is_open = True
        return entered

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        self._is_open = False
        return self._manager.__exit__(kind, error, trace)

    async def __aenter__(self) -> T:
        try:
            return await run_cancellable(self.__enter__)
        except CancelledError as error:
            await self._give_up(error)
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            return await sync_to_async(self.__exit__, thread_sensitive=True)(kind, error, trace)
        except CancelledError as cancelled:
            await self._give_up(cancelled)
            raise

    async def _give_up(self, error: CancelledError) -> None:
        """Wait for what the thread is at, and roll back if the block is open then; also if cancelled once more."""
        await shield(ensure_future(sync_to_async(self._roll_back, thread_sensitive=True)(error)))

    def _roll_back(self, error: CancelledError) -> None:
        if self._is_open:
            with suppress(Exception, CancelledError):  # of a session that is gone, say
                self.__exit__(CancelledError, error, error.__traceback__)


async def run_cancellable(func: Callable[..., T], *args: Any) -> T:
    """Call `func` on the job's synchronous thread. Cancelling the caller stops any wait for the database in `func`."""
    cancelled = threading.Event()

    def call() -> T:
        token = _caller_cancelled.set(cancelled)
        try:
            return func(*args)
        finally:
            _caller_cancelled.reset(token)

    try:
        return await sync_to_async(call, thread_sensitive=True)()
    except CancelledError:
        cancelled.set()
        raise


def retry_while_unavailable(holding: Holding, operation: Callable[[], T]) -> T:
    """Call `operation`, reconnecting and retrying while the database is unreachable or read-only.

    The operation must be safe to repeat. It is not retried inside a transaction, whose earlier writes would be lost,
    or outside a worker (in the testing helpers), where nothing would stop the wait.
    """
    connection = connections[holding.using]
    if holding.sessions is None or _is_in_transaction(connection):
        return operation()
    lost_pid: int | None = None
    is_retry = False
    log_at = 0.0
    while True:
        pid = None
        try:
            connection.ensure_connection()
            with connection.wrap_database_errors:
                if lost_pid is not None:
                    # If only the reply was lost, the previous server process still holds the lock on the job's row.
                    end_predecessor(connection, lost_pid)
                    lost_pid = None
                pid = server_process(holding.using)
            return operation()
        except (DatabaseError, InterfaceError) as error:
            if not is_unavailable(error) or holding.fate.abandoned:
                raise
            if pid is not None and sqlstate(error) is None:  # The server did not reply.
                lost_pid = pid
            # Close a read-only connection too, because a new connection may reach the new primary.
            lost_pid = end_session(connection) or lost_pid
            if not is_retry:  # The database may be back already, so the first retry is immediate.
                is_retry = True
                continue
            if time.monotonic() >= log_at:
                log_at = time.monotonic() + WAIT_LOG_INTERVAL_SECONDS
                logger.warning(
                    "Job %s (%s) is waiting for the database: %s",
                    *(holding.lease.job_id, holding.lease.task, first_line(error)),
                    extra=about("job_waiting_for_database", holding.lease),
                )
            _wait_before_retry(holding, error)


def _is_in_transaction(connection: BaseDatabaseWrapper) -> bool:
    raw: Any = connection.connection
    if connection.in_atomic_block or raw is None:
        return connection.in_atomic_block
    # Django does not know about a transaction that was started with a raw BEGIN.
    return not connection.autocommit or (
        not raw.closed and raw.pgconn.transaction_status != TransactionStatus.IDLE
    )


def _wait_before_retry(holding: Holding, error: Exception) -> None:
    """Pause between connection attempts, and raise an exception if the job must stop waiting."""
    holding.stopping.wait(ASK_AGAIN_SECONDS)
    cancelled = _caller_cancelled.get()
    if holding.fate.ended or (cancelled is not None and cancelled.is_set()):
        raise error
    if holding.trust.cancel_requested:
        raise JobCancelled(holding.lease.job_id) from error
    # Not `may_be_lost`: a lease that expires during an outage still belongs to this worker until it is reclaimed.
    if holding.trust.lost:
        raise _lost(holding.lease) from error
    if holding.is_overdue:
        raise JobTimeout(f"the job ran for longer than its timeout of {holding.run.timeout:g} s") from error
    if holding.stopping.is_set():
        raise Snooze(timedelta(0)) from error


@contextmanager
def fence_block(holding: Holding) -> Iterator[None]:
    """Implement `JobContext.fence()`."""
    with fenced(holding, Action.FENCE):
        yield


@contextmanager
def fenced(holding: Holding, action: Action) -> Iterator[int]:
    """Run a transaction that first locks the job's row and verifies the claim. Yield the transaction ID.

    The lock prevents other workers from reclaiming the job, and the lease is renewed before the commit if necessary.
    If the claim is not current, roll back, record a Rejection and raise LeaseLost. The job's row is always locked
    before the application's rows.
    """
    connection = connections[holding.using]
    grip = Grip(holding, connection, ends_job=action == Action.COMPLETE)
    stack = ExitStack()

    def begin() -> None:
        refuse_without_autocommit(connection)
        stack.enter_context(grip)

    try:
        with stack:
            retry_while_unavailable(holding, begin)
            stack.enter_context(no_writes_elsewhere(holding.using))
            yield grip.transaction_id
            holding.run.committing_since = time.monotonic()  # a timeout comes too late from here on
            # complete() compares the transaction ID in its UPDATE, and once() runs no task code in the block.
            if action == Action.FENCE:
                grip.check_transaction()
            grip.keep()
    except TransactionEnded:
        # The row lock was released early, so another worker may have reclaimed the job.
        if (lost := refuse(holding, action)).verdict:
            raise lost from None
        raise transaction.TransactionManagementError(
            "This block cannot commit because its transaction is over or the job's row was changed inside it. Do not "
            "run COMMIT or ROLLBACK, in SQL or on the psycopg connection, inside complete(), fence() or a "
            "transactional task. To roll back, raise an exception or use a nested transaction.atomic() block."
        ) from None
    except LeaseLost as error:
        if error.__cause__ is not None and is_unavailable(error.__cause__):
            raise  # There is no connection to record a rejection on. The heartbeat has recorded the lost lease.
        if not error.verdict and (error.job_id, error.generation) == holding.lease.key[:2]:
            raise refuse(holding, action) from None
        raise
    except Exception as error:
        if action != Action.EFFECT:  # what it was to keep has happened: that is no attempt without a trace
            grip.note(error)
        raise
    finally:
        grip.let_go()


@contextmanager
def completing(holding: Holding, result: Any = None) -> Iterator[Completion]:
    """Run a `fenced()` transaction that also marks the job as done.

    If the reply to COMMIT is lost, the job's row shows whether the transaction committed. Raise RuntimeError inside
    another transaction, and TransactionManagementError if the task ended the transaction or marked it for rollback.
    """
    completion = Completion(result)
    ending: Ending | None = None
    finished_at: datetime | None = None
    pid = 0
    rows = rows_of(holding)
    connection = connections[holding.using]
    nested = connection.in_atomic_block

    def note() -> None:
        if ending is not None:
            holding.run.result, holding.run.finished_at = ending.result, finished_at
            holding.run.completed = True
            if holding.on_completed is not None:
                holding.on_completed(holding)

    if holding.run.closing:
        raise RuntimeError(
            "complete() inside a block that completes the job already: a transactional task, or another "
            "complete(), ends the job by itself. Use fence() there."
        )
    refuse_inside_transaction(
        connection,
        "complete()",
        "the job would be done without what that one writes. Let complete() be the outermost block, which is a "
        "transaction itself, and use fence() inside others",
    )
    try:
        with fenced(holding, Action.COMPLETE) as transaction_id:
            # The heartbeat ignores a lost lease while this is set, so it must not be set while waiting to connect.
            holding.run.closing = True
            # Before the block's own callbacks, which may raise: the commit counts, not what comes after it.
            connection.on_commit(note)
            pid = rows.committer(holding)
            yield completion
            holding.run.committing_since = time.monotonic()
            _refuse_rollback(connection)
            lease = holding.lease
            if lease.is_strict:  # it was judged when the row was locked: nobody has had it since
                lease = lease._replace(fencing=Fencing.TOKEN)
            ending = Ending.done(lease, encode_result(completion.result))
            if holding.untold_progress is not None:
                ending = ending._replace(progress=holding.untold_progress)
            accepted = rows.end(ending, connection, transaction_id)
            if not accepted:
                raise TransactionEnded
            ((_, finished_at),) = accepted.values()
    except (OperationalError, InterfaceError) as error:
        is_open = ending is not None and not (nested or holding.run.completed or is_conflict(error))
        if not is_open or not pid or not _was_committed(holding, pid):
            raise
        note()
    finally:
        holding.run.closing = False
        holding.run.committing_since = None


def refuse_without_autocommit(connection: BaseDatabaseWrapper) -> None:
    """Raise RuntimeError if the job has turned autocommit off: Django would never commit a block of its own."""
    if not (connection.get_autocommit() or (connection.in_atomic_block and connection.commit_on_exit)):
        raise RuntimeError(
            f"autocommit is off on {connection.alias!r}: Django would never commit this block, nor its job's "
            "completion. Leave it on in a job (transaction.set_autocommit(True)), and use transaction.atomic() for "
            "what belongs together."
        )


def refuse_inside_transaction(connection: BaseDatabaseWrapper, what: str, why: str) -> None:
    """Raise RuntimeError in a transaction that may still roll back; as `durable=True`, not in a test case's."""
    blocks: Any = connection.atomic_blocks
    if blocks and not blocks[-1]._from_testcase:
        raise RuntimeError(
            f"{what} inside a transaction on {connection.alias!r}, which may still roll back: {why}."
        )


def _refuse_rollback(connection: BaseDatabaseWrapper) -> None:
    if connection.needs_rollback:
        raise transaction.TransactionManagementError(
            "this block cannot complete its job, because it is to be rolled back: by set_rollback(True), or after an "
            "error of the database that was caught inside it. Raise an exception to give the block up, and put "
            "transaction.atomic() around statements whose errors you catch."
        ) from connection.rollback_exc


def refuse(holding: Holding, action: Action) -> LeaseLost:
    """Record a refused write, outside the transaction that was rolled back, and return what to raise.

    Of a lease that still owns its job nothing was refused: the task itself has given up, in the middle of a block.
    """
    lease = holding.lease
    verdict = rows_of(holding).refused(holding, action)
    if verdict is None:
        return _lost(lease)
    holding.trust.lost = True
    return _lost(lease, verdict)


def _lost(lease: Lease, verdict: str = "") -> LeaseLost:
    return LeaseLost(lease.job_id, lease.generation, verdict)


def _was_committed(holding: Holding, pid: int) -> bool:
    """Ask the row, once the session that was to commit has surely ended; again and again while the database is away.

    False also if the worker has given the job up meanwhile.
    """
    while not holding.fate.ended:
        holding.run.committing_since = time.monotonic()
        try:
            replace(holding.using, pid)
            (reply,) = sort_out([holding.lease], Action.COMPLETE, using=holding.using)
        except (OperationalError, InterfaceError):
            threading.Event().wait(ASK_AGAIN_SECONDS)
            continue
        return reply is not None and reply.verdict == Verdict.ALREADY_ACCEPTED
    return False
