"""`manage.py pgqueue prune`: delete rows whose retention period has passed."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.core.management.base import CommandParser
from django.db.models.functions import Now

from ...db.connections import enable_autocommit
from ...maintenance.prune import (
    DeadWorkerPruner,
    HistoryRecordPruner,
    JobPruner,
    RetentionRule,
    count_prunable_jobs,
    get_all_retention_rules,
    get_history_retention_period,
)
from ...models import Event, Rejection
from ..base import (
    BasePgQueueCommand,
    add_database_option,
    database_errors_as_command_error,
    format_count,
)
from ..worker_options import resolve_backend_option

RecordModel = type[Event] | type[Rejection]
RECORD_MODELS: tuple[RecordModel, ...] = (Event, Rejection)


class Command(BasePgQueueCommand):
    """Delete finished jobs and history records that are older than their retention period.

    Workers do this automatically, so the command is only needed if workers rarely run.
    """

    help = "Deletes finished jobs, events and rejections that are older than the KEEP_* options allow."
    examples = ("", "--dry-run")

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `--backend`, `--database` and `--dry-run` options."""
        parser.add_argument(
            "--backend",
            metavar="ALIAS",
            help=(
                "The backend in TASKS whose database is pruned. Its retention options also apply"
                " to jobs whose backend is no longer configured."
            ),
        )
        add_database_option(parser, "The database to prune. Required if the backend has several.")
        parser.add_argument("--dry-run", action="store_true", help="Count the rows without deleting them.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Delete the rows in batches, or only count them if `--dry-run` is given."""
        alias, backend_options, using = resolve_backend_option(options["backend"], options["database"])
        rules = get_all_retention_rules(backend_options, alias, lease=backend_options.lease)
        with database_errors_as_command_error():
            enable_autocommit(using)
            if options["dry_run"]:
                self._print_dry_run_counts(rules, using)
                return
            jobs = _run_pruner_until_done(JobPruner(using=using, rules=rules, wait=True))
            DeadWorkerPruner(using=using).run_once()
            events, rejections = (
                _run_pruner_until_done(
                    HistoryRecordPruner(
                        records=model, using=using, keep=get_history_retention_period(rules), wait=True
                    )
                )
                for model in RECORD_MODELS
            )
        if options["verbosity"]:
            self.stdout.write(f"Deleted {_format_deletion_totals(jobs, events, rejections)}.")

    def _print_dry_run_counts(self, rules: list[RetentionRule], using: str) -> None:
        counts = count_prunable_jobs(rules, using=using)
        for (state, queue), count in sorted(counts.items()):
            self.stdout.write(f"{count:>10} {state} in queue {queue}")
        events, rejections = (
            _count_records_past_retention(model, get_history_retention_period(rules), using)
            for model in RECORD_MODELS
        )
        self.stdout.write(f"Would delete {_format_deletion_totals(counts.total(), events, rejections)}.")


def _format_deletion_totals(jobs: int, events: int, rejections: int) -> str:
    return f"{format_count(jobs, 'job')}, {format_count(events, 'event')} and {format_count(rejections, 'rejection')}"


def _count_records_past_retention(model: RecordModel, retention: timedelta | None, using: str) -> int:
    return (
        0
        if retention is None
        else model.objects.using(using).filter(created_at__lt=Now() - retention).count()
    )


def _run_pruner_until_done(pruner: JobPruner | HistoryRecordPruner) -> int:
    """Delete old rows in batches until the pruner finds no more, and return the number deleted."""
    deleted = 0
    while (count := pruner.run_once()) or pruner.is_scanning:
        deleted += count
    return deleted
