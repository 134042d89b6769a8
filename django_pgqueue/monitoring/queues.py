"""Query the settings and job counts of queues, for `operations` and the admin."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from .. import conf
from ..constants import ALL_QUEUES
from ..db.routing import get_queue_database
from ..db.sql import fetch_all
from ..policies.queues import IS_PAUSED
from .ages import fetch_ready_ages, format_age
from .counts import QUEUE_COUNTS, CappedCount, count_jobs_by_queue

MAX_LISTED_QUEUES = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueStatus:
    """A queue's settings and job counts at the database time `at`.

    `name` is the queue's name, or `"*"` for the entry that records a pause of all queues. `concurrency` is
    the maximum number of the queue's jobs that can run concurrently across all workers, or `None` if unlimited.

    `has_pause` is true if the queue is paused by name, and `are_all_paused` is true if all queues are paused
    with `"*"`. `paused_at` is when the queue was paused by name, `paused_by` is who paused it, and
    `resume_at` is when that pause ends automatically. If not set, the times are `None` and `paused_by` is
    empty. All three keep their values after a timed pause has ended.

    `ready` counts jobs that are waiting for a worker, `running` counts jobs that a worker has claimed,
    `scheduled` counts jobs that were deferred to a later time, and `blocked` counts jobs that are waiting for
    a limit or for prerequisite jobs. `failed` counts jobs that have failed permanently.

    The counts are exact, unless counting took more than two seconds. In that case, `has_count_timed_out` is
    true, and all counts are lower bounds, even if they are 0.

    `expired` counts running jobs whose lease has expired and whose worker sends no heartbeats. `expired_for` is
    how long ago the first of those leases expired, or `None` if there are none. `overdue` counts scheduled jobs
    that are already due.
    `oldest_due_age` is how long the oldest ready or overdue job has been waiting, or `None` if there is no
    such job. If the jobs could not all be read in a second, `is_age_partial` is true, and the age is a lower bound.
    """

    name: str
    has_pause: bool
    paused_at: datetime | None
    resume_at: datetime | None
    paused_by: str
    concurrency: int | None
    ready: int
    running: int
    scheduled: int
    blocked: int
    expired: int
    expired_for: timedelta | None
    overdue: int
    oldest_due_age: timedelta | None
    are_all_paused: bool
    at: datetime
    failed: int = 0
    has_count_timed_out: bool = False
    is_age_partial: bool = False

    @property
    def oldest_due_age_label(self) -> str:
        """The formatted `oldest_due_age`, preceded by "at least" if it is a lower bound. Empty if there is none."""
        age = self.oldest_due_age
        return "" if age is None else format_age(age, is_partial=self.is_age_partial)

    @property
    def is_paused(self) -> bool:
        """Whether the queue is paused, either by name or because all queues are paused."""
        return self.has_pause or self.are_all_paused

    @property
    def is_known(self) -> bool:
        """Whether the queue is listed in TASKS or has unfinished jobs. If not, its name may be a typo."""
        has_jobs = self.ready or self.running or self.scheduled or self.blocked or self.has_count_timed_out
        return self.name == ALL_QUEUES or bool(has_jobs) or self.name in get_configured_queue_names()


# Select the settings of the named queues and, with %(all)s, of all queues that are paused or limited.
# Takes no row locks.
QUEUE_STATUS = f"""
    WITH wanted AS (
        SELECT unnest(%(names)s::text[]) AS name
        UNION SELECT name FROM django_pgqueue_queue WHERE %(all)s AND (paused_at IS NOT NULL OR concurrency IS NOT NULL)
        ORDER BY name LIMIT %(queues)s
    )
    SELECT wanted.name, COALESCE({IS_PAUSED}, false), q.paused_at, q.resume_at, COALESCE(q.paused_by, ''),
           q.concurrency, EXISTS (SELECT FROM django_pgqueue_queue AS q WHERE q.name = '*' AND {IS_PAUSED}),
           statement_timestamp()
    FROM wanted LEFT JOIN django_pgqueue_queue AS q ON q.name = wanted.name
    ORDER BY wanted.name
"""


def queue_status(names: Sequence[str] | None = None, /, *, using: str | None = None) -> list[QueueStatus]:
    """Return the settings and job counts of queues.

    The cost grows with the number of unfinished and failed jobs.

    Args:
        names: The queue names. Defaults to all queues that are listed in TASKS, have unfinished or failed
            jobs, are paused or have a concurrency limit.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A list of up to 500 `QueueStatus` objects, ordered by name.

    Example:
        Count the ready jobs in one queue::

            (status,) = operations.queue_status(["emails"])
            print(status.ready)
    """
    return fetch_queue_statuses(names, using=get_queue_database(using))


def fetch_queue_statuses(
    names: Sequence[str] | None,
    *,
    extra_names: Iterable[str] = (),
    limit: int = MAX_LISTED_QUEUES,
    using: str,
) -> list[QueueStatus]:
    """Return the settings and job counts of up to `limit` queues, sorted by name.

    If `names` is None, select `extra_names` and all queues that are configured, paused, limited or have jobs.
    """
    jobs, has_timed_out = count_jobs_by_queue(names, max_queues=limit, using=using)
    wanted = [*get_configured_queue_names(), *extra_names, *jobs.counts] if names is None else list(names)
    rows = fetch_all(QUEUE_STATUS, {"names": wanted, "all": names is None, "queues": limit}, using)
    ready_ages, is_age_partial = fetch_ready_ages(
        [name for name, *_values in rows], sample_only=has_timed_out, using=using
    )
    columns = ("has_pause", "paused_at", "resume_at", "paused_by", "concurrency", "are_all_paused", "at")
    statuses = []
    for name, *values in rows:
        numbers = {field: jobs.counts[name][field] for field, _condition, _order in QUEUE_COUNTS}
        ages = [age for age in (ready_ages.get(name), jobs.delays.get((name, "overdue"))) if age is not None]
        statuses.append(
            QueueStatus(
                name=name,
                **dict(zip(columns, values, strict=True), **numbers),
                expired_for=jobs.delays.get((name, "expired")),
                oldest_due_age=max(ages, default=None),
                has_count_timed_out=has_timed_out,
                is_age_partial=is_age_partial,
            )
        )
    return statuses


def get_configured_queue_names() -> set[str]:
    """Return the names of the queues in TASKS."""
    return {name for alias in conf.backend_aliases() for name in conf.get_backend_queues(alias)}


def format_job_count(
    statuses: Sequence[QueueStatus], *count_names: str, minus: int = 0, more_queues: bool = False
) -> str:
    """Format the sum of counts such as "ready" over the queues. With `more_queues`, the sum is a lower bound."""
    if any(status.has_count_timed_out for status in statuses):
        return str(CappedCount(None))
    total = sum(getattr(status, name) for status in statuses for name in count_names)
    return str(CappedCount(total - minus, is_partial=more_queues))
