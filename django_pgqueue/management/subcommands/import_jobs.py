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
from ...db.connections import commit_by_itself
from ...db.errors import first_line
from ...jobs.bulk import enqueue_various
from ...jobs.enqueue import Request
from ...log import one_line
from ...serialization import decode_headers, encode_headers, plain_arguments
from ...tasks.arguments import check_call
from ...tasks.registry import find_task
from ..base import QueueCommand, misused, queue_names, table, told_in_one_line

MODEL = ("django_tasks_database", "DBTaskResult")  # the same while it was a part of django-tasks
WAITING = ("READY", "NEW")  # NEW until django-tasks 0.7
RUNNING = "RUNNING"
# The header in which a job keeps the id of its row, by which results may be known elsewhere.
OLD_ID = "django_tasks_db_id"

BATCH = 500
# A row without a time has 1 January 9999 in UTC, which is a day earlier in half of the world.
_NO_TIME = 9998
_COLUMNS = ("pk", "task_path", "args_kwargs", "queue_name", "priority", "run_after", "backend_name")


class Command(QueueCommand):
    """Exit codes: 0 all that waited was moved, 1 some of it cannot be or the database fails, 2 wrong usage."""

    help = "Moves the waiting jobs of django-tasks-db into this queue."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument("--queue-name", metavar="A,B", help="Only jobs of these queues, comma-separated.")
        parser.add_argument(
            "--dry-run", action="store_true", help="Only say what would be moved, and what would not."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Move what waits; say what stays where it is, and why."""
        names = None if options["queue_name"] is None else queue_names("--queue-name", options["queue_name"])
        if not backend_aliases():
            raise misused("no backend in TASKS is of this queue, which is to have the jobs")
        try:
            rows = old_rows(names)
        except LookupError:
            text = "django_tasks_db is not in INSTALLED_APPS, where it must be until its jobs are moved"
            raise misused(text) from None
        with told_in_one_line():
            outcome = move(rows, dry_run=options["dry_run"])
            running = running_rows(rows)
            finished = count_finished(rows)
        self._print(outcome.moved)
        self.stdout.write(_moved(outcome, options["dry_run"]))
        self._print(outcome.refused + running)
        if finished:
            self.stdout.write(
                f"{finished} finished job is left."
                if finished == 1
                else f"{finished} finished jobs are left."
            )
        if refused := outcome.refused.total():
            raise CommandError(
                (
                    f"{refused} waiting job cannot be moved, and is left"
                    if refused == 1
                    else f"{refused} waiting jobs cannot be moved, and are left"
                ),
                returncode=1,
            )

    def _print(self, kinds: Counter[Kind]) -> None:
        if not kinds:
            return
        last = "LEFT BECAUSE" if any(kind.why for kind in kinds) else ""
        lines: list[tuple[str, ...]] = [("JOBS", "QUEUE", "TASK", last)]
        lines += [(str(count), *map(one_line, kind)) for kind, count in sorted(kinds.items())]
        for line in table(lines):
            self.stdout.write(line)


def _moved(outcome: Outcome, is_dry_run: bool) -> str:
    count = outcome.moved.total()
    if is_dry_run:
        text = (
            "%(count)s job would be moved. Nothing was changed."
            if count == 1
            else "%(count)s jobs would be moved. Nothing was changed."
        )
    elif outcome.existing:
        text = (
            "%(count)s job was moved; for %(existing)s of them stands a live job with the same unique key."
            if count == 1
            else "%(count)s jobs were moved; for %(existing)s of them stands a live job with the same unique key."
        )
    else:
        text = "%(count)s job was moved." if count == 1 else "%(count)s jobs were moved."
    return text % {"count": count, "existing": outcome.existing}


class Kind(NamedTuple):
    """Rows that fare alike; `why` says what keeps them there."""

    queue: str
    task: str
    why: str = ""


@dataclass(slots=True, kw_only=True)
class Outcome:
    """Which rows became jobs, for how many of them a live job with their unique key stands, and which were refused."""

    moved: Counter[Kind] = field(default_factory=Counter)
    existing: int = 0
    refused: Counter[Kind] = field(default_factory=Counter)


class Wanted(NamedTuple):
    """What a row shall be here."""

    backend: PgQueueBackend
    request: Request


def old_rows(queues: Sequence[str] | None) -> models.QuerySet[Any]:
    """Return the rows of these queues, None for every queue. Raises LookupError if the app is not installed."""
    model = apps.get_model(*MODEL)
    rows: models.QuerySet[Any] = model._default_manager.using(router.db_for_write(model))
    return rows if queues is None else rows.filter(queue_name__in=queues)


def move(rows: models.QuerySet[Any], *, dry_run: bool = False) -> Outcome:
    """Make jobs of the rows that wait, in the order in which they were enqueued, a transaction for each batch.

    Those that somebody has locked are left to the next call, as are those that come meanwhile. With `dry_run` nothing
    is changed.
    """
    outcome = Outcome()
    waiting = rows.filter(status__in=WAITING).order_by("enqueued_at", "pk")
    ids = list(waiting.values_list("pk", flat=True))
    for start in range(0, len(ids), BATCH):
        batch = waiting.filter(pk__in=ids[start : start + BATCH])
        if dry_run:
            _wanted(batch.values(*_COLUMNS), outcome)
        else:
            _move(batch, outcome)
    return outcome


def running_rows(rows: models.QuerySet[Any]) -> Counter[Kind]:
    """Count those that a worker of the old queue has, or had when it died."""
    why = "a worker of the old queue runs it, or has died with it"
    found = rows.filter(status=RUNNING).order_by().values_list("queue_name", "task_path")
    return Counter({Kind(queue, task, why): count for queue, task, count in found.annotate(Count("pk"))})


def count_finished(rows: models.QuerySet[Any]) -> int:
    """Count those that have ended."""
    return rows.exclude(status__in=[*WAITING, RUNNING]).count()


def _move(batch: models.QuerySet[Any], outcome: Outcome) -> None:
    commit_by_itself(batch.db)
    with transaction.atomic(using=batch.db):
        wanted = _wanted(batch.select_for_update(skip_locked=True).values(*_COLUMNS), outcome)
        for backend in {each.backend.alias: each.backend for each in wanted.values()}.values():
            requests = [each.request for each in wanted.values() if each.backend is backend]
            commit_by_itself(backend.database)
            # On another database this commits first: a crash before the rows are deleted doubles jobs, and loses none.
            with transaction.atomic(using=backend.database):
                jobs = enqueue_various(requests, hint=backend.conf.listen, using=backend.database)
            outcome.existing += sum(job.existing for job in jobs)
        batch.filter(pk__in=list(wanted)).delete()


def _wanted(rows: Iterable[dict[str, Any]], outcome: Outcome) -> dict[Any, Wanted]:
    """Return what each row shall be, by its id, and count them; those that can be no job stay."""
    wanted = {}
    for row in rows:
        kind = Kind(row["queue_name"], row["task_path"])
        try:
            wanted[row["pk"]] = _job_of(row)
        except (Exception, SystemExit) as error:  # the user's module may raise anything while it is imported
            outcome.refused[kind._replace(why=first_line(error) or type(error).__name__)] += 1
        else:
            outcome.moved[kind] += 1
    return wanted


def _job_of(row: dict[str, Any]) -> Wanted:
    """Return the job that `enqueue()` would make now. Raises what it would, and whatever importing the task raises."""
    task = find_task(row["task_path"])
    own = backend_aliases()
    alias = row["backend_name"] if row["backend_name"] in own else task.backend
    if alias not in own:
        raise ValueError(f"its backend in TASKS, “{alias}”, is none of this queue")
    has_time = row["run_after"] is not None and row["run_after"].year < _NO_TIME
    task = task.using(
        queue_name=row["queue_name"],
        priority=row["priority"],
        run_after=row["run_after"] if has_time else None,
        backend=alias,
    )
    match row["args_kwargs"]:
        case {"args": list(args), "kwargs": dict(kwargs)}:
            pass
        case _:
            raise ValueError("its arguments are none that django-tasks-db writes")
    check_call(task, args, kwargs)
    backend = cast(PgQueueBackend, task.get_backend())
    request = backend.request_of(task, *plain_arguments(args, kwargs))
    headers = {**decode_headers(request.headers), OLD_ID: str(row["pk"])}
    return Wanted(backend, request._replace(headers=encode_headers(headers)))
