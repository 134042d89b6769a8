"""`manage.py pgqueue queues`: how queues stand; pause them, resume them, let no more than so many of their jobs run."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandParser

from ... import operations
from ...constants import ALL_QUEUES, LIMIT_CONCURRENCY
from ...db.connections import commit_by_itself
from ...log import one_line
from ...monitoring.status import BLOCKED_COUNTED, QueueStatus, counted
from ..base import (
    QueueCommand,
    add_usual,
    json_text,
    local,
    misused,
    queue_alias,
    system_user,
    table,
    told_in_one_line,
    whole_number,
)
from ..filters import moment

NO_LIMIT = "none"


class Command(QueueCommand):
    """Exit codes: 0 all was done, 1 the database fails, 2 wrong usage."""

    help = "Lists queues, pauses and resumes them, and sets how many jobs of one may run at once over all workers."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add a word for each action, with its options."""
        words = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        listing = words.add_parser("list", help="List queues with their jobs.")
        listing.add_argument("queues", nargs="*", metavar="QUEUE", help="Only these.")
        listing.add_argument("--json", action="store_true", help="Print a JSON array of objects.")
        pausing = words.add_parser("pause", help="Let no more of their jobs begin; running ones finish.")
        pausing.add_argument(
            "--until",
            metavar="TIME",
            help="Resume by themselves: after 15m, 2h or 3d, or at 2030-01-31T08:00.",
        )
        pausing.add_argument("--by", help="Who does it (default: the system's user).")
        resuming = words.add_parser("resume", help="Let their jobs begin again.")
        for word in (pausing, resuming):
            word.add_argument("queues", nargs="+", metavar="QUEUE", help="Names, or '*' for every queue.")
        limiting = words.add_parser("limit", help="Let no more than N of a queue's jobs run at once.")
        limiting.add_argument("queues", nargs=1, metavar="QUEUE", help="Its name.")
        limiting.add_argument("max_running", metavar="N", help=f"How many, or {NO_LIMIT} for no limit.")
        for word in (listing, pausing, resuming, limiting):
            add_usual(word)

    def handle(self, *args: Any, **options: Any) -> None:
        """List the queues, or tell them something and show how they stand then."""
        using, action, names = queue_alias(options["database"]), options["action"], options["queues"]
        with told_in_one_line():
            if action == "list":
                found = operations.queue_status(names or None, using=using)
                self._print_json(found) if options["json"] else self._print(found)
                return
            commit_by_itself(using)
            try:
                found = [self._tell(action, name, using, options) for name in dict.fromkeys(names)]
            except (TypeError, ValueError) as error:
                raise misused("%(error)s", error=str(error)) from None
        self._print(found)
        for queue in found:
            if not queue.is_known:
                self.stdout.write(
                    f"{one_line(queue.name)}: no backend in TASKS lists this queue, and it has no jobs"
                )
            if action == "resume" and queue.are_all_paused:
                self.stdout.write(f"{one_line(queue.name)}: still paused with every queue; see: resume '*'")

    def _tell(self, action: str, name: str, using: str, options: dict[str, Any]) -> QueueStatus:
        if action == "pause":
            until = None if options["until"] is None else moment("--until", options["until"])
            return operations.pause_queue(name, until=until, by=options["by"] or system_user(), using=using)
        if action == "resume":
            return operations.resume_queue(name, using=using)
        given = options["max_running"]
        most = None if given == NO_LIMIT else whole_number("N", given, LIMIT_CONCURRENCY)
        return operations.set_queue_concurrency(name, most, using=using)

    def _print(self, found: list[QueueStatus]) -> None:
        head = ("READY", "RUNNING", "SCHEDULED", "BLOCKED", "AT ONCE", "QUEUE", "")
        lines: list[tuple[str, ...]] = [head]
        for queue in found:
            counts = [counted(count) for count in (queue.ready, queue.running, queue.scheduled)]
            counts.append(counted(queue.blocked, BLOCKED_COUNTED))
            shown = ["" if queue.name == ALL_QUEUES else count for count in counts]
            lines.append((*shown, str(queue.concurrency or ""), one_line(queue.name), _pause(queue)))
        for line in table(lines):
            self.stdout.write(line)

    def _print_json(self, found: list[QueueStatus]) -> None:
        rows = [{**asdict(queue), "is_paused": queue.is_paused} for queue in found]
        self.stdout.write(json_text(rows))


def _pause(queue: QueueStatus) -> str:
    if not queue.has_pause:
        return "paused with every queue" if queue.are_all_paused else ""
    words = ["paused"]
    if queue.paused_by:
        words.append(f"by {one_line(queue.paused_by)}")
    if queue.paused_at:
        words.append(f"since {local(queue.paused_at)}")
    if queue.resume_at:
        words.append(f"until {local(queue.resume_at)}")
    return " ".join(words)
