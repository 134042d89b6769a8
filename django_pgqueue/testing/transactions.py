"""Emulate a worker's autocommit connection with savepoints, when test helpers run a job inside a transaction.

Session settings and temporary tables that the job leaves behind are cleaned up, as in a worker.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from django.db import IntegrityError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import debug_transaction
from psycopg.pq import TransactionStatus
from psycopg.sql import Composable

from ..db.connections import APART, end_session, is_spoilt
from ..jobs.fence import is_read
from ..worker.cleanup import close_leaked_atomic_blocks

# The attribute of a connection whose caller has rows that no commit would let through yet.
_UNREADY = "pgqueue_unready"
_BEGIN = "SAVEPOINT pgqueue_block"
_COMMIT = "RELEASE SAVEPOINT pgqueue_block"
_ROLLBACK = ("ROLLBACK TO SAVEPOINT pgqueue_block", _COMMIT)
# A commit checks what was deferred until then, as foreign keys of Django are; later rows shall be deferred again, but
# for constraints that are not so by themselves.
_CHECK = """
    DO $check$ BEGIN
        SET CONSTRAINTS ALL IMMEDIATE;
        SET CONSTRAINTS ALL DEFERRED;
        EXECUTE (SELECT COALESCE('SET CONSTRAINTS ' || string_agg(DISTINCT format('%I.%I', n.nspname, c.conname), ', ')
                                 || ' IMMEDIATE', 'SELECT')
                 FROM pg_constraint AS c JOIN pg_namespace AS n ON n.oid = c.connamespace
                 WHERE c.condeferrable AND NOT c.condeferred);
    END $check$
"""


@contextmanager
def as_in_autocommit() -> Iterator[None]:
    """Run a block as if the thread's connections were in no transaction, though a test case has begun one.

    Each outermost `atomic` of the block is a savepoint: at its end deferred constraints are checked and its callbacks
    of `on_commit` run. A statement outside of `atomic` is one of its own. What the block leaves open is rolled back.
    A connection that is in no transaction commits as always, and is as new after the block.
    """
    with ExitStack() as stack:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:
                stack.enter_context(_Nested(connection).entered())
            elif connection.autocommit or connection.connection is None:
                stack.enter_context(_made_new(connection))
        stack.callback(close_leaked_atomic_blocks)
        yield


def check_rows() -> None:
    """Raise IntegrityError for rows that no commit would let through: the test's fault, not that of the next job."""
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block and connection.vendor == "postgresql":
            connection.validate_no_broken_transaction()  # says it as Django does
            _Nested(connection).check()


@contextmanager
def unready_rows() -> Iterator[None]:
    """Check no deferred constraints in a block before which rows break one: what mends them may come after it."""
    with ExitStack() as stack:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block and not _Nested(connection).is_ready:
                stack.enter_context(patch.object(connection, _UNREADY, True, create=True))
        yield


@contextmanager
def _made_new(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Give a connection another session after the block, if that has left something in this one."""
    has_left = False

    def watch(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        nonlocal has_left
        has_left = has_left or may_leave(sql)
        return execute(sql, params, many, context)

    try:
        with connection.execute_wrapper(watch):
            yield
    finally:
        _make_new(connection.alias)
        if has_left and connection.vendor == "postgresql":
            end_session(connections[connection.alias])  # the connection stays that of the test runner


def _make_new(alias: str) -> None:
    """Make a spoilt connection as new; it stays the same one, which the test runner closes at last."""
    connection: Any = connections[alias]
    if not is_spoilt(connection):
        return
    if connection.vendor == "postgresql":
        end_session(connection)
        connection.connection = None
    is_open = connection.connection is not None  # with its last connection a database in memory would end
    if is_open:
        connection.connection.rollback()
    for name, value in _new_state().items():
        setattr(connection, name, value)
    if is_open:
        connection._set_autocommit(True)


class _Nested:
    """One connection whose transactions are savepoints. Its methods stand in for those of Django's wrapper."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self._raw: Any = connection.connection
        self._is_postgresql = connection.vendor == "postgresql"
        self._leftovers = Leftovers(self._raw)
        self._is_open = False
        self._is_apart = False
        self._apart: list[tuple[str, Any, bool]] = []

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Behave so while the block runs."""
        connection = self._connection
        own: dict[str, Any] = {
            "connect": self._connect,
            "close": self._close,
            "_commit": self._counted("COMMIT", self._commit),
            "_rollback": self._counted("ROLLBACK", self._rollback),
            "_set_autocommit": self._set_autocommit,
            "connection": self._raw,
            "run_commit_hooks_on_set_autocommit_on": False,
            **_new_state(),
        }
        if hasattr(connection, "_start_transaction_under_autocommit"):  # SQLite
            own["_start_transaction_under_autocommit"] = self._begin
        with (
            patch.multiple(connection, **own),
            patch.object(connection, APART, self._set_apart, create=True),
            connection.execute_wrapper(self._execute),
        ):
            try:
                yield
            finally:
                self._rollback()
                self._undo(self._leftovers.end_job())
        connections[connection.alias] = connection  # whatever the block has put in its place

    def _send(self, *statements: str) -> None:
        """Send statements past Django, which counts queries."""
        together = ["; ".join(statements)] if self._is_postgresql else statements
        with self._connection.wrap_database_errors:
            for statement in together:
                self._raw.cursor().execute(statement)

    def _undo(self, statements: list[str]) -> None:
        if statements:
            self._send(*statements)

    def check(self) -> None:
        """Raise IntegrityError if a commit would."""
        if self._is_postgresql:
            self._send(_CHECK)

    @property
    def is_ready(self) -> bool:
        """Whether a commit would let through what there is; the constraints stay as deferred as they were."""
        if not self._is_postgresql or self._raw.info.transaction_status == TransactionStatus.INERROR:
            return True
        self._send("SAVEPOINT pgqueue_ready")
        try:
            self.check()
        except IntegrityError:
            return False
        finally:
            self._send("ROLLBACK TO SAVEPOINT pgqueue_ready", "RELEASE SAVEPOINT pgqueue_ready")
        return True

    def _counted(self, name: str, end: Callable[[], None]) -> Callable[[], None]:
        """Let Django count the end of a transaction, as it does that of a real one."""

        def counted() -> None:
            with debug_transaction(self._connection, name):
                end()

        return counted

    def _begin(self) -> None:
        self._send(_BEGIN)
        self._is_open = True

    def _commit(self) -> None:
        if self._is_postgresql and self._raw.info.transaction_status == TransactionStatus.INERROR:
            self._rollback()  # as the server does then, and says nothing
        elif self._is_open:
            if not getattr(self._connection, _UNREADY, False):
                self.check()
            self._undo(self._leftovers.end_block())
            self._send(_COMMIT)
            self._is_open = False
            self._repeat()

    def _rollback(self) -> None:
        if self._is_open:
            self._send(*_ROLLBACK)
            self._leftovers.end_block()  # they are undone with it
            self._is_open = False
            self._repeat()

    def _set_autocommit(self, autocommit: bool) -> None:
        if autocommit:
            self._commit()
        else:
            self._begin()

    def _execute(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        """Send a statement: outside of a transaction it is one itself."""
        if self._is_postgresql and (self._is_open or self._connection.autocommit):
            self._leftovers.note(sql, params)
        if self._is_open or (self._connection.autocommit and not self._is_postgresql):
            # SQLite by itself takes back a statement that fails, and only that one.
            return execute(sql, params, many, context)
        self._begin()
        if not self._connection.autocommit:  # after a commit by hand
            return execute(sql, params, many, context)
        try:
            result = execute(sql, params, many, context)
            self._commit()
        except BaseException:
            self._rollback()
            raise
        return result

    def _close(self) -> None:
        connection = self._connection
        connection.run_on_commit = []
        if connection.closed_in_transaction or connection.connection is None:
            return
        self._rollback()
        if connection.in_atomic_block:
            connection.closed_in_transaction = connection.needs_rollback = True
        else:
            connection.connection = None

    def _connect(self) -> None:
        """Give the same session again: another one would not see the test's rows."""
        for name, value in _new_state().items():
            setattr(self._connection, name, value)
        self._connection.connection = self._raw

    @contextmanager
    def _set_apart(self) -> Iterator[None]:
        """Run a block whose writes hold whatever becomes of the transaction around it: they are sent after its end."""
        if not self._is_open or self._is_apart:
            yield
            return

        def note(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
            if isinstance(sql, str) and not is_read(sql) and "SAVEPOINT" not in sql:
                self._apart.append((sql, params, many))
            return execute(sql, params, many, context)

        self._send("SAVEPOINT pgqueue_apart")
        self._is_apart = True
        try:
            with self._connection.execute_wrapper(note):
                yield
        finally:
            self._is_apart = False
            self._send("ROLLBACK TO SAVEPOINT pgqueue_apart", "RELEASE SAVEPOINT pgqueue_apart")

    def _repeat(self) -> None:
        noted, self._apart = self._apart, []
        for sql, params, many in noted:
            with self._connection.wrap_database_errors:
                cursor = self._raw.cursor()
                (cursor.executemany if many else cursor.execute)(sql, params)


def _new_state() -> dict[str, Any]:
    """Return what Django's wrapper knows of its transaction, as after a connect."""
    return {
        "autocommit": True,
        "in_atomic_block": False,
        "commit_on_exit": True,
        "needs_rollback": False,
        "closed_in_transaction": False,
        "savepoint_ids": [],
        "atomic_blocks": [],
        "run_on_commit": [],
    }


_SET = re.compile(
    r"\s*SET\s+(?!(?:TRANSACTION|CONSTRAINTS|SESSION\s+CHARACTERISTICS)\b)(?:LOCAL\s+|SESSION\s+)?([\w.]+)",
    re.IGNORECASE,
)
_SET_CONFIG = re.compile(r"\bset_config\(\s*(?:'([\w.]+)'|%s)", re.IGNORECASE)
_IS_LOCAL = re.compile(
    r"\s*(?:SET\s+LOCAL\s|SELECT\s.*\bset_config\([^)]*,\s*true\s*\)|CREATE\s.*\sON\s+COMMIT\s+DROP\b)",
    re.IGNORECASE | re.DOTALL,
)
_TABLE = re.compile(
    r"\s*CREATE\s+(?:LOCAL\s+|GLOBAL\s+)?TEMP(?:ORARY)?\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?"
    r'(?:pg_temp\.)?(\w+|"[^"]+")',
    re.IGNORECASE,
)


def may_leave(sql: Any) -> bool:
    """Return whether something may outlive this statement's transaction in its session."""
    text = sql.as_string(None) if isinstance(sql, Composable) else sql
    if not isinstance(text, str) or not (_TABLE.match(text) or _SET.match(text) or _SET_CONFIG.search(text)):
        return False
    return not _IS_LOCAL.match(text)


class Leftovers:
    """Notes before each statement how to undo what would outlive a job, or its transaction, on the test's session."""

    def __init__(self, session: Any) -> None:
        self._session = session
        self._of_block: list[str] = []
        self._of_job: list[str] = []

    def note(self, sql: Any, params: Any) -> None:
        """Look at a statement that is about to be sent."""
        text = sql.as_string(self._session) if isinstance(sql, Composable) else sql
        if not isinstance(text, str) or self._session.info.transaction_status == TransactionStatus.INERROR:
            return
        undo = [statement for name in _settings(text, params) for statement in self._setting_back(name)]
        if table := _TABLE.match(text):
            undo.append(f"DROP TABLE IF EXISTS pg_temp.{table[1]}")
        if undo:
            kept = self._of_block if _IS_LOCAL.match(text) else self._of_job
            kept += undo

    def end_block(self) -> list[str]:
        """Return the statements that undo what ends with a transaction, last things first."""
        undone, self._of_block = self._of_block[::-1], []
        return undone

    def end_job(self) -> list[str]:
        """Return the statements that undo all the rest."""
        undone, self._of_job = self._of_job[::-1], []
        return undone

    def _setting_back(self, name: str) -> list[str]:
        """Return what sets it to its present value; nothing if that is no setting, as in SET TIME ZONE."""
        found = self._session.cursor().execute(
            "SELECT format('SELECT set_config(%%L, %%L, true)', %s::text, current_setting(%s, true))"
            " WHERE current_setting(%s, true) IS NOT NULL OR strpos(%s, '.') > 0",
            [name] * 4,
        )
        return [statement for (statement,) in found.fetchall()]


def _settings(text: str, params: Any) -> list[str]:
    """Return the names of the settings that a statement changes."""
    if found := _SET.match(text):
        return [found[1]]
    names = []
    for call in _SET_CONFIG.finditer(text):
        place = text.count("%s", 0, call.end()) - 1
        names.append(call[1] or (str(params[place]) if isinstance(params, list | tuple) else ""))
    return names
