"""Make the end of a `transaction.atomic()` block safe in a process that runs jobs. Each slot calls `guard_blocks()`.

Django does not remember the connection on which a block began. If an unfinished generator keeps a block open beyond its
job, the block ends whenever the generator is freed, and rolls back the transaction of whichever job is running then.
The guards therefore list each connection's open blocks, and a block can end only on a connection that lists it. A slot
never reuses such a connection. Django's own list cannot serve, because the end of any block removes its last entry.

COMMIT bypasses execute wrappers, so the guards also keep a database error from replacing the job's interruption there.
They wrap the methods from outside, so that a library such as django-cacheops still sees the error and the block's end.

A list belongs to the thread that is using its connection.
"""

import threading
from collections.abc import Callable
from functools import wraps
from typing import Any

import psycopg
from django.db import Error, OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import Atomic, TransactionManagementError, get_connection
from psycopg.pq import TransactionStatus
from psycopg.rows import scalar_row

from ...db.connections import force_close_connection, get_atomic_blocks
from ...db.driver import execute_with_timeout
from ...db.errors import is_query_cancelled
from ...exceptions import DoNotRetry
from ...jobs.running.local_job import CURRENT_JOB

# An unresponsive server must not use up the time that an interrupted task has for its cleanup.
ROLLBACK_TIMEOUT_SECONDS = 1.0

# An attribute of a connection whose transaction is a test's. It replaces `_has_uncommitted_writes()`.
UNCOMMITTED_WRITES_HOOK = "pgqueue_has_uncommitted_writes"
_HAS_WRITTEN = "SELECT pg_current_xact_id_if_assigned() IS NOT NULL"
_OPEN_BLOCKS = "pgqueue_open_blocks"  # An attribute of a connection.
_IS_LISTED = "pgqueue_is_listed"  # An attribute of a block that has ever been in a list.
_install_lock = threading.Lock()
_is_installed = False


def guard_blocks() -> None:
    """Install the guards for all of this process's threads, because any of them can free a generator."""
    global _is_installed
    with _install_lock:
        if _is_installed:
            return
        _is_installed = True
        for owner, name, guard in (
            (Atomic, "__exit__", _exit_block),
            (Atomic, "__enter__", _enter_block),
            (BaseDatabaseWrapper, "commit", _commit),
        ):
            setattr(owner, name, _wrap(getattr(owner, name), guard))


def _wrap(method: Callable[..., Any], guard: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        return guard(method, *args, **kwargs)

    return guarded


def has_open_block(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an `atomic()` block has begun on the connection and has not ended."""
    return bool(connection.in_atomic_block or vars(connection).get(_OPEN_BLOCKS))


def has_any_open_block() -> bool:
    """Return whether any of this thread's connections has an open block."""
    return any(map(has_open_block, connections.all(initialized_only=True)))


def raise_if_writes_are_uncommitted() -> None:
    """Raise DoNotRetry if this thread has written in a transaction that is still open. The slot would roll it back."""
    for connection in connections.all(initialized_only=True):
        if getattr(connection, UNCOMMITTED_WRITES_HOOK, _has_uncommitted_writes)(connection):
            raise DoNotRetry(
                f"The task returned with an open transaction on {connection.alias!r}, which had writes or row"
                " locks and was rolled back. Commit it, or finish or close the generator that contains the"
                " atomic() block."
            )


def _has_uncommitted_writes(connection: BaseDatabaseWrapper) -> bool:
    raw = connection.connection
    if not isinstance(raw, psycopg.Connection) or raw.pgconn.transaction_status != TransactionStatus.INTRANS:
        return False
    # PostgreSQL gives a transaction its ID at the first write or row lock.
    return bool(raw.cursor(row_factory=scalar_row).execute(_HAS_WRITTEN).fetchone())


def _enter_block(enter: Callable[[Atomic], Any], block: Atomic) -> Any:
    blocks = vars(get_connection(block.using)).setdefault(_OPEN_BLOCKS, [])
    vars(block)[_IS_LISTED] = True
    blocks.append(block)
    try:
        return enter(block)
    except Exception:
        # After an interruption, a library may consider the block open, so it stays in the list.
        blocks.remove(block)
        raise


def _exit_block(exit_: Callable[..., Any], block: Atomic, exc_type: object, *args: Any, **kwargs: Any) -> Any:
    connection = get_connection(block.using)
    blocks = vars(connection).get(_OPEN_BLOCKS, [])
    ended = block
    if block not in blocks:
        django_blocks = get_atomic_blocks(connection)
        if _IS_LISTED in vars(block) and block not in django_blocks:
            if exc_type is not None:
                return None
            raise TransactionManagementError(
                f"Cannot commit an atomic() block that began on another connection to {connection.alias!r}, for "
                "example in an earlier job's generator. Finish or close such a generator in the job that started it."
            )
        # The block began before the guards, or the caller ends the innermost block through a new instance.
        ended = django_blocks[-1] if django_blocks else block
    try:
        return exit_(block, exc_type, *args, **kwargs)
    except Error as error:
        _raise_hidden_interruption(connection, error)
        raise
    finally:
        if ended in blocks:
            blocks.remove(ended)


def _commit(commit: Callable[[BaseDatabaseWrapper], None], connection: BaseDatabaseWrapper) -> None:
    try:
        commit(connection)
    except OperationalError as error:
        # A block must first see the error, in order to roll back.
        if (job := CURRENT_JOB.get()) is not None and not has_open_block(connection):
            job.raise_if_interrupted(query_error=error)
        raise


def _raise_hidden_interruption(connection: BaseDatabaseWrapper, error: Error) -> None:
    """Raise the job's interruption if it has caused the error at the end of a block."""
    job = CURRENT_JOB.get()
    if job is None or (job.stop_reason is None and not job.is_process_exiting):
        return
    if connection.vendor == "postgresql" and not (connection.in_atomic_block or connection.autocommit):
        # If a signal has skipped COMMIT or ROLLBACK, Django has failed to turn autocommit on again.
        cause: BaseException | None = error
        while isinstance(cause, (Error, psycopg.Error)):
            cause = cause.__context__
        if cause is not None:
            _roll_back(connection)
            raise cause from None
    if is_query_cancelled(error):
        job.raise_if_interrupted(query_error=error)


def _roll_back(connection: BaseDatabaseWrapper) -> None:
    raw = connection.connection
    if raw is not None and execute_with_timeout(raw, b"ROLLBACK", timeout=ROLLBACK_TIMEOUT_SECONDS):
        connection.rollback()  # This only discards the on_commit() callbacks.
        connection.set_autocommit(True)
    else:
        force_close_connection(connection)
