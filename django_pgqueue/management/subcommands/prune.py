"""`manage.py pgqueue prune`: delete what has been kept long enough, now."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.core.management.base import CommandParser
from django.db.models.functions import Now

from ...db.connections import commit_by_itself
from ...maintenance.prune import Prune, PruneRecords, Rule, all_rules, preview, records_kept
from ...models import Event, Rejection
from ..base import QueueCommand, told_in_one_line
from ..worker_options import backend_options

Records = type[Event] | type[Rejection]
RECORDS: tuple[Records, ...] = (Event, Rejection)


class Command(QueueCommand):
    """Workers prune by themselves; this is for a project that runs them rarely."""

    help = "Deletes ended jobs, events and refused writes that are older than the KEEP_ options say."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument(
            "--backend",
            metavar="ALIAS",
            help=(
                "The backend in TASKS that finds the database, and whose options hold"
                " for jobs of backends that are gone."
            ),
        )
        parser.add_argument(
            "--dry-run", action="store_true", help="Only say what would be deleted, by state and queue."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Prune page by page until a whole walk of each has deleted nothing more."""
        alias, own, using = backend_options(options["backend"])
        rules = all_rules(own, alias, lease=own.lease)
        with told_in_one_line():
            commit_by_itself(using)
            if options["dry_run"]:
                self._preview(rules, using)
                return
            jobs = _walk(Prune(using=using, rules=rules, wait=True))
            events, rejections = (
                _walk(PruneRecords(records=records, using=using, keep=records_kept(rules), wait=True))
                for records in RECORDS
            )
        if options["verbosity"]:
            self.stdout.write(f"{jobs} jobs, {events} events and {rejections} refused writes were deleted.")

    def _preview(self, rules: list[Rule], using: str) -> None:
        found = preview(rules, using=using)
        for (state, queue), count in sorted(found.items()):
            text = f"{state} of the queue {queue}"
            self.stdout.write(f"{count:>10} {text}")
        events, rejections = (_count_old(records, records_kept(rules), using) for records in RECORDS)
        text = (
            "%(jobs)s jobs, %(events)s events and %(rejections)s refused writes would be deleted."
            " Nothing was changed."
        )
        self.stdout.write(text % {"jobs": found.total(), "events": events, "rejections": rejections})


def _count_old(records: Records, keep: timedelta | None, using: str) -> int:
    return 0 if keep is None else records.objects.using(using).filter(created_at__lt=Now() - keep).count()


def _walk(chore: Prune | PruneRecords) -> int:
    deleted = 0
    while (count := chore.run_once()) or chore.is_walking:
        deleted += count
    return deleted
