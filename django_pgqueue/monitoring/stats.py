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
MOST_KEYS = 1_000
REST = ("", "")
# Attempts up to which jobs are counted apart by how many they had.
MOST_ATTEMPTS = 10
# The bounds for the share of a lease that was left when it was renewed.
SHARES = (0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9)
DONE = str(State.DONE)
ENDS: dict[str | None, str] = {State.DONE: "done", State.FAILED: "failed", State.CANCELLED: "cancelled"}

# The upper bounds of the buckets in seconds; one more has whatever took longer.
BOUNDS = (
    *(0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0),
    *(60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0, 10800.0, 86400.0),
)
BUCKETS = len(BOUNDS) + 1

FLUSH_SECONDS = 10.0


class Count:
    """The numbers of one task in one queue: the columns of `JobStats`, which says what they mean.

    And what only metrics need: how many jobs had `several` attempts when they ended for good (two, three …,
    MOST_ATTEMPTS or more), and `several_sum`, how many attempts these had in all.
    """

    NUMBERS = (
        *("claimed", "reclaimed", "done", "failed", "cancelled", "retried", "released", "rejected"),
        *("wait_seconds", "run_seconds"),
    )
    HISTOGRAMS = ("wait_histogram", "run_histogram")
    __slots__ = (*NUMBERS, *HISTOGRAMS, "several", "several_sum")

    def __init__(self) -> None:
        self.claimed = self.reclaimed = 0
        self.done = self.failed = self.cancelled = self.retried = self.released = self.rejected = 0
        self.wait_seconds = self.run_seconds = 0.0
        self.wait_histogram = [0] * BUCKETS
        self.run_histogram = [0] * BUCKETS
        self.several = [0] * (MOST_ATTEMPTS - 1)
        self.several_sum = 0

    def less(self, other: Count | None) -> Count:
        """Return what has come since `other`; None is the beginning."""
        rest = Count()
        other = other or Count()
        for name in (*self.NUMBERS, "several_sum"):
            setattr(rest, name, getattr(self, name) - getattr(other, name))
        for name in (*self.HISTOGRAMS, "several"):
            both = zip(getattr(self, name), getattr(other, name), strict=True)
            setattr(rest, name, [now - then for now, then in both])
        return rest

    def note_several(self, attempts: int) -> None:
        """Note that a job has ended for good after more than one attempt."""
        self.several[min(attempts, MOST_ATTEMPTS) - 2] += 1
        self.several_sum += attempts

    def note_end(self, ending: Ending, state: str | None) -> None:
        """Note what became of a job."""
        name = ENDS.get(state)
        if name is None:
            name = "released" if ending.gives_back else "retried"
        elif ending.lease.attempt > 1:
            self.note_several(ending.lease.attempt)
        setattr(self, name, getattr(self, name) + 1)

    @property
    def attempts(self) -> list[int]:
        """How many jobs had one attempt when they ended for good, two …, MOST_ATTEMPTS or more."""
        return [self.done + self.failed + self.cancelled - sum(self.several), *self.several]

    @property
    def attempts_sum(self) -> int:
        """How many attempts these had in all."""
        return self.attempts[0] + self.several_sum

    @property
    def is_empty(self) -> bool:
        """Whether nothing was counted."""
        return not any(getattr(self, name) for name in self.NUMBERS)


# By queue and task.
Counts = dict[tuple[str, str], Count]


class Counting:
    """Counts claims and the ends of attempts. Thread-safe; the loop, which counts nearly all, comes in batches.

    `claims` has how long the statements took that claimed jobs, in seconds, `renewals` which share of a lease was left
    when it was renewed: the one is written by the loop, the other by the heartbeat.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counts = {}
        self.claims = Histogram()
        self.renewals = Histogram(SHARES)

    def claimed(self, leases: Sequence[Lease]) -> None:
        """Count jobs that were claimed."""
        with self._lock:
            for lease in leases:
                count = self._counts.get((lease.queue, lease.task)) or self._of(lease)
                count.claimed += 1
                if (seconds := lease.waited) is not None:
                    if seconds > 0:
                        count.wait_seconds += seconds
                    count.wait_histogram[bisect_left(BOUNDS, seconds)] += 1

    def reclaimed(self, leases: Sequence[Lease]) -> None:
        """Count those of the claims that took over what somebody else had let expire."""
        with self._lock:
            for lease in leases:
                self._of(lease).reclaimed += 1

    def ended(self, replies: Iterable[Settled]) -> None:
        """Count attempts whose endings have their verdicts."""
        with self._lock:
            for ending, verdict, state, _finished_at in replies:
                lease = ending.lease
                count = self._counts.get((lease.queue, lease.task)) or self._of(lease)
                if state == DONE and lease.attempt == 1:  # nearly all: so without the questions below
                    count.done += 1
                elif verdict is None or verdict.is_rejection:
                    count.rejected += 1
                    continue
                else:
                    count.note_end(ending, state)
                    if not ending.has_begun:
                        continue
                seconds = ending.seconds
                count.run_seconds += seconds
                count.run_histogram[bisect_left(BOUNDS, seconds)] += 1

    def spent(self, jobs: Iterable[Spent]) -> None:
        """Count jobs that ended because their last lease had expired."""
        with self._lock:
            for job in jobs:
                count = self._of(job)
                if job.attempt > 1:
                    count.note_several(job.attempt)
                if job.state == State.CANCELLED:
                    count.cancelled += 1
                else:
                    count.failed += 1

    def refused(self, lease: Lease) -> None:
        """Count an attempt that has ended with a refused write of its own."""
        with self._lock:
            self._of(lease).rejected += 1

    def counts(self) -> Counts:
        """Return all that was counted since the start."""
        with self._lock:
            return {key: count.less(None) for key, count in self._counts.items()}

    def _of(self, job: Lease | Spent) -> Count:
        key = (job.queue, job.task)
        count = self._counts.get(key)
        if count is None:
            if len(self._counts) >= MOST_KEYS:
                key = REST
            count = self._counts.setdefault(key, Count())
        return count


def bucket(seconds: float) -> int:
    """Return the number of the bucket that a time belongs to, from 0."""
    return bisect_left(BOUNDS, seconds)


class Histogram:
    """Counts values in buckets of fixed upper bounds, and one for whatever is above the last. For one writer."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float] = BOUNDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def add(self, value: float) -> None:
        """Count one."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value


def quantile(counts: Sequence[int], share: float) -> timedelta | None:
    """Return the time within which `share` of them (0.5: half) were over; None if there were none.

    Within its bucket it is taken to lie evenly; beyond the last bound it is that bound.
    """
    total = sum(counts)
    if not total:
        return None
    wanted = share * total
    for number, (count, until) in enumerate(zip(counts, accumulate(counts), strict=True)):
        if until >= wanted and count:
            if number >= len(BOUNDS):
                break
            lower = BOUNDS[number - 1] if number else 0.0
            part = (wanted - (until - count)) / count
            return timedelta(seconds=lower + (BOUNDS[number] - lower) * part)
    return timedelta(seconds=BOUNDS[-1])


_NUMBERS = ("claimed", "reclaimed", "done", "failed", "cancelled", "retried", "released", "rejected")
_SECONDS = ("wait_seconds", "run_seconds")
_HISTOGRAMS = ("wait_histogram", "run_histogram")
_COLUMNS = (*_NUMBERS, *_SECONDS, *_HISTOGRAMS)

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
    ", ".join(f"n.{name}" for name in _NUMBERS)
},
           {", ".join(f"n.{name}" for name in _SECONDS)}, {
    ", ".join(f"n.{name}::int[]" for name in _HISTOGRAMS)
}
    FROM unnest(%(queue)s::text[], %(task)s::text[], {
    ", ".join(f"%({name})s::bigint[]" for name in _NUMBERS)
},
                {", ".join(f"%({name})s::float8[]" for name in _SECONDS)},
                {", ".join(f"%({name})s::text[]" for name in _HISTOGRAMS)}) AS n (queue, task, {
    ", ".join(_COLUMNS)
})
    WHERE EXISTS (SELECT FROM news) ORDER BY n.queue, n.task
    ON CONFLICT (minute, queue, task) DO UPDATE
    SET {", ".join(f"{name} = m.{name} + EXCLUDED.{name}" for name in (*_NUMBERS, *_SECONDS))},
        {
    ", ".join(
        f"{name} = ARRAY(SELECT COALESCE(o, 0) + COALESCE(n, 0) FROM unnest(m.{name}, EXCLUDED.{name})"
        " WITH ORDINALITY AS z (o, n, i) ORDER BY i)"
        for name in _HISTOGRAMS
    )
}
"""


@dataclass(slots=True, kw_only=True)
class FlushMinutes:
    """Adds what a worker has counted since the last time: a few rows, whatever the number of jobs.

    What was sent without a reply is sent again, as it was and with the same number, so that it counts once. Whatever
    a worker has not sent when it is killed is missing.
    """

    counting: Counting
    worker: str
    using: str
    _written: Counts = field(default_factory=dict, init=False)
    _sent: Counts | None = field(default=None, init=False)  # the reply is outstanding
    _sequence: int = field(default=0, init=False)
    _is_refused: bool = field(default=False, init=False)

    def run_once(self) -> int:
        """Write what is new; return whether there may be more, for this was something sent before.

        Raises in an outage, and for a lock of somebody else's (`db.errors.is_locked`).
        """
        is_old = self._sent is not None
        if self._sent is None:
            self._sent = self.counting.counts()
            self._sequence += 1
        news = {key: count.less(self._written.get(key)) for key, count in self._sent.items()}
        news = {key: count for key, count in news.items() if not count.is_empty}
        if news:
            try:
                with patience(self.using), connections[self.using].cursor() as cursor:
                    cursor.execute(FLUSH, self._given(news))
            except DatabaseError as error:
                if is_outage(error) or is_locked(error):
                    raise
                self._note_refused(error)
        self._written, self._sent = self._sent, None
        return int(is_old)

    def _given(self, news: Counts) -> dict[str, Any]:
        return {
            "worker": self.worker,
            "sequence": self._sequence,
            "queue": [queue for queue, _ in news],
            "task": [task for _, task in news],
            **{name: [getattr(count, name) for count in news.values()] for name in Count.NUMBERS},
            **{
                name: [f"{{{','.join(map(str, getattr(count, name)))}}}" for count in news.values()]
                for name in Count.HISTOGRAMS
            },
        }

    def _note_refused(self, error: DatabaseError) -> None:
        """Say once that the table refuses the rows: by a trigger, say. They are for people only."""
        if not self._is_refused:
            self._is_refused = True
            logger.warning(
                "The worker's numbers cannot be written: %s",
                first_line(error),
                extra=about("stats_write_failed"),
            )


STATS_RETENTION = timedelta(hours=48)
PRUNE_BATCH_SIZE = 5_000
# Deletes what is older than `keep`, as far as nobody else is at it. Both tables are small.
PRUNE_MINUTES = """
    WITH flushes AS (DELETE FROM django_pgqueue_statsflush WHERE worker = ANY (ARRAY(
        SELECT worker FROM django_pgqueue_statsflush WHERE flushed_at < statement_timestamp() - %(keep)s::interval
        ORDER BY worker FOR UPDATE SKIP LOCKED)))
    DELETE FROM django_pgqueue_jobstats WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM django_pgqueue_jobstats WHERE minute < statement_timestamp() - %(keep)s::interval
        ORDER BY minute LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
"""


@dataclass(slots=True, kw_only=True)
class PruneMinutes:
    """Deletes the numbers that are older than two days."""

    using: str

    def run_once(self) -> int:
        """Delete one batch of old rows and return the count. Rows that cannot be deleted may remain."""
        given: dict[str, Any] = {"keep": STATS_RETENTION, "limit": PRUNE_BATCH_SIZE}
        try:
            with patience(self.using), connections[self.using].cursor() as cursor:
                cursor.execute(PRUNE_MINUTES, given)
                return int(cursor.rowcount)
        except DatabaseError as error:
            if is_outage(error) or is_locked(error):
                raise
            return 0


def sums(buckets: int) -> str:
    """Return what tells what has been done since a time, by queue: the sums of its minutes, and its last claim.

    Primary key, from the first of these minutes on. The buckets of the histograms are summed one by one, which takes a
    tenth of the time of unnesting them.
    """
    histograms = (
        f"ARRAY[{', '.join(f'COALESCE(sum({name}[{i}]), 0)' for i in range(1, buckets + 1))}]::bigint[]"
        for name in _HISTOGRAMS
    )
    return f"""
        SELECT queue, {", ".join(f"sum({name})::bigint" for name in _NUMBERS)},
               {", ".join(f"sum({name})" for name in _SECONDS)}, {", ".join(histograms)},
               max(minute) FILTER (WHERE claimed > 0)
        FROM django_pgqueue_jobstats
        WHERE minute > statement_timestamp() - %(over)s::interval GROUP BY queue
    """


_SUMS = sums(BUCKETS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rates:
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


def rates(over: timedelta, *, using: str) -> dict[str, Rates]:
    """Return what was done within the last `over`, by queue."""
    with connections[using].cursor() as cursor:
        given: dict[str, Any] = {"over": over}
        cursor.execute(_SUMS, given)
        found = {}
        for queue, *numbers, _waited, _ran, wait_histogram, run_histogram, claimed_at in cursor.fetchall():
            claimed, reclaimed, done, failed, cancelled, retried, released, rejected = numbers
            found[queue] = Rates(
                period=over,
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
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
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
HISTORY = """
    SELECT date_bin(%(step)s::interval, minute, 'epoch'::timestamptz) AS since, sum(claimed)::bigint, sum(done)::bigint,
           sum(failed)::bigint, sum(retried)::bigint, sum(rejected)::bigint, sum(wait_seconds), sum(run_seconds)
    FROM django_pgqueue_jobstats
    WHERE minute >= date_bin(%(step)s::interval, statement_timestamp() - %(over)s::interval, 'epoch'::timestamptz)
    GROUP BY since ORDER BY since
"""


def history(over: timedelta, *, step: timedelta, using: str) -> list[Step]:
    """Return what was done in each `step` of the last `over`, oldest first; steps in which nothing was are left out."""
    with connections[using].cursor() as cursor:
        given: dict[str, Any] = {"over": over, "step": step}
        cursor.execute(HISTORY, given)
        names = Step.__dataclass_fields__
        return [Step(**dict(zip(names, row, strict=True))) for row in cursor.fetchall()]
