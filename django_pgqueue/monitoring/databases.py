"""Run a monitoring query on several databases concurrently, for the status commands and the metrics view."""

import math
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from threading import Thread
from typing import Any

from django.db import DatabaseError, InterfaceError
from django.utils import translation

from ..db.connections import atomic_with_statement_timeout, close_all_connections, use_dedicated_connection
from ..db.sessions import shut_down_socket


def query_databases[T](
    query: Callable[[str], T], aliases: Sequence[str], *, timeout: timedelta
) -> dict[str, T | Exception]:
    """Call `query` with each database alias, and return its result or its database error by alias.

    Each call has its own thread and connection, so an unresponsive server or a locked table cannot block the
    caller or the other calls. The result is a TimeoutError if the call has not returned after `timeout`.
    Messages are not translated. Exceptions other than database errors propagate.
    """
    seconds = timeout.total_seconds()
    # Each thread writes only its own key.
    results: dict[str, T | Exception] = {}
    open_connections: dict[str, Any] = {}

    def run_query(using: str) -> None:
        try:
            open_connections[using] = use_dedicated_connection(
                using, name="pgqueue status", connect_timeout=math.ceil(seconds)
            )
            with atomic_with_statement_timeout(using, timeout), translation.override(None):
                result = query(using)
            results[using] = result
        except Exception as error:  # Returned or re-raised in the calling thread.
            results[using] = error
        finally:
            close_all_connections()

    threads = [
        Thread(target=run_query, args=[using], name="pgqueue-status", daemon=True) for using in aliases
    ]
    deadline = time.monotonic() + seconds
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    finished = results.copy()  # Closing a socket makes its thread record another error.
    for using in aliases:
        if using not in finished:
            finished[using] = TimeoutError(f"The database did not respond within {seconds:g} s.")
            if using in open_connections:
                shut_down_socket(open_connections[using])
    for result in finished.values():
        if isinstance(result, Exception) and not isinstance(
            result, DatabaseError | InterfaceError | TimeoutError
        ):
            raise result
    return {using: finished[using] for using in aliases}
