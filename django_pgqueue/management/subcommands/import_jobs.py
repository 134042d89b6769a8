"""`manage.py pgqueue import`: move waiting jobs from the table of django-tasks-db into this queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, cast

from django.apps import apps
from django.core.management.base import CommandError, CommandParser
from django.db import models, router, transaction
from django.db.models import Count

from ...backend import PgQueueBackend
from ...conf import backend_aliases
from ...db.connections import enable_autocommit
from ...db.errors import first_line_of_error
from ...jobs.bulk import enqueue_jobs_with_different_options
from ...jobs.enqueue import EnqueueRequest
from ...log import escape_unprintable
from ...serialization import decode_headers, encode_headers, normalize_arguments
from ...tasks.arguments import check_task_arguments
from ...tasks.registry import find_task
from ..base import (
    BasePgQueueCommand,
    JoinWithCommas,
    database_errors_as_command_error,
    format_count,
    format_table,
    parse_queue_names,
    usage_error,
)

SOURCE_MODEL = ("django_tasks_database", "DBTaskResult")  # Older versions of django-tasks use this label too.
WAITING_STATUSES = ("READY", "NEW")  # django-tasks used NEW until version 0.7.
RUNNING_STATUS = "RUNNING"
# This job header stores the original result ID, which the application may still refer to.
SOURCE_ID_HEADER = "django_tasks_db_id"

BATCH_SIZE = 500
# Unscheduled rows have run_after set to 9999-01-01 UTC, which is still 9998 in time zones west of UTC.
_UNSCHEDULED_YEAR = 9998
_COLUMNS = ("pk", "task_path", "args_kwargs", "queue_name", "priority", "run_after", "backend_name")


class Command(BasePgQueueCommand):
    """Move waiting tasks from the django-tasks-db table into this queue.

    Each waiting row is enqueued as a job and then deleted. Running and finished rows are not changed.
    """

    help = "Moves waiting jobs from django-tasks-db into this queue."
    examples = ("--dry-run", "--queue-name emails,reports")
    exit_codes = {
        **BasePgQueueCommand.exit_codes,
        1: "A waiting job cannot be moved, or a database error occurred.",
    }

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `--queue-name` and `--dry-run` options."""
        parser.add_argument(
            "--queue-name",
            action=JoinWithCommas,
            metavar="NAMES",
            help="Comma-separated queues to import (default: all).",
        )
        parser.add_argument(
            "--dry-run", action="store_true", help="Report which jobs can be moved, without moving them."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Move the waiting jobs, and report the skipped rows with a reason."""
        names = (
            None
            if options["queue_name"] is None
            else parse_queue_names("--queue-name", options["queue_name"])
        )
        if not backend_aliases():
            raise usage_error("No backend in TASKS uses django_pgqueue.backend.PgQueueBackend.")
        try:
            rows = get_django_tasks_db_rows(names)
        except LookupError:
            text = "django_tasks_db is not in INSTALLED_APPS. Keep it installed until its jobs are moved."
            raise usage_error(text) from None
        with database_errors_as_command_error():
            result = move_waiting_rows_to_queue(rows, dry_run=options["dry_run"])
            running = count_running_tasks_in_source_table(rows)
            finished = count_finished_django_tasks_db_rows(rows)
        self._print_table(result.moved)
        self.stdout.write(_format_summary(result, options["dry_run"]))
        self._print_table(result.skipped + running)
        if finished:
            self.stdout.write(f"Skipped {format_count(finished, 'finished job')}.")
        if skipped := result.skipped.total():
            raise CommandError(f"{format_count(skipped, 'waiting job')} cannot be moved.", returncode=1)

    def _print_table(self, counts: Counter[ImportReportGroupKey]) -> None:
        if not counts:
            return
        reason_header = "SKIPPED BECAUSE" if any(group.reason for group in counts) else ""
        rows: list[tuple[str, ...]] = [("JOBS", "QUEUE", "TASK", reason_header)]
        rows += [(str(count), *map(escape_unprintable, group)) for group, count in sorted(counts.items())]
        for line in format_table(rows):
            self.stdout.write(line)


def _format_summary(result: ImportResult, is_dry_run: bool) -> str:
    jobs = format_count(result.moved.total(), "job")
    if is_dry_run:
        return f"Would move {jobs}."
    if result.existing:
        return f"Moved {jobs}, of which {result.existing} matched an unfinished job with the same unique key."
    return f"Moved {jobs}."


class ImportReportGroupKey(NamedTuple):
    """The queue, task and skip reason (if any) by which the import report groups its row counts."""

    queue: str
    task: str
    reason: str = ""


@dataclass(slots=True, kw_only=True)
class ImportResult:
    """The numbers of django-tasks-db rows that an import moved and skipped.

    `existing` counts the moved rows that created no new job, because a job with the same unique key already
    existed.
    """

    moved: Counter[ImportReportGroupKey] = field(default_factory=Counter)
    existing: int = 0
    skipped: Counter[ImportReportGroupKey] = field(default_factory=Counter)


class JobToImport(NamedTuple):
    """A django-tasks-db task that has been validated for import, with the backend that will enqueue it."""

    backend: PgQueueBackend
    request: EnqueueRequest


def get_django_tasks_db_rows(queues: Sequence[str] | None) -> models.QuerySet[Any]:
    """Return the django-tasks-db rows in `queues` (None for all). Raise LookupError if the app is not installed."""
    model = apps.get_model(*SOURCE_MODEL)
    rows: models.QuerySet[Any] = model._default_manager.using(router.db_for_write(model))
    return rows if queues is None else rows.filter(queue_name__in=queues)


def move_waiting_rows_to_queue(rows: models.QuerySet[Any], *, dry_run: bool = False) -> ImportResult:
    """Move waiting django-tasks-db rows into this queue, oldest first, in one transaction per batch.

    Locked rows and rows added during the import remain for the next run. With `dry_run`, the rows are only
    validated and counted.
    """
    result = ImportResult()
    waiting = rows.filter(status__in=WAITING_STATUSES).order_by("enqueued_at", "pk")
    ids = list(waiting.values_list("pk", flat=True))
    for start in range(0, len(ids), BATCH_SIZE):
        batch = waiting.filter(pk__in=ids[start : start + BATCH_SIZE])
        if dry_run:
            _convert_rows_to_jobs(batch.values(*_COLUMNS), result)
        else:
            _move_row_batch_to_queue(batch, result)
    return result


def count_running_tasks_in_source_table(rows: models.QuerySet[Any]) -> Counter[ImportReportGroupKey]:
    """Count the rows that django-tasks-db marks as running, by queue and task."""
    reason = "The job is running in django-tasks-db, or its worker crashed."
    running = rows.filter(status=RUNNING_STATUS).order_by().values_list("queue_name", "task_path")
    return Counter(
        {
            ImportReportGroupKey(queue, task, reason): count
            for queue, task, count in running.annotate(Count("pk"))
        }
    )


def count_finished_django_tasks_db_rows(rows: models.QuerySet[Any]) -> int:
    """Count the finished tasks in the django-tasks-db table, which are not imported."""
    return rows.exclude(status__in=[*WAITING_STATUSES, RUNNING_STATUS]).count()


def _move_row_batch_to_queue(batch: models.QuerySet[Any], result: ImportResult) -> None:
    enable_autocommit(batch.db)
    with transaction.atomic(using=batch.db):
        prepared = _convert_rows_to_jobs(batch.select_for_update(skip_locked=True).values(*_COLUMNS), result)
        for backend in {job.backend.alias: job.backend for job in prepared.values()}.values():
            requests = [job.request for job in prepared.values() if job.backend is backend]
            enable_autocommit(backend.database)
            # With two databases, the jobs commit before the source rows are deleted. A crash in between
            # can duplicate jobs but cannot lose them.
            with transaction.atomic(using=backend.database):
                jobs = enqueue_jobs_with_different_options(
                    requests, notify=backend.conf.listen, using=backend.database
                )
            result.existing += sum(job.existing for job in jobs)
        batch.filter(pk__in=list(prepared)).delete()


def _convert_rows_to_jobs(rows: Iterable[dict[str, Any]], result: ImportResult) -> dict[Any, JobToImport]:
    """Convert django-tasks-db rows to jobs that can be enqueued, and return the jobs by row ID.

    Valid rows are counted in `result.moved`, and invalid rows in `result.skipped`.
    """
    prepared = {}
    for row in rows:
        group = ImportReportGroupKey(row["queue_name"], row["task_path"])
        try:
            prepared[row["pk"]] = _convert_row_to_job(row)
        except (Exception, SystemExit) as error:  # Importing a task's module can raise anything.
            result.skipped[group._replace(reason=first_line_of_error(error) or type(error).__name__)] += 1
        else:
            result.moved[group] += 1
    return prepared


def _convert_row_to_job(row: dict[str, Any]) -> JobToImport:
    """Convert a django-tasks-db row to a job to enqueue. Raise an error if its task or arguments are invalid."""
    task = find_task(row["task_path"])
    aliases = backend_aliases()
    alias = row["backend_name"] if row["backend_name"] in aliases else task.backend
    if alias not in aliases:
        raise ValueError(f"Backend {alias!r} is not a PgQueueBackend.")
    is_scheduled = row["run_after"] is not None and row["run_after"].year < _UNSCHEDULED_YEAR
    task = task.using(
        queue_name=row["queue_name"],
        priority=row["priority"],
        run_after=row["run_after"] if is_scheduled else None,
        backend=alias,
    )
    match row["args_kwargs"]:
        case {"args": list(args), "kwargs": dict(kwargs)}:
            pass
        case _:
            raise ValueError("args_kwargs must contain an 'args' list and a 'kwargs' dictionary.")
    check_task_arguments(task, args, kwargs)
    backend = cast(PgQueueBackend, task.get_backend())
    request = backend.build_request(task, *normalize_arguments(args, kwargs))
    headers = {**decode_headers(request.headers), SOURCE_ID_HEADER: str(row["pk"])}
    return JobToImport(backend, request._replace(headers=encode_headers(headers)))
