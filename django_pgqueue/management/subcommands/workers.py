"""`manage.py pgqueue workers`: list workers, or request a graceful shutdown."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils import translation

from ... import operations
from ...db.connections import enable_autocommit
from ...log import escape_unprintable
from ...monitoring.overview import fetch_database_time
from ...operations.workers import describe_worker_shutdown_request
from ..base import (
    ActionSubparsers,
    BasePgQueueCommand,
    add_changed_by_option,
    database_errors_as_command_error,
    format_json,
    get_database_alias,
    get_system_user,
)
from ..json_output import serialize_worker
from .status import build_worker_section, get_output_width, render_report_sections


class Command(BasePgQueueCommand):
    """List the registered workers, or ask workers to shut down gracefully."""

    help = "Lists workers, or shuts them down gracefully."
    examples = ("list", "drain WORKER_ID")
    exit_codes = {**BasePgQueueCommand.exit_codes, 1: "A worker was not found, or a database error occurred."}

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `list` and `drain` (graceful shutdown) actions and their options."""
        actions = ActionSubparsers(parser)
        action = actions.add("list", "List the workers seen in the last day.", examples=["--json"])
        action.add_argument("--json", action="store_true", help="Print a JSON array of objects.")

        action = actions.add(
            "drain",
            "Shut down workers gracefully at their next heartbeat, as SIGTERM does.",
            examples=["WORKER_ID"],
        )
        action.add_argument("workers", nargs="+", metavar="ID", help="Worker IDs, as shown by `list`.")
        add_changed_by_option(action)

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """List workers or request their graceful shutdown, as requested on the command line."""
        using = get_database_alias(options["database"])
        with database_errors_as_command_error():
            if options["action"] == "drain":
                self._request_worker_shutdown(using, options)
                return
            workers = operations.worker_status(using=using)
            now = fetch_database_time(using)
        if options["json"]:
            self.stdout.write(format_json([serialize_worker(worker) for worker in workers]))
        else:
            section = build_worker_section(workers, now, max_rows=len(workers))
            self.stdout.write(render_report_sections([section], get_output_width()))

    def _request_worker_shutdown(self, using: str, options: dict[str, Any]) -> None:
        enable_autocommit(using)
        errors = []
        for worker_id in dict.fromkeys(options["workers"]):
            try:
                worker = operations.drain_worker(
                    worker_id, by=options["by"] or get_system_user(), using=using
                )
            except ValueError as error:
                errors.append(str(error))
            else:
                self.stdout.write(
                    f"{escape_unprintable(worker.id)}: {describe_worker_shutdown_request(worker)}"
                )
        if errors:
            raise CommandError("; ".join(errors), returncode=1)
