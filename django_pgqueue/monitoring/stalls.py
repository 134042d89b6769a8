"""Find work that has stopped without causing a backlog: hung jobs, stalled limits and missed schedules.

`monitoring.overview` runs these queries. They read a bounded number of jobs and take no row locks.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from ..db.sql import fetch_all
from ..policies.limits import BLOCKED_JOB_KEY
from ..policies.queues import IS_PAUSED
from .status import MAX_COUNTED_BLOCKED_JOBS, MAX_SCANNED_ROWS, MAX_SCANNED_RUNNING_JOBS

MAX_STALLED_LIMITS = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class JobAge:
    """A running or blocked job. `age` is how long its current attempt has run, or how long it has been blocked."""

    job_id: int
    task: str
    queue: str
    age: timedelta


# The running jobs with the lowest IDs, from pgqueue_job_running. A job whose lease has expired is omitted,
# because it is waiting to be reclaimed.
_RUNNING_JOBS = f"""
    SELECT id, task, queue, limit_key, statement_timestamp() - last_attempted_at AS age
    FROM (SELECT * FROM django_pgqueue_job WHERE state = 'running' ORDER BY id LIMIT {MAX_SCANNED_RUNNING_JOBS}) AS j
    WHERE lease_until > statement_timestamp() AND isfinite(last_attempted_at)
"""
_BLOCKED_COLUMNS = (
    "j.id, j.task, j.queue, statement_timestamp() - GREATEST(j.enqueued_at, j.run_after) AS age"
)

LONGEST_RUNNING_JOBS = f"""
    SELECT DISTINCT ON (queue) id, task, queue, age FROM ({_RUNNING_JOBS}) AS running ORDER BY queue, age DESC, id
"""


def fetch_longest_running_jobs(*, using: str) -> dict[str, JobAge]:
    """Return each queue's longest-running job, among the first MAX_SCANNED_RUNNING_JOBS running jobs."""
    return _fetch_job_per_queue(LONGEST_RUNNING_JOBS, using)


# Reads the first entries of pgqueue_job_blocked and pgqueue_job_awaits_prereqs.
OLDEST_BLOCKED_JOBS = f"""
    SELECT DISTINCT ON (queue) * FROM (
        (SELECT {_BLOCKED_COLUMNS} FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} IS NOT NULL
         ORDER BY j.limit_key, (-j.priority), j.id LIMIT {MAX_COUNTED_BLOCKED_JOBS})
        UNION ALL
        (SELECT {_BLOCKED_COLUMNS} FROM django_pgqueue_job AS j
         WHERE j.state = 'blocked' AND j.awaits_prerequisites IS NOT NULL
         ORDER BY j.id LIMIT {MAX_COUNTED_BLOCKED_JOBS})
    ) AS blocked ORDER BY queue, age DESC, id
"""


def fetch_oldest_blocked_jobs(*, using: str) -> dict[str, JobAge]:
    """Return each queue's oldest blocked job, among the blocked jobs that `queue_status()` counts."""
    return _fetch_job_per_queue(OLDEST_BLOCKED_JOBS, using)


def _fetch_job_per_queue(sql: str, using: str) -> dict[str, JobAge]:
    jobs = [_build_job_age(*row) for row in fetch_all(sql, {}, using)]
    return {job.queue: job for job in jobs}


def _build_job_age(job_id: int, task: str, queue: str, age: timedelta) -> JobAge:
    return JobAge(job_id=job_id, task=task, queue=queue, age=age)


@dataclass(frozen=True, slots=True, kw_only=True)
class StalledLimit:
    """A concurrency limit that long-running jobs occupy completely while other jobs wait.

    Attributes:
        key: The limit key.
        blocked: The number of jobs that wait for the limit in unpaused queues, capped at 1,001.
        longest_running: The job that has occupied the limit for the longest time.
        oldest_blocked: The job that has waited for the longest time.
    """

    key: str
    blocked: int
    longest_running: JobAge
    oldest_blocked: JobAge


# The search starts from the running jobs, so that the backlogs of healthy limits cannot hide a stalled limit.
# Limits are found by primary key, and their jobs through pgqueue_job_blocked. An operator sets a concurrency
# of 0 to hold jobs deliberately.
STALLED_LIMITS = f"""
    WITH holder AS MATERIALIZED (
        SELECT DISTINCT ON (limit_key) *, count(*) OVER (PARTITION BY limit_key) AS occupied
        FROM ({_RUNNING_JOBS}) AS running WHERE limit_key IS NOT NULL AND age > %(threshold)s::interval
        ORDER BY limit_key, age DESC, id
    ), stalled AS MATERIALIZED (
        SELECT holder.* FROM holder CROSS JOIN LATERAL (
            SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} = holder.limit_key
            ORDER BY (-j.priority), j.id LIMIT 1) AS has_blocked_job
        WHERE occupied >= (SELECT NULLIF(COALESCE(l.concurrency_override, l.concurrency), 0)
                           FROM django_pgqueue_limitstate AS l WHERE l.key = holder.limit_key)
        ORDER BY age DESC LIMIT {MAX_STALLED_LIMITS}
    )
    SELECT stalled.limit_key, stalled.id, stalled.task, stalled.queue, stalled.age, oldest.*
    FROM stalled CROSS JOIN LATERAL (
        SELECT blocked.*, count(*) OVER () FROM (
            SELECT {_BLOCKED_COLUMNS} FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} = stalled.limit_key
            ORDER BY (-j.priority), j.id LIMIT {MAX_COUNTED_BLOCKED_JOBS + 1}) AS blocked
        WHERE NOT EXISTS (SELECT FROM django_pgqueue_queue AS q WHERE q.name IN (blocked.queue, '*') AND {IS_PAUSED})
        ORDER BY blocked.age DESC, blocked.id LIMIT 1) AS oldest
    WHERE oldest.age > %(threshold)s::interval ORDER BY stalled.age DESC
"""


def fetch_stalled_limits(threshold: timedelta, *, using: str) -> list[StalledLimit]:
    """Return the concurrency limits that the same jobs have filled for `threshold` while another job waited."""
    return [
        StalledLimit(
            key=key,
            blocked=blocked,
            longest_running=_build_job_age(*job_columns[:4]),
            oldest_blocked=_build_job_age(*job_columns[4:]),
        )
        for key, *job_columns, blocked in fetch_all(STALLED_LIMITS, {"threshold": threshold}, using)
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleHealth:
    """Whether a schedule is enqueueing its jobs on time, and whether its latest job has failed.

    Attributes:
        name: The schedule's name.
        error: The reason why the schedule cannot enqueue jobs, or an empty string.
        overdue_by: How long ago a worker should have enqueued the next job, or None if no job is due.
        last_job_id: The ID of the schedule's latest job, if any.
        failed_for: How long ago the latest job failed permanently, or None if it has not failed.
    """

    name: str
    error: str
    overdue_by: timedelta | None
    last_job_id: int | None
    failed_for: timedelta | None


# Scans the schedule table, and looks up the latest job of up to %(most)s schedules by primary key. Schedules
# with an error come first, then the most overdue. Only the error of a disabled schedule is reported.
UNHEALTHY_SCHEDULES = """
    WITH checked AS MATERIALIZED (
        SELECT s.name, s.error,
               CASE WHEN %(schedules_enabled)s AND s.enabled AND s.next_run_at < statement_timestamp()
                         AND isfinite(s.next_run_at) THEN statement_timestamp() - s.next_run_at END AS overdue_by,
               s.last_job_id,
               (SELECT statement_timestamp() - COALESCE(j.finished_at, j.enqueued_at) FROM django_pgqueue_job AS j
                WHERE s.enabled AND j.id = s.last_job_id AND j.state = 'failed') AS failed_for
        FROM (SELECT * FROM django_pgqueue_schedule WHERE enabled OR error <> ''
              ORDER BY error = '', next_run_at LIMIT %(most)s) AS s
    )
    SELECT * FROM checked WHERE error <> '' OR overdue_by IS NOT NULL OR failed_for IS NOT NULL ORDER BY name
"""


def fetch_unhealthy_schedules(*, schedules_enabled: bool, using: str) -> list[ScheduleHealth]:
    """Return the schedules that are overdue, have an error or whose latest job has failed, ordered by name.

    No schedule is overdue if `schedules_enabled` is false, because workers then ignore all schedules.
    """
    params = {"most": MAX_SCANNED_ROWS, "schedules_enabled": schedules_enabled}
    return [
        ScheduleHealth(
            name=name, error=error, overdue_by=overdue_by, last_job_id=job_id, failed_for=failed_for
        )
        for name, error, overdue_by, job_id, failed_for in fetch_all(UNHEALTHY_SCHEDULES, params, using)
    ]
