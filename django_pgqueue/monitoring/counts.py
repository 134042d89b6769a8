"""Count jobs for the admin, the management commands and the metrics, so that they all agree.

A count by queue, task or limit key reads all the jobs in a state, and is exact. If it stopped early, a large backlog
would hide the small groups behind it. Workers never run these queries.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from time import monotonic
from typing import Any

from django.db.models import Count, DurationField, Min, Q, QuerySet, Value
from django.db.models.functions import Cast, Now
from django.utils.translation import gettext as _

from ..constants import State
from ..db.connections import atomic_with_statement_timeout
from ..db.errors import suppress_timeout
from ..jobs.claim import get_queues_with_ready_jobs
from ..models import Job
from ..models.querysets import IS_ABANDONED, Negated
from ..text.formatting import format_number

# The counts that may stop early, such as those of the admin's lists, are exact up to this number.
MAX_COUNT = 100_000
# This leaves a health check or a scrape, which has five seconds, time to finish without exact counts.
COUNT_TIMEOUT = timedelta(seconds=2)
MAX_COUNT_AFTER_TIMEOUT = 10_001

# Each condition matches a partial index. No index covers all blocked jobs.
IS_BLOCKED_BY_LIMIT = Q(state=State.BLOCKED, awaits_prerequisites__isnull=True, limit_key__isnull=False)
IS_BLOCKED_BY_PREREQUISITES = Q(state=State.BLOCKED, awaits_prerequisites__isnull=False)
OCCUPIES_LIMIT = Q(state__in=(State.READY, State.RUNNING), limit_key__isnull=False)
# The jobs in each state, with the order of their index. In another order, a query with a limit may sort a backlog or
# scan the whole table. Done jobs come last: they have only the primary key, so their count is the slowest.
STATE_INDEXES: list[tuple[str, Q, Sequence[Any]]] = [
    ("failed", Q(state=State.FAILED), ["pk"]),
    ("cancelled", Q(state=State.CANCELLED), ["pk"]),
    ("running", Q(state=State.RUNNING), ["pk"]),
    ("ready", Q(state=State.READY), ["queue", Negated("priority"), "pk"]),
    ("scheduled", Q(state=State.SCHEDULED), ["run_after", "pk"]),
    ("blocked", IS_BLOCKED_BY_LIMIT, ["limit_key", Negated("priority"), "pk"]),
    ("blocked", IS_BLOCKED_BY_PREREQUISITES, ["pk"]),
    ("done", Q(state=State.DONE), ["pk"]),
]
# The same for the counts of `QueueStatus`.
QUEUE_COUNTS: list[tuple[str, Q, Sequence[Any]]] = [
    *(each for each in STATE_INDEXES if each[0] not in (State.CANCELLED, State.DONE)),
    ("expired", IS_ABANDONED, ["pk"]),
    ("overdue", Q(state=State.SCHEDULED, run_after__lt=Now()), ["run_after"]),
]
DELAYS = {"expired": Now() - Min("lease_until"), "overdue": Now() - Min("run_after")}


@dataclass(frozen=True, slots=True)
class CappedCount:
    """A number of rows. As text, it is "4,850", "100,000+" or "unknown".

    Attributes:
        value: The number, or None if counting timed out.
        is_partial: Whether only some rows were counted, so that the value is a lower bound.
    """

    value: int | None
    is_partial: bool = False

    @classmethod
    def from_limited_count(cls, count: int) -> CappedCount:
        """Return the result of a query that stops counting at one more than MAX_COUNT."""
        return cls(min(count, MAX_COUNT), is_partial=count > MAX_COUNT)

    def __str__(self) -> str:
        if self.value is None:
            return _("unknown")
        number = format_number(self.value)
        return f"{number}+" if self.is_partial else number


def count_rows(rows: QuerySet[Any]) -> int:
    """Count the rows, and stop at one more than MAX_COUNT."""
    return rows.order_by().values("pk")[: MAX_COUNT + 1].count()


@contextmanager
def give_up_on_slow_count(using: str) -> Iterator[None]:
    """Skip the rest of the block if a statement exceeds COUNT_TIMEOUT. An enclosing transaction stays usable."""
    with suppress_timeout(), atomic_with_statement_timeout(using, COUNT_TIMEOUT):
        yield


def count_jobs_by_state(jobs: QuerySet[Any], states: Collection[str]) -> dict[str, int]:
    """Count the jobs in each of `states`, and stop above MAX_COUNT. Omit the states that were not counted in time."""
    totals: Counter[str] = Counter()
    pending = [each for each in STATE_INDEXES if each[0] in states]
    deadline = monotonic() + COUNT_TIMEOUT.total_seconds()
    with give_up_on_slow_count(jobs.db):
        while pending and monotonic() < deadline:
            state, condition, order = pending[0]
            # Ordering by the first column selects the index, and still allows an index-only scan.
            totals[state] += jobs.filter(condition).order_by(order[0]).values("pk")[: MAX_COUNT + 1].count()
            del pending[0]
    for state, _condition, _order in pending:
        del totals[state]
    return dict(totals)


@dataclass(frozen=True, slots=True)
class GroupedCounts:
    """The result of counting named sets of jobs in one statement, grouped by a column such as the queue.

    Attributes:
        counts: The number of jobs by the column's value and the set's name.
        delays: The longest delay of the expired and of the overdue jobs, with the same two keys.
    """

    counts: dict[str, Counter[str]]
    delays: dict[tuple[str, str], timedelta | None]


def _count_by(column: str, job_sets: Iterable[tuple[str, QuerySet[Any]]]) -> GroupedCounts:
    # Unlike OR, a union lets PostgreSQL count a set from its index, without reading the table.
    first, *others = (
        jobs.order_by()
        .values_list(column)
        .annotate(
            name=Value(name), count=Count("*"), delay=DELAYS.get(name, Cast(Value(None), DurationField()))
        )
        for name, jobs in job_sets
    )
    result = GroupedCounts(defaultdict(Counter), {})
    for group, name, count, delay in first.union(*others, all=True):
        result.counts[group][name] += count
        result.delays[group, name] = delay
    return result


def count_jobs_by_queue(
    names: Sequence[str] | None, *, max_queues: int, using: str
) -> tuple[GroupedCounts, bool]:
    """Return the QUEUE_COUNTS of the named queues, or of all queues, and whether counting timed out.

    Health checks matter most when the backlog is too large to count. After a timeout, the result therefore has lower
    bounds, from the start of each index and from the first ready jobs of up to `max_queues` queues.
    """
    jobs = Job.objects.using(using)
    selected = jobs if names is None else jobs.filter(queue__in=names)
    with give_up_on_slow_count(using):
        job_sets = [(name, selected.filter(condition)) for name, condition, _order in QUEUE_COUNTS]
        return _count_by("queue", job_sets), False
    job_sets = [
        (name, jobs.filter(pk__in=jobs.filter(condition).order_by(*order)[:MAX_COUNT_AFTER_TIMEOUT]))
        for name, condition, order in QUEUE_COUNTS
        if name != "ready"
    ]
    result = _count_by("queue", job_sets)
    for queue in names or get_queues_with_ready_jobs(using=using)[:max_queues]:
        ready = jobs.ready().filter(queue=queue).order_by(Negated("priority"), "pk").values("pk")
        result.counts[queue]["ready"] = ready[:MAX_COUNT_AFTER_TIMEOUT].count()
    return result, True


def count_backlog_by_task(*, using: str) -> dict[str, Counter[str]]:
    """Return the number of "ready" and of "blocked" jobs by task."""
    # No index contains the task, so a single pass over the table is faster than a union.
    jobs = Job.objects.using(using).filter(
        Q(state=State.READY) | IS_BLOCKED_BY_LIMIT | IS_BLOCKED_BY_PREREQUISITES
    )
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for task, state, count in jobs.order_by().values_list("task", "state").annotate(count=Count("*")):
        counts[task][state] = count
    return counts


def count_jobs_by_limit(keys: Sequence[str], *, using: str) -> dict[str, Counter[str]]:
    """Return the number of "active" and of "blocked" jobs of each limit key."""
    jobs = Job.objects.using(using).filter(limit_key__in=keys)
    job_sets = [("active", jobs.filter(OCCUPIES_LIMIT)), ("blocked", jobs.filter(IS_BLOCKED_BY_LIMIT))]
    return _count_by("limit_key", job_sets).counts


def rank_limit_keys_by_blocked_jobs(*, limit: int, using: str) -> list[str]:
    """Return up to `limit` keys of limits that block jobs, starting with the key that blocks the most."""
    keys = Job.objects.using(using).filter(IS_BLOCKED_BY_LIMIT).values_list("limit_key")
    return [key for key, _count in keys.annotate(count=Count("*")).order_by("-count", "limit_key")[:limit]]
