"""Clean up after each job that a pool runs, and reuse its PostgreSQL connections.

A slot's thread calls `ConnectionCleaner.clean_up_after_job()`. The helper threads of `asyncio.to_thread()` use
`configure_async_job_connections()` and `release_connections()` instead.

After a job, its psycopg connections are reset, detached from Django's wrappers and stored in
`IDLE_CONNECTIONS`. The next job that calls Django's `connect()` receives one of them. Django's own setup and
`connection_created` receivers therefore run for every job that uses the database, and other jobs pay nothing.

A wrapper and its `ConnectionReuser` belong to one thread. Idle connections are shared by all threads of the process.

Atomic blocks that a job left open are closed on its thread. Otherwise they could be finalized later on
another thread, inside an unrelated transaction.
"""

from __future__ import annotations

import gc
import os
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy, deepcopy
from math import inf
from typing import Any, NamedTuple
from weakref import WeakSet

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from ..db.connections import (
    close_all_connections,
    configure_thread_connections,
    connection_needs_replacement,
    discard_connection,
    force_close_connection,
)
from ..db.driver import RawConnection, is_idle_connection_lost, ping_and_set_application_name, reset_session
from ..db.hosts import prefer_last_primary
from ..db.sessions import CONNECTOR, STALE_PID_KEY, ConnectionTracker
from ..serialization import get_exception_group_members, get_raw_exception_attribute

IDLE_TIMEOUT_SECONDS = 60.0
# A failover or a firewall can drop a connection without closing its socket. Only a round trip detects that.
PING_AFTER_SECONDS = 1.0
PING_TIMEOUT_SECONDS = 2.0
# A connection opened during a failover may have reached a read-only server. A busy worker must not keep it forever.
READ_ONLY_MAX_AGE_SECONDS = 5.0
# Limits idle connections in projects with many databases, such as one per tenant.
MAX_IDLE_PER_SLOT = 4

_COLLECTIONS = (list, set, deque)


class ConnectionCleaner:
    """Resets a job thread's database connections between jobs. This is cheap if the job used no connection."""

    def __init__(self, *, name: str, sessions: ConnectionTracker) -> None:
        configure_thread_connections(name)
        self._sessions = sessions
        self._reusable: dict[str, ReusableConnection] = {}
        self._non_postgres_aliases: set[str] = set()
        for alias in connections:
            self._track_database_alias(alias)

    def clean_up_after_job(self) -> None:
        """Keep each database connection that the job used for reuse, or close it if it cannot be reused."""
        if self._can_skip_cleanup():
            return
        close_leaked_atomic_blocks()
        for alias in self._reusable.keys() - set(connections):  # Temporary aliases that a job has removed.
            force_close_connection(self._reusable.pop(alias).connection)
        for alias in connections:
            if alias in self._reusable:
                self._reusable[alias].reset()
            elif alias in self._non_postgres_aliases:
                _close_non_postgres_connection(alias)
            else:  # The job added this alias.
                discard_connection(alias)
                self._track_database_alias(alias)
        self._sessions.never_connected = True

    def close(self) -> None:
        """Close the thread's connections before the thread exits."""
        close_all_connections()

    def _track_database_alias(self, alias: str) -> None:
        if connections[alias].vendor == "postgresql":
            self._reusable[alias] = ReusableConnection(connections[alias], self._sessions)
        else:
            self._non_postgres_aliases.add(alias)

    def _can_skip_cleanup(self) -> bool:
        """Return whether the job left Django's database connections untouched, so that they need no cleanup."""
        if not self._sessions.never_connected or len(connections.settings) != len(self._reusable):
            return False
        for reusable in self._reusable.values():  # noqa: SIM110 - all() takes twice as long, after every job
            if not reusable.is_unused:
                return False
        return True


def _close_non_postgres_connection(alias: str) -> None:
    """Close a connection to a database other than PostgreSQL, because there is no portable way to reset it."""
    connection = connections[alias]
    try:
        if connection_needs_replacement(connection):
            discard_connection(alias)
        elif connection.connection is not None:
            connection.close()
    except Exception:  # A job can break a connection in any way, and the next job must be unaffected.
        discard_connection(alias)
    connection.queries_log.clear()


def close_leaked_atomic_blocks() -> None:
    """Run the garbage collector if a job has left a `transaction.atomic()` block open.

    An unfinished generator can hold such a block open, and collecting the generator closes it.
    """
    if any(connection.in_atomic_block for connection in connections.all(initialized_only=True)):
        gc.collect()


def clear_traceback_locals(error: BaseException) -> None:
    """Free the local variables that are kept alive by the tracebacks of an exception and its causes.

    One of them may be a generator with an open `atomic()` block. If it were freed later, on another thread,
    it could roll back an unrelated transaction.
    """
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        traceback.clear_frames(get_raw_exception_attribute(current, "__traceback__"))
        pending += [
            get_raw_exception_attribute(current, "__cause__"),
            get_raw_exception_attribute(current, "__context__"),
        ]
        pending += get_exception_group_members(current)


def configure_async_job_connections(sessions: ConnectionTracker | None) -> None:
    """Make the current thread reuse idle PostgreSQL connections, and open new ones to the last known primary.

    Call this before the thread runs synchronous code for an async job. `sessions` tracks that job's
    connections.
    """
    if sessions is None:
        return
    is_reuse_enabled = IDLE_CONNECTIONS.is_reuse_enabled
    for wrapper in connections.all():
        prefer_last_primary(wrapper)
        if is_reuse_enabled and wrapper.vendor == "postgresql" and not hasattr(wrapper, CONNECTOR):
            ConnectionReuser(wrapper, sessions)


def release_connections() -> None:
    """Make the current thread's reusable database connections available to other jobs.

    Call this after the thread has run synchronous code for an async job.
    """
    for wrapper in connections.all(initialized_only=True):
        connector = getattr(wrapper, CONNECTOR, None)
        if connector is not None and connector.has_reusable_connection:
            connector.release()


class ReusableConnection:
    """Restores a thread's Django database connection object to its initial state after each job."""

    def __init__(self, connection: BaseDatabaseWrapper, sessions: ConnectionTracker) -> None:
        self.connection = connection
        self._settings = deepcopy(connection.settings_dict)
        self._connector = ConnectionReuser(connection, sessions)
        # A third-party backend may store state on the wrapper even without an open connection. For example,
        # django-tenants stores the current schema there.
        self._is_third_party_backend = not type(connection).__module__.startswith("django.")
        self._initial_state = _snapshot_connection_attributes(vars(connection))
        self._attribute_count = len(self._initial_state)

    @property
    def is_unused(self) -> bool:
        """Whether the last job left this Django connection unopened and unchanged.

        For speed, this detects only the most common changes.
        """
        wrapper = self.connection
        return not (
            wrapper.connection is not None
            or self._is_third_party_backend
            or wrapper.execute_wrappers
            or wrapper.settings_dict["NAME"] != self._settings["NAME"]
            or len(wrapper.__dict__) != self._attribute_count
        )

    def reset(self) -> None:
        """Undo a job's changes to Django's `DatabaseWrapper`, so that the next job is unaffected.

        An open connection is kept for reuse if possible, and closed otherwise.
        """
        wrapper, connector = self.connection, self._connector
        current = connections[wrapper.alias]
        if current is not wrapper:  # Replaced by the job, or by a fenced block that lost its connection.
            connector.lost_pid = force_close_connection(current) or connector.lost_pid
            connections[wrapper.alias] = wrapper
        is_unchanged = current is wrapper and wrapper.settings_dict == self._settings
        if wrapper.connection is not None and not (is_unchanged and connector.release()):
            connector.lost_pid = force_close_connection(wrapper) or connector.lost_pid
        wrapper.connection, wrapper.closed_in_transaction = None, False
        wrapper.close()  # No connection is open, but third-party backends clear their state in close().
        for name in vars(wrapper).keys() - self._initial_state.keys():
            if not hasattr(type(wrapper), name):  # Keep cached properties, such as the server version.
                delattr(wrapper, name)
        vars(wrapper).update(_snapshot_connection_attributes(self._initial_state))
        if wrapper.settings_dict != self._settings:
            wrapper.settings_dict = deepcopy(self._settings)
        self._attribute_count = len(vars(wrapper))


def _snapshot_connection_attributes(state: dict[str, Any]) -> dict[str, Any]:
    return {name: copy(value) if isinstance(value, _COLLECTIONS) else value for name, value in state.items()}


class ConnectionReuser:
    """Makes a Django database connection reuse idle psycopg connections instead of opening new ones."""

    def __init__(self, wrapper: BaseDatabaseWrapper, sessions: ConnectionTracker) -> None:
        self._wrapper: Any = wrapper
        self._sessions = sessions
        self._entry: _PooledConnection | None = None
        self._server_cursors: WeakSet[Any] = WeakSet()
        # The backend of a lost connection. The next connection terminates it.
        self.lost_pid: int | None = None
        self._open_connection: Callable[[dict[str, Any]], RawConnection] = wrapper.get_new_connection
        self._open_cursor: Callable[[], Any] = wrapper.chunked_cursor
        vars(wrapper).update(
            {
                CONNECTOR: self,
                "get_new_connection": self._connect,
                "chunked_cursor": self._open_server_side_cursor,
            }
        )

    @property
    def has_reusable_connection(self) -> bool:
        """Whether Django's open connection was provided by this object, and so can go back to the idle pool."""
        return self._entry is not None and self._entry.raw is self._wrapper.connection

    def release(self) -> bool:
        """Return the open database connection to the idle pool, so that other jobs can use it.

        Return False if it cannot be reused, in which case the caller must close it.
        """
        wrapper, entry = self._wrapper, self._entry
        with suppress(Exception):  # A job can break its connection in any way.
            # An iterator that outlives its job would close its cursor inside another job's transaction.
            if connection_needs_replacement(wrapper) or any(
                not cursor.closed for cursor in self._server_cursors
            ):
                return False
            if wrapper.settings_dict["OPTIONS"].get("pool"):
                wrapper.close()  # Django's pool calls the reset.
                return True
            if entry is None or not self.has_reusable_connection or time.monotonic() >= entry.expires_at:
                return False
            if reset_session(entry.raw) and self._sessions.detach_raw_connection(wrapper):
                self._entry = None
                IDLE_CONNECTIONS.put(entry)
                return True
        return False

    def _connect(self, params: dict[str, Any]) -> RawConnection:
        wrapper = self._wrapper
        options = wrapper.settings_dict["OPTIONS"]
        self._entry = None
        self._server_cursors.clear()
        if self.lost_pid is not None:
            wrapper.settings_dict[STALE_PID_KEY], self.lost_pid = self.lost_pid, None
        if options.get("pool") or not IDLE_CONNECTIONS.is_reuse_enabled:
            return self._open_connection(params)
        name = str(params.get("application_name"))
        if not name.startswith("pgqueue "):
            name = IDLE_CONNECTIONS.default_name
        # A job can point an alias at another database. Token authentication changes the password on every call.
        target = {**params, "application_name": None, "password": None}
        key = (wrapper.alias, target, options.get("isolation_level"))
        self._entry = self._take_idle_connection(key, name) or self._open_new_connection(params, key, name)
        wrapper.isolation_level = self._entry.isolation_level  # Django sets this in get_new_connection().
        return self._entry.raw

    def _take_idle_connection(self, key: object, name: str) -> _PooledConnection | None:
        entry = IDLE_CONNECTIONS.take(key, name)
        if entry is None:
            return None
        now = time.monotonic()
        needs_ping = (
            entry.name != name
            or now - entry.idle_since >= PING_AFTER_SECONDS
            or self._wrapper.settings_dict["CONN_HEALTH_CHECKS"]
        )
        is_usable = False
        try:
            if now < entry.expires_at and not is_idle_connection_lost(entry.raw):
                is_usable = not needs_ping or ping_and_set_application_name(
                    entry.raw, name, timeout=PING_TIMEOUT_SECONDS
                )
        finally:  # The job's timeout can interrupt the ping.
            if not is_usable:
                entry.raw.close()
        return entry._replace(name=name) if is_usable else None

    def _open_new_connection(self, params: dict[str, Any], key: object, name: str) -> _PooledConnection:
        raw = self._open_connection(params)
        max_age = self._wrapper.settings_dict["CONN_MAX_AGE"] or inf
        if "on" in map(raw.info.parameter_status, ("in_hot_standby", "default_transaction_read_only")):
            max_age = min(max_age, READ_ONLY_MAX_AGE_SECONDS)
        isolation_level = getattr(self._wrapper, "isolation_level", None)
        return _PooledConnection(raw, key, name, isolation_level, expires_at=time.monotonic() + max_age)

    def _open_server_side_cursor(self) -> Any:
        cursor = self._open_cursor()
        self._server_cursors.add(cursor)
        return cursor


class _PooledConnection(NamedTuple):
    """A reusable psycopg connection, with its settings and its expiry time on the monotonic clock."""

    raw: RawConnection
    key: object  # Connections with equal keys are interchangeable.
    name: str
    isolation_level: object
    expires_at: float
    idle_since: float = 0.0


class IdleConnectionPool:
    """A thread-safe pool of open database connections that are waiting to be reused by a job."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: list[_PooledConnection] = []  # Longest idle first.
        self._capacity = 0
        self._pid = 0
        self.default_name = ""

    @property
    def is_reuse_enabled(self) -> bool:
        """Whether jobs in this process reuse database connections.

        This is false in a process forked by a job, which must not use its parent's sockets.
        """
        return self._capacity > 0 and self._pid == os.getpid()

    @contextmanager
    def connection_reuse_scope(self, *, name: str, slots: int = 1, enabled: bool = True) -> Iterator[None]:
        """Let jobs reuse database connections while this context manager is active, and close them on exit.

        Args:
            name: The `application_name` for jobs whose thread has not set one.
            slots: The number of jobs that run concurrently in this process.
            enabled: If false, the block has no effect.
        """
        if not enabled:
            yield
            return
        stop = threading.Event()
        closer = threading.Thread(
            target=self._close_timed_out_idle_connections, args=(stop,), name="pgqueue-idle", daemon=True
        )
        closer.start()
        with self._lock:
            self._capacity += slots * MAX_IDLE_PER_SLOT
            self._pid, self.default_name = os.getpid(), name[:63]
        try:
            yield
        finally:
            stop.set()
            with self._lock:
                self._capacity -= slots * MAX_IDLE_PER_SLOT
                self._close_excess_connections()
            closer.join()

    def take(self, key: object, name: str) -> _PooledConnection | None:
        """Remove and return an idle connection whose settings match `key`, or None if there is none.

        Prefer a connection whose `application_name` is `name`, and otherwise the most recently used
        connection.
        """
        with self._lock:
            fallback_index = None
            for index in reversed(range(len(self._entries))):
                entry = self._entries[index]
                if entry.name == name and entry.key == key:
                    return self._entries.pop(index)
                if fallback_index is None and entry.key == key:
                    fallback_index = index
            return None if fallback_index is None else self._entries.pop(fallback_index)

    def put(self, entry: _PooledConnection) -> None:
        """Keep a database connection for reuse. The caller must have reset its session state."""
        with self._lock:
            self._entries.append(entry._replace(idle_since=time.monotonic()))
            self._close_excess_connections()

    def _close_excess_connections(self) -> None:
        while len(self._entries) > self._capacity:
            self._entries.pop(0).raw.close()

    def _close_timed_out_idle_connections(self, stop: threading.Event) -> None:
        delay = IDLE_TIMEOUT_SECONDS
        while not stop.wait(delay):
            with self._lock:
                cutoff = time.monotonic() - IDLE_TIMEOUT_SECONDS
                while self._entries and self._entries[0].idle_since <= cutoff:
                    self._entries.pop(0).raw.close()
                delay = self._entries[0].idle_since - cutoff if self._entries else IDLE_TIMEOUT_SECONDS


IDLE_CONNECTIONS = IdleConnectionPool()
