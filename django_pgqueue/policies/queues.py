"""Apply queue pauses and queue concurrency to claims, and select the queues that a worker polls.

No job is claimed or reclaimed from a paused queue, but its running jobs finish. A queue's concurrency applies
across all workers.
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from django.db import connections, transaction

from ..constants import ALL_QUEUES
from ..jobs.claim import READY_QUEUES, claim, claim_skipping_bad_rows, get_ready_queues
from ..jobs.lease import QUEUE_START, Lease, QueuePosition
from ..log import log_extra, logger


class Told(NamedTuple):
    """What queues are told, as of one look-up: the paused ones (`*`: every queue), and those with a concurrency.

    `ready` are the names of those with ready jobs, if they were looked for.
    """

    ready: frozenset[str] = frozenset()
    paused: frozenset[str] = frozenset()
    limited: frozenset[str] = frozenset()

    def open(self, names: Collection[str]) -> list[str]:
        """Return those of `names` that are not paused."""
        return [] if ALL_QUEUES in self.paused else [name for name in names if name not in self.paused]


class Taken(NamedTuple):
    """What a claim came back with, and whether there may be more: a queue's row was locked, by another claim mostly."""

    leases: list[Lease]
    is_contended: bool = False


# By the database's clock, so that a pause ends at its time for all workers at once.
IS_PAUSED = "q.paused_at IS NOT NULL AND (q.resume_at IS NULL OR q.resume_at > statement_timestamp())"

# Raw, as the ORM has no FULL JOIN: one look-up says which queues have ready jobs, and what each queue is told, also one
# without any, whose expired jobs may have to be left alone. Reads all of the small table, by no index. No lock.
READY_AND_TOLD = f"""
    SELECT COALESCE(ready.queue, q.name), ready.queue IS NOT NULL, COALESCE({IS_PAUSED}, false),
           q.concurrency IS NOT NULL
    FROM ({READY_QUEUES}) AS ready FULL JOIN django_pgqueue_queue AS q ON q.name = ready.queue
"""
# The same for a worker that has its queues by name, and need not look for ready jobs.
TOLD = f"SELECT q.name, false, {IS_PAUSED}, q.concurrency IS NOT NULL FROM django_pgqueue_queue AS q"


def look_up(*, ready: bool, using: str) -> Told:
    """Return what queues are told and, with `ready`, which have ready jobs; one statement, without a lock."""
    with connections[using].cursor() as cursor:
        cursor.execute(READY_AND_TOLD if ready else TOLD)
        rows = cursor.fetchall()
    return Told(*(frozenset(row[0] for row in rows if row[column]) for column in (1, 2, 3)))


def claim_as_told(
    queues: Sequence[str], told: Told, *, limit: int, free_slots: int, using: str, **options: Any
) -> Taken:
    """Claim up to `limit` ready jobs from unpaused queues, within each queue's concurrency limit.

    Jobs of a limited queue are claimed only for `free_slots`: a prefetched job would count against the limit
    while another worker could be running it. `options` are passed to `jobs.claim.claim()`.
    """
    limited = [name for name in queues if name in told.limited]
    unlimited = [name for name in queues if name not in told.limited]
    if not limited:
        return Taken(claim(queues=queues, limit=limit, free_slots=free_slots, using=using, **options))
    claimed: list[Lease] = []
    with transaction.atomic(using=using, savepoint=False):
        concurrency = lock(limited, using=using)
        for name in queues:
            if len(claimed) >= limit:
                break
            slots = max(free_slots - len(claimed), 0)
            if name in concurrency and (capacity := room(name, concurrency[name], using=using)) > 0:
                batch = claim(queues=[name], limit=min(capacity, slots), using=using, **options)
                if batch or (not free_slots and name in get_ready_queues(using=using)):
                    # Prefetching from other queues would keep the next free slot from this one.
                    limit = free_slots
                claimed += batch
            elif unlimited and name == unlimited[0]:  # One statement covers all unlimited queues.
                claimed += claim(
                    queues=unlimited, limit=limit - len(claimed), free_slots=slots, using=using, **options
                )
    return Taken(claimed, is_contended=len(concurrency) < len(limited))


def claim_in_parts_as_told(
    queues: Sequence[str], told: Told, *, limit: int, using: str, **options: Any
) -> list[Lease]:
    """Call `jobs.claim.claim_skipping_bad_rows()` for each queue, within its concurrency limit, for `limit` jobs in total."""

    def get_capacity(name: str) -> int:
        concurrency = lock([name], using=using)
        return room(name, concurrency[name], using=using) if concurrency else 0

    claimed: list[Lease] = []
    for name in queues:
        claimed += claim_skipping_bad_rows(
            queue=name,
            limit=limit - len(claimed),
            get_capacity=partial(get_capacity, name) if name in told.limited else None,
            using=using,
            **options,
        )
    return claimed


# Before a claim from queues with a concurrency: whoever has the row may claim. Waits for nobody; a queue whose row is
# locked is not returned. Primary key. The locks are held until the claim's commit, and no job's row needs one.
LOCK_LIMITED = """
    SELECT q.name, q.concurrency FROM django_pgqueue_queue AS q
    WHERE q.name = ANY (%(names)s::text[]) AND q.concurrency IS NOT NULL
    ORDER BY q.name FOR NO KEY UPDATE SKIP LOCKED
"""


def lock(names: Sequence[str], *, using: str) -> dict[str, int]:
    """Lock those of these queues that nobody else has locked; return their concurrencies. In a transaction."""
    with connections[using].cursor() as cursor:
        cursor.execute(LOCK_LIMITED, {"names": list(names)})
        return dict(cursor.fetchall())


# After the lock and in a statement of its own, which sees what the last holder has claimed; under READ COMMITTED.
# pgqueue_job_running, which no queue leads: a full queue is counted soon, one with room costs a walk through all that
# runs. An index for it would cost every claim and every end of plain jobs.
COUNT_RUNNING = """
    SELECT count(*) FROM (
        SELECT FROM django_pgqueue_job AS j WHERE j.state = 'running' AND j.queue = %(name)s LIMIT %(most)s
    ) AS counted
"""


def room(name: str, concurrency: int, *, using: str) -> int:
    """Return how many more jobs of a queue may run, whose row the caller has locked."""
    with connections[using].cursor() as cursor:
        cursor.execute(COUNT_RUNNING, {"name": name, "most": concurrency})
        return concurrency - int(cursor.fetchone()[0])


def full(names: Collection[str], *, using: str) -> set[str]:
    """Return those of these queues whose places are all taken; none from which somebody claims at this moment."""
    with transaction.atomic(using=using, savepoint=False):
        free = lock(sorted(names), using=using)
        return {name for name, most in free.items() if room(name, most, using=using) <= 0}


CACHE_SECONDS = 1.0


class Selection:
    """The worker's queues that are not paused, rotated from claim to claim, so that a full one cannot starve another.

    Without names given, they are those of all queues that have ready jobs. What queues are told is looked up with that,
    at most once a second while jobs are being found; without names given also before every idle poll. But the first
    claim after a hint asks the queues that had jobs last, without waiting for a look-up. Never two of them in turn, or
    hints could hide a queue.
    """

    def __init__(self, names: Sequence[str] | None, excluded: frozenset[str], *, using: str) -> None:
        self._names = None if names is None else [name for name in names if name not in excluded]
        self._excluded = excluded
        self._using = using
        self.told = Told()
        self._queues: list[str] = []
        self._turn = ""  # The queue that came first in the latest claim.
        self._repeat_turn = False
        self._known_until = 0.0
        self._last: list[str] = []
        self._hinted = False  # written by any thread, read by the loop, as the next
        self._is_retold = True
        self._went_ahead = False
        self._has_pause = False

    def hint(self, *, retold: bool = False) -> None:
        """Take note that there may be jobs where there were none or, with `retold`, that queues were told something."""
        self._is_retold = self._is_retold or retold
        self._hinted = True

    def queues(self) -> list[str]:
        """Return the queue names for the next claim, starting with the queue whose turn it is."""
        hinted, self._hinted = self._hinted, False
        repeat, self._repeat_turn = self._repeat_turn, False
        if self._is_old:
            if hinted and self._last and not (self._went_ahead or self._is_retold or repeat):
                self._went_ahead = True
                return self._last
            self._look_up()
        first = (bisect_left if repeat else bisect_right)(self._queues, self._turn)
        names = self._queues[first:] + self._queues[:first]
        if names:
            self._turn = names[0]
        return names

    def repeat_turn(self) -> None:
        """Start the next claim with the same queue as the latest one."""
        self._repeat_turn = True

    def scope(self) -> dict[str, Any]:
        """Return which queues are the worker's and not paused, as statements are given them: `queues`, `excluded`."""
        if self._is_old:
            self._look_up()
        names = None if self._names is None else list(self._names)
        paused = self.told.paused
        return {"queues": [] if ALL_QUEUES in paused else names, "excluded": sorted(self._excluded | paused)}

    def take_pause(self) -> bool:
        """Return whether a queue of the worker's was paused since the last call: jobs not begun shall be given back."""
        has_pause, self._has_pause = self._has_pause, False
        return has_pause

    def claimed(self, leases: Sequence[Lease], asked: int) -> None:
        """Record the result of a claim for `asked` jobs. After a partial batch, the queues are looked up again."""
        if self._names is not None:
            return
        if leases:
            self._last = list({lease.queue: None for lease in leases})
        if len(leases) < asked:
            self._known_until = 0.0

    @property
    def _is_old(self) -> bool:
        return self._is_retold or time.monotonic() >= self._known_until

    def _look_up(self) -> None:
        self._went_ahead = self._is_retold = False
        told = look_up(ready=self._names is None, using=self._using)
        self._note_paused(told.paused)
        self.told = told
        self._queues = sorted(told.open(told.ready - self._excluded if self._names is None else self._names))
        self._last = told.open(self._last)
        self._known_until = time.monotonic() + CACHE_SECONDS

    def _note_paused(self, paused: frozenset[str]) -> None:
        """Say which of the worker's queues are paused now, and which no more; at its start too."""
        before, now = self._own(self.told.paused), self._own(paused)
        if now - before:
            self._has_pause = True
            logger.info("Paused, jobs wait there: %s", _shown(now - before), extra=log_extra("queues_paused"))
        if before - now:
            logger.info("Paused no more: %s", _shown(before - now), extra=log_extra("queues_resumed"))

    def _own(self, names: frozenset[str]) -> frozenset[str]:
        return names - self._excluded if self._names is None else names & {*self._names, ALL_QUEUES}


def _shown(names: frozenset[str]) -> str:
    return ", ".join("every queue" if name == ALL_QUEUES else f"queue {name}" for name in sorted(names))


# The claim cursor is used while finding the first ready jobs takes the server longer than this.
SLOW_SCAN = timedelta(milliseconds=2)
# The cursor is dropped after this time or this many claims, to find the jobs that have appeared before it.
CURSOR_SECONDS = 1.0
CURSOR_CLAIMS = 50


class ClaimCursor:
    """Remembers where the latest claim stopped in each queue, so that the next one can skip dead index entries.

    Under an old snapshot, PostgreSQL cannot remove the entries of claimed jobs, and every scan from the start of
    the index reads them all. The cursor avoids that, but it also hides new jobs with a higher priority. It is
    therefore used only while such scans are slow, and dropped regularly. Used only by the loop thread.
    """

    def __init__(self, *, using: str) -> None:
        self._using = using
        self._positions: dict[str, QueuePosition] = {}
        self._expires_at = 0.0
        self._claims_left = 0
        self._is_scan_slow = False
        self._measure_at = 0.0

    def begin_claim(self) -> dict[str, QueuePosition]:
        """Return the `after` argument for the next claim. It is empty to scan from the start."""
        now = time.monotonic()
        if now >= self._expires_at or self._claims_left <= 0:
            self._positions = {}
            self._expires_at = now + CURSOR_SECONDS
            self._claims_left = CURSOR_CLAIMS
        self._claims_left -= 1
        if self._positions and now >= self._measure_at:
            self._measure_at = now + CURSOR_SECONDS
            # A cold cache or a busy server can slow down one scan, so confirm it before turning the cursor on.
            samples = 1 if self._is_scan_slow else 3
            self._is_scan_slow = all(self._measure_scan() > SLOW_SCAN for _ in range(samples))
        if not self._is_scan_slow:
            self._positions = {}
        return self._positions

    def advance(self, leases: Sequence[Lease], limit: int) -> None:
        """Move past the claimed jobs, or drop the cursor if the claim found fewer than `limit`."""
        if len(leases) < limit:
            self._expires_at = 0.0
            return
        for queue, last in {lease.queue: lease for lease in leases}.items():
            self._positions[queue] = last.position

    def rewind(self, jobs: Sequence[tuple[str, QueuePosition]]) -> None:
        """Move back to include jobs that have just become ready, each given as a queue and a position."""
        for queue, (priority, job_id) in jobs:
            if (priority, job_id) <= self._positions.get(queue, QUEUE_START):
                self._positions[queue] = (priority, job_id - 1)

    def _measure_scan(self) -> timedelta:
        # Timed on the server, to exclude the network and waits for the GIL. Reads pgqueue_job_ready without locks.
        sql = """
            SELECT clock_timestamp(),
                   (SELECT count(*) FROM unnest(%s::text[]) AS wanted (queue) CROSS JOIN LATERAL (
                        SELECT FROM django_pgqueue_job AS j WHERE j.state = 'ready' AND j.queue = wanted.queue
                        ORDER BY (-j.priority), j.id LIMIT 1) AS first_job),
                   clock_timestamp()
        """
        with connections[self._using].cursor() as cursor:
            cursor.execute(sql, [list(self._positions)])
            start, _count, end = cursor.fetchone()
        duration: timedelta = end - start
        return duration
