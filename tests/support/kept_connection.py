"""Reuse of one database connection by consecutive transactional tests."""

from operator import attrgetter

from django.db.backends.postgresql.base import DatabaseWrapper

# State of the client that a new connection would start without, and that DISCARD ALL cannot reach.
_get_wrapper_state = attrgetter(
    "autocommit", "close_at", "errors_occurred", "health_check_enabled", "in_atomic_block", "run_on_commit"
)
_get_driver_state = attrgetter(
    "autocommit",
    "cursor_factory",
    "deferrable",
    "isolation_level",
    "pgconn.pipeline_status",
    "pgconn.transaction_status",
    "prepare_threshold",
    "read_only",
    "row_factory",
    "server_cursor_factory",
    "_notice_handlers",
    "_notify_handlers",
)


def _get_client_state(connection: DatabaseWrapper) -> list[object]:
    raw = connection.connection
    if raw is None or raw.closed:
        return []
    unread_notifications = list(getattr(raw, "_notifies_backlog", None) or ())  # Added in psycopg 3.2.4.
    values = (*_get_wrapper_state(connection), *_get_driver_state(raw), unread_notifications)
    return [raw, *(value.copy() if isinstance(value, list) else value for value in values)]


class KeptConnection:
    """Keeps a connection open between tests, unless a test has replaced it or changed its client-side state.

    A connection that a test opened is never kept, because it may have started with that test's settings.
    """

    def __init__(self) -> None:
        self._original_state: list[object] | None = None

    def prepare(self, connection: DatabaseWrapper) -> None:
        """Before a test, open a new connection unless the kept one is still usable."""
        if _get_client_state(connection) != self._original_state:
            connection.close()
            connection.ensure_connection()
            self._original_state = _get_client_state(connection)

    def reset(self, connection: DatabaseWrapper) -> None:
        """After a test, clear the session's settings, locks, cursors and temporary tables, or else close it."""
        if _get_client_state(connection) != self._original_state:
            connection.close()
            return
        connection.connection.execute("DISCARD ALL")
        connection.init_connection_state()  # Sets the time zone again.
