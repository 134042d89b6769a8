"""The threshold flags and the time-limited status query shared by `pgqueue status` and `pgqueue health`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandParser
from django.db import DatabaseError, InterfaceError

from ..conf import Thresholds, get_health_thresholds
from ..constants import FAILURE_THRESHOLD, HEALTH_THRESHOLD, STATUS_TIMEOUT
from ..monitoring.databases import query_databases
from ..monitoring.overview import Overview, overview
from .base import add_database_option, format_database_error, parse_integer, parse_seconds

# Maps fields of Thresholds to their help text.
_DURATION_OPTIONS = {
    "behind_after": "Report a queue as behind when a job has been due for this long",
    "stuck_after": "Report a queue as stuck when jobs are due but none has been claimed for this long",
    "long_running_after": "Warn when a job has run for this long without reporting progress",
    "stalled_limit_after": "Warn when jobs fill a concurrency limit for this long without reporting progress",
    "schedule_overdue_after": "Report a critical problem when a schedule has been overdue for this long",
    "schedule_failed_after": "Warn when a schedule's runs have been failing for this long",
    "snapshot_after": "Warn when a database snapshot has held back VACUUM for this long",
}


def add_health_check_options(parser: CommandParser) -> None:
    """Add `--database`, `--timeout` and the thresholds for reporting a problem."""
    add_database_option(parser, "The database to check (default: all of the queue's databases).")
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


def fetch_status_of_databases(
    queues: Sequence[str] | None = None,
    /,
    *,
    thresholds: Thresholds,
    aliases: Sequence[str],
    timeout: timedelta,
) -> dict[str, Overview | str]:
    """Fetch a status overview of the given queues (by default, all) from each database, by alias.

    The value is an error message if the database raises an error or does not respond within `timeout`.
    """
    results = query_databases(
        lambda using: overview(queues, thresholds=thresholds, using=using), aliases, timeout=timeout
    )
    return {
        alias: result if isinstance(result, Overview) else _format_error(result, alias)
        for alias, result in results.items()
    }


def _format_error(error: Exception, using: str) -> str:
    if isinstance(error, DatabaseError | InterfaceError):
        return format_database_error(error, using)
    return str(error)


def _field_name_to_cli_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
