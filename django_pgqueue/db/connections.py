"""Open, name, replace and close the current thread's database connections.

The worker and the job functions also use this module to limit lock waits and statement durations. Outside
`testing`, only this module reads Django's undocumented lists of atomic blocks, savepoints and commit hooks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg import IsolationLevel
from psycopg.adapt import Loader
from psycopg.pq import Format

from .driver import StaleStatementRetryCursor
from .sessions import STALE_PID_KEY, terminate_stale_backend, get_stale_backend_pid


def use_dedicated_connection(alias: str, *, name: str, connect_timeout: int | None = None) -> BaseDatabaseWrapper:
    """Give the current thread a direct connection of its own to `alias`, and return it.

    The connection is not taken from a pool, so that a heartbeat never waits behind a job; it is in
    READ COMMITTED, which the fenced statements rely on, and in autocommit, whatever DATABASES says; and it says who
    it is in `application_name`. Opened on first use, in at most `opens_within` seconds if that is given.
    """
    wrapper = connections[alias].copy()
    options = {key: value for key, value in wrapper.settings_dict["OPTIONS"].items() if key != "pool"}
    wrapper.settings_dict["OPTIONS"] = {
        **options,
        "isolation_level": IsolationLevel.READ_COMMITTED,
        "application_name": name[:63],
    }
    if connect_timeout is not None:
        limit = int(options.get("connect_timeout") or connect_timeout)
        wrapper.settings_dict["OPTIONS"]["connect_timeout"] = min(limit, connect_timeout)
    wrapper.settings_dict["CONN_MAX_AGE"] = None
    wrapper.settings_dict["AUTOCOMMIT"] = True
    connections[alias].close()
    connections[alias] = wrapper
    return wrapper


def is_direct_connection(alias: str) -> bool:
    """Return whether the current thread's session is the server's own, and not a pooler's. Opens it if need be.

    A pooler sends one transaction to one server session and the next to another. It greets in its own name: the
    process of its greeting is not the one that answers.
    """
    connection = connections[alias]
    connection.ensure_connection()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return bool(cursor.fetchone() == (connection.connection.info.backend_pid,))


def has_active_query(alias: str, pids: list[int], names: list[str]) -> bool:
    """Return whether the server is busy for one of these sessions, asked on a session of its own.

    For a thread that ends then. Raises what connecting raises.
    """
    use_dedicated_connection(alias, name="pgqueue look")
    try:
        with connections[alias].cursor() as cursor:
            cursor.execute(
                "SELECT EXISTS (SELECT FROM pg_stat_activity"
                " WHERE state = 'active' AND (pid = ANY (%s) OR application_name = ANY (%s)))",
                [pids, names],
            )
            return bool(cursor.fetchone()[0])
    finally:
        close_all_connections()


class BinaryCursor(StaleStatementRetryCursor):
    """Gets its rows in PostgreSQL's binary format: as text, a time costs more than all else in a claimed job's row."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.format = Format.BINARY


class JsonbAsText(Loader):
    """Leaves jsonb to Django, which decodes it itself."""

    format = Format.BINARY

    def load(self, data: bytes | bytearray | memoryview) -> str:
        """Return the JSON text after the byte that says its version."""
        return bytes(data)[1:].decode()


def enable_prepared_statements(alias: str) -> bool:
    """Let the server keep the statements of the current thread's session, with their plans; not behind a pooler.

    Each is then parsed and planned once, for any number of rows; so its plan must not depend on how full the table
    was at that moment, which `enable_seqscan` sees to. Returns whether they are kept.
    """
    if not is_direct_connection(alias):
        return False
    connection = connections[alias]
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT set_config('plan_cache_mode', 'force_generic_plan', false),"
            " set_config('enable_seqscan', 'off', false)"
        )
    raw = connection.connection
    # Binary rows hold aware times only.
    raw.cursor_factory = StaleStatementRetryCursor if connection.timezone is None else BinaryCursor
    raw.adapters.register_loader("jsonb", JsonbAsText)
    raw.prepare_threshold = 0
    return True


def configure_thread_connections(name: str) -> None:
    """Make the connections that the current thread opens from now on say `name`, and commit by themselves."""
    for alias in connections:
        if connections[alias].vendor == "postgresql":
            wrapper = connections[alias] = connections[alias].copy()
            wrapper.settings_dict["AUTOCOMMIT"] = True  # whatever DATABASES says
            options = wrapper.settings_dict["OPTIONS"]
            if not options.get("pool"):
                wrapper.settings_dict["OPTIONS"] = {**options, "application_name": name[:63]}


def close_all_connections() -> None:
    """Close the current thread's connections; for the end of a thread."""
    for connection in connections.all(initialized_only=True):
        with suppress(Exception):  # of a connection that is already broken: anything the driver has
            connection.close()


def discard_all_connections() -> None:
    """Close the current thread's connections, in whatever state they are; whoever is next on it has new ones."""
    for connection in connections.all(initialized_only=True):
        if is_dirty_or_broken(connection):
            force_close_connection(connection)
        else:
            with suppress(Exception):
                connection.close()
        del connections[connection.alias]


def force_close_connection(connection: BaseDatabaseWrapper) -> int | None:
    """Close a connection in whatever state it is; return the server process for its successor to end, if any."""
    lost_pid = get_stale_backend_pid(connection) or connection.settings_dict.get(STALE_PID_KEY)
    with suppress(Exception):
        connection.connection.close()  # first: a pool would give it to the next one as it is
    with suppress(Exception):
        connection.close()
    return lost_pid


def is_dirty_or_broken(connection: BaseDatabaseWrapper) -> bool:
    """Return whether whoever used the connection has left it inside a transaction, or useless."""
    return bool(
        connection.in_atomic_block
        or connection.savepoint_ids
        or connection.needs_rollback
        or connection.closed_in_transaction
        or connection.run_on_commit
        or (connection.connection is not None and _is_broken(connection))
    )


def _is_broken(connection: BaseDatabaseWrapper) -> bool:
    raw: Any = connection.connection
    if connection.vendor != "postgresql":
        return not connection.get_autocommit()
    return bool(raw.closed or not raw.autocommit or raw.info.transaction_status != 0)


def get_atomic_blocks(connection: BaseDatabaseWrapper) -> list[transaction.Atomic]:
    """Return the connection's open atomic blocks, outermost first."""
    return connection.atomic_blocks


def in_nested_block(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the current atomic block is inside another transaction, so that leaving it does not commit."""
    return bool(connection.savepoint_ids)


def in_test_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection is inside the transaction in which `TestCase` wraps a test."""
    return any(map(_is_test_block, get_atomic_blocks(connection)))


def in_application_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an atomic block is open, ignoring those of `TestCase` as `atomic(durable=True)` does."""
    blocks = get_atomic_blocks(connection)
    return bool(blocks) and not _is_test_block(blocks[-1])


def _is_test_block(block: transaction.Atomic) -> bool:
    return getattr(block, "_from_testcase", False)


def discard_connection(alias: str) -> None:
    """Drop the current thread's connection, in whatever state it is, for a fresh one that opens on first use.

    If it was lost, the fresh one ends what the server still has of it.
    """
    old = connections[alias]
    lost_pid = force_close_connection(old)
    fresh = connections[alias] = old.copy()
    if lost_pid is not None:
        fresh.settings_dict[STALE_PID_KEY] = lost_pid
    fresh.execute_wrappers = old.execute_wrappers


def enable_autocommit(alias: str) -> None:
    """Let the current thread's statements commit on their own, whatever DATABASES says; not inside a transaction."""
    connection = connections[alias]
    if not connection.in_atomic_block and not connection.get_autocommit():
        connection.set_autocommit(True)


def replace_connection(alias: str, pid: int) -> None:
    """Open a fresh connection in the place of one that failed, whose server process was `pid`, and end that process.

    What the rows say then is certain: nothing that was sent before can still be committed. Raises what opening raises.
    """
    discard_connection(alias)
    connection = connections[alias]
    connection.ensure_connection()
    with connection.wrap_database_errors:
        terminate_stale_backend(connection, pid)


def get_backend_pid(alias: str) -> int:
    """Return the id of the server process behind the current thread's session, as it greeted."""
    raw: Any = connections[alias].connection
    return int(raw.info.backend_pid)


# Long enough for those of the server itself, which last for microseconds.
LOCK_TIMEOUT_MILLISECONDS = "50"


def set_short_lock_timeout(alias: str) -> None:
    """Let later statements of the current transaction fail instead of waiting for a lock: see `db.errors.is_locked`."""
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT set_config('lock_timeout', %s, true)", [LOCK_TIMEOUT_MILLISECONDS])


# Without JIT, which PostgreSQL may take for a large statement, and which then takes longer than all of that.
_SET_STATEMENT_TIMEOUT = "SELECT set_config('statement_timeout', %s, true), set_config('jit', 'off', true)"


@contextmanager
def atomic_with_statement_timeout(alias: str, limit: timedelta) -> Iterator[None]:
    """Run a transaction whose statements the server ends after `limit`, also in a wait for a lock.

    A stricter limit stays. Within a transaction of the caller's the caller's later statements have theirs again.
    """
    milliseconds = max(int(limit / timedelta(milliseconds=1)), 1)
    with transaction.atomic(using=alias):
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT setting::int FROM pg_settings WHERE name = 'statement_timeout'")
            (before,) = cursor.fetchone()
            cursor.execute(_SET_STATEMENT_TIMEOUT, [str(min(before or milliseconds, milliseconds))])
        yield
        with connections[alias].cursor() as cursor:  # an error has rolled it back with all else
            cursor.execute(_SET_STATEMENT_TIMEOUT, [str(before)])


@contextmanager
def without_jit(alias: str) -> Iterator[None]:
    """Run a transaction whose statements the server does not compile first: for a large one that takes seconds."""
    with transaction.atomic(using=alias):
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT set_config('jit', 'off', true)")
        yield


@contextmanager
def atomic_with_lock_timeout(alias: str, *, wait: bool = False) -> Iterator[None]:
    """Run a transaction that waits for no lock, unless told to `wait`; for what the worker can do another time."""
    with transaction.atomic(using=alias):
        if not wait:
            set_short_lock_timeout(alias)
        yield


# The attribute of a connection that does by itself what `apart` does: one that stands for a worker's in a test.
OUTSIDE_TRANSACTION_HOOK = "pgqueue_apart"


@contextmanager
def outside_transaction(alias: str) -> Iterator[None]:
    """Run a block whose statements on `alias` commit on their own, whatever transaction the caller is in.

    Inside a transaction the thread's connection is set aside for another one, and put back afterwards. Not inside a
    test case's own: another session would not see its rows, and what it writes would outlive the test.
    """
    outer = connections[alias]
    if (hook := getattr(outer, OUTSIDE_TRANSACTION_HOOK, None)) is not None:
        with hook():
            yield
        return
    if (not outer.in_atomic_block and outer.get_autocommit()) or in_test_transaction(outer):
        yield
        return
    inner = connections[alias] = outer.copy()
    try:
        yield
    finally:
        connections[alias] = outer
        inner.close()


def server_encoding(using: str) -> str:
    """Return the encoding of a database in the server's words, which each session is told when it opens."""
    connection = connections[using]
    if connection.vendor != "postgresql":
        return "UTF8"
    connection.ensure_connection()
    return connection.connection.info.parameter_status("server_encoding") or "UTF8"
