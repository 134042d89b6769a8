"""Find how long the oldest ready and the oldest blocked job of each queue have waited.

A retry or a delay makes a job with a low ID wait anew, so any job can be the oldest. An index on the time would slow
down every enqueue, so these queries read all the jobs in a state. If that takes too long, they read a sample, and the
ages are lower bounds. Workers never run these queries, and they take no row locks.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.utils.translation import gettext as _

from ..db.connections import atomic_with_statement_timeout, atomic_without_jit
from ..db.errors import suppress_timeout
from ..db.sql import fetch_all
from ..policies.limits import BLOCKED_JOB_KEY
from ..text.formatting import format_duration

# Together with the counts, both scans fit into the five seconds of a health check or a scrape.
SCAN_TIMEOUT = timedelta(seconds=1)
SAMPLED_JOBS = 20_000
MIN_SAMPLED_JOBS_PER_PRIORITY = 50
# A start time in the past does not count as waiting.
WAITING_SINCE_SQL = "GREATEST(j.enqueued_at, j.run_after)"


def format_age(age: timedelta, *, is_partial: bool) -> str:
    """Format a job's age. With `is_partial`, mark it as a lower bound."""
    return _("at least %(time)s") % {"time": format_duration(age)} if is_partial else format_duration(age)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobWithAge:
    """A running or blocked job. `age` is how long its current attempt has run, or how long it has been blocked.

    `is_partial` means that only some jobs were read, so another job may be older.
    """

    job_id: int
    task: str
    queue: str
    age: timedelta
    is_partial: bool = False

    @property
    def age_label(self) -> str:
        """The formatted `age`, preceded by "at least" if another job may be older."""
        return format_age(self.age, is_partial=self.is_partial)


def _scan_or_sample(
    scan: str, sample: str, params: dict[str, Any], *, sample_only: bool, using: str
) -> tuple[list[Any], bool]:
    """Return the rows of `scan`, or those of `sample` after a timeout, and whether they come from the sample."""
    if not sample_only:
        with suppress_timeout(), atomic_with_statement_timeout(using, SCAN_TIMEOUT):
            return fetch_all(scan, params, using), False
    with atomic_without_jit(using):
        return fetch_all(sample, params, using), True


READY_AGES = f"""
    SELECT j.queue, statement_timestamp() - min({WAITING_SINCE_SQL}) FROM django_pgqueue_job AS j
    WHERE j.state = 'ready' AND j.queue = ANY (%(queues)s::text[]) GROUP BY j.queue
"""
# pgqueue_job_ready is ordered by priority, so a loose index scan finds the first jobs of each priority.
SAMPLED_READY_AGES = f"""
    WITH RECURSIVE priorities AS (
        SELECT name, (SELECT (-j.priority) FROM django_pgqueue_job AS j WHERE j.state = 'ready' AND j.queue = name
                      ORDER BY (-j.priority) LIMIT 1) AS negated
        FROM unnest(%(queues)s::text[]) AS name
        UNION ALL
        SELECT name, (SELECT (-j.priority) FROM django_pgqueue_job AS j
                      WHERE j.state = 'ready' AND j.queue = name AND (-j.priority) > negated
                      ORDER BY (-j.priority) LIMIT 1)
        FROM priorities WHERE negated IS NOT NULL
    )
    SELECT name, statement_timestamp() - min(first.since) FROM priorities CROSS JOIN LATERAL (
        SELECT {WAITING_SINCE_SQL} AS since FROM django_pgqueue_job AS j
        WHERE j.state = 'ready' AND j.queue = name AND (-j.priority) = negated ORDER BY j.id
        LIMIT (SELECT GREATEST(%(sampled)s / GREATEST(count(negated), 1), %(minimum)s) FROM priorities)) AS first
    GROUP BY name
"""


def fetch_ready_ages(
    queues: Sequence[str], *, sample_only: bool = False, using: str
) -> tuple[dict[str, timedelta], bool]:
    """Return how long each queue's oldest ready job has waited, and whether these ages are lower bounds."""
    params = {"queues": list(queues), "sampled": SAMPLED_JOBS, "minimum": MIN_SAMPLED_JOBS_PER_PRIORITY}
    rows, is_partial = _scan_or_sample(
        READY_AGES, SAMPLED_READY_AGES, params, sample_only=sample_only, using=using
    )
    return dict(rows), is_partial


def _build_oldest_blocked_sql(limited_suffix: str = "", dependent_suffix: str = "") -> str:
    # Reads pgqueue_job_blocked and pgqueue_job_awaits_prereqs. Unlike DISTINCT ON, min() of an array needs no sort.
    jobs = f"SELECT j.id, j.queue, {WAITING_SINCE_SQL} AS since FROM django_pgqueue_job AS j"
    return f"""
        SELECT j.id, j.task, j.queue, statement_timestamp() - {WAITING_SINCE_SQL} FROM django_pgqueue_job AS j
        WHERE j.id = ANY (ARRAY(
            SELECT (min(ARRAY[(date_part('epoch', since) * 1000000)::bigint, id]))[2] FROM (
                ({jobs} WHERE {BLOCKED_JOB_KEY} IS NOT NULL {limited_suffix})
                UNION ALL
                ({jobs} WHERE j.state = 'blocked' AND j.awaits_prerequisites IS NOT NULL {dependent_suffix})
            ) AS blocked GROUP BY queue))
    """


OLDEST_BLOCKED_JOBS = _build_oldest_blocked_sql()
SAMPLED_OLDEST_BLOCKED_JOBS = _build_oldest_blocked_sql(
    "ORDER BY j.limit_key, (-j.priority), j.id LIMIT %(sampled)s", "ORDER BY j.id LIMIT %(sampled)s"
)


def fetch_oldest_blocked_jobs(*, sample_only: bool = False, using: str) -> tuple[dict[str, JobWithAge], bool]:
    """Return each queue's job that has waited longest for a limit or for prerequisite jobs.

    Also return whether only a sample was read, which may have missed a queue.
    """
    params = {"sampled": SAMPLED_JOBS // 2}
    rows, is_partial = _scan_or_sample(
        OLDEST_BLOCKED_JOBS, SAMPLED_OLDEST_BLOCKED_JOBS, params, sample_only=sample_only, using=using
    )
    jobs = {
        queue: JobWithAge(job_id=job_id, task=task, queue=queue, age=age, is_partial=is_partial)
        for job_id, task, queue, age in rows
    }
    return jobs, is_partial
