"""Low-level psycopg operations for worker connections: prepared statements and session resets.

Prepared statements are renewed when a schema change invalidates them. The worker resets sessions between
jobs, so that state set by one job does not affect the next.

These functions use private psycopg APIs. Web processes import this module too, so it must use none at import time.
"""

from __future__ import annotations

import select
import time
from collections.abc import Mapping, Sequence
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

# Where the server says "cached plan must not change result type", in whatever language.
_REVALIDATION = "RevalidateCachedQuery"
_CACHED_PLAN = "0A000"
_NO_SUCH_STATEMENT = "26000"
_PSYCOPG_STATEMENT_PREFIX = "_pg3_"
STATEMENT_PREFIX = "pgqueue_"  # with which those begin that are sent past the driver's cursors


def is_stale_statement_error(error: BaseException) -> bool:
    """Whether the server refused a statement that it had kept, and did nothing of it: it has to be prepared anew.

    After ALTER TABLE its rows have other columns or types; or somebody has made the server forget it.
    """
    cause = error if isinstance(error, psycopg.Error) else error.__cause__
    if not isinstance(cause, psycopg.Error):
        return False
    if cause.sqlstate == _CACHED_PLAN:
        return cause.diag.source_function == _REVALIDATION
    return cause.sqlstate == _NO_SUCH_STATEMENT and any(
        name in str(cause) for name in (_PSYCOPG_STATEMENT_PREFIX, STATEMENT_PREFIX)
    )


if TYPE_CHECKING:
    ServerBindingCursor = psycopg.Cursor[Any]
else:
    # Django's undocumented subclass only adds callproc().
    ServerBindingCursor = getattr(django_backend, "ServerBindingCursor", psycopg.Cursor)


class StaleStatementRetryCursor(ServerBindingCursor):
    """Sends a statement once more whose kept form is outdated, if no transaction is lost by that.

    That is so for one outside a transaction, and for the first one in it. Any other is as after a conflict: the
    transaction has to be run again, by whoever knows all of it; its rollback has made the driver forget them.
    """

    def execute(self, query: Any, params: Any = None, **kwargs: Any) -> Any:
        """Do as psycopg does."""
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
    """Let a session whose statements the server may keep survive a change of their tables."""
    if raw.prepare_threshold is not None and issubclass(ServerBindingCursor, raw.cursor_factory):
        raw.cursor_factory = StaleStatementRetryCursor


def _clear_prepared_statements(raw: RawConnection) -> None:
    """Make driver and server forget all statements of an idle session, or of one whose first has just failed."""
    if raw.info.transaction_status == TransactionStatus.INERROR:
        raw.rollback()
        return
    with raw.transaction(force_rollback=True):
        pass  # the driver trusts none of them after a rollback


# DISCARD ALL but for what psycopg, poolers and the queue have prepared, which they go on to use. In parts, because that
# one is not allowed beside other statements, and each round trip counts.
_RESET_SESSION = SQL(
    "CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; UNLISTEN *; DISCARD TEMP; DISCARD SEQUENCES"
)
_UNLOCK = "SELECT pg_advisory_unlock_all()"
# The same, and whether there is anything to deallocate. Kept by the server: to plan it would take most of the time.
_RESET_PREPARED = {"pgqueue_left": f"{_UNLOCK}, EXISTS (SELECT FROM pg_prepared_statements WHERE from_sql)"}
# Takes as long as all else together.
_DEALLOCATE = SQL(
    "DO $$ DECLARE own text; BEGIN"
    " FOR own IN SELECT name FROM pg_prepared_statements WHERE from_sql LOOP"
    " EXECUTE format('DEALLOCATE %I', own); END LOOP; END $$"
)
# What the driver keeps of a session at this end.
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
    """What a session was like before its first job, and the statements that make it so again.

    `kept` are the names of the queue's own that the server keeps; None where somebody else may make it forget them.
    """

    attributes: tuple[object, ...]
    adapters: AdaptersMap
    statements: bytes
    prepared_names: set[str] | None
    settings: Mapping[str, str]
    role: str | None


_INITIAL_STATES: WeakKeyDictionary[RawConnection, _InitialSessionState] = WeakKeyDictionary()


def record_initial_state(raw: RawConnection, settings: Mapping[str, str], *, role: str | None, is_direct: bool) -> None:
    """Record the state of an unused connection, and the settings and role that each reset must restore."""
    can_prepare = is_direct and raw.prepare_threshold is None
    statements = _build_reset_sql(raw, settings, role, can_prepare=can_prepare)
    _INITIAL_STATES[raw] = _InitialSessionState(
        _get_attributes(raw), AdaptersMap(raw.adapters), statements, set() if can_prepare else None, settings, role
    )
    ensure_prepared(raw, _RESET_PREPARED)


def _get_attributes(raw: RawConnection) -> tuple[object, ...]:
    return tuple(getattr(raw, name) for name in _ATTRIBUTES)


def _build_reset_sql(raw: RawConnection, settings: Mapping[str, str], role: str | None, *, can_prepare: bool) -> bytes:
    parts: list[Composable] = [_RESET_SESSION]
    parts += [SQL("SET {} = {}").format(Identifier(name), Literal(value)) for name, value in settings.items()]
    if role:
        parts.append(SQL("SET ROLE {}").format(Identifier(role)))
    parts += [SQL("EXECUTE pgqueue_left")] if can_prepare else [SQL(_UNLOCK), _DEALLOCATE]
    return SQL("; ").join(parts).as_bytes(raw)


def ping_and_rename(raw: RawConnection, name: str, *, timeout: float) -> bool:
    """Check a reset connection with one round trip, which also sets its `application_name`.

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
            raise_on_error([reply])
    except psycopg.Error:
        return False
    state = _INITIAL_STATES[raw]
    if state.settings["application_name"] != name:
        settings = {**state.settings, "application_name": name}
        statements = _build_reset_sql(raw, settings, state.role, can_prepare=state.prepared_names is not None)
        _INITIAL_STATES[raw] = state._replace(settings=settings, statements=statements)
    return True


def reset_session(raw: RawConnection) -> bool:
    """Reset an idle connection in autocommit mode. This takes one round trip, or two if a job ran `PREPARE`.

    Returns:
        False if the caller must close the connection instead: its initial state is unknown, a job changed its
        attributes, or this version of psycopg stores its state differently.

    Raises:
        psycopg.Error: If a statement fails.
    """
    if not vars(raw).keys() >= _PRIVATE_ATTRIBUTES:
        return False
    state = _INITIAL_STATES.get(raw)
    if state is None or state.attributes != _get_attributes(raw) or raw.info.pipeline_status:
        return False
    vars(raw)["_adapters"] = AdaptersMap(state.adapters)
    # Receivers of `connection_created` add theirs again.
    for handlers in ("_notice_handlers", "_notify_handlers"):
        vars(raw)[handlers].clear()
    try:
        result = execute_raw(raw, state.statements)
    except psycopg.errors.InvalidSqlStatementName:
        ensure_prepared(raw, _RESET_PREPARED)
        result = execute_raw(raw, state.statements)
    if state.prepared_names is not None and result.get_value(0, 1) == b"t":
        execute_raw(raw, _DEALLOCATE.as_bytes(raw))
    while raw.pgconn.notifies():  # the job has listened: nobody is left to read them
        pass
    if backlog := vars(raw).get("_notifies_backlog"):
        backlog.clear()
    return True


def reset_pooled_session(raw: RawConnection) -> None:
    """Reset a connection that is returned to its pool. The pool discards the connection if this raises."""
    if raw not in _INITIAL_STATES:
        return  # no job has had it
    raw.autocommit = True
    if not reset_session(raw):
        raise psycopg.OperationalError("the session was changed in a way that cannot be undone")


# In one transaction with what comes after it. The plans stay until a table is altered or analyzed.
_USE_GENERIC_PLANS = "SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL enable_seqscan = off"


def ensure_prepared(raw: RawConnection, statements: Mapping[str, str], *, warmup_sql: str = "") -> bool:
    """Let the server keep these statements, by their names, for as long as the session lives.

    `planned` are calls that change nothing, by which it makes their plans, for a table of any size. False where it
    cannot keep any: behind a pooler, for a session that ends with its job, and where the driver prepares statements
    too, for it makes the server forget all at times; and inside a transaction, unless it keeps them already.
    """
    state = _INITIAL_STATES.get(raw)
    if state is None or state.prepared_names is None:
        return False
    if statements.keys() <= state.prepared_names:
        return True
    if raw.info.transaction_status != TransactionStatus.IDLE:
        return False
    for name, text in statements.items():
        with suppress(psycopg.errors.DuplicatePreparedStatement):
            prepare(raw, name, text)
    if warmup_sql:
        execute_raw(raw, f"{_USE_GENERIC_PLANS}; {warmup_sql}".encode())
    state.prepared_names.update(statements)
    return True


def prepare(raw: RawConnection, name: str, text: str) -> None:
    """Create a named prepared statement, bypassing psycopg's statement cache. Raise psycopg.Error on failure."""
    with raw.lock:
        raw.pgconn.send_prepare(name.encode(), text.encode())
        raise_on_error(_wait_for_results(raw))


def execute_raw(raw: RawConnection, statements: bytes) -> PGresult:
    """Send statements past the driver's cursors, which take longer than the server; return the last one's reply.

    In one call of libpq, which lets other threads run. Raises psycopg.Error; no later statement was done then.
    """
    with raw.lock:
        reply = raw.pgconn.exec_(statements)
    _check_results(raw, [reply])
    return reply


def execute_raw_all(raw: RawConnection, statements: bytes) -> list[PGresult]:
    """Execute statements like `ask()`, but return the result of each one."""
    with raw.lock:
        raw.pgconn.send_query(statements)
        replies = _wait_for_results(raw)
    _check_results(raw, replies)
    return replies


def _wait_for_results(raw: RawConnection) -> list[PGresult]:
    from psycopg.generators import execute  # Private, so it is imported only when a worker needs it.

    results: list[PGresult] = raw.wait(execute(raw.pgconn))
    return results


def raise_on_error(results: Sequence[PGresult]) -> None:
    """Raise the psycopg.Error that is among these, if one is; OperationalError for a session that was lost."""
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            if result.error_field(DiagnosticField.SQLSTATE) is None:  # not the server's, but libpq's own
                raise psycopg.OperationalError(result.get_error_message())
            raise psycopg.errors.error_from_result(result)


def _check_results(raw: RawConnection, replies: Sequence[PGresult]) -> None:
    try:
        raise_on_error(replies)
    except psycopg.errors.InvalidSqlStatementName:
        state = _INITIAL_STATES.get(raw)
        if state and state.prepared_names:
            state.prepared_names.clear()  # the job has made the server forget all
        raise


def is_closed_or_readable(raw: RawConnection) -> bool:
    """Whether an idle session has something to read, which is the server's good-bye (or news nobody waits for)."""
    if raw.closed:
        return True
    poll = select.poll()
    poll.register(raw.pgconn.socket, select.POLLIN)
    return bool(poll.poll(0))


def install_pool_check(pool: Any) -> None:
    """Make a pool discard connections that the server has closed, unless the pool already has a check.

    Django has no option for this. If psycopg-pool drops the private attribute, the pool is left unchanged.
    """
    if hasattr(pool, "_check") and pool._check is None:
        pool._check = check_pooled_connection


def check_pooled_connection(raw: RawConnection) -> None:
    """Close a session from a pool if the server has ended it; raise psycopg.OperationalError then, for another one."""
    if is_closed_or_readable(raw):
        raw.close()
        raise psycopg.OperationalError("the server has ended this session")
