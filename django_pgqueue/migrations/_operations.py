"""Custom operations for the queue's migrations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db import transaction
from django.db.migrations import AddIndex, RunSQL

from ..db.sql import fetch_all

# Up to this size, a plain CREATE INDEX blocks writes for only a few milliseconds.
MAX_SMALL_TABLE_ROWS = 1000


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


class AddIndexOnline(AddIndex):
    """Add an index without stopping the workers. The migration needs `atomic = False`.

    A concurrent build waits for every older snapshot in the database, and is impossible inside a transaction, such as
    the one that creates a tenant. It is therefore used only for a large table, outside a transaction.
    """

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model = to_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            if not schema_editor.collect_sql and self._exists(
                model, schema_editor
            ):  # From an interrupted run.
                self._apply(schema_editor.remove_index, model, schema_editor)
            self._apply(schema_editor.add_index, model, schema_editor)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model = from_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            self._apply(schema_editor.remove_index, model, schema_editor)

    def _exists(self, model: Any, schema_editor: Any) -> bool:
        # The name alone could also match an index in another tenant's schema on the search path.
        sql = "SELECT 1 FROM pg_index WHERE indrelid = %s::regclass AND indexrelid = to_regclass(%s)"
        return bool(fetch_all(sql, [model._meta.db_table, self.index.name], schema_editor.connection.alias))

    def _apply(self, change: Callable[..., None], model: Any, schema_editor: Any) -> None:
        connection = schema_editor.connection
        extra_rows = model._base_manager.using(connection.alias)[MAX_SMALL_TABLE_ROWS:]
        # sqlmigrate may have no table to read.
        if schema_editor.collect_sql or (not connection.in_atomic_block and extra_rows.exists()):
            change(model, self.index, concurrently=True)
            return
        with transaction.atomic(using=connection.alias):
            schema_editor.execute("SET LOCAL lock_timeout = '2s'")
            change(model, self.index)
