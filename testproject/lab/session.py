"""A database connection that prints and records statements and their results."""

from contextlib import suppress
from datetime import timedelta
from typing import Any

import psycopg

from .recorder import Recorder
from .target import APPLICATION, Target
from .waiting import until


class Session:
    """A named autocommit connection. Use explicit BEGIN and ROLLBACK statements for transactions."""

    def __init__(self, name: str, target: Target, recorder: Recorder) -> None:
        self.name = name
        self.application = f"{APPLICATION} {name}"
        self._target = target
        self.raw = target.connect(self.application)
        self._recorder = recorder

    def run(self, statement: str, *values: object) -> Any:
        """Execute and record a statement. Return its rows, its command tag, or {"error": ...}."""
        shown = format_statement(statement, values)
        self._recorder.announce_statement(self.name, shown)
        reply = self.run_unrecorded(statement, *values)
        self._recorder.statement(self.name, shown, reply)
        return reply

    def run_unrecorded(self, statement: str, *values: object) -> Any:
        """Execute a statement like `run()`, without printing or recording it."""
        try:
            cursor = self.raw.execute(statement, list(values) or None)
        except psycopg.Error as error:
            return {"error": f"{error.sqlstate} {type(error).__name__}"}
        if cursor.description is None:
            return cursor.statusmessage
        return [[_to_json_value(value) for value in row] for row in cursor.fetchall()]

    def value(self, statement: str, *values: object) -> Any:
        """Execute a query without recording it, and return the first value or None."""
        row = self.raw.execute(statement, list(values) or None).fetchone()
        return None if row is None else row[0]

    def reconnect(self, target: Target | None = None) -> None:
        """Reconnect, waiting up to a minute for the server to become available."""
        self._target = target or self._target

        def try_connect() -> bool:
            with suppress(psycopg.OperationalError):
                self.raw = self._target.connect(self.application)
                return True
            return False

        self.raw.close()
        until(try_connect, f"connection {self.name} opens", within=timedelta(minutes=1))

    def close(self) -> None:
        """Close the connection, rolling back any open transaction."""
        self.raw.close()


def format_statement(statement: str, values: tuple[object, ...]) -> str:
    """Return the statement with its parameters substituted, for display only."""
    for value in values:
        statement = statement.replace("%s", repr(value), 1)
    return statement


def _to_json_value(value: Any) -> Any:
    return value if value is None or isinstance(value, bool | int | float | str | list | dict) else str(value)
