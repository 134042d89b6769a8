"""Public operations that inspect, run, enable, disable and synchronize schedules, identified by exact name.

`migrate` and `pgqueue schedules sync` save the schedules declared in code. Workers never do, so old and new
processes cannot overwrite each other's schedules during a rolling deployment.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, tzinfo
from itertools import islice
from typing import Any

from django.db import transaction
from django.db.models import Q
from django.utils.timezone import get_default_timezone

from ..compat import Task, TaskResult
from ..constants import MAX_ACTOR, EventKind
from ..db.errors import first_line
from ..db.routing import queue_database
from ..exceptions import INTERRUPTIONS
from ..jobs.enqueue import EnqueueRequest, enqueue
from ..jobs.lease import EPOCH
from ..jobs.reporting import send_task_enqueued
from ..jobs.results import get_job_database, mark_as_existing, result_from_job
from ..models import Event, Failure, Job, Schedule
from ..policies.schedules import EPOCH_MICROS, MICROSECOND, MISSED_AFTER, request_for
from ..serialization import sanitize_text
from ..tasks.registry import discover_tasks, find_task, find_task_or_none, is_outside_project
from ..tasks.schedules import (
    ScheduleDeclaration,
    ScheduleRule,
    get_declared_schedules,
    last_occurrences,
    parse_schedule,
)

LISTED_OCCURRENCES = 5
# Stored in Schedule.error when a schedule's declaration has been removed.
LEFT_CODE = "it has left the code: no task declares it any more"


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleStatus:
    """A schedule's status at the database time `at`. All times are in UTC.

    `description` is the rule in plain English. If the rule is invalid, it is empty and `problem` has the error.
    `occurrences` are the next due times, starting with the missed one if the schedule is overdue; a disabled
    schedule has none. `last_job_state` is `None` if the schedule has not run or its last job was deleted.
    """

    schedule: Schedule
    description: str
    problem: str
    zone: tzinfo
    occurrences: tuple[datetime, ...]
    last_run_at: datetime | None
    last_job_state: str | None
    at: datetime

    def format_time(self, moment: datetime) -> str:
        """Format an aware datetime in the schedule's time zone, with the UTC offset."""
        return format_time(moment, self.zone)

    @property
    def is_from_code(self) -> bool:
        """Whether a task declares it, or did."""
        return self.schedule.declared is not None

    @property
    def is_removed_from_code(self) -> bool:
        """Whether the schedule's declaration has been removed from its task."""
        return isinstance(self.schedule.declared, dict) and not self.schedule.declared

    @property
    def is_overdue(self) -> bool:
        """Whether the next occurrence was missed, which suggests that no worker can enqueue its job."""
        return bool(self.occurrences) and self.at - self.occurrences[0] > MISSED_AFTER


def format_time(moment: datetime, zone: tzinfo) -> str:
    """Format an aware datetime in `zone`, as in "2026-10-25 02:30:00+01:00"."""
    return moment.astimezone(zone).isoformat(" ", "seconds")


# Schedules as people look at them, by name, all of them for NULL: with the state of their last job (its primary key).
# Raw for the sake of the times. No lock.
SCHEDULE_STATUS = f"""
    SELECT s.*, j.state AS last_job_state, {EPOCH_MICROS.format("s.next_run_at")} AS next_at,
           {EPOCH_MICROS.format("s.last_run_at")} AS last_at, {EPOCH_MICROS.format("statement_timestamp()")} AS now
    FROM django_pgqueue_schedule AS s LEFT JOIN django_pgqueue_job AS j ON j.id = s.last_job_id
    WHERE %(names)s::text[] IS NULL OR s.name = ANY (%(names)s::text[])
    ORDER BY s.name
"""


def schedule_status(
    names: Sequence[str] | None = None, /, *, occurrences: int = LISTED_OCCURRENCES, using: str | None = None
) -> list[ScheduleStatus]:
    """Return how these schedules stand, or all, by name, each with so many of its next occurrences. One query."""
    given = {"names": None if names is None else list(names)}
    rows = Schedule.objects.using(queue_database(using)).raw(SCHEDULE_STATUS, given)
    return [_status(row, occurrences) for row in rows]


def run_schedule(name: str, /, by: str = "", *, using: str | None = None) -> TaskResult:
    """Make a job of a schedule now, beside its occurrences, also if it is disabled; return its result.

    A live job that holds its unique key stands for it, as in `enqueue`. Raises ValueError if there is no such schedule,
    or if it can make no job, and says why.
    """
    using = queue_database(using)
    task, request = _job_of(_found(name, using))
    with transaction.atomic(using=using):
        # As workers do it: first the schedule's row, then its job.
        rows = Schedule.objects.using(using).filter(name=name)
        rows.select_for_update(no_key=True).first()
        job = enqueue(request, using=using)
        rows.update(last_job_id=job.job_id)
        if not job.existing:
            who = sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR)
            Event.objects.using(using).create(
                job_id=job.job_id, generation=0, kind=EventKind.RUN_NOW, actor=who, note=f"schedule {name}"
            )
        # Here and now: the task's backend may look in another database, and after the commit the job may be deleted.
        made = Job.objects.using(using).get(pk=job.job_id)
        result = result_from_job(made, Failure.objects.using(using).filter(job_id=made.pk).order_by("id"))
    if job.existing:
        return mark_as_existing(result)
    send_task_enqueued(type(task.get_backend()), [result])
    return result


def enable_schedule(name: str, /, *, using: str | None = None) -> ScheduleStatus:
    """Let a schedule go on, from its next occurrence on: none that has passed meanwhile gets a job.

    Raises ValueError if there is no such schedule.
    """
    row = _found(name, queue_database(using))
    if not row.enabled:  # else it would lose an occurrence that is just due
        _tell(row, enabled=True, next_run_at=None, error="")
    return _status_of(row)


def disable_schedule(name: str, /, *, using: str | None = None) -> ScheduleStatus:
    """Let a schedule make no more jobs; those that it has made stay. Raises ValueError if there is no such schedule."""
    row = _found(name, queue_database(using))
    # With an error it would be one that had disabled itself, which goes on once the code has changed.
    _tell(row, enabled=False, error="")
    return _status_of(row)


def change_schedule(row: Schedule, columns: dict[str, Any], /) -> None:
    """Write what people have changed of a schedule, and nothing else: workers write the rest meanwhile.

    With another rule or time zone, and where it was disabled, it goes on from its next occurrence on.
    """
    using = row._state.db
    with transaction.atomic(using=using):
        rows = Schedule.objects.using(using).filter(pk=row.pk)
        was_enabled = rows.select_for_update(no_key=True).values_list("enabled", flat=True).first()
        is_begun_anew = columns.keys() & {"rule", "time_zone"} or (columns.get("enabled") and not was_enabled)
        if is_begun_anew:
            columns = {**columns, "next_run_at": None}
        if columns.keys() - {"name", "catch_up", "overlap"}:  # these mend nothing
            columns = {**columns, "error": ""}
        rows.update(**columns)


def check_schedule(row: Schedule, /) -> None:
    """Raise ValueError, which says why, if a schedule can make no job."""
    _job_of(row)


def _tell(row: Schedule, **columns: Any) -> None:
    Schedule.objects.using(row._state.db).filter(pk=row.pk).update(**columns)


def _status_of(row: Schedule) -> ScheduleStatus:
    (status,) = schedule_status([row.name], using=row._state.db)
    return status


def _found(name: str, using: str) -> Schedule:
    row = None
    if isinstance(name, str) and sanitize_text(name, len(name)) == name:
        row = Schedule.objects.using(using).filter(name=name).first()
    if row is None:
        raise ValueError(f"there is no schedule {name!r:.210}: `manage.py pgqueue schedules list` lists them")
    return row


def _job_of(row: Schedule) -> tuple[Task, EnqueueRequest]:
    try:
        task = find_task(row.task)
        return task, request_for(row, task, None)
    except INTERRUPTIONS:
        raise
    except (Exception, SystemExit) as error:  # of a module of the project's, or a function that makes a key
        raise ValueError(f"the schedule {row.name!r} can make no job: {first_line(error)}") from error


def _status(row: Any, count: int) -> ScheduleStatus:
    now = EPOCH + row.now * MICROSECOND
    description = problem = ""
    occurrences: tuple[datetime, ...] = ()
    zone = get_default_timezone()
    try:
        rule = parse_schedule(row.rule, row.time_zone)
        description, zone = rule.description, rule.zone
        if row.enabled:
            occurrences = tuple(islice(_next_occurrences(rule, row.next_at, now), count))
    except ValueError as error:
        problem = str(error)
    return ScheduleStatus(
        schedule=row,
        description=description,
        problem=problem,
        zone=zone,
        occurrences=occurrences,
        last_run_at=None if row.last_at is None else EPOCH + row.last_at * MICROSECOND,
        last_job_state=row.last_job_state,
        at=now,
    )


def _next_occurrences(rule: ScheduleRule, next_at: int | None, now: datetime) -> Iterator[datetime]:
    """Give the occurrences that are to come; first the one that it waits for, though others may have passed since."""
    last = now
    if next_at is not None:
        first = EPOCH + next_at * MICROSECOND
        yield first
        last = max(first, *last_occurrences(rule, first, now, 1)) if first <= now else first
    yield from rule.occurrences(last)


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncResult:
    """The names of the schedules that `sync_schedules()` added, changed, disabled or enabled.

    `kept` lists schedules that were left unchanged because a module that might declare them failed to import.
    """

    added: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()
    disabled: tuple[str, ...] = ()
    enabled: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        """Whether there is anything to tell."""
        return any(self._parts())

    def __str__(self) -> str:
        return "; ".join(self._parts()) or "nothing has changed"

    def _parts(self) -> Iterator[str]:
        for names, text in (
            (self.added, "added: %(names)s"),
            (self.changed, "changed: %(names)s"),
            (self.disabled, "disabled: %(names)s"),
            (self.enabled, "enabled: %(names)s"),
            (self.kept, "left as they are, for a module of tasks cannot be imported: %(names)s"),
        ):
            if names:
                yield text % {"names": ", ".join(names)}


def sync_schedules(*, using: str | None = None) -> SyncResult:
    """Write what the code says of its schedules to their rows, as far as it says something new.

    What an operator has set stays until then. A schedule that has left the code is disabled, and enabled once it is
    back; so is one that had disabled itself: new code may have mended it. One whose task's module is not of this
    project is left to whoever has it. Raises ValueError, after the others are written, for the name of a schedule that
    people have made.
    """
    using = queue_database(using)
    rows = Schedule.objects.using(using)
    known = {*rows.filter(declared__isnull=False).values_list("task", flat=True)}
    # Some may be declared in modules that nothing has imported here.
    has_all = not discover_tasks(*{task.rpartition(".")[0] for task in known})
    said = {
        each.name: _as_said(each) for each in get_declared_schedules().values() if _database(each) == using
    }
    if not (known or said):
        return SyncResult()
    names: dict[str, list[str]] = {"added": [], "changed": [], "disabled": [], "enabled": [], "kept": []}
    taken = []
    with transaction.atomic(using=using):
        asked = rows.filter(Q(declared__isnull=False) | Q(name__in=said)).order_by("pk")
        found = {row.name: row for row in asked.select_for_update(no_key=True)}
        new = [Schedule(name=name, declared=said[name], **said[name]) for name in said if name not in found]
        rows.bulk_create(new, ignore_conflicts=True)  # another sync may add the same at this moment
        names["added"] += [row.name for row in new]
        for row in found.values():
            if row.declared is None:
                taken.append(row)
            elif row.declared and row.name not in said and is_outside_project(row.task):
                continue  # it may be in the code of another project, which shares the database
            elif row.declared and row.name not in said and not has_all:
                names["kept"].append(row.name)
            elif changes := _changes(row, said.get(row.name)):
                rows.filter(pk=row.pk).update(**changes)
                names[_word(changes)].append(row.name)
    if taken:
        both = "; ".join(f"{row.name!r}, of {said[row.name]['task']} and of {row.task}" for row in taken)
        raise ValueError(
            f"schedules of the code have the names of others, which people have made: {both}. Give those of the code"
            " another name=…, or delete the others"
        )
    return SyncResult(**{what: tuple(sorted(each)) for what, each in names.items()})


def _as_said(declaration: ScheduleDeclaration) -> dict[str, Any]:
    """Return the columns that the code decides."""
    return {
        "task": declaration.task,
        "arguments": {"args": [], "kwargs": declaration.kwargs},
        "rule": declaration.rule,
        "time_zone": declaration.time_zone,
        "catch_up": declaration.catch_up,
        "overlap": declaration.overlap,
    }


def _database(declaration: ScheduleDeclaration) -> str:
    """Return the alias of the database in which the task has its jobs."""
    task: Any = find_task_or_none(declaration.task)
    return queue_database() if task is None else get_job_database(task)


def _changes(row: Schedule, said: dict[str, Any] | None) -> dict[str, Any]:
    """Return the columns to write: what the code has not said before; None if it says nothing any more."""
    before = row.declared or {}
    if said is None:
        if not before:
            return {}
        # By an operator, who leaves no error: it stays so if it is back.
        is_off = not row.enabled and not row.error
        return {"declared": {}} if is_off else {"declared": {}, "enabled": False, "error": LEFT_CODE}
    changes = {name: value for name, value in said.items() if before.get(name) != value}
    if changes:
        changes["declared"] = said
    if not row.enabled and row.error:
        changes |= {"enabled": True, "error": ""}
    if changes.keys() & {"rule", "time_zone", "enabled"}:
        changes["next_run_at"] = None
    return changes


def _word(changes: dict[str, Any]) -> str:
    if "enabled" in changes:
        return "enabled" if changes["enabled"] else "disabled"
    return "changed"
