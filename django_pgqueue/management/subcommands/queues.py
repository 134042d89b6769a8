"""`manage.py pgqueue queues`: pause and resume queues, and resume limits."""

from collections.abc import Callable
from functools import partial
from typing import Any

from django.core.management.base import CommandParser
from django.utils import translation

from ... import operations
from ...constants import ALL_QUEUES
from ...db.connections import enable_autocommit
from ...log import escape_unprintable
from ...models import Queue
from ...models.querysets import HAS_ACTIVE_PAUSE
from ...monitoring.overview import fetch_queue_overviews, is_queue_in_use
from ...monitoring.queue_health import QueueOverview
from ...monitoring.queues import format_job_count
from ...operations.queues import validate_queue_name
from ..base import (
    ActionSubparsers,
    BasePgQueueCommand,
    add_changed_by_option,
    database_errors_as_command_error,
    format_datetime,
    format_table,
    get_database_alias,
    get_system_user,
    suggest_close_matches,
    usage_error,
)
from ..filters import parse_future_time


class Command(BasePgQueueCommand):
    """Pause and resume queues for all workers."""

    help = "Pauses and resumes queues, and resumes a limit that is paused or in debt."
    examples = ("pause emails --until 2h", "resume emails")

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the actions and their options."""
        actions = ActionSubparsers(parser)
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
        _add_force_option(action)

        action = actions.add("resume", "Resume paused queues.", examples=["emails", "'*'"])
        action.add_argument(
            "queues",
            nargs="+",
            metavar="QUEUE",
            help="Queue names, or '*' to undo `pause '*'`. Queues paused by name must be resumed by name.",
        )
        add_changed_by_option(action)
        _add_force_option(action)

        action = actions.add(
            "resume-limit",
            "End a limit's pause or, if there is none, forgive its debt. Overrides stay.",
            examples=["payments"],
        )
        action.add_argument("key", metavar="KEY", help="The limit key, as `pgqueue status` lists it.")
        add_changed_by_option(action)

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """Run the selected action and print the status of the affected queues."""
        using, action = get_database_alias(options["database"]), options["action"]
        with database_errors_as_command_error():
            enable_autocommit(using)
            try:
                if action == "resume-limit":
                    return self._resume_limit(options["key"], options["by"] or get_system_user(), using)
                names = list(dict.fromkeys(options["queues"]))
                replaced_ends = _change_queues(names, options, using)
            except (TypeError, ValueError) as error:
                raise usage_error(str(error)) from None
            queues = _fetch_queues(names, using)
        self._print_table(queues)
        if action == "pause" and options["until"] is None:
            for name, end in replaced_ends:
                self.stdout.write(
                    f"Queue {name!r} was paused until {format_datetime(end)}. It now stays paused until you"
                    " resume it. To set a time again, pass --until."
                )
        for queue in queues:
            if action == "resume" and queue.status.are_all_paused:
                self.stdout.write(
                    f"Queue {queue.name!r} is still paused because all queues are paused."
                    " Run: manage.py pgqueue queues resume '*'"
                )

    def _resume_limit(self, key: str, by: str, using: str) -> None:
        if not operations.resume_limit(key, by=by, using=using):
            raise usage_error(
                "This limit is neither paused nor in debt. `pgqueue status` lists those that are."
            )
        self.stdout.write("Resumed the limit: ended its pause or, if it had none, forgave its debt.")
        (limit,) = operations.limit_status([key], using=using)
        if limit.is_held:
            self.stdout.write(
                f"The limit is ordered, so its jobs still wait for job {limit.head_id}, which is not due yet."
            )

    def _print_table(self, queues: list[QueueOverview]) -> None:
        rows: list[tuple[str, ...]] = [
            ("READY", "RUNNING", "SCHEDULED", "BLOCKED", "CONCURRENCY", "QUEUE", "STATE")
        ]
        for queue in queues:
            status, state = queue.status, str(queue.health.label)
            counts = [
                format_job_count([status], name) for name in ("ready", "running", "scheduled", "blocked")
            ]
            if queue.name == ALL_QUEUES:
                counts, state = [""] * len(counts), "not paused"
            if status.is_paused:
                state = f"{queue.health.label}: {escape_unprintable(queue.reason)}"
            concurrency = f"{status.concurrency:,}" if status.concurrency else ""
            rows.append((*counts, concurrency, escape_unprintable(queue.name), state))
        for line in format_table(rows):
            self.stdout.write(line)


def _add_force_option(action: CommandParser) -> None:
    action.add_argument(
        "--force", action="store_true", help="Accept a queue that is not configured in TASKS and has no jobs."
    )


def _change_queues(names: list[str], options: dict[str, Any], using: str) -> list[tuple[str, Any]]:
    """Pause or resume the queues, and return the names and resume times of the timed pauses that this has replaced.

    All names are checked before the first change.
    """
    operation: Callable[..., object] = operations.resume_queue
    if options["action"] == "pause":
        until = None if options["until"] is None else parse_future_time("--until", options["until"])
        operation = partial(operations.pause_queue, until=until)
    for name in names:
        validate_queue_name(name)
    if not options["force"] and (problem := _describe_unknown_queues(_fetch_queues(names, using), using)):
        raise usage_error(f"{problem} Nothing was changed. To use the name anyway, pass --force.")
    timed = Queue.objects.using(using).filter(HAS_ACTIVE_PAUSE, name__in=names, resume_at__isnull=False)
    replaced_ends = list(timed.order_by("name").values_list("name", "resume_at"))
    for name in names:
        operation(name, by=options["by"] or get_system_user(), using=using)
    return replaced_ends


def _fetch_queues(names: list[str], using: str) -> list[QueueOverview]:
    # The result always has the entry "*", which records a pause of all queues.
    return [queue for name, queue in fetch_queue_overviews(names, using=using).items() if name in names]


def _describe_unknown_queues(queues: list[QueueOverview], using: str) -> str:
    unknown = [queue.name for queue in queues if not is_queue_in_use(queue)]
    known = fetch_queue_overviews(using=using).keys() - {ALL_QUEUES} if unknown else set()
    return " ".join(
        f"Queue {name!r} is not configured in TASKS and has no jobs.{suggest_close_matches(name, known)}"
        for name in unknown
    )
