"""`fire_schedule()`, which a project's tests call to enqueue the job of a schedule without a worker."""

from datetime import UTC, datetime
from typing import cast
from uuid import uuid4

from django.db import connections
from django.tasks import task_backends

from ..backend import PgQueueBackend
from ..compat import Task, TaskResult, is_task
from ..db.routing import get_queue_database, use_database
from ..jobs.lease import EPOCH
from ..jobs.reporting import send_task_enqueued_for_jobs
from ..jobs.results import mark_result_as_existing_job
from ..models import Schedule
from ..operations.schedules import convert_scheduled_time_to_utc
from ..policies.schedules import add_occurrence_key, build_schedule_request
from ..tasks.registry import discover_tasks, find_task
from ..tasks.schedules import (
    ScheduleRule,
    get_declared_schedules,
    get_most_recent_run_times,
    parse_schedule,
    parse_schedule_from_settings,
)
from .backend import ImmediateBackend
from .memory import collect_and_run_jobs
from .worker import exclude_from_query_count

_UNSAVED_SEED = uuid4()  # For the schedules that are only declared in code.


def fire_schedule(
    schedule: Task | str, /, *, scheduled_for: datetime | None = None, using: str | None = None
) -> TaskResult:
    """Enqueue the job that a worker would enqueue for one occurrence of a schedule.

    The schedule can be declared in code or stored in the database. It fires even if it is disabled or its
    previous job has not finished, and its row and run history do not change.

    Args:
        schedule: The schedule's name, or a task that has exactly one schedule.
        scheduled_for: The job's `context.scheduled_for`. A naive value is in the schedule's time zone. Defaults
            to the most recent occurrence of a cron schedule, or to the current time for an interval.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The result of the new job, or of the unfinished job that already has its unique key.

    Raises:
        TypeError: If `schedule` is neither a task nor a string, `scheduled_for` is not a datetime, or the
            schedule's arguments do not fit its task.
        ValueError: If no schedule matches, or the task has several. The message lists the choices.

    Example::

        fire_schedule(send_report, scheduled_for=datetime(2030, 1, 1, 6))
        run_jobs(raise_errors=True)
    """
    using = get_queue_database(using)
    with exclude_from_query_count(using), use_database(using):
        row = _find_schedule(schedule, using)
        rule = parse_schedule(row.rule, row.time_zone)
        at = _get_latest_occurrence(rule) if scheduled_for is None else scheduled_for
        task = find_task(row.task)
        at = convert_scheduled_time_to_utc(at, rule.zone)
        request = build_schedule_request(row, task, at, needs_workers=False)
        request = add_occurrence_key(request, row.key_seed if row.pk else _UNSAVED_SEED, row.name, at)
    backend = cast(PgQueueBackend, task.get_backend())  # build_schedule_request() has checked this.
    with collect_and_run_jobs():  # With ImmediateBackend, the job runs when this block exits.
        job = backend._insert_job(request, using)
        send_task_enqueued_for_jobs(backend, [] if job.existing else [job.job_id], using=using)
    result = backend.get_result(str(job.job_id), using=using)
    return mark_result_as_existing_job(result) if job.existing else result


def _find_schedule(wanted: Task | str, using: str) -> Schedule:
    if not (isinstance(wanted, str) or is_task(wanted)):
        raise TypeError(f"Expected a task or the name of a schedule, got {wanted!r}.")
    schedules = _load_schedules(using)
    if isinstance(wanted, str) and wanted in schedules:
        return schedules[wanted]
    path = wanted if isinstance(wanted, str) else wanted.module_path
    names = sorted(name for name, row in schedules.items() if row.task == path)
    if len(names) > 1:
        raise ValueError(f"{path} has several schedules. Pass one of these names: {names}")
    if not names:
        raise ValueError(f"There is no schedule for {path!r}. Available schedules: {sorted(schedules)}")
    return schedules[names[0]]


def _load_schedules(using: str) -> dict[str, Schedule]:
    """Return the schedules by name, as they would be after `migrate`, without saving anything."""
    discover_tasks()
    declarations = get_declared_schedules()
    immediate_backends = [backend for backend in task_backends.all() if isinstance(backend, ImmediateBackend)]
    for backend in immediate_backends:  # The declarations include only the settings of backends with workers.
        for name, entry in backend.options.get("SCHEDULES", {}).items():
            declarations.setdefault(name, parse_schedule_from_settings(name, entry))
    stored: dict[str, Schedule] = {}
    if not immediate_backends or _can_query_postgresql(using):
        stored = Schedule.objects.using(using).in_bulk(field_name="name")
    schedules = {name: row for name, row in stored.items() if row.declared is None}
    for name, declaration in declarations.items():
        row = stored.get(name) or Schedule(name=name)
        for field, value in declaration.get_fields_changed_since(row.declared, row.arguments).items():
            setattr(row, field, value)
        schedules[name] = row
    return schedules


def _can_query_postgresql(using: str) -> bool:
    if connections[using].vendor != "postgresql":
        return False
    try:
        connections[using].cursor().close()
    except AssertionError, RuntimeError:  # SimpleTestCase and pytest-django forbid queries in these ways.
        return False
    return True


def _get_latest_occurrence(rule: ScheduleRule) -> datetime:
    now = datetime.now(UTC)
    if rule.interval is not None:
        return now
    return max(get_most_recent_run_times(rule, rule.after(EPOCH), now, 1), default=now)
