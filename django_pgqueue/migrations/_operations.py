"""Custom operations for the queue's migrations."""

from __future__ import annotations

from typing import Any

from django.db.migrations import RunSQL


class PostgresSQL(RunSQL):
    """A RunSQL operation that does nothing on databases other than PostgreSQL.

    A project may run `migrate` on another database, such as SQLite. Django skips the queue's models there because
    of `required_db_vendor`, but RunSQL has no such option.
    """

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_forwards(app_label, schema_editor, from_state, to_state)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_backwards(app_label, schema_editor, from_state, to_state)
