"""`manage.py pgqueue enqueue`: enqueue a task by hand."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandParser

from ...db.connections import enable_autocommit
from ...log import escape_unprintable
from ...operations.enqueue import CannotEnqueue, enqueue_task, parse_json_arguments
from ..base import (
    BasePgQueueCommand,
    add_changed_by_option,
    add_database_option,
    database_errors_as_command_error,
    format_json,
    get_database_alias,
    get_system_user,
    usage_error,
)
from ..json_output import select_attributes

MESSAGES = {
    "enqueued": "Enqueued job {}.",
    "duplicate": "Job {} already has the same unique key. No new job was enqueued.",
    "replaced": "Job {} already had the same unique key. Its arguments were replaced.",
}


class Command(BasePgQueueCommand):
    """Enqueue a discovered task with JSON arguments."""

    help = "Enqueues a task with JSON arguments, and records who did it."
    examples = (
        "shop.tasks.clean_up",
        "shop.tasks.send_receipt --args '[42]'",
        "shop.tasks.export --kwargs '{\"days\": 7}' --json",
    )
    exit_codes = {
        **BasePgQueueCommand.exit_codes,
        0: "The job was enqueued, or another job has its unique key.",
        2: "Invalid arguments or settings, or the task cannot be enqueued by hand.",
    }

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the task's path and its arguments."""
        add = parser.add_argument
        add("task", metavar="TASK", help="The task's dotted path.")
        # Django reserves the destination "args".
        add("--args", dest="task_args", metavar="JSON", help="The positional arguments, as a JSON array.")
        add("--kwargs", metavar="JSON", help="The keyword arguments, as a JSON object.")
        add("--json", action="store_true", help="Print the result as a JSON object.")
        add_changed_by_option(parser)
        add_database_option(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        """Enqueue the job and print its ID."""
        using = get_database_alias(options["database"])
        task_args = _parse_option("--args", options["task_args"], list)
        kwargs = _parse_option("--kwargs", options["kwargs"], dict)
        by = options["by"] or get_system_user()
        with database_errors_as_command_error():
            enable_autocommit(using)
            try:
                result = enqueue_task(options["task"], task_args, kwargs, by=by, using=using)
            except CannotEnqueue as error:
                raise usage_error(escape_unprintable(str(error))) from None
        if options["json"]:
            self.stdout.write(
                format_json(select_attributes(result, ["job_id", "task", "database", "outcome"]))
            )
        else:
            self.stdout.write(MESSAGES[result.outcome].format(result.job_id))


def _parse_option(option: str, text: str | None, expected: type[Any]) -> Any:
    try:
        return parse_json_arguments(text or "", expected)
    except CannotEnqueue as error:
        raise usage_error(f"{option}: {escape_unprintable(str(error))}") from None
