"""Detect that a job may have changed its PostgreSQL session, and reset that session.

A session is unchanged while it has run only ordinary ORM statements, the queue's own statements and Django's
connection set-up. The worker may replace such a session during an outage. Any other statement counts as a change.
Statements are seen through psycopg's `cursor_factory`, so the effects of triggers, database functions and directly
constructed cursors are not detected. An unchanged session is therefore reset too, unless the project has asked for
persistent connections.

`db.sessions` calls `watch_session()` for each connection that a worker process opens. A `Session` belongs to the
thread that is using its connection.
"""

import json
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from operator import attrgetter
from typing import Any
from weakref import WeakKeyDictionary

import psycopg
from django.db import OperationalError
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.abc import AdaptContext
from psycopg.pq import TransactionStatus
from psycopg.sql import SQL, Composable, Identifier, Literal
lazy from psycopg.pq.abc import PGresult

from ..current_job import CURRENT_JOB
from .driver import (
    RawConnection,
    ServerBindingCursor,
    StaleStatementRetryCursor,
    execute_in_transaction,
    execute_interruptibly,
    execute_raw,
    execute_with_timeout,
    interruptible_query,
    read_reply,
)
from .sql import OWN_STATEMENT

# Jobs repeat a few statements, but the SQL of a bulk insert is too large to keep.
MAX_CACHED_CHARS = 4000

# These patterns match lowercase SQL.
_FAMILIAR_COMMAND = re.compile(r"(?:insert|update|delete|savepoint|release|rollback to|notify|set local)\s")
# A query is familiar if it reads a table that the ORM has quoted, validates a model's constraint, or uses the queue.
_FAMILIAR_QUERY_PARTS = (' from "', ' as "_check"', "django_pgqueue_")
# A second statement, a function or view that changes the session, or SELECT INTO, which may create a temporary table.
_SUSPICIOUS = re.compile(r";|\bset_config\b|\bpg_(?:try_)?advisory_lock|\bpg_settings\b|\sinto\s")
# The pattern is slow on a long statement, so it runs only if one of these is present.
_SUSPICIOUS_PARTS = (";", "set_config", "advisory_lock", "pg_settings", "into")
# Enough to recognize a statement in an error message, without its values.
_FIRST_WORDS = re.compile(r"[a-z]+(?: [a-z_.]+)?", re.IGNORECASE)
_SET_COMMAND = re.compile(r"[(;\s]*set\s", re.IGNORECASE)
# SET or RESET of a name with a dot, or set_config() with any name other than a parameter or a literal without a dot.
_CUSTOM_SETTING = re.compile(
    r"""\b(?:re)?set\s+(?:local\s+|session\s+)?"?[\w$]+"?\s*\.|\bset_config"?\s*\((?!\s*(?:'\w+'\s*[,:]|[%$]))"""
)
_SETTING_IN_PARAMETER = re.compile(r"""\bset_config"?\s*\(\s*[%$]""")
_CUSTOM_NAME = re.compile(r"[^\W\d][\w$]*(?:\.[\w$]+)+")
_DROPS_PREPARED = re.compile(r"\b(?:deallocate|discard)\b", re.IGNORECASE)
# The methods in which a backend sees a session begin, end or run a query.
_SESSION_METHODS = frozenset(
    {
        "connect",
        "get_new_connection",
        "ensure_connection",
        "close",
        "_close",
        "cursor",
        "_cursor",
        "create_cursor",
    }
)


def is_familiar_statement(statement: object) -> bool:
    """Return whether a statement only reads or writes rows, so that it leaves no state in the session.

    A false no costs a reset, and fails the attempt with `SessionLost` where it could have reconnected. After a false
    yes, a job that reconnects goes on without the state, and a persistent connection passes it to the next job.
    """
    if not isinstance(statement, str):
        return False
    return (_is_familiar_sql if len(statement) > MAX_CACHED_CHARS else _is_familiar_cached_sql)(statement)


def _is_familiar_sql(statement: str) -> bool:
    if OWN_STATEMENT in statement or statement == "SELECT 1":  # The second is Django's health check.
        return True
    text = statement.lower().strip("(; \t\r\n").replace("insert into", "insert ")
    if any(map(text.__contains__, _SUSPICIOUS_PARTS)) and _SUSPICIOUS.search(text):
        return False
    if text.startswith(("select", "with", "copy")):
        return any(map(text.__contains__, _FAMILIAR_QUERY_PARTS))
    return _FAMILIAR_COMMAND.match(text) is not None


_is_familiar_cached_sql = lru_cache(maxsize=512)(_is_familiar_sql)


def names_custom_setting(
    statement: object, params: object = None, context: AdaptContext | None = None
) -> bool:
    """Return whether a statement may set a setting such as `app.tenant`, even if only for its transaction.

    PostgreSQL never forgets such a name. For the rest of the session, the setting reads as '' instead of NULL.
    `context` is the cursor or connection whose adapters convert the literals of a composed statement.
    """
    if isinstance(statement, Composable):
        statement = statement.as_string(context)
    text = (statement.decode(errors="replace") if isinstance(statement, bytes) else str(statement)).lower()
    if "set" not in text:  # The patterns are slow on a long statement.
        return False
    if _CUSTOM_SETTING.search(text):
        return True
    if not _SETTING_IN_PARAMETER.search(text):
        return False
    values = list(params.values()) if isinstance(params, Mapping) else params
    return not isinstance(values, Sequence) or any(
        isinstance(value, str) and _CUSTOM_NAME.fullmatch(value) for value in values
    )


class SessionLost(OperationalError):
    """Raised instead of reconnecting, after a job has lost a session whose state it may rely on."""

    @classmethod
    def build(cls, alias: str, change: str, *, was_closed: bool = False) -> SessionLost:
        """Return the error for the database `alias`. `change` is the `Session.change` of the lost session."""
        event, remedy = (
            ("closed", "Do not close it") if was_closed else ("lost", "Use only the ORM and SET LOCAL")
        )
        return cls(
            f'The job {event} its connection to {alias!r} after it may have changed its session with "{change} ...". '
            f"It cannot safely continue on a new connection. {remedy} to avoid this error."
        )


# The psycopg settings that a reset cannot undo. A connection on which a job has changed one is closed.
_get_client_settings = attrgetter(
    "isolation_level",
    "read_only",
    "deferrable",
    "prepare_threshold",
    "row_factory",
    "cursor_factory",
    "pgconn.pipeline_status",
)


class Session:
    """Watches the statements of one psycopg connection. See `watch_session()` for the arguments.

    Attributes:
        is_direct: Whether the connection reaches PostgreSQL without a pooler such as PgBouncer.
        opened_at: When the connection was opened, in `time.monotonic()` seconds.
        needs_reset: Whether a statement was seen that may have left state that the next job must not see.
        needs_setup: Whether a reset has undone the work of Django and of the receivers of `connection_created`.
        has_custom_setting: Whether a job has named a setting that no reset removes. See `names_custom_setting()`.
        has_policy: Whether a table in the search path has a row-level security policy, or None before a check.
        change: The first words of the statement after which the session may hold state that a new connection would
            lack, or None.
        is_lost: Whether the worker has closed the connection, as it does if the connection stops working.
        is_used: Whether the current job has run a statement.
        prepared: The names of the statements that the worker has created with PREPARE, which a reset keeps.
    """

    def __init__(
        self, connection: BaseDatabaseWrapper, settings: Mapping[str, str] | None, name: str
    ) -> None:
        self.is_direct = settings is not None
        self.opened_at = time.monotonic()
        self._is_pooled = bool(connection.settings_dict["OPTIONS"].get("pool"))
        # The receivers of `connection_created` have already run, and a pool's next user may need other settings.
        self.needs_reset = self._is_pooled
        self.change: str | None = None
        self.has_policy: bool | None = None
        self.is_lost = self.is_used = self.needs_setup = self.has_custom_setting = False
        self._has_tenants = has_tenants(connection)
        raw: RawConnection = connection.connection
        # A pooler, Django's pool and psycopg's own prepared statements can each discard the worker's.
        self._can_prepare = self.is_direct and not self._is_pooled and raw.prepare_threshold is None
        self.prepared: set[str] = set()
        raw.cursor_factory = _build_watching_cursor(raw.cursor_factory, self)
        raw.server_cursor_factory = _build_watching_cursor(raw.server_cursor_factory, self)
        self._client_settings = _get_client_settings(raw)
        self._restore_sql = _build_restore_sql(connection, settings)
        self._name = name
        # Unlike a query, this still allows a SET TRANSACTION after it.
        scope = SQL("SESSION" if self.is_direct else "LOCAL")
        self._rename_sql = SQL("SET {} application_name = {}; ").format(scope, name).as_string(raw)

    def record_use(self) -> None:
        """Note that a statement is about to run."""
        self.is_used = True
        if (job := CURRENT_JOB.get()) is not None and job.connections is not None:
            job.connections.statement_count += 1

    def get_rename_sql(self, raw: RawConnection) -> str:
        """Return the SQL that must precede the next statement, if that is a transaction's first behind a pooler."""
        if self.is_direct:
            return ""
        status = raw.pgconn.transaction_status
        if status == TransactionStatus.IDLE:  # Even with autocommit, a pipeline is one transaction.
            return self._rename_sql if not raw.autocommit or raw.pgconn.pipeline_status else ""
        was_begun_without_django = status == TransactionStatus.INTRANS and raw.autocommit
        return self._rename_sql if was_begun_without_django and self._lacks_name(raw) else ""

    def _lacks_name(self, raw: RawConnection) -> bool:
        return raw.info.parameter_status("application_name") != self._name

    def name_transaction(self, raw: RawConnection) -> None:
        """Give the worker's name to the transaction of the next statement, if necessary."""
        if (rename := self.get_rename_sql(raw)) and raw.pgconn.pipeline_status:
            psycopg.Cursor(raw).execute(rename, prepare=False)
        elif rename:
            execute_interruptibly(execute_in_transaction, rename, raw)

    def prepare_for(self, cursor: psycopg.Cursor[Any], statement: object, params: object = None) -> None:
        """Name a new transaction, and note whether a statement may change the session. `params` may be unknown."""
        self.record_use()
        self.name_transaction(cursor.connection)
        is_familiar = is_familiar_statement(statement)
        if not self.has_custom_setting and (not is_familiar or _SET_COMMAND.match(str(statement))):
            self.has_custom_setting = names_custom_setting(statement, params, cursor)
        if self.needs_setup and _DROPS_PREPARED.search(str(statement)):
            self._can_prepare = False  # A receiver of `connection_created` does this after every reset.
        if self.change is not None or is_familiar:
            return
        self.needs_reset = True
        # django-tenants selects its schema again on a new connection.
        if not (self._has_tenants and str(statement).startswith("SET search_path = ")):
            words = _FIRST_WORDS.search(statement) if isinstance(statement, str) else None
            self.change = words[0] if words else "SQL"

    def finish_setup(self, raw: RawConnection) -> None:
        """Note that Django has set up the session. It would do the same for a new one, so that is no change."""
        if self.is_direct and self._lacks_name(raw):  # A receiver of `connection_created` has renamed it.
            execute_in_transaction(self._rename_sql, raw)
        self.change, self.needs_setup, self.has_custom_setting = None, False, False
        self.needs_reset = self.needs_reset and self._is_pooled

    def check_for_policy(self, raw: RawConnection) -> bool:
        """Return `has_policy`. Only the first call needs a query, because each reset looks for a new policy."""
        if self.has_policy is None:
            self.has_policy = execute_raw(raw, FIND_POLICY.encode()).ntuples > 0
        return self.has_policy

    def can_use_prepared(self, raw: RawConnection) -> bool:
        """Return whether the `prepared` statements still exist, and the worker may add another."""
        return self._can_prepare and not self.needs_reset and raw.prepare_threshold is None

    def can_be_reset(self, raw: RawConnection) -> bool:
        """Return whether the connection's psycopg settings, such as `read_only`, are still the original ones."""
        return bool(_get_client_settings(raw) == self._client_settings)

    def reset(self, raw: RawConnection) -> None:
        """Clear the session's state. The connection must be idle and use autocommit.

        Raises:
            psycopg.Error: If a statement fails.
        """
        result = execute_raw(raw, _DISCARD + self._restore_sql)
        if self.is_direct and (deallocate := self._reconcile_prepared(result, raw)):
            execute_raw(raw, deallocate)
        # Discard the notifications from a job's LISTEN, which libpq and psycopg both buffer.
        while raw.pgconn.notifies():
            pass
        list(raw.notifies(timeout=0))
        self.needs_reset, self.change, self.needs_setup = False, None, True

    def start_reset(self, raw: RawConnection) -> None:
        """Like `reset()` on a direct connection, but do not wait. Call `finish_reset()` before the next query.

        Raises:
            psycopg.Error: If the statements cannot be sent.
        """
        restore = self._restore_sql
        if self._can_prepare:
            prepare = b"" if _RESET in self.prepared else b"PREPARE pgqueue_reset AS %s; " % restore
            restore = prepare + b"EXECUTE pgqueue_reset"
            self.prepared.add(_RESET)
        raw.pgconn.send_query(_DISCARD + restore)
        self.needs_setup = True

    def finish_reset(self, raw: RawConnection, *, timeout: float) -> bool:
        """Wait for any reset that is under way. If this returns False, the caller must close the connection."""
        if not (results := read_reply(raw, timeout=timeout)):
            return results is not None
        deallocate = self._reconcile_prepared(results[-1], raw)
        return not deallocate or execute_with_timeout(raw, deallocate, timeout=timeout)

    def _reconcile_prepared(self, result: PGresult, raw: RawConnection) -> bytes:
        """Forget the statements that a reset has not found, and return the SQL that removes those of the job."""
        self.has_policy = self.has_policy or result.get_value(0, 1) == b"t"
        names = _parse_names(result.get_value(0, 0))
        if names == self.prepared:
            return b""
        self.prepared &= names
        commands = [SQL("DEALLOCATE {}").format(Identifier(name)) for name in names - self.prepared]
        return SQL("; ").join(commands).as_bytes(raw)


@lru_cache(maxsize=16)  # Nearly every reset finds the same names.
def _parse_names(array: bytes) -> frozenset[str]:
    return frozenset(json.loads(array))


def can_backend_be_reset(connection: BaseDatabaseWrapper) -> bool:
    """Return False for a third-party backend that may set up or remember its session's state, such as a search path."""
    if has_tenants(connection) or connection.settings_dict["ENGINE"].startswith("django."):
        return True
    subclasses = [each for each in type(connection).__mro__ if not each.__module__.startswith("django.")]
    return all(_SESSION_METHODS.isdisjoint(vars(each)) for each in subclasses)


def has_tenants(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection uses the backend of django-tenants, which stores the current tenant on it."""
    return hasattr(connection, "set_schema_to_public")


# A reset is like DISCARD ALL, which cannot be combined with other statements and would discard the prepared ones.
# These commands come first, and the SQL from `_build_restore_sql()` follows.
_DISCARD = (
    b"CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; UNLISTEN *; DISCARD TEMP;"
    b" DISCARD SEQUENCES; "
)
_RESET = "pgqueue_reset"
FIND_POLICY = "SELECT 1 FROM pg_policy WHERE pg_table_is_visible(polrelid) LIMIT 1"
_RESTORE = SQL(
    "SELECT to_json(ARRAY(SELECT name FROM pg_prepared_statements {})), EXISTS ({}), pg_advisory_unlock_all(), {}"
)
# A pooler may send a second message to another backend. This takes as long as the rest of the reset.
_DEALLOCATE_BEHIND_POOLER = (
    b"; DO $$ DECLARE own text; BEGIN"
    b" FOR own IN SELECT name FROM pg_prepared_statements WHERE from_sql LOOP"
    b" EXECUTE format('DEALLOCATE %I', own); END LOOP; END $$"
)


def _build_restore_sql(connection: BaseDatabaseWrapper, applied: Mapping[str, str] | None) -> bytes:
    """Return a query that finds prepared statements and policies, frees advisory locks and applies the settings."""
    raw: RawConnection = connection.connection
    options = connection.settings_dict["OPTIONS"]
    settings = {**(applied or {"client_encoding": "UTF8"})}
    settings["application_name"] = raw.info.parameter_status("application_name") or ""
    if connection.timezone_name:
        settings["TimeZone"] = connection.timezone_name
    # Django does not set the role again when it takes a connection from its pool.
    if options.get("pool") and options.get("assume_role"):
        settings["role"] = options["assume_role"]
    calls = [SQL("set_config({}, {}, false)").format(*map(Literal, setting)) for setting in settings.items()]
    not_psycopgs = SQL("" if raw.prepare_threshold is None else "WHERE from_sql")
    query = _RESTORE.format(not_psycopgs, SQL(FIND_POLICY), SQL(", ").join(calls)).as_bytes(raw)
    return query + (_DEALLOCATE_BEHIND_POOLER if applied is None else b"")


_SESSIONS: WeakKeyDictionary[RawConnection, Session] = WeakKeyDictionary()


def watch_session(connection: BaseDatabaseWrapper, settings: Mapping[str, str] | None, name: str) -> None:
    """Start to watch the statements of a new connection.

    Args:
        connection: An open PostgreSQL connection.
        settings: The PostgreSQL settings that the worker has applied, which each reset applies again. None if the
            connection goes through a pooler.
        name: The `application_name` of the session or, behind a pooler, of each transaction.
    """
    _SESSIONS[connection.connection] = Session(connection, settings, name)


def _build_watching_cursor(cursor_class: Any, session: Session) -> Any:
    if (
        cursor_class is StaleStatementRetryCursor
    ):  # Its retry must come first, because it restarts the transaction.
        return type(
            "WatchingCursor", (cursor_class, _build_watching_cursor(ServerBindingCursor, session)), {}
        )

    class WatchingCursor(cursor_class):  # type: ignore[misc]
        def execute(self, query: Any, params: Any = None, **kwargs: Any) -> Any:
            session.prepare_for(self, query, params)
            return execute_interruptibly(super().execute, query, params, **kwargs)

        def executemany(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            session.prepare_for(self, query)
            return execute_interruptibly(super().executemany, query, *args, **kwargs)

        def stream(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            session.prepare_for(self, query)
            with interruptible_query(query):
                yield from super().stream(query, *args, **kwargs)

        @contextmanager
        def copy(self, statement: Any, *args: Any, **kwargs: Any) -> Iterator[Any]:
            session.prepare_for(self, statement)
            with interruptible_query(statement), super().copy(statement, *args, **kwargs) as copy:
                yield copy

    if issubclass(cursor_class, psycopg.ServerCursor):  # A named cursor runs queries to fetch its rows.
        for name in {"fetchone", "fetchmany", "fetchall", "scroll", "__next__"} & set(dir(cursor_class)):
            setattr(WatchingCursor, name, interruptible_query()(getattr(cursor_class, name)))
    return WatchingCursor


def open_iterator_cursor(connection: BaseDatabaseWrapper) -> Any:
    """Return a cursor for `QuerySet.iterator()`. Django's ignores `cursor_factory`, and fetches without wrappers."""
    cursor = type(connection).chunked_cursor(connection)
    cursor.fetchmany = interruptible_query()(cursor.fetchmany)  # type: ignore[attr-defined]
    if (session := get_session(connection)) is not None:
        with connection.wrap_database_errors:
            session.name_transaction(connection.connection)
    return cursor


def get_session(connection: BaseDatabaseWrapper) -> Session | None:
    """Return the session of an open connection, or None if the connection is closed or is not watched."""
    raw = connection.connection
    return _SESSIONS.get(raw) if isinstance(raw, psycopg.Connection) else None


def reset_pooled_session(raw: RawConnection) -> None:
    """Reset a connection that returns to Django's pool, if necessary. The pool discards it if this raises."""
    if (session := _SESSIONS.get(raw)) is None:
        return
    if not session.can_be_reset(raw):
        raise psycopg.OperationalError("A job has changed the attributes of this pooled connection.")
    if session.needs_reset or session.is_direct:
        raw.autocommit = True
        session.reset(raw)
