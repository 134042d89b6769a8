"""The time-limited status query and its options, shared by `pgqueue status` and `pgqueue health`."""

from collections.abc import Callable, Sequence
from datetime import timedelta

from django.core.management.base import CommandParser
from django.db import DatabaseError, InterfaceError

from ..constants import STATUS_TIMEOUT
from ..monitoring.databases import query_databases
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


def fetch_status_of_databases[T](
    query: Callable[[str], T], *, aliases: Sequence[str], timeout: timedelta
) -> dict[str, T | str]:
    """Call `query` with each database alias, and return its results by alias.

    The value is an error message if the database raises an error or does not respond within `timeout`.
    """
    return {
        alias: _format_error(result, alias) if isinstance(result, Exception) else result
        for alias, result in query_databases(query, aliases, timeout=timeout).items()
    }


def _format_error(error: Exception, using: str) -> str:
    if isinstance(error, DatabaseError | InterfaceError):
        return format_database_error(error, using)
    return str(error)
