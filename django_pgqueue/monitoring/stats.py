"""Collect job counts and durations, and store them per minute.

Each worker counts in memory, without reading job rows, and periodically adds its counts to the `JobStats`
table. The overview reads recent rates from that table.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import accumulate
from typing import Any

from django.db import DatabaseError, connections

from ..constants import State
from ..db.connections import patience
from ..db.errors import first_line, is_locked, is_outage
from ..jobs.lease import Lease
from ..jobs.outcomes import Ending, Settled, Spent
from ..log import about, logger

# Queues and tasks that one worker counts apart; whatever comes later is counted together, under REST.
MAX_COUNTER_KEYS = 1_000
OVERFLOW_KEY = ("", "")
# Attempts up to which jobs are counted apart by how many they had.
MAX_TRACKED_ATTEMPTS = 10
# The bounds for the share of a lease that was left when it was renewed.
RENEWAL_MARGIN_BOUNDS = (0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9)
DONE = str(State.DONE)
COUNTER_BY_FINAL_STATE: dict[str | None, str] = {State.DONE: "done", State.FAILED: "failed", State.CANCELLED: "cancelled"}

# The upper bounds of the buckets in seconds; one more has whatever took longer.
DURATION_BOUNDS = (
    *(0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0),
    *(60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0, 10800.0, 86400.0),
)
BUCKET_COUNT = len(DURATION_BOUNDS) + 1

FLUSH_SECONDS = 10.0


class TaskCounters:
    """The numbers of one task in one queue: the columns of `JobStats`, which says what they mean.

    And what only metrics need: how many jobs had `several` attempts when they ended for good (two, three …,
    MOST_ATTEMPTS or more), and `several_sum`, how many attempts these had in all.
    """

    SCALARS = (
        *("claimed", "reclaimed", "done", "failed", "cancelled", "retried", "released", "rejected"),
        *("wait_seconds", "run_seconds"),
    )
    HISTOGRAMS = ("wait_histogram", "run_histogram")
    __slots__ = (*SCALARS, *HISTOGRAMS, "multi_attempt_histogram", "multi_attempt_sum")

    def __init__(self) -> None:
        self.claimed = self.reclaimed = 0
        self.done = self.failed = self.cancelled = self.retried = self.released = self.rejected = 0
        self.wait_seconds = self.run_seconds = 0.0
        self.wait_histogram = [0] * BUCKET_COUNT
        self.run_histogram = [0] * BUCKET_COUNT
        self.multi_attempt_histogram = [0] * (MAX_TRACKED_ATTEMPTS - 1)
        self.multi_attempt_sum = 0

    def subtract(self, other: TaskCounters | None) -> TaskCounters:
        """Return what has come since `other`; None is the beginning."""
        difference = TaskCounters()
        other = other or TaskCounters()
        for name in (*self.SCALARS, "multi_attempt_sum"):
            setattr(difference, name, getattr(self, name) - getattr(other, name))
        for name in (*self.HISTOGRAMS, "multi_attempt_histogram"):
            pairs = zip(getattr(self, name), getattr(other, name), strict=True)
            setattr(difference, name, [now - then for now, then in pairs])
        return difference

    def record_multiple_attempts(self, attempts: int) -> None:
        """Note that a job has ended for good after more than one attempt."""
        self.multi_attempt_histogram[min(attempts, MAX_TRACKED_ATTEMPTS) - 2] += 1
        self.multi_attempt_sum += attempts

    def record_outcome(self, outcome: Ending, state: str | None) -> None:
        """Note what became of a job."""
        name = COUNTER_BY_FINAL_STATE.get(state)
        if name is None:
            name = "released" if outcome.gives_back else "retried"
        elif outcome.lease.attempt > 1:
            self.record_multiple_attempts(outcome.lease.attempt)
        setattr(self, name, getattr(self, name) + 1)

    @property
    def attempts(self) -> list[int]:
        """How many jobs had one attempt when they ended for good, two …, MOST_ATTEMPTS or more."""
        return [self.done + self.failed + self.cancelled - sum(self.multi_attempt_histogram), *self.multi_attempt_histogram]

    @property
    def attempts_sum(self) -> int:
        """How many attempts these had in all."""
        return self.attempts[0] + self.multi_attempt_sum

    @property
    def is_empty(self) -> bool:
        """Whether nothing was counted."""
        return not any(getattr(self, name) for name in self.SCALARS)


# By queue and task.
CountersByTask = dict[tuple[str, str], TaskCounters]


class StatsCollector:
    """Counts claims and the ends of attempts. Thread-safe; the loop, which counts nearly all, comes in batches.

    `claims` has how long the statements took that claimed jobs, in seconds, `renewals` which share of a lease was left
    when it was renewed: the one is written by the loop, the other by the heartbeat.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: CountersByTask = {}
        self.claims = Histogram()
        self.renewals = Histogram(RENEWAL_MARGIN_BOUNDS)

    def record_claims(self, leases: Sequence[Lease]) -> None:
        """Count jobs that were claimed."""
        with self._lock:
            for lease in leases:
                count = self._counts.get((lease.queue, lease.task)) or self._get_counters(lease)
                count.claimed += 1
                if (seconds := lease.waited) is not None:
                    if seconds > 0:
                        count.wait_seconds += seconds
                    count.wait_histogram[bisect_left(DURATION_BOUNDS, seconds)] += 1

    def record_reclaims(self, leases: Sequence[Lease]) -> None:
        """Count those of the claims that took over what somebody else had let expire."""
        with self._lock:
            for lease in leases:
                self._get_counters(lease).reclaimed += 1

    def record_outcomes(self, results: Iterable[Settled]) -> None:
        """Count attempts whose endings have their verdicts."""
        with self._lock:
            for outcome, verdict, state, _finished_at in results:
                lease = outcome.lease
                count = self._counts.get((lease.queue, lease.task)) or self._get_counters(lease)
                if state == DONE and lease.attempt == 1:  # nearly all: so without the questions below
                    count.done += 1
                elif verdict is None or verdict.is_rejection:
                    count.rejected += 1
                    continue
                else:
                    count.record_outcome(outcome, state)
                    if not outcome.has_begun:
                        continue
                seconds = outcome.seconds
                count.run_seconds += seconds
                count.run_histogram[bisect_left(DURATION_BOUNDS, seconds)] += 1

    def record_terminated_jobs(self, jobs: Iterable[Spent]) -> None:
        """Count jobs that ended because their last lease had expired."""
        with self._lock:
            for job in jobs:
                count = self._get_counters(job)
                if job.attempt > 1:
                    count.record_multiple_attempts(job.attempt)
                if job.state == State.CANCELLED:
                    count.cancelled += 1
                else:
                    count.failed += 1

    def record_rejection(self, lease: Lease) -> None:
        """Count an attempt that has ended with a refused write of its own."""
        with self._lock:
            self._get_counters(lease).rejected += 1

    def copy_counters(self) -> CountersByTask:
        """Return all that was counted since the start."""
        with self._lock:
            return {key: count.subtract(None) for key, count in self._counts.items()}

    def _get_counters(self, job: Lease | Spent) -> TaskCounters:
        key = (job.queue, job.task)
        count = self._counts.get(key)
        if count is None:
            if len(self._counts) >= MAX_COUNTER_KEYS:
                key = OVERFLOW_KEY
            count = self._counts.setdefault(key, TaskCounters())
        return count


def get_bucket_index(seconds: float) -> int:
    """Return the number of the bucket that a time belongs to, from 0."""
    return bisect_left(DURATION_BOUNDS, seconds)


class Histogram:
    """Counts values in buckets of fixed upper bounds, and one for whatever is above the last. For one writer."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float] = DURATION_BOUNDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def add(self, value: float) -> None:
        """Count one."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value


def quantile(counts: Sequence[int], fraction: float) -> timedelta | None:
    """Return the time within which `share` of them (0.5: half) were over; None if there were none.

    Within its bucket it is taken to lie evenly; beyond the last bound it is that bound.
    """
    total = sum(counts)
    if not total:
        return None
    rank = fraction * total
    for index, (count, cumulative) in enumerate(zip(counts, accumulate(counts), strict=True)):
        if cumulative >= rank and count:
            if index >= len(DURATION_BOUNDS):
                break
            lower = DURATION_BOUNDS[index - 1] if index else 0.0
            part = (rank - (cumulative - count)) / count
            return timedelta(seconds=lower + (DURATION_BOUNDS[index] - lower) * part)
    return timedelta(seconds=DURATION_BOUNDS[-1])


_COUNT_COLUMNS = ("claimed", "reclaimed", "done", "failed", "cancelled", "retried", "released", "rejected")
_DURATION_COLUMNS = ("wait_seconds", "run_seconds")
_HISTOGRAM_COLUMNS = ("wait_histogram", "run_histogram")
_COLUMNS = (*_COUNT_COLUMNS, *_DURATION_COLUMNS, *_HISTOGRAM_COLUMNS)

# Adds a worker's numbers to those of the present minute, by the database's clock, unless these have come before: the
# reply to a commit may be lost. The worker's own row is locked first, so that a second try waits for the first; then
# the minute's rows, in the order of their key. Primary keys. A histogram may have more buckets than an older worker's.
FLUSH = f"""
    WITH news AS (
        INSERT INTO django_pgqueue_statsflush AS f (worker, sequence) VALUES (%(worker)s, %(sequence)s)
        ON CONFLICT (worker) DO UPDATE SET sequence = EXCLUDED.sequence, flushed_at = statement_timestamp()
        WHERE f.sequence < EXCLUDED.sequence
        RETURNING f.worker
    )
    INSERT INTO django_pgqueue_jobstats AS m (minute, queue, task, {", ".join(_COLUMNS)})
    SELECT date_trunc('minute', statement_timestamp()), n.queue, n.task, {
    ", ".join(f"n.{name}" for name in _COUNT_COLUMNS)
},
           {", ".join(f"n.{name}" for name in _DURATION_COLUMNS)}, {
    ", ".join(f"n.{name}::int[]" for name in _HISTOGRAM_COLUMNS)
}
    FROM unnest(%(queue)s::text[], %(task)s::text[], {
    ", ".join(f"%({name})s::bigint[]" for name in _COUNT_COLUMNS)
},
                {", ".join(f"%({name})s::float8[]" for name in _DURATION_COLUMNS)},
                {", ".join(f"%({name})s::text[]" for name in _HISTOGRAM_COLUMNS)}) AS n (queue, task, {
    ", ".join(_COLUMNS)
})
    WHERE EXISTS (SELECT FROM news) ORDER BY n.queue, n.task
    ON CONFLICT (minute, queue, task) DO UPDATE
    SET {", ".join(f"{name} = m.{name} + EXCLUDED.{name}" for name in (*_COUNT_COLUMNS, *_DURATION_COLUMNS))},
        {
    ", ".join(
        f"{name} = ARRAY(SELECT COALESCE(o, 0) + COALESCE(n, 0) FROM unnest(m.{name}, EXCLUDED.{name})"
        " WITH ORDINALITY AS z (o, n, i) ORDER BY i)"
        for name in _HISTOGRAM_COLUMNS
    )
}
"""


@dataclass(slots=True, kw_only=True)
class StatsFlusher:
    """Adds what a worker has counted since the last time: a few rows, whatever the number of jobs.

    What was sent without a reply is sent again, as it was and with the same number, so that it counts once. Whatever
    a worker has not sent when it is killed is missing.
    """

    stats: StatsCollector
    worker: str
    using: str
    _written: CountersByTask = field(default_factory=dict, init=False)
    _sent: CountersByTask | None = field(default=None, init=False)  # the reply is outstanding
    _sequence: int = field(default=0, init=False)
    _error_logged: bool = field(default=False, init=False)

    def run_once(self) -> int:
        """Write what is new; return whether there may be more, for this was something sent before.

        Raises in an outage, and for a lock of somebody else's (`db.errors.is_locked`).
        """
        is_resend = self._sent is not None
        if self._sent is None:
            self._sent = self.stats.copy_counters()
            self._sequence += 1
        deltas = {key: count.subtract(self._written.get(key)) for key, count in self._sent.items()}
        deltas = {key: count for key, count in deltas.items() if not count.is_empty}
        if deltas:
            try:
                with patience(self.using), connections[self.using].cursor() as cursor:
                    cursor.execute(FLUSH, self._build_params(deltas))
            except DatabaseError as error:
                if is_outage(error) or is_locked(error):
                    raise
                self._log_write_error(error)
        self._written, self._sent = self._sent, None
        return int(is_resend)

    def _build_params(self, deltas: CountersByTask) -> dict[str, Any]:
        return {
            "worker": self.worker,
            "sequence": self._sequence,
            "queue": [queue for queue, _ in deltas],
            "task": [task for _, task in deltas],
            **{name: [getattr(count, name) for count in deltas.values()] for name in TaskCounters.SCALARS},
            **{
                name: [f"{{{','.join(map(str, getattr(count, name)))}}}" for count in deltas.values()]
                for name in TaskCounters.HISTOGRAMS
            },
        }

    def _log_write_error(self, error: DatabaseError) -> None:
        """Say once that the table refuses the rows: by a trigger, say. They are for people only."""
        if not self._error_logged:
            self._error_logged = True
            logger.warning(
                "The worker's numbers cannot be written: %s",
                first_line(error),
                extra=about("stats_write_failed"),
            )


STATS_RETENTION = timedelta(hours=48)
PRUNE_BATCH_SIZE = 5_000
# Deletes what is older than `keep`, as far as nobody else is at it. Both tables are small.
PRUNE_STATS = """
    WITH flushes AS (DELETE FROM django_pgqueue_statsflush WHERE worker = ANY (ARRAY(
        SELECT worker FROM django_pgqueue_statsflush WHERE flushed_at < statement_timestamp() - %(keep)s::interval
        ORDER BY worker FOR UPDATE SKIP LOCKED)))
    DELETE FROM django_pgqueue_jobstats WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM django_pgqueue_jobstats WHERE minute < statement_timestamp() - %(keep)s::interval
        ORDER BY minute LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
"""


@dataclass(slots=True, kw_only=True)
class StatsPruner:
    """Deletes the numbers that are older than two days."""

    using: str

    def run_once(self) -> int:
        """Delete one batch of old rows and return the count. Rows that cannot be deleted may remain."""
        params: dict[str, Any] = {"keep": STATS_RETENTION, "limit": PRUNE_BATCH_SIZE}
        try:
            with patience(self.using), connections[self.using].cursor() as cursor:
                cursor.execute(PRUNE_STATS, params)
                return int(cursor.rowcount)
        except DatabaseError as error:
            if is_outage(error) or is_locked(error):
                raise
            return 0


def build_queue_totals_sql(buckets: int) -> str:
    """Return what tells what has been done since a time, by queue: the sums of its minutes, and its last claim.

    Primary key, from the first of these minutes on. The buckets of the histograms are summed one by one, which takes a
    tenth of the time of unnesting them.
    """
    histograms = (
        f"ARRAY[{', '.join(f'COALESCE(sum({name}[{i}]), 0)' for i in range(1, buckets + 1))}]::bigint[]"
        for name in _HISTOGRAM_COLUMNS
    )
    return f"""
        SELECT queue, {", ".join(f"sum({name})::bigint" for name in _COUNT_COLUMNS)},
               {", ".join(f"sum({name})" for name in _DURATION_COLUMNS)}, {", ".join(histograms)},
               max(minute) FILTER (WHERE claimed > 0)
        FROM django_pgqueue_jobstats
        WHERE minute > statement_timestamp() - %(over)s::interval GROUP BY queue
    """


_QUEUE_TOTALS = build_queue_totals_sql(BUCKET_COUNT)


@dataclass(frozen=True, slots=True, kw_only=True)
class RecentStats:
    """A queue's statistics for the most recent `period`. `JobStats` describes the counters.

    Half of its jobs waited, and half of its attempts ran, for at most `…_p50`, and 95 of 100 for `…_p95`.
    """

    period: timedelta
    claimed: int = 0
    reclaimed: int = 0
    done: int = 0
    failed: int = 0
    cancelled: int = 0
    retried: int = 0
    released: int = 0
    rejected: int = 0
    wait_p50: timedelta | None = None
    wait_p95: timedelta | None = None
    run_p50: timedelta | None = None
    run_p95: timedelta | None = None
    claimed_at: datetime | None = None  # the minute of the last claim

    @property
    def per_minute(self) -> float:
        """How many jobs were done a minute."""
        return self.done / (self.period.total_seconds() / 60)

    @property
    def failed_attempts(self) -> int:
        """How many attempts failed, for good or not."""
        return self.failed + self.retried

    @property
    def failure_rate(self) -> float | None:
        """Which share of the attempts that came to an end failed, from 0 to 1; None without any."""
        ended = self.done + self.failed_attempts
        return self.failed_attempts / ended if ended else None


def fetch_recent_stats(period: timedelta, *, using: str) -> dict[str, RecentStats]:
    """Return what was done within the last `over`, by queue."""
    with connections[using].cursor() as cursor:
        params: dict[str, Any] = {"over": period}
        cursor.execute(_QUEUE_TOTALS, params)
        stats_by_queue = {}
        for queue, *counters, _waited, _ran, wait_histogram, run_histogram, claimed_at in cursor.fetchall():
            claimed, reclaimed, done, failed, cancelled, retried, released, rejected = counters
            stats_by_queue[queue] = RecentStats(
                period=period,
                claimed=claimed,
                reclaimed=reclaimed,
                done=done,
                failed=failed,
                cancelled=cancelled,
                retried=retried,
                released=released,
                rejected=rejected,
                wait_p50=quantile(wait_histogram, 0.5),
                wait_p95=quantile(wait_histogram, 0.95),
                run_p50=quantile(run_histogram, 0.5),
                run_p95=quantile(run_histogram, 0.95),
                claimed_at=claimed_at,
            )
        return stats_by_queue


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeSeriesPoint:
    """What all queues did from `since` on, until the next step."""

    since: datetime
    claimed: int
    done: int
    failed: int
    retried: int
    rejected: int
    wait_seconds: float
    run_seconds: float


# What was done in each step of time, over all queues, from the oldest step on. As SUMS.
TIME_SERIES = """
    SELECT date_bin(%(step)s::interval, minute, 'epoch'::timestamptz) AS since, sum(claimed)::bigint, sum(done)::bigint,
           sum(failed)::bigint, sum(retried)::bigint, sum(rejected)::bigint, sum(wait_seconds), sum(run_seconds)
    FROM django_pgqueue_jobstats
    WHERE minute >= date_bin(%(step)s::interval, statement_timestamp() - %(over)s::interval, 'epoch'::timestamptz)
    GROUP BY since ORDER BY since
"""


def fetch_time_series(period: timedelta, *, step: timedelta, using: str) -> list[TimeSeriesPoint]:
    """Return what was done in each `step` of the last `over`, oldest first; steps in which nothing was are left out."""
    with connections[using].cursor() as cursor:
        params: dict[str, Any] = {"over": period, "step": step}
        cursor.execute(TIME_SERIES, params)
        names = TimeSeriesPoint.__dataclass_fields__
        return [TimeSeriesPoint(**dict(zip(names, row, strict=True))) for row in cursor.fetchall()]
