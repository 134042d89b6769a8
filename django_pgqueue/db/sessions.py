"""Configure and track the PostgreSQL sessions that a worker process opens.

Server-side timeouts end a session whose client has disappeared. This module also adjusts and checks Django's
connection pools for use in a worker.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from ..log import log_extra, logger
from .driver import RawConnection, install_pool_check, reset_pooled_session, record_initial_state, enable_stale_statement_retry

MIN_CLIENT_TIMEOUT = timedelta(seconds=10)
MAX_CLIENT_TIMEOUT = timedelta(seconds=60)
# How often a server process that is busy, or waits for a lock, looks whether its client is still there.
CLIENT_CHECK_INTERVAL = timedelta(seconds=2)
KEEPALIVE_PROBES = 3


# The key in a connection's own settings under which its successor finds the server process to end.
STALE_PID_KEY = "PGQUEUE_PREDECESSOR"
# The attribute in which a job's Django wrapper stores its `Connector`.
CONNECTOR = "pgqueue_connector"
_BACKEND_PIDS: WeakKeyDictionary[RawConnection, int] = WeakKeyDictionary()
# Whose session one is that is opened now: the job's thread, or the coroutine's.
CURRENT_TRACKER: ContextVar[ConnectionTracker | None] = ContextVar("django_pgqueue_sessions", default=None)


@contextmanager
def configure_worker_connections(*, lease: timedelta, name: str, slots: int = 1) -> Iterator[None]:
    """Take care of every session that this process opens while the block runs, on any alias, and from a pool too.

    `slots` is how many jobs want one at a time.

    Each is noted; a job's is in autocommit whatever DATABASES says, or nothing of it would ever be committed. Those on
    PostgreSQL are guarded, notice a dead peer, and say `name` in `application_name` if they have none of the worker's.
    """
    settings = get_keepalive_settings(lease)
    configured: WeakSet[RawConnection] = WeakSet()  # those of a pool come again and again

    def on_connection_created(sender: object, connection: BaseDatabaseWrapper, **kwargs: object) -> None:
        tracker = CURRENT_TRACKER.get()
        if tracker is not None and not connection.get_autocommit():
            connection.set_autocommit(True)
        if connection.vendor != "postgresql":
            return
        raw: RawConnection = connection.connection
        if tracker is not None:
            tracker.add(connection)
        if raw not in configured:
            configured.add(raw)
            current_name = str(connection.settings_dict["OPTIONS"].get("application_name", ""))
            named_settings = settings if current_name.startswith("pgqueue ") else {**settings, "application_name": name[:63]}
            applied = _set_supported_settings(raw, named_settings)
            enable_stale_statement_retry(raw)
            _record_state_if_reusable(connection, applied)
            if applied is not None:
                _BACKEND_PIDS[raw] = raw.info.backend_pid
        if STALE_PID_KEY in connection.settings_dict and raw in _BACKEND_PIDS:
            terminate_stale_backend(connection, connection.settings_dict.pop(STALE_PID_KEY))

    connection_created.connect(on_connection_created, weak=False)
    OPTIONS_OVERRIDE.enable(slots)
    try:
        yield
    finally:
        OPTIONS_OVERRIDE.disable()
        connection_created.disconnect(on_connection_created)


def _record_state_if_reusable(connection: BaseDatabaseWrapper, applied: Mapping[str, str] | None) -> None:
    """Record the initial state of a connection that may be reused. `taken` is None behind a pooler."""
    configured, raw = connection.settings_dict, connection.connection
    is_pooled = bool(configured["OPTIONS"].get("pool"))
    connector = getattr(connection, CONNECTOR, None)
    # A transaction pooler sends the reset to any backend, including those that other clients use. Reuse behind a
    # pooler therefore requires an explicit CONN_MAX_AGE.
    is_reused_by_default = applied is not None and connector is not None and connector.is_reusable
    if configured["CONN_MAX_AGE"] == 0 and not (is_pooled or is_reused_by_default):
        return
    settings = {**(applied or {"client_encoding": "UTF8"})}
    settings["application_name"] = raw.info.parameter_status("application_name") or ""
    if connection.timezone_name:
        settings["TimeZone"] = connection.timezone_name
    # Whatever else is set at a connect is set again: for a session from a pool Django does not repeat that.
    role = configured["OPTIONS"].get("assume_role") if is_pooled else None
    record_initial_state(raw, settings, role=role, is_direct=applied is not None)


def get_client_timeout(lease: timedelta) -> timedelta:
    """Return after how long the server shall give up a client that says nothing, for jobs of that lease."""
    return min(max(lease, MIN_CLIENT_TIMEOUT), MAX_CLIENT_TIMEOUT)


def get_keepalive_settings(lease: timedelta) -> dict[str, str]:
    """Return the server's settings for the session of a job: a host that is gone is noticed, also in a wait for a lock.

    A job may be idle in a transaction of its own for as long as it likes.
    """
    seconds = int(get_client_timeout(lease).total_seconds())
    return {
        "tcp_keepalives_idle": str(seconds // 2),
        "tcp_keepalives_interval": str(max(seconds // 2 // KEEPALIVE_PROBES, 1)),
        "tcp_keepalives_count": str(KEEPALIVE_PROBES),
        "tcp_user_timeout": str(seconds * 1000),
        "client_connection_check_interval": str(int(CLIENT_CHECK_INTERVAL.total_seconds() * 1000)),
    }


def apply_session_settings(connection: BaseDatabaseWrapper, settings: Mapping[str, str]) -> bool:
    """Set these for the session; return whether it is the server's own. Behind a pooler it sets nothing."""
    return _set_supported_settings(connection.connection, settings) is not None


def _set_supported_settings(raw: RawConnection, settings: Mapping[str, str]) -> dict[str, str] | None:
    """Set these, and return what this server knows of them; None behind a pooler, where nothing is set."""
    try:
        return dict(settings) if _set_config(raw, settings) else None
    except (psycopg.DataError, psycopg.ProgrammingError, psycopg.NotSupportedError):
        supported = {}
        for name, value in settings.items():
            with suppress(psycopg.DataError, psycopg.ProgrammingError, psycopg.NotSupportedError):
                if _set_config(raw, {name: value}):
                    supported[name] = value
        return supported if _set_config(raw, {}) else None


_GET_IDLE_TIMEOUT = """
    SELECT setting::bigint FROM pg_settings WHERE name = 'idle_in_transaction_session_timeout' AND setting <> '0'
"""


def set_idle_timeouts(connection: BaseDatabaseWrapper, lease: timedelta) -> None:
    """Let the server end the session if it is left inside a transaction: its rows would be passed over for ever.

    Only for a session of the worker's own, whose transactions last milliseconds. A stricter limit stays. Between them
    it may be idle: a limit of the role or server would end it again and again.
    """
    raw: RawConnection = connection.connection
    milliseconds = int(get_client_timeout(lease) / timedelta(milliseconds=1))
    with raw.cursor() as cursor:
        row = cursor.execute(_GET_IDLE_TIMEOUT, prepare=False).fetchone()
    settings = {"idle_session_timeout": "0"}
    if row is None or row[0] > milliseconds:
        settings["idle_in_transaction_session_timeout"] = str(milliseconds)
    _set_config(raw, settings)


# In one statement, so that behind a pooler, which answers from another process than it greets with, nothing is set: a
# session there is shared with others.
_SET_CONFIG = """
    SELECT set_config(name, value, false) FROM unnest(%s::text[], %s::text[]) AS asked (name, value)
    WHERE pg_backend_pid() = %s
"""


def _set_config(raw: RawConnection, settings: Mapping[str, str]) -> bool:
    settings = {"application_name": raw.info.parameter_status("application_name") or "", **settings}
    with raw.cursor() as cursor:
        cursor.execute(_SET_CONFIG, [list(settings), list(settings.values()), raw.info.backend_pid], prepare=False)
        return bool(cursor.fetchall())


class ConnectionTracker:
    """Those that one thread has opened, so that another one can end its wait for the server. Thread-safe.

    Django's connections, not the driver's: one that went back to a pool is another thread's the next moment.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._opened: WeakSet[BaseDatabaseWrapper] = WeakSet()
        self._is_abandoned = False
        self.never_connected = True  # no session yet: read by the thread, for which that is the usual case

    def add(self, connection: BaseDatabaseWrapper) -> None:
        """Note one."""
        self.never_connected = False
        with self._lock:
            self._opened.add(connection)
            is_abandoned = self._is_abandoned
        if is_abandoned:
            shut_down_socket(connection)

    def get_backend_identifiers(self) -> tuple[list[int], list[str]]:
        """Return by what the server knows those that it still has: their processes, or names behind a pooler."""
        with self._lock:
            raws = [connection.connection for connection in self._opened]
        open_connections = [raw for raw in raws if raw is not None and not raw.closed]
        pids = [_BACKEND_PIDS[raw] for raw in open_connections if raw in _BACKEND_PIDS]
        names = [raw.info.parameter_status("application_name") for raw in open_connections if raw not in _BACKEND_PIDS]
        return pids, [name for name in names if name]

    def shut_down_sockets(self, *, permanently: bool = False) -> None:
        """Shut down the sockets of the open connections, so that blocked calls return with an error.

        Args:
            for_good: Also shut down any connection that the abandoned job opens later.
        """
        with self._lock:
            self._is_abandoned = self._is_abandoned or permanently
            for connection in self._opened:
                shut_down_socket(connection)

    def detach(self, connection: BaseDatabaseWrapper) -> bool:
        """Remove the psycopg connection from a wrapper, so that `cut()` cannot affect the next job that uses it.

        Returns:
            False, without detaching, if the job was abandoned.
        """
        with self._lock:
            if not self._is_abandoned:
                connection.connection = None
            return not self._is_abandoned

    def close_abandoned(self) -> None:
        """Close those that a thread which was given up still has, for the place of each in its pool.

        Not one that it is using: that was cut, so its call returns.
        """
        with self._lock:
            opened = list(self._opened)
        for connection in opened:
            raw = connection.connection
            if raw is None or not raw.lock.acquire(blocking=False):
                continue
            try:
                if connection.connection is not raw:
                    continue  # it has just been given back
                connection.connection = None
                raw.close()
            finally:
                raw.lock.release()
            if pool := getattr(connection, "pool", None):
                pool.putconn(raw)


def get_stale_backend_pid(connection: BaseDatabaseWrapper) -> int | None:
    """Return the server process of a watched session that was lost since; None if it was not, or was not watched."""
    raw: RawConnection | None = connection.connection
    return _BACKEND_PIDS.get(raw) if raw is not None and raw.broken else None


def shut_down_socket(connection: BaseDatabaseWrapper) -> None:
    """Shut the socket of another thread's connection, so that its blocked call returns with an error."""
    raw: RawConnection | None = connection.connection
    if raw is not None:
        _shut_down_raw_socket(raw)


def _shut_down_raw_socket(raw: RawConnection) -> None:
    with suppress(Exception), socket.socket(fileno=raw.pgconn.socket) as watched_socket:
        try:
            watched_socket.shutdown(socket.SHUT_RDWR)
        finally:
            watched_socket.detach()


_TERMINATE_BACKEND = """
    SELECT CASE WHEN wait_event = 'SyncRep' THEN 'waits'
                WHEN pg_terminate_backend(pid, %s) THEN 'ended' ELSE 'stays' END
    FROM pg_stat_activity
    WHERE pid = %s AND application_name = current_setting('application_name') AND pg_backend_pid() = %s
"""


def terminate_stale_backend(connection: BaseDatabaseWrapper, pid: int, *, timeout: float = 5.0) -> None:
    """End the server process `pid`, whose session this thread had before and has lost; wait `patience` seconds for it.

    Until then it may hold rows, and may still commit what it was told: what the rows say is not certain. Raises
    psycopg.OperationalError while that process waits for a synchronous standby, whose word the commit needs. Does
    nothing behind a pooler, for a process that is gone, and for one that is now somebody else's.
    """
    raw: RawConnection = connection.connection
    try:
        with raw.cursor() as cursor:
            row = cursor.execute(
                _TERMINATE_BACKEND, [int(timeout * 1000), pid, raw.info.backend_pid], prepare=False
            ).fetchone()
    except psycopg.errors.InsufficientPrivilege as error:
        logger.info(
            "The session before this one could not be ended: %s", error, extra=log_extra("stale_connection")
        )
        return
    if row is not None and row[0] == "waits":
        raise psycopg.OperationalError("the last commit still waits for a synchronous standby")
    if row is not None and row[0] == "stays":
        logger.warning(
            "The server process %s, of a session that was lost, does not end; it may still hold rows",
            pid,
            extra=log_extra("stale_connection"),
        )


def get_configured_pool_size(options: Mapping[str, Any]) -> int | None:
    """Return how many sessions the project allows the pool; None if it says nothing of that, or has no pool."""
    pool = options.get("pool")
    size = pool.get("max_size") if isinstance(pool, Mapping) else None
    return int(size) if size else None


def find_undersized_pools(slots: int) -> Iterator[tuple[str, int]]:
    """Give each alias whose pool the project allows fewer sessions than so many jobs want, and how many."""
    for alias in connections:
        size = get_configured_pool_size(connections.settings[alias].get("OPTIONS", {}))
        if size is not None and size < slots:
            yield alias, size


# What psycopg_pool makes of `"pool": True`.
DEFAULT_POOL_SIZE = 4


def with_worker_pool_options(options: Mapping[str, Any], *, slots: int) -> dict[str, Any]:
    """Return OPTIONS whose pool, if they have one, makes each session new for the next job, and has room for `slots`.

    A size of the project's own stays.
    """
    pool = options.get("pool")
    if not pool:
        return dict(options)
    pool_options: dict[str, Any] = {} if pool is True else dict(pool)
    if get_configured_pool_size(options) is None:
        pool_options["max_size"] = max(
            pool_options.get("min_size", DEFAULT_POOL_SIZE), slots + 1
        )  # one for receivers of signals
    return {**options, "pool": {**pool_options, "reset": _chain_reset_callback(pool_options.get("reset"))}}


def _chain_reset_callback(project_reset: Callable[[RawConnection], None] | None) -> Callable[[RawConnection], None]:
    if project_reset is None:
        return reset_pooled_session

    def reset(raw: RawConnection) -> None:
        reset_pooled_session(raw)
        project_reset(raw)

    return reset


# By which this end notices that the server's host is gone, unless DATABASES says otherwise.
KEEPALIVE_OPTIONS = {
    "connect_timeout": 10,
    "keepalives_idle": 20,
    "keepalives_interval": 5,
    "keepalives_count": 4,
    "tcp_user_timeout": 30_000,
}


class _DatabaseOptionsOverride:
    """Lets every session of this process, also of a pool, be opened as a worker needs it while one runs in it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._workers = 0
        self._original_options: dict[str, dict[str, Any]] = {}

    def enable(self, slots: int) -> None:
        """Do so from now on; `slots` jobs want a session at a time."""
        with self._lock:
            self._workers += 1
            if self._workers > 1:
                return
            for alias in connections:
                if connections[alias].vendor == "postgresql":
                    shared = connections.settings[alias]  # by the connections of all threads
                    self._original_options[alias] = shared["OPTIONS"]
                    wrapper: Any = connections[alias]
                    with suppress(ImproperlyConfigured):  # whoever uses it hears of that
                        wrapper.close_pool()  # one that was opened while Django started
                    shared["OPTIONS"] = with_worker_pool_options({**KEEPALIVE_OPTIONS, **shared["OPTIONS"]}, slots=slots)
                    with suppress(ImproperlyConfigured):
                        install_pool_check(wrapper.copy().pool)

    def disable(self) -> None:
        """Leave it to DATABASES again, once no worker is left."""
        with self._lock:
            self._workers -= 1
            while self._original_options and not self._workers:
                alias, options = self._original_options.popitem()
                connections.settings[alias]["OPTIONS"] = options


OPTIONS_OVERRIDE = _DatabaseOptionsOverride()
