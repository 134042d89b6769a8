"""The fenced completion inside a task: the transactions behind `context.complete()` and `context.fence()`.

`fenced()` runs the transaction, `completing()` also marks the job as done, and `Block` adapts both for
`async with`. Their SQL is in `jobs.store`. If a task returns or raises without completing its job, the worker
saves the outcome with the fenced `UPDATE` in `jobs.finish`.

A task's writes in these blocks commit only if its worker still owns the job. Writes to other databases raise
an error, because the fence cannot protect them.
"""

from __future__ import annotations

import re
import threading
import time
from asyncio import CancelledError, ensure_future, shield
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary

from asgiref.sync import sync_to_async
from django.db import DatabaseError, InterfaceError, OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError
from django.utils.asyncio import async_unsafe
from psycopg.pq import TransactionStatus
from psycopg.sql import Composable

from ..constants import Action, EventKind, Fencing, Verdict
from ..db.connections import (
    force_close_connection,
    get_atomic_blocks,
    in_application_transaction,
    replace_connection,
    get_backend_pid,
)
from ..db.errors import first_line, is_conflict, is_unavailable, retry_conflicts, sqlstate
from ..db.sessions import terminate_stale_backend
from ..exceptions import CrossDatabaseWrite, JobCancelled, JobTimeout, LeaseLost, Snooze
from ..log import log_extra, logger
from ..models import Event
from ..serialization import encode_result
from .lease import Holding, Key, Lease, uptime
from .outcomes import Ending
from .rejections import sort_out
from .store import get_transaction_id, renew_held, rows_of

T = TypeVar("T")

ASK_AGAIN_SECONDS = 0.5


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
def fence_block(holding: Holding) -> Iterator[None]:
    """Implement `JobContext.fence()`."""
    with fenced(holding, Action.FENCE):
        yield


class Completion:
    """What `complete()` yields: `result` may be set inside the block."""

    def __init__(self, result: Any = None) -> None:
        self.result = result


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
    """Raise RuntimeError inside a transaction, other than the one in which `TestCase` wraps a test."""
    if in_application_transaction(connection):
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
            replace_connection(holding.using, pid)
            (reply,) = sort_out([holding.lease], Action.COMPLETE, using=holding.using)
        except (OperationalError, InterfaceError):
            threading.Event().wait(ASK_AGAIN_SECONDS)
            continue
        return reply is not None and reply.verdict == Verdict.ALREADY_ACCEPTED
    return False


class TransactionEnded(Exception):
    """The task ended a fenced block's transaction itself. `fenced()` converts this to a public exception."""


# So many conflicts of one job in a row use up no attempt; the next one does.
MOST_CONFLICTS = 10


# The claim that each fenced atomic block has locked.
_BLOCK_CLAIMS: WeakKeyDictionary[transaction.Atomic, Key] = WeakKeyDictionary()


class Grip:
    """One transaction (a savepoint in an open one) under the lock of the job's row.

    No heartbeat can renew the lease meanwhile, so the block does it, if less than half of the lease is left at its end.
    With `ends_job` there is nothing to renew once it has committed. Inside another block of the same job the row is
    held already, and that one sees to the rest.
    """

    def __init__(self, holding: Holding, connection: BaseDatabaseWrapper, *, ends_job: bool) -> None:
        self._holding = holding
        self._ends_job = ends_job
        self._connection = connection
        blocks = get_atomic_blocks(self._connection)
        self._is_inner = any(_BLOCK_CLAIMS.get(block) == holding.lease.key for block in blocks)
        self._is_nested = bool(blocks)
        self._is_committed = False
        self.transaction_id = 0  # Set when this block locks the row.
        self._expires: float | None = None  # in seconds of `uptime()`; None until the row is held
        self._renewed_at: float | None = None
        self._block = transaction.atomic(using=holding.using)
        _BLOCK_CLAIMS[self._block] = holding.lease.key

    def __enter__(self) -> None:
        """Begin the transaction and lock the row.

        Raises LeaseLost if the job has moved on, or if a strict lease has expired by the time of the lock.
        """
        if self._is_nested:
            self._begin()
        else:  # under a stricter isolation level than READ COMMITTED a renewal in that moment is a conflict
            retry_conflicts(self._begin)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End the transaction."""
        self._block.__exit__(kind, error, trace)

    def _begin(self) -> None:
        self._block.__enter__()
        try:
            self._take()
        except BaseException as error:
            self._block.__exit__(type(error), error, error.__traceback__)
            raise

    def _take(self) -> None:
        # First of the block's callbacks: a time limit holds for the others again, which may wait for anything.
        self._connection.on_commit(self._committed)
        if self._is_inner:
            return
        lease = self._holding.lease
        lock = rows_of(self._holding).hold(self._holding, self._connection)
        if lock is None or (lease.is_strict and lock.lease_remaining.total_seconds() <= 0):
            raise LeaseLost(lease.job_id, lease.generation)
        self._holding.run.fenced = True
        self._expires = uptime() + lock.lease_remaining.total_seconds()
        self.transaction_id = lock.transaction_id

    def check_transaction(self) -> None:
        """Raise TransactionEnded if the transaction about to commit is not the one that locked the row."""
        # A nested block needs no query: its savepoint cannot be released in another transaction.
        if self._is_nested or self._connection.needs_rollback:
            return
        if get_transaction_id(self._connection) != self.transaction_id:
            raise TransactionEnded

    def keep(self) -> None:
        """Renew the lease before the commit, if that is due. Raises TransactionManagementError if none would follow."""
        if get_atomic_blocks(self._connection)[-1:] != [self._block]:
            raise transaction.TransactionManagementError(
                "an atomic() that was entered inside this block is still open, as in a generator that has not come to "
                "its end: Django would commit nothing. Leave it before the block ends."
            )
        if not self._ends_job and not self._connection.needs_rollback:
            self._renew()

    def let_go(self) -> None:
        """See to the lease once the block is over: one that was rolled back has renewed nothing."""
        self._holding.run.committing_since = None
        if not self._is_inner:
            self._holding.run.fenced = False
        if not self._is_committed and not self._connection.in_atomic_block:
            self._renewed_at = None
            self._renew_late()

    def note(self, error: BaseException) -> None:
        """Note a conflict that has rolled the block back: the attempt does not count, unless there were too many."""
        if self._is_nested or self._is_committed or not is_conflict(error):
            return
        lease, using = self._holding.lease, self._holding.using
        last = (lease.generation - MOST_CONFLICTS, lease.generation - 1)
        events = Event.objects.using(using).filter(job_id=lease.job_id, kind=EventKind.CONFLICT)
        with suppress(DatabaseError, InterfaceError):
            if events.filter(generation__range=last).count() < MOST_CONFLICTS:
                self._holding.run.conflict = error

    def _committed(self) -> None:
        self._holding.run.committing_since = None
        self._is_committed = True
        if self._renewed_at is not None:
            self._holding.renewed(sent_at=self._renewed_at)
        if self._is_nested and not self._ends_job:
            self._renew_late()  # the task's own transaction around it may have gone on for long

    def _renew_late(self) -> None:
        """Renew the lease although the row was let go a moment ago; not if the job is over, or the session."""
        is_over = self._holding.fate.ended or self._holding.run.completed
        if self._connection.connection is not None and not is_over:
            with suppress(DatabaseError, InterfaceError):
                self._renew()
                if self._renewed_at is not None:
                    self._holding.renewed(sent_at=self._renewed_at)

    def _renew(self) -> None:
        if self._expires is None:
            return
        duration = self._holding.lease.duration.total_seconds()
        expires = self._expires if self._renewed_at is None else self._renewed_at + duration
        now = uptime()
        if expires - now < duration / 2:
            renew_held(self._holding.lease, using=self._holding.using)
            self._renewed_at = now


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


# The event loop sets this event when the awaiting coroutine is cancelled. The job's synchronous thread reads it.
_caller_cancelled: ContextVar[threading.Event | None] = ContextVar("django_pgqueue_cancelled", default=None)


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


WAIT_LOG_INTERVAL_SECONDS = 60.0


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
                    terminate_stale_backend(connection, lost_pid)
                    lost_pid = None
                pid = get_backend_pid(holding.using)
            return operation()
        except (DatabaseError, InterfaceError) as error:
            if not is_unavailable(error) or holding.fate.abandoned:
                raise
            if pid is not None and sqlstate(error) is None:  # The server did not reply.
                lost_pid = pid
            # Close a read-only connection too, because a new connection may reach the new primary.
            lost_pid = force_close_connection(connection) or lost_pid
            if not is_retry:  # The database may be back already, so the first retry is immediate.
                is_retry = True
                continue
            if time.monotonic() >= log_at:
                log_at = time.monotonic() + WAIT_LOG_INTERVAL_SECONDS
                logger.warning(
                    "Job %s (%s) is waiting for the database: %s",
                    *(holding.lease.job_id, holding.lease.task, first_line(error)),
                    extra=log_extra("job_waiting_for_database", holding.lease),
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


_FOREIGN_WRITE_HINT = (
    "Keep the business tables on the queue's alias, or write outside the block with the idempotency key."
)


def no_writes_elsewhere(using: str) -> AbstractContextManager[None]:
    """Raise CrossDatabaseWrite for what the block would write to, or lock in, another database than `using`."""
    others = [alias for alias in connections if alias != using]
    return _reject_writes(others, using) if others else nullcontext()


@contextmanager
def _reject_writes(others: list[str], using: str) -> Iterator[None]:
    def watch(
        execute: Callable[..., Any], statement: Any, params: Any, many: bool, context: dict[str, Any]
    ) -> Any:
        connection = context["connection"]
        if not is_read(_get_sql_text(statement, connection.connection)):
            raise CrossDatabaseWrite(
                f"a fenced block writes to the database {connection.alias!r}, but the queue is in {using!r}: "
                f"the fence cannot guard that write. {_FOREIGN_WRITE_HINT}"
            )
        return execute(statement, params, many, context)

    with ExitStack() as stack:
        for alias in others:
            stack.enter_context(connections[alias].execute_wrapper(watch))
        try:
            yield
        except TransactionManagementError as error:
            if "select_for_update" not in str(error):
                raise
            # Django says "outside of a transaction": there is one, but on the queue's alias alone.
            raise CrossDatabaseWrite(
                f"a fenced block locks rows (select_for_update) in another database than the queue's, {using!r}: "
                f"the fence cannot guard what depends on that lock. {_FOREIGN_WRITE_HINT}"
            ) from error


def _get_sql_text(statement: Any, raw: Any) -> str:
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    return statement.as_string(raw) if isinstance(statement, Composable) else str(statement)


# What is no SQL: literals, quoted names, comments. A quote that has no end stays, and is no read.
_QUOTED = re.compile(
    r"""'(?:[^']|'')*'|"(?:[^"]|"")*"|`[^`]*`|(\$\w*\$).*?\1|--[^\n]*|/\*.*?\*/""",
    re.S,
)
# With SET, by which receivers of `connection_created` prepare a session that a read in the block has opened.
_READ = re.compile(r"[\s(]*(?:SELECT|WITH|VALUES|TABLE|SHOW|EXPLAIN|BEGIN|SET)\b", re.I)
# Wherever they stand: in a CTE, after another statement, FOR UPDATE, SELECT ... INTO, EXPLAIN ANALYZE.
_WRITE = re.compile(r"\b(?:INSERT|UPDATE|DELETE|MERGE|INTO|CREATE|EXECUTE)\b|;\s*[^\s;]|['\"`]", re.I)


def is_read(statement: str) -> bool:
    """Whether this can only read, as far as its words tell; a function that it calls may do anything."""
    words = _QUOTED.sub(" ", statement)
    return bool(_READ.match(words)) and not _WRITE.search(words)
