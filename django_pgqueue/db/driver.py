"""Low-level psycopg operations for worker connections: prepared statements and session resets.

Prepared statements are renewed when a schema change invalidates them. The worker resets sessions between
jobs, so that state set by one job does not affect the next.

These functions use private psycopg APIs. Web processes import this module too, so it must use none at import time.
"""

from __future__ import annotations

import select
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

import psycopg
from django.db.backends.postgresql import base as django_backend
from psycopg.adapt import AdaptersMap
from psycopg.pq import DiagnosticField, ExecStatus, TransactionStatus
from psycopg.sql import SQL, Composable, Identifier, Literal

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

RawConnection = psycopg.Connection[Any]

# The PostgreSQL function that raises "cached plan must not change result type". The message may be
# translated.
_REVALIDATION = "RevalidateCachedQuery"
_CACHED_PLAN = "0A000"
_NO_SUCH_STATEMENT = "26000"
_PSYCOPG_STATEMENT_PREFIX = "_pg3_"


def is_stale_statement_error(error: BaseException) -> bool:
    """Return whether a prepared statement failed without executing, and must be prepared again.

    This happens when ALTER TABLE changes its result type, or when the statement has been deallocated.
    """
    cause = error if isinstance(error, psycopg.Error) else error.__cause__
    if not isinstance(cause, psycopg.Error):
        return False
    if cause.sqlstate == _CACHED_PLAN:
        return cause.diag.source_function == _REVALIDATION
    return cause.sqlstate == _NO_SUCH_STATEMENT and _PSYCOPG_STATEMENT_PREFIX in str(cause)


if TYPE_CHECKING:
    ServerBindingCursor = psycopg.Cursor[Any]
else:
    # Django's undocumented subclass only adds callproc().
    ServerBindingCursor = getattr(django_backend, "ServerBindingCursor", psycopg.Cursor)


class StaleStatementRetryCursor(ServerBindingCursor):
    """A cursor that retries a query if its prepared statement is no longer valid, as after a migration.

    A query is retried only if it runs outside a transaction or is the first in its transaction. Otherwise the
    error is raised, and the caller must retry the whole transaction.
    """

    def execute(self, query: Any, params: Any = None, **kwargs: Any) -> Any:
        """Execute a query, retrying once if its prepared statement is stale and no transaction was open."""
        raw = self.connection
        was_idle = raw.pgconn.transaction_status == TransactionStatus.IDLE
        try:
            return super().execute(query, params, **kwargs)
        except psycopg.Error as error:
            if not was_idle or raw.info.pipeline_status or not is_stale_statement_error(error):
                raise
        _clear_prepared_statements(raw)
        return super().execute(query, params, **kwargs)


def enable_stale_statement_retry(raw: RawConnection) -> None:
    """Install `StaleStatementRetryCursor` on a connection that uses prepared statements."""
    if raw.prepare_threshold is not None and issubclass(ServerBindingCursor, raw.cursor_factory):
        raw.cursor_factory = StaleStatementRetryCursor


def _clear_prepared_statements(raw: RawConnection) -> None:
    """Discard all of a connection's prepared statements, so that they are prepared again on next use.

    The connection must be idle, or in a transaction whose first statement has just failed.
    """
    if raw.info.transaction_status == TransactionStatus.INERROR:
        raw.rollback()
        return
    with raw.transaction(force_rollback=True):
        pass  # psycopg clears its prepared statements after a rollback.


# Like DISCARD ALL, but keeps the statements that psycopg, poolers and the queue have prepared. DISCARD ALL
# also cannot be combined with other statements, so it would cost an extra round trip.
_RESET_SESSION = SQL(
    "CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; UNLISTEN *; DISCARD TEMP; DISCARD SEQUENCES"
)
_UNLOCK = "SELECT pg_advisory_unlock_all()"
# Release advisory locks and check for statements to deallocate. This is prepared, because planning it would
# take most of the reset's time.
_UNLOCK_AND_CHECK = f"{_UNLOCK}, EXISTS (SELECT FROM pg_prepared_statements WHERE from_sql)"
# This takes as long as the rest of the reset.
_DEALLOCATE = SQL(
    "DO $$ DECLARE own text; BEGIN"
    " FOR own IN SELECT name FROM pg_prepared_statements WHERE from_sql LOOP"
    " EXECUTE format('DEALLOCATE %I', own); END LOOP; END $$"
)
# The client-side connection attributes that a job could change.
_ATTRIBUTES = (
    *("isolation_level", "read_only", "deferrable", "prepare_threshold"),
    *("row_factory", "cursor_factory", "server_cursor_factory"),
)
# The private psycopg state that a reset overwrites. If an attribute is missing, the state is stored elsewhere and
# could leak into the next job, so the connection is not reused.
_PRIVATE_ATTRIBUTES = {"_adapters", "_notice_handlers", "_notify_handlers"}
if psycopg.__version__ not in ("3.2.0", "3.2.1", "3.2.2", "3.2.3"):
    _PRIVATE_ATTRIBUTES.add("_notifies_backlog")


class _InitialSessionState(NamedTuple):
    """The state of a database connection before any job used it, and the SQL to restore that state.

    `can_prepare` says whether the reset uses a prepared statement. It cannot behind a pooler such as PgBouncer, or
    if psycopg also prepares statements, because psycopg sometimes deallocates them all.
    """

    attributes: tuple[object, ...]
    adapters: AdaptersMap
    statements: bytes
    can_prepare: bool
    settings: Mapping[str, str]
    role: str | None


_INITIAL_STATES: WeakKeyDictionary[RawConnection, _InitialSessionState] = WeakKeyDictionary()


def record_initial_session_state(
    raw: RawConnection, settings: Mapping[str, str], *, role: str | None, is_direct: bool
) -> None:
    """Remember a new connection's state, so that `reset_session()` can restore it after each job.

    `settings` and `role` are the PostgreSQL settings and role to apply again after each reset.
    """
    can_prepare = is_direct and raw.prepare_threshold is None
    statements = _build_session_reset_sql(raw, settings, role, can_prepare=can_prepare)
    _INITIAL_STATES[raw] = _InitialSessionState(
        _get_connection_attributes(raw),
        AdaptersMap(raw.adapters),
        statements,
        can_prepare,
        settings,
        role,
    )
    if can_prepare:
        _prepare_reset_statement(raw)


def _prepare_reset_statement(raw: RawConnection) -> None:
    # This bypasses psycopg's statement cache. Unlike PREPARE, it also leaves `from_sql` false.
    with raw.lock, suppress(psycopg.errors.DuplicatePreparedStatement):
        _raise_if_failed(raw.pgconn.prepare(b"pgqueue_left", _UNLOCK_AND_CHECK.encode()))


def _get_connection_attributes(raw: RawConnection) -> tuple[object, ...]:
    return tuple(getattr(raw, name) for name in _ATTRIBUTES)


def _build_session_reset_sql(
    raw: RawConnection, settings: Mapping[str, str], role: str | None, *, can_prepare: bool
) -> bytes:
    parts: list[Composable] = [_RESET_SESSION]
    parts += [SQL("SET {} = {}").format(Identifier(name), Literal(value)) for name, value in settings.items()]
    if role:
        parts.append(SQL("SET ROLE {}").format(Identifier(role)))
    parts += [SQL("EXECUTE pgqueue_left")] if can_prepare else [SQL(_UNLOCK), _DEALLOCATE]
    return SQL("; ").join(parts).as_bytes(raw)


def ping_and_set_application_name(raw: RawConnection, name: str, *, timeout: float) -> bool:
    """Check that an idle connection still works, and set its `application_name` in the same query.

    Returns:
        Whether the server replied within `timeout` seconds. If not, the caller must close the connection.
    """
    deadline = time.monotonic() + timeout
    pgconn, poll = raw.pgconn, select.poll()
    try:  # psycopg's execute() has no client-side timeout.
        poll.register(pgconn.socket, select.POLLIN)
        pgconn.send_query(SQL("SET application_name = {}").format(Literal(name)).as_bytes(raw))
        while True:
            while pgconn.is_busy():
                if not poll.poll(max(deadline - time.monotonic(), 0) * 1000):
                    return False
                pgconn.consume_input()
            if (reply := pgconn.get_result()) is None:
                break
            _raise_if_failed(reply)
    except psycopg.Error:
        return False
    state = _INITIAL_STATES[raw]
    if state.settings["application_name"] != name:
        settings = {**state.settings, "application_name": name}
        statements = _build_session_reset_sql(raw, settings, state.role, can_prepare=state.can_prepare)
        _INITIAL_STATES[raw] = state._replace(settings=settings, statements=statements)
    return True


CANCEL_TIMEOUT_SECONDS = 1.0
CANCEL_RETRY_SECONDS = 0.25


def cancel_running_query(raw: RawConnection) -> None:
    """Ask the server to cancel the connection's query, if one is running. Any thread may call this."""
    with suppress(psycopg.Error):
        if raw.pgconn.transaction_status == TransactionStatus.ACTIVE:
            raw.cancel_safe(timeout=CANCEL_TIMEOUT_SECONDS)


def discard_running_query(raw: RawConnection) -> None:
    """Wait for an interrupted query to end and discard its results, so that the connection is reusable.

    If the query does not end promptly, it is cancelled. Call this only from the thread that sent the query.
    """
    pgconn, poll = raw.pgconn, select.poll()
    with suppress(psycopg.Error):
        poll.register(pgconn.socket, select.POLLIN)
        while pgconn.transaction_status == TransactionStatus.ACTIVE and not pgconn.pipeline_status:
            while pgconn.is_busy():
                if not poll.poll(CANCEL_RETRY_SECONDS * 1000):
                    cancel_running_query(raw)
                pgconn.consume_input()
            reply = pgconn.get_result()
            if reply is None or reply.status in (
                ExecStatus.COPY_IN,
                ExecStatus.COPY_OUT,
                ExecStatus.COPY_BOTH,
            ):
                return  # psycopg ends a COPY, like a pipeline, when its block exits.


def reset_session(raw: RawConnection) -> bool:
    """Clear the session state that a job left on an idle autocommit connection, so that it can be reused.

    Returns:
        False if the caller must close the connection instead: its initial state is unknown, a job changed its
        attributes, or this version of psycopg stores its state differently.

    Raises:
        psycopg.Error: If a statement fails.
    """
    if not vars(raw).keys() >= _PRIVATE_ATTRIBUTES:
        return False
    state = _INITIAL_STATES.get(raw)
    if state is None or state.attributes != _get_connection_attributes(raw) or raw.info.pipeline_status:
        return False
    vars(raw)["_adapters"] = AdaptersMap(state.adapters)
    # Receivers of `connection_created` register their handlers again.
    for handlers in ("_notice_handlers", "_notify_handlers"):
        vars(raw)[handlers].clear()
    try:
        result = execute_raw(raw, state.statements)
    except psycopg.errors.InvalidSqlStatementName:  # The job deallocated the statement.
        _prepare_reset_statement(raw)
        result = execute_raw(raw, state.statements)
    if state.can_prepare and result.get_value(0, 1) == b"t":
        execute_raw(raw, _DEALLOCATE.as_bytes(raw))
    while raw.pgconn.notifies():  # Discard notifications left over from a job's LISTEN.
        pass
    if backlog := vars(raw).get("_notifies_backlog"):
        backlog.clear()
    return True


def reset_pooled_session(raw: RawConnection) -> None:
    """Reset a connection that is returned to its pool. The pool discards the connection if this raises."""
    if raw not in _INITIAL_STATES:
        return  # No job has used this connection.
    raw.autocommit = True
    if not reset_session(raw):
        raise psycopg.OperationalError(
            "The pooled connection's state could not be reset after a job used it."
        )


def execute_raw(raw: RawConnection, statements: bytes) -> PGresult:
    """Execute SQL directly through libpq, avoiding cursor overhead, and return the last statement's result.

    This makes a single libpq call, which releases the GIL. If a statement fails, the remaining statements are
    skipped and psycopg.Error is raised.
    """
    with raw.lock:
        reply = raw.pgconn.exec_(statements)
    _raise_if_failed(reply)
    return reply


def _raise_if_failed(result: PGresult) -> None:
    """Raise the psycopg.Error for a failed result, or OperationalError if the connection was lost."""
    if result.status == ExecStatus.FATAL_ERROR:
        if result.error_field(DiagnosticField.SQLSTATE) is None:  # The error comes from libpq.
            raise psycopg.OperationalError(result.get_error_message())
        raise psycopg.errors.error_from_result(result)


def is_idle_connection_lost(raw: RawConnection) -> bool:
    """Return whether an idle connection is closed or has unread data, which usually means a disconnect."""
    if raw.closed:
        return True
    poll = select.poll()
    poll.register(raw.pgconn.socket, select.POLLIN)
    return bool(poll.poll(0))


def install_pool_health_check(pool: Any) -> None:
    """Add a health check to a connection pool, so that it discards connections closed by the server.

    An existing health check is kept. Django has no option for this, so a private attribute of psycopg-pool is
    set. If that attribute does not exist, the pool is left unchanged.
    """
    if hasattr(pool, "_check") and pool._check is None:
        pool._check = check_pooled_connection


def check_pooled_connection(raw: RawConnection) -> None:
    """Raise psycopg.OperationalError if the server has closed a connection, so that its pool replaces it."""
    if is_idle_connection_lost(raw):
        raw.close()
        raise psycopg.OperationalError("The database server has closed this connection.")
