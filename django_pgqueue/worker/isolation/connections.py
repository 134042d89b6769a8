"""Keep a slot's database connections open between jobs, and clean up after each job.

With `CONN_MAX_AGE = 0`, Django promises each request a new session. A slot instead resets the session after each job
that has used it, and *parks* it: Django's connection looks closed until a later job asks for it. The slot reads the
reply to the reset only then, and Django sets the session up as if it were new.

With any other `CONN_MAX_AGE`, a connection stays open, as in a web server's thread. It is reset only if the job may
have changed its session (see `db.session_state`).

A kept connection is checked when a later job first uses it, so a job that runs no query pays nothing. If a job loses a
changed session, its connection refuses to reopen until the job has ended.

A `ConnectionCleaner` and its connections belong to the slot's thread.

Atomic blocks that a job left open are closed on its thread, if nothing else refers to them. If one survives, the slot
must be replaced, because a library may keep its own record of that block for the thread. See also `atomic_blocks`.
"""

import gc
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from contextvars import Context
from math import inf
from operator import attrgetter, itemgetter
from typing import Any
from weakref import WeakSet

from asgiref.sync import SyncToAsync
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.dispatch import receiver
from django.utils.asyncio import async_unsafe

from ...compat import register_at_fork
from ...db.connections import (
    close_all_connections,
    configure_thread_connections,
    connection_needs_replacement,
    discard_all_connections,
    find_login_refusal,
    force_close_connection,
    forget_connection,
    use_execute_wrapper,
)
from ...db.driver import (
    RawConnection,
    execute_interruptibly,
    get_handler_lists,
    has_running_query,
    is_idle_connection_lost,
    is_reported_read_only,
    ping,
    read_reply,
)
from ...db.errors import is_connect_failure, is_login_refused
from ...db.routing import may_be_replica
from ...db.session_state import (
    Session,
    SessionLost,
    can_backend_be_reset,
    get_session,
    has_tenants,
    names_custom_setting,
    open_iterator_cursor,
)
from ...db.sessions import (
    CURRENT_TRACKER,
    LOST_PROCESS_KEY,
    OPTIONS_OVERRIDE,
    ConnectionTracker,
    get_server_process,
)
from ...signals import has_receivers
from ...tracebacks import get_exception_group_members, get_raw_exception_attribute
from .atomic_blocks import guard_blocks, has_any_open_block, has_open_block

IDLE_TIMEOUT_SECONDS = 60.0
# A failover or a firewall can drop a connection without closing its socket. Only a round trip detects that.
PING_AFTER_SECONDS = 1.0
PING_TIMEOUT_SECONDS = 2.0
# How long to reuse a read-only connection that may be to a replica. It could also be to a replaced primary.
READ_ONLY_MAX_AGE_SECONDS = 5.0
# Limits idle connections in projects with many databases, such as one per tenant.
MAX_IDLE_PER_SLOT = 4
# The waits before each attempt to cancel a query that a job has abandoned. It may not have reached the server yet.
ABANDONED_QUERY_WAITS = (0.05, 0.2, 0.75)
# How a slot waits for another thread's garbage collection to end.
COLLECT_TRIES = 100
COLLECT_RETRY_SECONDS = 0.01

# These modules' receivers of `connection_created` do nothing that a reset undoes.
_LASTING_RECEIVERS = (__name__, ConnectionTracker.__module__, "django.contrib.postgres.signals")

# The settings that a job may change to point an alias at another database.
_get_target = itemgetter("NAME", "HOST", "PORT", "USER", "OPTIONS")

_SHARED_EXECUTOR = SyncToAsync.single_thread_executor
_job_executors: dict[ConnectionTracker, Executor] = {}  # By the tracker of the job's slot.


class _PerJobExecutor(ThreadPoolExecutor):
    """Gives each job its own thread for the `sync_to_async()` calls, such as queries, under `asyncio.run()`.

    asgiref has one such thread for the process. A timeout would cancel another job's query on its connection. asgiref
    has no setting for this. If it stopped reading `single_thread_executor`, jobs would silently share the thread again.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run `function` on the current job's thread, or outside a job on asgiref's."""
        if (tracker := CURRENT_TRACKER.get()) is None:
            return _SHARED_EXECUTOR.submit(function, *args, **kwargs)
        return _job_executors.setdefault(tracker, ThreadPoolExecutor(1)).submit(function, *args, **kwargs)


class ConnectionCleaner:
    """Manages the database connections of one slot between its jobs.

    Args:
        name: The `application_name` of the slot's connections.
        sessions: The tracker of the slot's connections.
        reuse: Whether a job may use a connection that an earlier job has used.
    """

    def __init__(self, *, name: str, sessions: ConnectionTracker, reuse: bool = True) -> None:
        configure_thread_connections(name, use_pool=reuse)
        SyncToAsync.single_thread_executor = _PerJobExecutor()
        guard_blocks()
        self._sessions = sessions
        self._persistent = {
            wrapper.alias: PersistentConnection(wrapper, sessions, reuse=reuse)
            for wrapper in connections.all()
            if wrapper.vendor == "postgresql"
        }
        self._close_idle_at = inf

    def clean_up_after_job(self) -> None:
        """Keep, reset or close each database connection that the job has used."""
        if self._persistent.keys() != connections.settings.keys():
            self._close_other_connections()
        affected = [
            each for each in self._persistent.values() if self._sessions.is_used or each.may_be_affected
        ]
        for persistent in affected:
            persistent.clean_up_after_job()
        # The deadline may be too early, because it is not moved each time that a connection is used.
        may_keep_more = self._close_idle_at == inf or len(self._persistent) > MAX_IDLE_PER_SLOT
        if (affected and may_keep_more) or time.monotonic() >= self._close_idle_at:
            self.close_idle_connections()
        self._sessions.is_used = False
        self._sessions.is_refused = False
        self._sessions.statement_count = 0
        self._sessions.unreachable.clear()
        self._sessions.closed_changes.clear()
        self._stop_job_executor()
        if _SHARED_EXECUTOR._threads:  # A thread that a job has started may have called asyncio.run().
            is_only_slot = threading.current_thread() is threading.main_thread()
            _SHARED_EXECUTOR.submit(_close_old_connections, only_broken=not is_only_slot)

    @property
    def seconds_until_idle_timeout(self) -> float | None:
        """How long the slot may wait for a job before it calls `close_idle_connections()`. None means forever."""
        return None if self._close_idle_at == inf else max(self._close_idle_at - time.monotonic(), 0.0)

    def close_idle_connections(self) -> None:
        """Close the connections that no job has used for a minute, and the oldest ones if there are too many."""
        kept = [each for each in self._persistent.values() if each.is_open]
        kept.sort(key=attrgetter("idle_since"), reverse=True)
        cutoff = time.monotonic() - IDLE_TIMEOUT_SECONDS
        while kept and (len(kept) > MAX_IDLE_PER_SLOT or kept[-1].idle_since <= cutoff):
            force_close_connection(kept.pop().wrapper)
        self._close_idle_at = kept[-1].idle_since + IDLE_TIMEOUT_SECONDS if kept else inf

    def close(self) -> None:
        """Close the thread's connections before the thread exits."""
        self._stop_job_executor()
        close_all_connections()

    def _stop_job_executor(self) -> None:
        if (executor := _job_executors.pop(self._sessions, None)) is not None:
            closing = executor.submit(discard_all_connections)  # Its thread exits once the executor is freed.
            for seconds in ABANDONED_QUERY_WAITS:
                if wait([closing], seconds).not_done:  # For example, asyncio.wait_for() has timed out.
                    self._sessions.cancel_queries()

    def _close_other_connections(self) -> None:
        """Close the connections that are never kept, such as those to SQLite or to an alias that a job has added."""
        removed_aliases = self._persistent.keys() - connections.settings.keys()
        for alias in removed_aliases:
            force_close_connection(self._persistent.pop(alias).wrapper)
        for wrapper in connections.all(initialized_only=True):
            if wrapper.alias not in self._persistent:
                self._sessions.has_leaked_block |= not close_leaked_atomic_blocks()
                forget_connection(wrapper)


class PersistentConnection:
    """A slot's Django connection to one PostgreSQL database."""

    def __init__(self, wrapper: BaseDatabaseWrapper, sessions: ConnectionTracker, *, reuse: bool) -> None:
        self._sessions = sessions
        self._reuse = reuse
        self._settings = _copy_settings(wrapper.settings_dict)
        self._target = _get_target(self._settings)
        self._has_tenants = has_tenants(wrapper)
        self._backend_allows_reset = can_backend_be_reset(wrapper)
        self._isolates_jobs = self._settings["CONN_MAX_AGE"] == 0
        # A policy can read a custom setting that a database function has made, and no reset removes one.
        self._respects_policies = wrapper.alias in OPTIONS_OVERRIDE.unshared_aliases
        # Whether a receiver of `connection_created` has named a custom setting.
        self._has_custom_setup = False
        self._is_used = False  # By the current job.
        self._was_lent = False  # To the worker, for its own queries before the current job's task.
        self._kept_session: Session | None = None  # The session with which the current job started.
        # The `Session.change` of a session that the current job has lost.
        self._lost_change: str | None = None
        self._iterator_cursors: WeakSet[Any] = WeakSet()
        self.idle_since = time.monotonic()
        self._attach(wrapper)

    @property
    def is_open(self) -> bool:
        """Whether the slot has a session, which may be parked."""
        return self.wrapper.connection is not None or self.wrapper.alias in self._sessions.parked

    @property
    def may_be_affected(self) -> bool:
        """Whether the last job may have used or changed this connection."""
        return (
            self._was_used
            or self._was_lent
            or self._has_tenants
            or not self._reuse
            or _get_target(self.wrapper.settings_dict) != self._target
        )

    @property
    def _was_used(self) -> bool:
        # A job can run SQL on a kept psycopg connection without calling Django.
        return self._is_used or (self._kept_session is not None and self._kept_session.is_used)

    def clean_up_after_job(self) -> None:
        """Keep, reset or close the connection, so that the next job is unaffected."""
        if self._was_used:
            self.idle_since = time.monotonic()
        self._is_used = True  # The receivers that run after a reset must not cause a check.
        try:
            is_clean = self._restore()
        except Exception:  # A job can break its connection in any way.
            is_clean = False
        if not is_clean:
            self._replace()
        self._was_lent, self._lost_change = False, None
        self._mark_unused()

    def _mark_unused(self) -> None:
        self._is_used, self._kept_session = False, get_session(self.wrapper)
        if self._kept_session is not None:
            self._kept_session.is_used = False

    def _attach(self, wrapper: BaseDatabaseWrapper) -> None:
        self.wrapper = wrapper
        if not self._settings["OPTIONS"].get("pool"):
            # With these, close_old_connections() in a task replaces the connection only if it has stopped working.
            wrapper.settings_dict.update(CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=True)
        vars(wrapper).update(
            ensure_connection=self._ensure_connection,
            close=self._close,
            chunked_cursor=self._open_iterator_cursor,
            pgqueue_lend=self._lend,
        )

    # During a job.

    @contextmanager
    def _lend(self) -> Iterator[None]:
        """Run the worker's own queries, which do not count as the job's first use of the connection.

        The task's first query may come much later, so the connection is checked again then. A pooled connection
        returns to Django's pool, whose size must not limit the jobs that run no query.
        """
        was_used, was_any_used = self._was_used, self._sessions.is_used
        statement_count = self._sessions.statement_count
        was_connected = self.wrapper.connection is not None  # Middleware may have prepared the session.
        self._sessions.lent_at = time.monotonic()
        try:
            yield
        finally:
            self._sessions.lent_at, self._sessions.statement_count = None, statement_count
        if not was_connected and self._settings["OPTIONS"].get("pool"):
            self.wrapper.close()
        if not was_used:
            session = get_session(self.wrapper)
            # Only a parked session is known to be unused, and so needs no reset after the job.
            if self._isolates_jobs and session is not None and session.is_direct and not session.needs_reset:
                self._park()
            self._was_lent, self._sessions.is_used, self.idle_since = True, was_any_used, time.monotonic()
            self._mark_unused()

    def _ensure_connection(self) -> None:
        """Open the connection if necessary. Django calls this before each query and transaction."""
        wrapper = self.wrapper
        if wrapper.connection is not None:
            type(wrapper).ensure_connection(wrapper)  # Raises an error on an event loop.
            # Without a kept session, the job is calling connect() itself.
            if not self._was_used and self._kept_session is not None:
                self._check_kept_connection(self._kept_session)
        self._is_used = True
        if wrapper.connection is None:
            self._connect()

    def _connect(self) -> None:
        wrapper = self.wrapper
        try:
            execute_interruptibly(self._open_session, wrapper)
        except BaseException as error:  # The receivers of `connection_created` may not have finished.
            type(wrapper).close(wrapper)
            if not is_connect_failure(error):
                raise
            self._sessions.unreachable.add(wrapper.alias)
            pool: Any = getattr(wrapper, "pool", None)
            # The timeout of Django's pool hides the reason. Other engines have other kinds of pool.
            if hasattr(pool, "get_stats") and pool.get_stats().get("connections_errors"):
                error = Context().run(find_login_refusal, wrapper.alias) or error  # Not the job's connection.
            self._sessions.is_refused |= is_login_refused(error)
            raise error
        if (session := get_session(wrapper)) is not None:
            with wrapper.wrap_database_errors:
                session.finish_setup(wrapper.connection)

    def _open_session(self, wrapper: BaseDatabaseWrapper) -> None:
        if self._lost_change is not None:
            raise SessionLost.build(wrapper.alias, self._lost_change)
        if wrapper.alias in self._sessions.parked:
            self._unpark()
        if wrapper.connection is None:
            self._has_custom_setup = False
            with use_execute_wrapper(wrapper, self._watch_setup):
                type(wrapper).ensure_connection(wrapper)

    def _watch_setup(self, execute: Callable[..., Any], sql: object, params: object, *args: Any) -> Any:
        """See the statements of the project's receivers, which run before the `Session` exists."""
        self._has_custom_setup |= names_custom_setting(sql, params, self.wrapper.connection)
        return execute(sql, params, *args)

    def _park(self) -> None:
        self._close_parked()  # The job may have called connect() itself.
        self._sessions.parked[self.wrapper.alias], self.wrapper.connection = self.wrapper.connection, None

    @async_unsafe
    def _unpark(self) -> None:
        """Give the parked session back to Django's connection, or close it if it is no longer usable."""
        wrapper = self.wrapper
        wrapper.connection = self._sessions.parked.pop(wrapper.alias)
        session = get_session(wrapper)
        assert session is not None
        self._check_kept_connection(session)
        if wrapper.connection is None:
            return
        self._sessions.add(wrapper)  # The job may have been terminated in the meantime.
        if session.needs_setup:
            self._set_up_again()
            if self._has_custom_setup and not session.has_custom_setting:
                type(wrapper).close(wrapper)  # A receiver has named the setting only for an earlier job.
            self._has_custom_setup = session.has_custom_setting

    def _close_parked(self) -> None:
        if (raw := self._sessions.parked.pop(self.wrapper.alias, None)) is not None:
            # Closing a socket that has unread data looks like a crash to the server.
            read_reply(raw, timeout=0)
            raw.close()

    def _set_up_again(self) -> None:
        """Repeat the last steps of `connect()`, which a reset has undone."""
        wrapper, statement_count = self.wrapper, self._sessions.statement_count
        # A receiver that adds a hook would add another copy for each job.
        hooks = [
            (each, each.copy()) for each in (wrapper.execute_wrappers, *get_handler_lists(wrapper.connection))
        ]
        wrapper.init_connection_state()
        if has_receivers(connection_created, _LASTING_RECEIVERS):
            connection_created.send(sender=type(wrapper), connection=wrapper)
        for current, original in hooks:
            current[:] = original
        self._sessions.statement_count = statement_count

    def _close(self) -> None:
        """Close the connection, and remember if a changed session ends with it."""
        wrapper = self.wrapper
        self._close_parked()
        if (session := get_session(wrapper)) is not None and session.change is not None:
            if session.is_lost or wrapper.connection.broken:
                self._lost_change = session.change
            else:  # The job may reconnect, but not for a fenced block.
                self._sessions.closed_changes[wrapper.alias] = session.change
        type(wrapper).close(wrapper)

    def _check_kept_connection(self, session: Session) -> None:
        wrapper, raw = self.wrapper, self.wrapper.connection
        # Detached, so that a timeout does not wait for the ping as it would for one of the job's queries.
        wrapper.connection, is_usable = None, False
        try:
            is_usable = self._is_still_usable(raw, session)
        finally:
            wrapper.connection = raw
            if is_usable:
                self._sessions.is_used = True
            else:
                # After an unanswered ping, the server may never learn that the connection is closed.
                if session.is_direct and has_running_query(raw):
                    wrapper.settings_dict[LOST_PROCESS_KEY] = get_server_process(wrapper)
                force_close_connection(wrapper)

    def _is_still_usable(self, raw: RawConnection, session: Session) -> bool:
        settings, now = self._settings, time.monotonic()
        if session.needs_setup and not session.finish_reset(raw, timeout=PING_TIMEOUT_SECONDS):
            return False
        if _get_target(self.wrapper.settings_dict) != self._target or is_idle_connection_lost(raw):
            return False
        age = now - session.opened_at
        if age >= (settings["CONN_MAX_AGE"] or inf) or (self._respects_policies and session.has_policy):
            return False
        is_health_check_due = settings["CONN_HEALTH_CHECKS"] and not self._was_lent
        needs_ping = is_health_check_due or now - self.idle_since >= PING_AFTER_SECONDS
        if needs_ping and not ping(raw, timeout=PING_TIMEOUT_SECONDS):
            return False
        # Check this last, because the server announces a change only in a reply.
        if is_reported_read_only(raw):
            return age < READ_ONLY_MAX_AGE_SECONDS and may_be_replica(self.wrapper.alias)
        return True

    def _open_iterator_cursor(self) -> Any:
        cursor = open_iterator_cursor(self.wrapper)
        self._iterator_cursors.add(cursor)
        return cursor

    # After a job.

    def _restore(self) -> bool:
        """Prepare the Django connection for the next job. Return False if it must be replaced instead."""
        wrapper = self.wrapper
        if (
            not self._reuse
            or connections[wrapper.alias] is not wrapper
            or _get_target(wrapper.settings_dict) != self._target
            or connection_needs_replacement(wrapper)
            or has_open_block(wrapper)
            # An iterator that outlives its job would close its cursor inside another job's transaction.
            or (self._iterator_cursors and any(not cursor.closed for cursor in self._iterator_cursors))
        ):
            return False
        wrapper.queries_log.clear()
        if self._has_tenants:
            wrapper.set_schema_to_public()  # type: ignore[attr-defined]
        if wrapper.connection is None:
            return True
        session = get_session(wrapper)
        if session is None or not self._can_keep(session):
            wrapper.close()  # Django's pool resets the connections that return to it.
            return True
        if session.needs_reset:
            # Wait, so that the job's advisory locks are free before its outcome is saved.
            session.reset(wrapper.connection)
        elif self._isolates_jobs:
            session.start_reset(wrapper.connection)
        if self._isolates_jobs:
            self._park()
        elif session.needs_setup:
            self._set_up_again()
            session.finish_setup(wrapper.connection)
        return True

    def _can_keep(self, session: Session) -> bool:
        # A transaction pooler sends the reset to any backend, including those that other clients use. Reuse behind a
        # pooler therefore requires an explicit CONN_MAX_AGE.
        if self._isolates_jobs and (not session.is_direct or session.has_custom_setting):
            return False
        return (
            not self._settings["OPTIONS"].get("pool")
            and (self._backend_allows_reset or not (session.needs_reset or self._isolates_jobs))
            and session.can_be_reset(self.wrapper.connection)
            and not (self._respects_policies and session.check_for_policy(self.wrapper.connection))
        )

    def _replace(self) -> None:
        """Close the connection, and give the thread a new Django connection with the original settings."""
        self._sessions.has_leaked_block |= not close_leaked_atomic_blocks()
        old, settings = self.wrapper, _copy_settings(self._settings)
        # The job may already have installed another one.
        for wrapper in {old, connections[old.alias]}:
            if (lost := force_close_connection(wrapper)) is not None:
                settings[LOST_PROCESS_KEY] = lost
        fresh = connections[old.alias] = type(old)(settings, old.alias)
        for name in ("ensure_connection", "close", "chunked_cursor", "pgqueue_lend"):
            del vars(old)[name]
        self._iterator_cursors.clear()
        self._attach(fresh)


@receiver(connection_created)
def _make_queries_interruptible(connection: object, **kwargs: object) -> None:
    if not isinstance(connection, BaseDatabaseWrapper):  # django-async-backend sends this signal too.
        return
    if CURRENT_TRACKER.get() is not None and execute_interruptibly not in connection.execute_wrappers:
        # The end of an open execute_wrapper() block removes the last entry.
        connection.execute_wrappers.insert(0, execute_interruptibly)


def _close_old_connections(*, only_broken: bool) -> None:
    for wrapper in connections.all(initialized_only=True):
        if wrapper.errors_occurred or not only_broken:
            wrapper.close_if_unusable_or_obsolete()


def _copy_settings(settings: dict[str, Any]) -> dict[str, Any]:
    return {**settings, "OPTIONS": {**settings["OPTIONS"]}}


def _forget_connections_of_parent() -> None:
    """Make a process that a job has forked open its own connections. Closing the inherited ones would end them."""
    if (tracker := CURRENT_TRACKER.get()) is None:
        return
    tracker.parked.clear()
    for wrapper in connections.all(initialized_only=True):
        if wrapper.vendor == "postgresql":
            wrapper.connection = None
            wrapper.settings_dict["OPTIONS"] = {**wrapper.settings_dict["OPTIONS"], "pool": None}


register_at_fork(after_in_child=_forget_connections_of_parent)


def close_leaked_atomic_blocks() -> bool:
    """Run the garbage collector if a job has left a `transaction.atomic()` block open. Return whether none remains.

    An unfinished generator can hold such a block open, and collecting the generator closes it.
    """
    if not has_any_open_block():
        return True
    for _ in range(COLLECT_TRIES):
        # While another thread is collecting, collect() does nothing and returns 0. Otherwise, it finds this cycle.
        cycle: list[object] = []
        cycle.append(cycle)
        del cycle
        if gc.collect():
            break
        time.sleep(COLLECT_RETRY_SECONDS)
    return not has_any_open_block()


def clear_traceback_locals(error: BaseException) -> None:
    """Free the local variables that are kept alive by the tracebacks of an exception and its causes.

    One of them may be a generator with an open `atomic()` block, which should end on the job's own connection.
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
