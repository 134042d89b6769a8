"""The threshold flags and the time-limited status query shared by `pgqueue status` and `pgqueue health`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

from django.core.management.base import CommandParser
from django.utils import translation

from ..conf import Thresholds, get_health_thresholds
from ..constants import FAILURE_THRESHOLD, HEALTH_THRESHOLD, STATUS_TIMEOUT
from ..db.connections import atomic_with_statement_timeout, close_all_connections, use_dedicated_connection
from ..db.sessions import shut_down_socket
from ..monitoring.overview import Overview, overview
from .base import add_database_option, parse_integer, parse_seconds

# Maps fields of Thresholds to their help text.
_DURATION_OPTIONS = {
    "behind_after": "Report a queue as behind when a job has been due for this long",
    "stuck_after": "Report a queue as stuck when a job has been due, and none has been claimed, for this long",
    "long_running_after": "Warn when a job has run for this long without reporting progress",
    "stalled_limit_after": "Warn when jobs that report no progress have blocked a limit for this long",
    "schedule_overdue_after": "Report a critical problem when a schedule has been overdue for this long",
    "schedule_failed_after": "Warn when a schedule's runs have been failing for this long",
    "snapshot_after": "Warn when a database snapshot has held back VACUUM for this long",
}


def add_health_check_options(parser: CommandParser) -> None:
    """Add `--database`, `--timeout` and the thresholds for reporting a problem."""
    add_database_option(parser)
    parser.add_argument(
        "--timeout",
        default=STATUS_TIMEOUT.default.total_seconds(),
        metavar="SECONDS",
        help="The maximum time to wait for the database (default: %(default)g).",
    )
    defaults = Thresholds()
    add = parser.add_argument_group(
        "thresholds", "These options override HEALTH_THRESHOLDS in the settings."
    ).add_argument
    for name, help_text in _DURATION_OPTIONS.items():
        add(
            _field_name_to_cli_flag(name),
            metavar="SECONDS",
            help=f"{help_text} (default: {getattr(defaults, name).total_seconds():g}).",
        )
    add(
        "--failures",
        metavar="N",
        help=f"Warn when a task fails N times in an hour with the same type of error (default: {defaults.failures}).",
    )


def parse_thresholds(options: dict[str, Any]) -> Thresholds:
    """Return the configured thresholds with the command's options applied, or raise a usage error."""
    overrides: dict[str, Any] = {
        name: parse_seconds(_field_name_to_cli_flag(name), options[name], HEALTH_THRESHOLD)
        for name in _DURATION_OPTIONS
        if options[name] is not None
    }
    if options["failures"] is not None:
        overrides["failures"] = parse_integer("--failures", options["failures"], FAILURE_THRESHOLD)
    return replace(get_health_thresholds(), **overrides)


def fetch_overview(
    queues: Sequence[str] | None = None, /, *, thresholds: Thresholds, using: str, timeout: timedelta
) -> Overview:
    """Fetch a status overview of the given queues (by default, all), waiting at most `timeout`.

    The queries use a separate thread and connection, so an unresponsive server or a locked table cannot block
    the caller. Messages are not translated, because commands print English. Raises TimeoutError after
    `timeout`. Database errors propagate.
    """
    results: SimpleQueue[Overview | Exception] = SimpleQueue()
    open_connections = []

    def run_overview_queries() -> None:
        try:
            open_connections.append(
                use_dedicated_connection(
                    using, name="pgqueue status", connect_timeout=math.ceil(timeout.total_seconds())
                )
            )
            with atomic_with_statement_timeout(using, timeout), translation.override(None):
                result = overview(queues, thresholds=thresholds, using=using)
            results.put(result)
        except Exception as error:  # Re-raised in the calling thread.
            results.put(error)
        finally:
            close_all_connections()

    Thread(target=run_overview_queries, name="pgqueue-status", daemon=True).start()
    try:
        result = results.get(timeout=timeout.total_seconds())
    except Empty:
        for connection in open_connections:
            shut_down_socket(connection)
        raise TimeoutError(f"The database did not respond within {timeout.total_seconds():g} s.") from None
    if isinstance(result, Exception):
        raise result
    return result


def _field_name_to_cli_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
