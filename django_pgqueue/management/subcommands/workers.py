"""`manage.py pgqueue workers`: which workers are there; ask some to drain."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils import translation

from ... import operations
from ...db.connections import commit_by_itself
from ...log import one_line
from ...monitoring.status import WorkerStatus
from ...operations.workers import answer_of
from ..base import (
    QueueCommand,
    add_usual,
    json_text,
    local,
    queue_alias,
    system_user,
    table,
    told_in_one_line,
)


class Command(QueueCommand):
    """Exit codes: 0 all was done, 1 there is no such worker or the database fails, 2 wrong usage."""

    help = "Lists worker processes, and asks them to drain: to take no new jobs, and to end after the running ones."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add a word for each action, with its options."""
        words = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        listing = words.add_parser("list", help="List the workers of the last day.")
        listing.add_argument("--json", action="store_true", help="Print a JSON array of objects.")
        draining = words.add_parser("drain", help="Let them stop as the first SIGTERM does.")
        draining.add_argument("workers", nargs="+", metavar="ID", help="Their ids, as `list` shows them.")
        draining.add_argument("--by", help="Who does it (default: the system's user).")
        for word in (listing, draining):
            add_usual(word)

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """List the workers, or ask some to drain and say what comes of it."""
        using = queue_alias(options["database"])
        with told_in_one_line():
            if options["action"] == "drain":
                self._drain(using, options)
                return
            found = operations.worker_status(using=using)
        if options["json"]:
            self.stdout.write(json_text([asdict(worker) for worker in found]))
        else:
            self._print(found)

    def _drain(self, using: str, options: dict[str, Any]) -> None:
        commit_by_itself(using)
        unknown = []
        for worker_id in dict.fromkeys(options["workers"]):
            try:
                worker = operations.drain_worker(worker_id, by=options["by"] or system_user(), using=using)
            except ValueError as error:
                unknown.append(str(error))
            else:
                self.stdout.write(f"{one_line(worker.id)}: {answer_of(worker)}")
        if unknown:
            raise CommandError("; ".join(unknown), returncode=1)

    def _print(self, found: list[WorkerStatus]) -> None:
        lines = [("STATE", "RUNNING", "SEEN", "QUEUES", "ID")]
        for worker in found:
            state = str(worker.health.label)
            if worker.is_to_drain:
                state = f"{state}, asked to drain"
            queues = ",".join(worker.queues)
            for name in worker.excluded:
                queues = f"{queues} but {name}"
            running = f"{worker.running} of {worker.concurrency}"
            lines.append((state, running, local(worker.seen_at), one_line(queues), one_line(worker.id)))
        for line in table(lines):
            self.stdout.write(line)
