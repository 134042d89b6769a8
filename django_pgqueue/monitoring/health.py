"""Compare the queue's status with thresholds, and describe each problem for `monitoring.overview`."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from shlex import quote

from django.db.models import TextChoices
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, gettext_noop, ngettext

from ..conf import Thresholds
from ..constants import ALL_QUEUES, FailureKind
from ..db.routing import format_command
from ..tasks.registry import task_providers
from ..text.formatting import format_duration, format_number
from .ages import JobWithAge, format_age
from .counts import CappedCount
from .demand import fetch_worker_demand_by_queue
from .failures import FailureGroup
from .keys import mask_limit_keys
from .postponed import PostponedTask
from .queue_health import QueueHealth, QueueOverview, estimate_time_since_last_claim, is_at_concurrency_limit
from .stalls import ScheduleHealth, StalledConcurrencyLimit, fetch_unused_rate_limits
from .workers import WorkerHealth, WorkerStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class OldestDatabaseSnapshot:
    """The database's oldest snapshot, which prevents VACUUM from removing dead rows.

    Attributes:
        holder: `session`, `prepared transaction`, `slot` or `standby`. Empty if there is no snapshot.
        name: Identifies the holder.
        since: When the holder's transaction started or was prepared, if known.
        transactions: The snapshot's age in transactions.
        all_sessions_visible: Whether the role has `pg_read_all_stats`. If not, an older snapshot may exist.
    """

    holder: str
    name: str
    since: datetime | None
    transactions: int
    all_sessions_visible: bool

    @property
    def kind(self) -> str:
        """A translated label for what keeps the database snapshot open, such as "session"."""
        return _(self.holder)


# Mark the values that the snapshot query returns for translation.
SNAPSHOT_HOLDERS = (
    gettext_noop("session"),
    gettext_noop("prepared transaction"),
    gettext_noop("slot"),
    gettext_noop("standby"),
)


class Severity(TextChoices):
    """The severity of a problem. CRITICAL means that jobs are not being processed."""

    CRITICAL = "critical", gettext_lazy("critical")
    WARNING = "warning", gettext_lazy("warning")


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A problem found by the health check.

    Attributes:
        severity: `critical` or `warning`.
        kind: A stable identifier for scripts, such as `no_worker` or `behind`.
        subject: The affected queue, task, worker, limit, schedule or snapshot holder, if any.
        text: A description of the problem in one line.
        hint: A suggested fix.
        job_id: The job that causes the problem, if there is one.
    """

    severity: Severity
    kind: str
    subject: str
    text: str
    hint: str
    job_id: int | None = None

    @property
    def title(self) -> str:
        """A short, translated heading for this kind of problem."""
        return str(PROBLEM_TITLES[self.kind])


# Values of `Problem.kind`, in addition to the `QueueHealth` values.
NO_WORKER = "no_worker"
TOO_MANY_QUEUES = "too_many_queues"
STALLED_LIMIT = "stalled_limit"
PAUSED_LIMIT = "paused_limit"
UNUSED_RATE = "unused_rate"
LONG_RUNNING = "long_running"
UNKNOWN_TASK = "unknown_task"
FAILURES = "failures"
DEAD_WORKER = "dead_worker"
REJECTIONS = "rejections"
SNAPSHOT = "snapshot"
SCHEDULE_ERROR = "schedule_error"
SCHEDULE_OVERDUE = "schedule_overdue"
SCHEDULE_FAILED = "schedule_failed"
PROBLEM_TITLES = {
    QueueHealth.UNSERVED.value: gettext_lazy("Queue has no worker"),
    QueueHealth.STUCK.value: gettext_lazy("Queue is stuck"),
    QueueHealth.BEHIND.value: gettext_lazy("Queue is behind"),
    QueueHealth.PAUSED.value: gettext_lazy("Paused with old jobs"),
    NO_WORKER: gettext_lazy("No workers"),
    TOO_MANY_QUEUES: gettext_lazy("Too many queues"),
    STALLED_LIMIT: gettext_lazy("Limit is stalled"),
    PAUSED_LIMIT: gettext_lazy("Limit is paused"),
    UNUSED_RATE: gettext_lazy("No free slot for a rate limit"),
    LONG_RUNNING: gettext_lazy("Long-running job"),
    UNKNOWN_TASK: gettext_lazy("No matching task"),
    FAILURES: gettext_lazy("Repeated failures"),
    DEAD_WORKER: gettext_lazy("Worker is not responding"),
    REJECTIONS: gettext_lazy("Attempts lost their lease"),
    SNAPSHOT: gettext_lazy("Old database snapshot"),
    SCHEDULE_ERROR: gettext_lazy("Schedule has an error"),
    SCHEDULE_OVERDUE: gettext_lazy("Schedule is overdue"),
    SCHEDULE_FAILED: gettext_lazy("Scheduled run failed"),
}
MAX_LISTED_NAMES = 5
MAX_LISTED_TASKS = 20
HOUR = timedelta(hours=1)
UNHEALTHY_STATUSES = (QueueHealth.UNSERVED, QueueHealth.STUCK, QueueHealth.BEHIND)
ZERO_DURATION = timedelta(0)
# How long a dead worker is reported if none of its jobs remain to be reclaimed.
DEAD_WORKER_REPORT_PERIOD = timedelta(minutes=10)
# The snapshot of a standby or replication slot has no start time, so its age is measured in transactions.
OLD_SNAPSHOT_TRANSACTIONS = 1_000_000


def find_queue_problems(
    queues: Sequence[QueueOverview],
    workers: Sequence[WorkerStatus],
    thresholds: Thresholds,
    postponed: Sequence[PostponedTask] = (),
    *,
    using: str,
) -> Iterator[Problem]:
    """Yield a problem for each queue whose jobs are delayed or have no worker, longest delay first.

    Then yield a warning for each rate limit whose jobs find no free slot.

    A queue briefly has no worker while its only worker restarts. A missing worker is therefore critical only
    after a job has waited longer than `thresholds.behind_after`.
    """
    queues = sorted(queues, key=_get_longest_job_delay, reverse=True)
    unserved = [queue.name for queue in queues if queue.health == QueueHealth.UNSERVED]
    late = _find_late_unserved_queues(queues, thresholds.behind_after, using)
    no_worker_alive = not any(worker.health == WorkerHealth.ALIVE for worker in workers)
    if unserved and no_worker_alive:
        text = _("No worker is alive, and there are jobs in: %(queues)s")
        if any(worker.health == WorkerHealth.DRAINING for worker in workers):
            text = _("Every worker is draining, and there are jobs in: %(queues)s")
        yield Problem(
            severity=Severity.CRITICAL if late else Severity.WARNING,
            kind=NO_WORKER,
            subject="",
            text=text % {"queues": _format_name_list(unserved)},
            hint=_suggest_worker_for_queues(unserved, using),
        )
    for queue in queues:
        if queue.health == QueueHealth.UNSERVED and no_worker_alive:
            continue
        if queue.health in UNHEALTHY_STATUSES:
            is_critical = queue.name in late or queue.health == QueueHealth.STUCK
            text = _("Queue %(queue)s: %(health)s, %(reason)s")
            yield Problem(
                severity=Severity.CRITICAL if is_critical else Severity.WARNING,
                kind=str(queue.health),
                subject=queue.name,
                text=text % {"queue": queue.name, "health": queue.health.label, "reason": queue.reason},
                hint=_suggest_fix_for_queue(queue, postponed, using),
            )
    yield from _find_unused_rate_problems(queues, thresholds, using)


def find_rejection_problems(
    queues: Sequence[QueueOverview], rejections: Counter[str | None], *, is_partial: bool
) -> Iterator[Problem]:
    """Yield a warning for each queue in which an attempt lost its lease in the last hour.

    `rejections` counts the rejected writes by queue. Those of deleted jobs are under None, and count for every queue.
    """
    for queue in queues:
        if attempts := queue.hour.rejected:
            text = ngettext(
                "Queue %(queue)s: %(count)s attempt lost its lease in the last hour, causing %(rejections)s",
                "Queue %(queue)s: %(count)s attempts lost their lease in the last hour, causing %(rejections)s",
                attempts,
            )
            count = rejections[queue.name] + rejections[None]
            label = ngettext("%(count)s rejection", "%(count)s rejections", count)
            label %= {"count": CappedCount(count, is_partial)}
            yield Problem(
                severity=Severity.WARNING,
                kind=REJECTIONS,
                subject=queue.name,
                text=text % {"queue": queue.name, "count": format_number(attempts), "rejections": label},
                hint=_(
                    "check the job's admin page for the cause: a short lease, a stalled worker or a revoked lease"
                ),
            )


def _find_unused_rate_problems(
    queues: Sequence[QueueOverview], thresholds: Thresholds, using: str
) -> Iterator[Problem]:
    """Yield a warning for each rate limit that loses starts because the workers of its queue are busy."""
    names = [
        queue.name
        for queue in queues
        if queue.health in (QueueHealth.BUSY, QueueHealth.BEHIND)
        and queue.status.ready
        and queue.status.blocked
        and not is_at_concurrency_limit(queue.status)
    ]
    limits = fetch_unused_rate_limits(names, thresholds.behind_after, using=using) if names else []
    for limit, key in zip(limits, mask_limit_keys([each.key for each in limits], using=using), strict=True):
        text = ngettext(
            "Rate limit %(key)s is underused, because no slot is free for queue %(queue)s; %(count)s job waits",
            "Rate limit %(key)s is underused, because no slot is free for queue %(queue)s; %(count)s jobs wait",
            limit.blocked,
        )
        count = CappedCount.from_limited_count(limit.blocked)
        yield Problem(
            severity=Severity.WARNING,
            kind=UNUSED_RATE,
            subject=key,
            text=text % {"key": key, "queue": limit.oldest_ready.queue, "count": count},
            hint=_("start more workers, or give them a higher --concurrency"),
            job_id=limit.oldest_ready.job_id,
        )


def find_paused_queue_problems(
    queues: Sequence[QueueOverview], thresholds: Thresholds, *, using: str
) -> Iterator[Problem]:
    """Yield a warning for each pause that holds back a job that has waited for `thresholds.stuck_after`.

    A pause of all queues gets a single warning.
    """
    late = [queue for queue in queues if _get_longest_job_delay(queue) > thresholds.stuck_after]
    late.sort(key=_get_longest_job_delay, reverse=True)
    if held := [queue for queue in late if queue.status.are_all_paused]:
        text = _("Every queue is paused, and jobs are waiting in %(queues)s, the oldest for %(time)s")
        yield _build_pause_problem(ALL_QUEUES, text, held, using)
    for queue in late:
        if queue.status.has_pause:
            text = _("Queue %(queues)s is paused, and its oldest job has waited for %(time)s")
            yield _build_pause_problem(queue.name, text, [queue], using)


def _build_pause_problem(name: str, text: str, queues: Sequence[QueueOverview], using: str) -> Problem:
    age = format_age(_get_longest_job_delay(queues[0]), is_partial=queues[0].status.is_age_partial)
    command = format_command(f"pgqueue queues resume {quote(name)}", using)
    return Problem(
        severity=Severity.WARNING,
        kind=QueueHealth.PAUSED.value,
        subject=name,
        text=text % {"queues": _format_name_list([queue.name for queue in queues]), "time": age},
        hint=_("if the pause is no longer needed, end it: %(command)s") % {"command": command},
    )


def _find_late_unserved_queues(queues: Sequence[QueueOverview], threshold: timedelta, using: str) -> set[str]:
    """Return the names of the queues without a worker in which a job has needed one for longer than `threshold`."""
    late, with_old_blocked_jobs = set(), []
    for queue in queues:
        if queue.health != QueueHealth.UNSERVED:
            continue
        # If only some blocked jobs were read, another queue's backlog must not hide this queue.
        oldest = queue.oldest_blocked
        blocked_for = oldest.age if oldest and not oldest.is_partial else timedelta.max
        idle_for = estimate_time_since_last_claim(queue.status, queue.hour)
        if _get_longest_job_delay(queue) > threshold:
            late.add(queue.name)
        elif queue.status.blocked and min(blocked_for, idle_for) > threshold:
            with_old_blocked_jobs.append(queue.status)
    # Only a worker unblocks jobs. Any demand beyond the due and running jobs is for blocked jobs that could run now.
    demand = fetch_worker_demand_by_queue(using=using) if with_old_blocked_jobs else {}
    for status in with_old_blocked_jobs:
        if demand.get(status.name, 0) > status.ready + status.overdue + status.running:
            late.add(status.name)
    return late


def find_unknown_task_problems(postponed: Sequence[PostponedTask], *, using: str) -> Iterator[Problem]:
    """Yield a warning for each task whose jobs wait for a worker with matching code, up to MAX_LISTED_TASKS."""
    longest: dict[str, PostponedTask] = {}
    for item in postponed:
        longest.setdefault(item.task, item)
    for item in list(longest.values())[:MAX_LISTED_TASKS]:
        text = _("Jobs of %(task)s have been postponed for %(time)s, because a worker had no matching task")
        yield Problem(
            severity=Severity.WARNING,
            kind=UNKNOWN_TASK,
            subject=item.task,
            text=text % {"task": item.task, "time": format_duration(item.age)},
            hint=_suggest_fix_for_unknown_task(item, using),
            job_id=item.job_id,
        )


def find_hung_job_problems(
    hung_jobs: Sequence[JobWithAge], stalled_limits: Sequence[StalledConcurrencyLimit], *, using: str
) -> Iterator[Problem]:
    """Yield a warning for each concurrency limit that hung jobs use up, and for each other hung job."""
    keys = mask_limit_keys([limit.key for limit in stalled_limits], using=using)
    for limit, key in zip(stalled_limits, keys, strict=True):
        yield Problem(
            severity=Severity.WARNING,
            kind=PAUSED_LIMIT if limit.paused_for else STALLED_LIMIT,
            subject=key,
            text=describe_stalled_limit(limit, key),
            hint=_suggest_fix_for_stalled_limit(limit, key, using),
            job_id=limit.longest_running.job_id if limit.longest_running else None,
        )
    reported_ids = {limit.longest_running.job_id for limit in stalled_limits if limit.longest_running}
    for job in hung_jobs:
        if job.job_id not in reported_ids:
            text = _("Job %(job)s (%(task)s) has been running for %(time)s")
            yield Problem(
                severity=Severity.WARNING,
                kind=LONG_RUNNING,
                subject=job.queue,
                text=text % {"job": job.job_id, "task": job.task, "time": format_duration(job.age)},
                hint=_suggest_fix_for_hung_job(job, using),
                job_id=job.job_id,
            )


def _suggest_fix_for_stalled_limit(limit: StalledConcurrencyLimit, shown_key: str, using: str) -> str:
    if limit.longest_running is None:
        command = format_command(f"pgqueue queues resume-limit {quote(shown_key)}", using)
        return _("if the pause is no longer needed, end it: %(command)s") % {"command": command}
    if not limit.is_held:
        return _suggest_fix_for_hung_job(limit.longest_running, using)
    command = format_command(f"pgqueue jobs explain {limit.longest_running.job_id}", using)
    return _("the job holds the limit while it waits to run; find out why: %(command)s") % {
        "command": command
    }


def describe_stalled_limit(limit: StalledConcurrencyLimit, shown_key: str) -> str:
    """Return a translated sentence with the rest of the limit's pause, or the job that has occupied it longest."""
    if limit.longest_running is None:
        text = _("Jobs are waiting for the limit %(key)s, which is paused and resumes in %(time)s")
        return text % {"key": shown_key, "time": format_duration(limit.paused_for or ZERO_DURATION)}
    return ngettext(
        "Job %(job)s has occupied the limit %(key)s for %(time)s, blocking %(count)s job",
        "Job %(job)s has occupied the limit %(key)s for %(time)s, blocking %(count)s jobs",
        limit.blocked,
    ) % {
        "job": limit.longest_running.job_id,
        "key": shown_key,
        "time": format_duration(limit.longest_running.age),
        "count": CappedCount.from_limited_count(limit.blocked),
    }


def warn_about_unchecked_queues(checked_count: int) -> Iterator[Problem]:
    """Yield a warning if there were too many queues for the health check to cover.

    `checked_count` is the number of queues at which the check stopped, or 0 if no queue was left out.
    """
    if checked_count:
        text = _("Only the first %(count)s queues, ordered by name, were checked")
        yield Problem(
            severity=Severity.WARNING,
            kind=TOO_MANY_QUEUES,
            subject="",
            text=text % {"count": format_number(checked_count)},
            hint=_("check the other queues by name: %(command)s")
            % {"command": "manage.py pgqueue health --queue-name …"},
        )


def _get_longest_job_delay(queue: QueueOverview) -> timedelta:
    """Return how long the queue's most delayed job has waited for a worker.

    The wait starts when a job becomes due, or when its lease expires.
    """
    return max(queue.status.oldest_due_age or ZERO_DURATION, queue.status.expired_for or ZERO_DURATION)


def find_frequent_failure_problems(
    groups: Sequence[FailureGroup], thresholds: Thresholds, *, using: str
) -> Iterator[Problem]:
    """Yield a warning for each task that has often failed with the same cause.

    Failures that retries absorb are ignored if they are rare or have stopped. See `FailureGroup.is_open`.
    """
    for group in groups:
        if group.count >= thresholds.failures and group.is_open:
            text = _("%(task)s: %(count)s attempts failed in the last hour with %(what)s")
            task, cause = quote(group.task or "TASK"), quote(group.exception_class or group.kind)
            filters = f"--state failed --task {task} --exception {cause} --finished-within 1h"
            command = format_command(f"pgqueue jobs retry {filters}", using)
            hint = _("fix the cause, then retry the failed jobs: %(command)s") % {"command": command}
            if group.kind == FailureKind.AFTER_COMPLETION:
                text = _("%(task)s: %(count)s jobs were done, but then failed in the last hour with %(what)s")
                hint = _("fix the cause, and make up for the work after their commit by hand")
            yield Problem(
                severity=Severity.WARNING,
                kind=FAILURES,
                subject=group.task,
                text=text
                % {"task": group.task or _("Unknown task"), "count": group.count_label, "what": group.cause},
                hint=hint,
            )


def find_worker_problems(
    workers: Sequence[WorkerStatus], at: datetime, *, has_orphaned_jobs: bool
) -> Iterator[Problem]:
    """Yield a single warning that lists the workers that recently stopped sending heartbeats.

    A dead worker is normally reported for `DEAD_WORKER_REPORT_PERIOD`. If jobs still need to be recovered
    from dead workers (`has_orphaned_jobs`), it is reported for an hour.
    """
    report_period = HOUR if has_orphaned_jobs else DEAD_WORKER_REPORT_PERIOD
    dead = [
        worker
        for worker in workers
        if worker.health == WorkerHealth.DEAD and at - worker.seen_at <= report_period
    ]
    if dead:
        text = ngettext(
            "%(count)s worker stopped sending heartbeats %(time)s ago: %(names)s",
            "%(count)s workers stopped sending heartbeats, most recently %(time)s ago: %(names)s",
            len(dead),
        )
        names = _format_name_list([worker.id for worker in dead])
        hint = (
            _("check the worker's log and host; its jobs will be reclaimed when their leases expire")
            if has_orphaned_jobs
            else _("check the worker's log and host; no running jobs are assigned to this worker")
        )
        yield Problem(
            severity=Severity.WARNING,
            kind=DEAD_WORKER,
            subject=dead[0].id,
            text=text
            % {
                "count": format_number(len(dead)),
                "time": format_duration(at - dead[0].seen_at),
                "names": names,
            },
            hint=hint,
        )


def find_old_snapshot_problems(
    snapshot: OldestDatabaseSnapshot, at: datetime, thresholds: Thresholds
) -> Iterator[Problem]:
    """Yield a warning if the oldest database snapshot has been held too long, which slows down claims."""
    if snapshot.since is None:
        is_old = snapshot.transactions >= OLD_SNAPSHOT_TRANSACTIONS
        age = _("%(count)s transactions") % {"count": format_number(snapshot.transactions)}
    else:
        is_old = at - snapshot.since > thresholds.snapshot_after
        age = format_duration(at - snapshot.since)
    if is_old:
        text = _("The %(holder)s %(name)s has held back VACUUM for %(time)s, which slows down claims")
        yield Problem(
            severity=Severity.WARNING,
            kind=SNAPSHOT,
            subject=snapshot.name,
            text=text % {"holder": snapshot.kind, "name": snapshot.name, "time": age},
            hint=_("release the snapshot: %(how)s") % {"how": _get_snapshot_release_sql(snapshot)},
        )


def find_schedule_problems(schedules: Sequence[ScheduleHealth], thresholds: Thresholds) -> Iterator[Problem]:
    """Yield a warning for each schedule that cannot enqueue jobs, or whose latest job has failed."""
    for schedule in schedules:
        if schedule.error:
            text = _("Schedule %(name)s is not enqueueing jobs: %(error)s")
            yield Problem(
                severity=Severity.WARNING,
                kind=SCHEDULE_ERROR,
                subject=schedule.name,
                text=text % {"name": schedule.name, "error": schedule.error},
                hint=_("fix the error, and enable the schedule if it is disabled"),
            )
        failing_for = schedule.failing_for or ZERO_DURATION
        if schedule.failed_for is not None and failing_for >= thresholds.schedule_failed_after:
            text = _("The latest run of schedule %(name)s (job %(job)s) failed %(time)s ago") % {
                "name": schedule.name,
                "job": schedule.failed_job_id,
                "time": format_duration(schedule.failed_for),
            }
            yield Problem(
                severity=Severity.WARNING,
                kind=SCHEDULE_FAILED,
                subject=schedule.name,
                text=text,
                hint=_("fix the cause, then retry the job"),
                job_id=schedule.failed_job_id,
            )


def find_overdue_schedule_problems(
    schedules: Sequence[ScheduleHealth],
    workers: Sequence[WorkerStatus],
    thresholds: Thresholds,
    *,
    using: str,
) -> Iterator[Problem]:
    """Yield one critical problem that lists the schedules that are late in enqueueing their next job.

    If none is late and no worker is alive, yield a warning about the schedules that have no next run time,
    which would otherwise never become late. Schedules with a recorded error are reported separately.
    """
    has_live_worker = any(worker.health == WorkerHealth.ALIVE for worker in workers)
    if has_live_worker:
        hint = _("check the workers' logs, and look for a transaction that locks the schedule")
    else:
        hint = _("start a worker: %(command)s") % {"command": format_command("runworker", using)}
    delays = {
        schedule.name: schedule.overdue_by
        for schedule in schedules
        if schedule.overdue_by
        and schedule.overdue_by > thresholds.schedule_overdue_after
        and not schedule.error
    }
    if not delays:
        names = [item.name for item in schedules if item.overdue_by == timedelta(0) and not item.error]
        if names and not has_live_worker:
            text = _("no worker is available to compute the next run time of %(names)s") % {
                "names": _format_name_list(names)
            }
            yield Problem(
                severity=Severity.WARNING, kind=SCHEDULE_OVERDUE, subject=names[0], text=text, hint=hint
            )
        return
    names = sorted(delays, key=lambda name: delays[name], reverse=True)
    text = ngettext(
        "%(count)s schedule is overdue by %(time)s: %(names)s",
        "%(count)s schedules are overdue by up to %(time)s: %(names)s",
        len(names),
    ) % {
        "count": format_number(len(names)),
        "time": format_duration(delays[names[0]]),
        "names": _format_name_list(names),
    }
    yield Problem(severity=Severity.CRITICAL, kind=SCHEDULE_OVERDUE, subject=names[0], text=text, hint=hint)


def sort_problems_by_severity(problems: Iterator[Problem]) -> tuple[Problem, ...]:
    """Sort critical problems before warnings, otherwise preserving their order."""
    return tuple(sorted(problems, key=lambda problem: problem.severity != Severity.CRITICAL))


def _suggest_fix_for_unknown_task(item: PostponedTask, using: str) -> str:
    command = format_command(f"pgqueue jobs explain {item.job_id}", using)
    return _("deploy workers that can run %(task)s. To see the error: %(command)s") % {
        "task": item.task,
        "command": command,
    }


def _suggest_fix_for_queue(queue: QueueOverview, postponed: Sequence[PostponedTask], using: str) -> str:
    for item in postponed:
        if item.queue == queue.name and item.is_in_front and queue.served_by:
            return _suggest_fix_for_unknown_task(item, using)
    if queue.health == QueueHealth.BEHIND:
        return _("start more workers, or give them a higher --concurrency")
    return _("start a worker: %(command)s") % {
        "command": format_command(f"runworker --queue-name {quote(queue.name)}", using)
    }


def _suggest_worker_for_queues(names: Sequence[str], using: str) -> str:
    """Suggest a plain worker, unless an integration such as Celery makes it skip one of the queues."""
    try:
        is_skipped = any(set(names) & set(each.find_dedicated_queues()) for each in task_providers.values())
    except (
        Exception
    ):  # The provider imports the project's tasks, whose errors must not stop the health check.
        is_skipped = True
    command = f"runworker -Q {quote(','.join(names))}" if is_skipped else "runworker"
    return _("start a worker: %(command)s") % {"command": format_command(command, using)}


def _suggest_fix_for_hung_job(job: JobWithAge, using: str) -> str:
    return _(
        "if the job is hung, run %(command)s, retry the job once it has stopped, and set a timeout;"
        " if it is only slow, make it report progress"
    ) % {"command": format_command(f"pgqueue jobs cancel {job.job_id} --force", using)}


def _get_snapshot_release_sql(snapshot: OldestDatabaseSnapshot) -> str:
    """Return SQL that an administrator can run to release the old database snapshot that blocks VACUUM."""
    name = snapshot.name.replace("'", "''")
    if snapshot.holder == "prepared transaction":
        return f"ROLLBACK PREPARED '{name}'"
    if snapshot.holder == "slot":
        return f"SELECT pg_drop_replication_slot('{name}')"
    return f"SELECT pg_terminate_backend({snapshot.name.partition(' ')[0]})"


def _format_name_list(names: Sequence[str]) -> str:
    """Join up to MAX_LISTED_NAMES names with commas, adding an ellipsis if there are more."""
    return ", ".join([*names[:MAX_LISTED_NAMES], *(["…"] if len(names) > MAX_LISTED_NAMES else [])])
