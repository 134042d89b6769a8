"""The time-limited status query and its options, shared by `pgqueue status` and `pgqueue health`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from django.core.management.base import CommandParser
from django.db import DatabaseError, InterfaceError

from ..conf import Thresholds
from ..constants import STATUS_TIMEOUT
from ..monitoring.databases import query_databases
from ..monitoring.overview import Overview, overview
from .base import add_database_option, format_database_error


def add_status_query_options(parser: CommandParser) -> None:
    """Add the `--database` and `--timeout` options."""
    add_database_option(parser, "The database to check (default: all of the queue's databases).")
    parser.add_argument(
        "--timeout",
        default=STATUS_TIMEOUT.default.total_seconds(),
        metavar="SECONDS",
        help="The maximum time to wait for the database (default: %(default)g).",
    )


def fetch_status_of_databases(
    queues: Sequence[str] | None = None,
    /,
    *,
    thresholds: Thresholds | None = None,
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
