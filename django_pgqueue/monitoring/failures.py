"""Group recent failures by task and cause, for the overview and the admin."""

from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Any

from ..constants import (
    CANCELLATION_KINDS,
    EXTERNAL_ATTEMPT_HEADER,
    EXTERNAL_ID_HEADER,
    MAX_ID,
    RETRIED_AS_NEW_JOB,
    FailureKind,
)
from ..db.connections import atomic_without_jit
from ..db.sql import fetch_all, fetch_dicts
from ..models.querysets import build_same_header_sql
from ..text.formatting import format_choice, get_first_line
from .counts import CappedCount
from .tasks import FAILING_RATE

# The number of recent rows (such as failures) to read, and the number of failure groups to return.
MAX_SCANNED_ROWS = 2_000
MAX_FAILURE_GROUPS = 20
# The most failures that are grouped. A group can be retried as a whole, so this is also the limit of "Select all".
MAX_GROUPED_FAILURES = 50_000
# No index serves a filter, so a filtered scan also stops once it has read this many times its limit. The
# filter by queue has a lower factor, because it looks up the job of each failure.
FILTERED_SCAN_FACTOR, QUEUE_SCAN_FACTOR = 10, 2


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureFilters:
    """The values that a failure must have to be grouped. None matches any value. `queue` is the job's queue."""

    task: str | None = None
    exception_class: str | None = None
    kind: str | None = None
    queue: str | None = None


NO_FILTERS = FailureFilters()


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureGroup:
    """A group of job failures that have the same task and cause (exception class and kind of failure).

    `at`, `job_id` and `message` describe the newest failure. `is_partial` means that older failures of the period
    were not read, so `count` and `jobs` are lower bounds.

    `is_open` means that the problem is unresolved, because a job from the 20 newest failures has failed permanently.
    Frequent failures are also open until those jobs have succeeded, and the time since the newest failure is twice
    the longest gap between two. They are frequent if they reach `FAILING_RATE`, or average two for each job.
    Errors after completion are always open, because nothing retries them.
    """

    task: str
    exception_class: str
    kind: str
    count: int
    jobs: int
    at: datetime
    job_id: int
    message: str
    is_open: bool
    is_partial: bool = False

    @property
    def count_label(self) -> str:
        """The formatted `count`, followed by "+" if it is a lower bound."""
        return str(CappedCount(self.count, self.is_partial))

    @property
    def is_cancellation(self) -> bool:
        """Whether the attempts or jobs were cancelled, which the overview does not count as failing."""
        return self.kind in CANCELLATION_KINDS

    @property
    def first_line(self) -> str:
        """The first line of `message`."""
        return get_first_line(self.message)

    @property
    def cause(self) -> str:
        """The exception class, or the kind of failure if there was no exception."""
        return format_failure_cause(self.exception_class, self.kind)


def format_failure_cause(exception_class: str, kind: str) -> str:
    """Return the exception class, or the translated kind of failure if there was no exception."""
    return exception_class or format_choice(FailureKind, kind)


_NEWEST_FAILURES = """
    SELECT id, job_id, created_at, kind, task, exception_class FROM django_pgqueue_failure
    WHERE id < %(before)s ORDER BY id DESC LIMIT %(most)s"""
# A period of NULL has no start, and a task's short name matches as in `match_path_or_name()`.
# The scalar subquery looks up each job by its primary key, and cannot become a join.
_IS_IN_PERIOD = "(%(over)s::interval IS NULL OR created_at > statement_timestamp() - %(over)s::interval)"
_IS_SELECTED = f"""{_IS_IN_PERIOD}
    AND (%(task)s::text IS NULL OR task = %(task)s
         OR (strpos(%(task)s, '.') = 0 AND right(task, length(%(task)s) + 1) = '.' || %(task)s))
    AND (%(exception_class)s::text IS NULL OR exception_class = %(exception_class)s)
    AND (%(kind)s::text IS NULL OR kind = %(kind)s)
    AND (%(queue)s::text IS NULL OR (SELECT queue FROM django_pgqueue_job WHERE id = job_id) = %(queue)s)"""

# Select the %(most)s-th newest failure if it is in the period. Scans the primary key backwards.
LAST_SCANNED_FAILURE = f"""
    SELECT id FROM django_pgqueue_failure WHERE {_IS_IN_PERIOD} AND id = (
        SELECT id FROM django_pgqueue_failure WHERE id < %(before)s ORDER BY id DESC OFFSET %(most)s - 1 LIMIT 1)
"""
# Select the %(matches)s-th newest of the matching failures, and its position among all failures.
LAST_MATCHING_FAILURE = f"""
    SELECT position, id FROM (SELECT *, row_number() OVER (ORDER BY id DESC) AS position
                              FROM ({_NEWEST_FAILURES}) AS newest) AS numbered
    WHERE {_IS_SELECTED} ORDER BY id DESC OFFSET %(matches)s - 1 LIMIT 1
"""


def find_failure_scan_limit(
    period: timedelta | None, *, using: str, max_matches: int, before: int, filters: FailureFilters
) -> tuple[int, int | None]:
    """Return how many failures below the ID `before` to read, so that at most `max_matches` match the filters.

    Also return the ID below which the period has further failures, or None if the scan covers the period.
    """
    params: dict[str, Any] = {"over": period, "before": before, "matches": max_matches, **asdict(filters)}

    def fetch_last_id(most: int) -> int | None:
        rows = fetch_all(LAST_SCANNED_FAILURE, {**params, "most": most}, using)
        return rows[0][0] if rows else None

    most, last_id = max_matches, fetch_last_id(max_matches)
    if last_id is None or filters == NO_FILTERS:
        return most, last_id
    max_scanned = max_matches * (QUEUE_SCAN_FACTOR if filters.queue else FILTERED_SCAN_FACTOR)
    while last_id is not None and most < max_scanned:
        most = min(2 * most, max_scanned)
        last_id = fetch_last_id(most)
    rows = fetch_all(LAST_MATCHING_FAILURE, {**params, "most": most}, using)
    return (rows[0][0], rows[0][1]) if rows else (most, last_id)


# Group recent failures by task, exception and kind. Reads up to %(most)s rows, scanning the primary key
# backwards from %(before)s. Only a few jobs per group are looked up, to check whether any is not done. If a job
# was retried as a new job, its later attempts are found through pgqueue_job_external_id. They are aggregated, because
# EXISTS would let the planner scan the table in the hope of an early match. Cancellations are sorted last, so that
# the limit leaves them out first. Each group reads at most an hour of
# statistics, by their primary key.
FAILURE_GROUPS = f"""
    SELECT recent.task, recent.exception_class, recent.kind, recent.count, recent.jobs, f.created_at AS at, f.job_id,
           left(f.message, 200) AS message,
           recent.kind = '{FailureKind.AFTER_COMPLETION}'
           OR is_frequent AND statement_timestamp() - f.created_at < 2 * recent.longest_gap
           OR EXISTS (SELECT FROM django_pgqueue_job AS j WHERE j.id = ANY (recent.newest_jobs) AND CASE
               WHEN j.headers ? '{EXTERNAL_ATTEMPT_HEADER}' AND j.result = '"{RETRIED_AS_NEW_JOB}"' THEN (
                   SELECT bool_or(later.id > j.id AND later.task = j.task
                                  AND (later.state = 'failed' OR is_frequent AND later.state <> 'done'))
                   FROM django_pgqueue_job AS later
                   WHERE {build_same_header_sql(EXTERNAL_ID_HEADER, "later.headers", "j.headers")})
               ELSE j.state = 'failed' OR is_frequent AND j.state <> 'done' END) AS is_open,
           recent.all_rows = %(most)s AS is_partial, recent.all_rows
    FROM (
        SELECT task, exception_class, kind, count(*), count(DISTINCT job_id) AS jobs, max(id) AS newest,
               (array_agg(job_id ORDER BY id DESC))[:20] AS newest_jobs, min(created_at) AS since,
               COALESCE(max(gap), '0') AS longest_gap, sum(count(*)) OVER () AS all_rows
        FROM (SELECT *, created_at - lag(created_at) OVER (PARTITION BY task, exception_class, kind ORDER BY id) AS gap
              FROM ({_NEWEST_FAILURES}) AS newest WHERE {_IS_SELECTED}) AS selected
        GROUP BY task, exception_class, kind
        ORDER BY kind = ANY (%(cancellations)s), count(*) DESC, max(id) DESC OFFSET %(offset)s LIMIT %(groups)s
    ) AS recent JOIN django_pgqueue_failure AS f ON f.id = recent.newest
    CROSS JOIN LATERAL (
        SELECT recent.count >= LEAST(2 * recent.jobs, {FAILING_RATE} * (recent.count + COALESCE(sum(done), 0)))
        FROM django_pgqueue_jobstats WHERE task = recent.task
          AND minute >= date_trunc('minute', GREATEST(recent.since, statement_timestamp() - interval '1 hour'))
    ) AS rate (is_frequent)
    ORDER BY recent.kind = ANY (%(cancellations)s), recent.count DESC, recent.newest DESC
"""


def fetch_failure_groups(
    period: timedelta | None,
    *,
    using: str,
    max_failures: int = MAX_SCANNED_ROWS,
    max_groups: int = MAX_FAILURE_GROUPS,
    before: int = MAX_ID,
    filters: FailureFilters = NO_FILTERS,
    offset: int = 0,
) -> tuple[list[FailureGroup], int]:
    """Group the failures of the last `period` by task and cause.

    Return the groups, largest first but cancellations last, and the number of rows. To keep the query fast, only
    the newest `max_failures` failures with an ID below `before` are read. The `offset` largest groups are skipped.
    """
    params: dict[str, Any] = {"over": period, "most": max_failures, "groups": max_groups, "before": before}
    params |= {"offset": offset, **asdict(filters)}
    with atomic_without_jit(using):
        rows = fetch_dicts(FAILURE_GROUPS, {**params, "cancellations": list(CANCELLATION_KINDS)}, using)
    total = max((int(row.pop("all_rows")) for row in rows), default=0)
    return [FailureGroup(**row) for row in rows], total


# Select the IDs of failed jobs, grouped by their last failure, from the same rows as FAILURE_GROUPS. With the stale
# statistics after a burst of failures, a join can scan a whole table for each failure. CASE therefore keeps IN from
# becoming a join, so that the failed jobs in the range are read once. bool_and() checks that no later failure exists.
FAILED_JOBS = f"""
    WITH latest AS (
        SELECT DISTINCT ON (job_id) *
        FROM ({_NEWEST_FAILURES}) AS newest WHERE {_IS_SELECTED}
        ORDER BY job_id, id DESC
    )
    SELECT task, exception_class, kind, array_agg(job_id ORDER BY job_id)
    FROM latest
    WHERE CASE WHEN job_id IN (
        SELECT id FROM django_pgqueue_job
        WHERE state = 'failed' AND id BETWEEN (SELECT min(job_id) FROM latest) AND (SELECT max(job_id) FROM latest)
    ) THEN (SELECT bool_and(f.id <= latest.id) FROM django_pgqueue_failure AS f WHERE f.job_id = latest.job_id) END
    GROUP BY task, exception_class, kind
"""


def fetch_failed_job_ids(
    period: timedelta | None, *, using: str, max_failures: int, before: int, filters: FailureFilters
) -> dict[tuple[str, str, str], list[int]]:
    """Return the IDs of jobs that recently failed and are still in the failed state, grouped by cause.

    Each key is the task, exception class and kind of the jobs' last failure, matching the groups from
    `fetch_failure_groups()`.
    """
    params: dict[str, Any] = {"over": period, "most": max_failures, "before": before, **asdict(filters)}
    rows = fetch_all(FAILED_JOBS, params, using)
    return {(task, exception, kind): ids for task, exception, kind, ids in rows}
