"""`manage.py pgqueue queues`: list, pause and resume queues, and limit their concurrency."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandParser

from ... import operations
from ...constants import ALL_QUEUES, LIMIT_CONCURRENCY
from ...db.connections import enable_autocommit
from ...log import escape_unprintable
from ...monitoring.status import QueueStatus, format_job_count
from ..base import (
    ActionSubparsers,
    BasePgQueueCommand,
    add_changed_by_option,
    database_errors_as_command_error,
    format_datetime,
    format_json,
    format_table,
    get_database_alias,
    get_system_user,
    parse_integer,
    usage_error,
)
from ..filters import parse_time

NO_LIMIT = "none"


class Command(BasePgQueueCommand):
    """Inspect queues, and change the queue settings that all workers share."""

    help = "Lists, pauses and resumes queues, and limits their concurrency across all workers."
    examples = ("list", "pause emails --until 2h", "resume emails", "limit reports 3")

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `list`, `pause`, `resume` and `limit` actions and their options."""
        actions = ActionSubparsers(parser)
        action = actions.add("list", "List queues with their job counts.", examples=["emails --json"])
        action.add_argument("queues", nargs="*", metavar="QUEUE", help="The queues to list (default: all).")
        action.add_argument("--json", action="store_true", help="Print a JSON array of objects.")

        action = actions.add(
            "pause",
            "Stop workers from starting jobs in queues. Running jobs continue.",
            examples=["emails --until 2h", "'*'"],
        )
        action.add_argument("queues", nargs="+", metavar="QUEUE", help="Queue names, or '*' for all queues.")
        action.add_argument(
            "--until",
            metavar="TIME",
            help="Resume after a duration, such as 15m, 2h or 3d, or at a time, such as 2030-01-31T08:00.",
        )
        add_changed_by_option(action)

        action = actions.add("resume", "Resume paused queues.", examples=["emails", "'*'"])
        action.add_argument(
            "queues",
            nargs="+",
            metavar="QUEUE",
            help="Queue names, or '*' to undo `pause '*'`. Queues paused by name must be resumed by name.",
        )

        action = actions.add(
            "limit",
            "Limit the number of running jobs in a queue, across all workers.",
            examples=["reports 3", f"reports {NO_LIMIT}"],
        )
        action.add_argument("queues", nargs=1, metavar="QUEUE", help="The queue name.")
        # If this were named "concurrency", call_command() would confuse it with other subcommands' --concurrency.
        action.add_argument("max_running", metavar="N", help=f"The limit, or '{NO_LIMIT}' to remove it.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the selected action and print the status of the affected queues."""
        using, action, names = get_database_alias(options["database"]), options["action"], options["queues"]
        with database_errors_as_command_error():
            if action == "list":
                statuses = operations.queue_status(names or None, using=using)
                self._print_json(statuses) if options["json"] else self._print_table(statuses)
                return
            enable_autocommit(using)
            try:
                statuses = [
                    self._apply_action_to_queue(action, name, using, options) for name in dict.fromkeys(names)
                ]
            except (TypeError, ValueError) as error:
                raise usage_error(str(error)) from None
        self._print_table(statuses)
        for queue in statuses:
            if not queue.is_known:
                self.stdout.write(f"Queue {queue.name!r} is not configured in TASKS and has no jobs.")
            if action == "resume" and queue.are_all_paused:
                self.stdout.write(
                    f"Queue {queue.name!r} is still paused because all queues are paused."
                    " Run: manage.py pgqueue queues resume '*'"
                )

    def _apply_action_to_queue(
        self, action: str, name: str, using: str, options: dict[str, Any]
    ) -> QueueStatus:
        if action == "pause":
            until = None if options["until"] is None else parse_time("--until", options["until"])
            return operations.pause_queue(
                name, until=until, by=options["by"] or get_system_user(), using=using
            )
        if action == "resume":
            return operations.resume_queue(name, using=using)
        value = options["max_running"]
        concurrency = None if value == NO_LIMIT else parse_integer("N", value, LIMIT_CONCURRENCY)
        return operations.set_queue_concurrency(name, concurrency, using=using)

    def _print_table(self, statuses: list[QueueStatus]) -> None:
        header = ("READY", "RUNNING", "SCHEDULED", "BLOCKED", "CONCURRENCY", "QUEUE", "")
        rows: list[tuple[str, ...]] = [header]
        for queue in statuses:
            counts = [
                format_job_count([queue], name) for name in ("ready", "running", "scheduled", "blocked")
            ]
            cells = ["" if queue.name == ALL_QUEUES else count for count in counts]
            rows.append(
                (*cells, str(queue.concurrency or ""), escape_unprintable(queue.name), _describe_pause(queue))
            )
        for line in format_table(rows):
            self.stdout.write(line)

    def _print_json(self, statuses: list[QueueStatus]) -> None:
        rows = [{**asdict(queue), "is_paused": queue.is_paused} for queue in statuses]
        self.stdout.write(format_json(rows))


def _describe_pause(queue: QueueStatus) -> str:
    if not queue.has_pause:
        return "paused (all queues)" if queue.are_all_paused else ""
    parts = ["paused"]
    if queue.paused_by:
        parts.append(f"by {escape_unprintable(queue.paused_by)}")
    if queue.paused_at:
        parts.append(f"since {format_datetime(queue.paused_at)}")
    if queue.resume_at:
        parts.append(f"until {format_datetime(queue.resume_at)}")
    return " ".join(parts)
