"""Apply queue pauses and queue concurrency to claims, and select the queues that a worker polls.

No job is claimed or reclaimed from a paused queue, but its running jobs finish. A queue's concurrency applies
across all workers.
"""

import time
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import timedelta
from itertools import takewhile
from typing import Any, NamedTuple

from django.db import transaction

from ..constants import ALL_QUEUES, LEASE
from ..db.sql import fetch_all
from ..jobs.claim import READY_QUEUES, ClaimFilter, ClaimSize, claim, get_queues_with_ready_jobs
from ..jobs.lease import QUEUE_START, Lease, QueuePosition
from ..log import log_extra, logger


class QueueSettings(NamedTuple):
    """A snapshot of which queues are paused or have a concurrency limit.

    `paused` contains `*` if all queues are paused. `ready` optionally lists the queues that have jobs ready
    to run, and `lookup_seconds` is how long the server took to find them.
    """

    ready: frozenset[str] = frozenset()
    paused: frozenset[str] = frozenset()
    limited: frozenset[str] = frozenset()
    lookup_seconds: float = 0.0

    def exclude_paused(self, names: Collection[str]) -> list[str]:
        """Return the given queue names without the paused queues."""
        return [] if ALL_QUEUES in self.paused else [name for name in names if name not in self.paused]


class ClaimResult(NamedTuple):
    """The leases that a worker obtained when it tried to claim jobs.

    `is_contended` is true if a queue was skipped because another transaction had locked it.
    """

    leases: list[Lease]
    is_contended: bool = False


# Uses the database clock, so that a timed pause expires for all workers simultaneously.
IS_PAUSED = "q.paused_at IS NOT NULL AND (q.resume_at IS NULL OR q.resume_at > statement_timestamp())"

# The queues with ready jobs, the paused queues and the queues with a concurrency limit. A paused queue matters
# even without ready jobs, because its expired leases must not be reclaimed. Scans the small queue table without
# locks. The lookup is timed on the server, to exclude the network and waits for the GIL.
_QUEUE_SETTINGS = f"""
    SELECT clock_timestamp(), ARRAY({{ready_queues}}), clock_timestamp(),
           ARRAY(SELECT q.name FROM django_pgqueue_queue AS q WHERE {IS_PAUSED}),
           ARRAY(SELECT q.name FROM django_pgqueue_queue AS q WHERE q.concurrency IS NOT NULL)
"""
ALL_READY_QUEUES_AND_SETTINGS = _QUEUE_SETTINGS.format(ready_queues=READY_QUEUES)
# Probes pgqueue_job_ready once per name.
NAMED_READY_QUEUES_AND_SETTINGS = _QUEUE_SETTINGS.format(
    ready_queues="""
        SELECT wanted.queue FROM unnest(%(names)s::text[]) AS wanted (queue) CROSS JOIN LATERAL (
            SELECT FROM django_pgqueue_job AS j WHERE j.state = 'ready' AND j.queue = wanted.queue
            ORDER BY (-j.priority), j.id LIMIT 1) AS first_job
    """
)


def load_queue_settings(*, check_ready: Sequence[str] | None, using: str) -> QueueSettings:
    """Load which queues are paused or have a concurrency limit.

    Also find out which of the queues in `check_ready` have jobs ready to run. None means all queues.
    """
    if check_ready is None:
        rows = fetch_all(ALL_READY_QUEUES_AND_SETTINGS, None, using)
    else:
        rows = fetch_all(NAMED_READY_QUEUES_AND_SETTINGS, {"names": list(check_ready)}, using)
    ((start, ready, end, paused, limited),) = rows
    return QueueSettings(
        frozenset(ready), frozenset(paused), frozenset(limited), (end - start).total_seconds()
    )


def claim_within_limits(
    claim_filter: ClaimFilter,
    size: ClaimSize,
    queue_settings: QueueSettings,
    *,
    worker: str,
    lease: timedelta = LEASE.default,
    strict_order: bool = False,
    stop_at_locked_queue: bool = False,
    using: str,
) -> ClaimResult:
    """Claim ready jobs as `jobs.claim.claim()` does, but within each queue's concurrency limit.

    `claim_filter` must name its queues, none of which may be paused. No more than `size.free_slots` jobs are claimed
    from a queue with a concurrency limit, because even a job that has not started counts against the limit.

    While a slot is free, or with `strict_order`, a queue with a concurrency limit keeps its place between the other
    queues, at the cost of more statements. With `stop_at_locked_queue`, the claim ends at such a queue if another
    transaction has locked the queue while one of its jobs could start.
    """
    assert claim_filter.queues is not None, "The caller must choose the queues, to leave out the paused ones."
    queues, limit = claim_filter.queues, size.limit
    free_slots = limit if size.free_slots is None else size.free_slots
    limited = [name for name in queues if name in queue_settings.limited]
    unlimited = [name for name in queues if name not in queue_settings.limited]
    if not limited:
        return ClaimResult(
            claim(worker=worker, claim_filter=claim_filter, size=size, lease=lease, using=using)
        )
    claimed: list[Lease] = []

    def claim_more(names: list[str], *, limit: int, free_slots: int | None = None) -> list[Lease]:
        max_isolated = size.max_isolated
        if max_isolated is not None:
            max_isolated -= sum(bool(each.needs_isolation) for each in claimed)
        return claim(
            worker=worker,
            claim_filter=replace(claim_filter, queues=names),
            size=replace(size, limit=limit, free_slots=free_slots, max_isolated=max_isolated),
            lease=lease,
            using=using,
        )

    with transaction.atomic(using=using, savepoint=False):
        concurrency = lock_limited_queues(limited, using=using)
        for index, name in enumerate(queues):
            if len(claimed) >= limit:
                break
            slots = max(free_slots - len(claimed), 0)
            if (
                name in concurrency
                and (capacity := get_queue_capacity(name, concurrency[name], using=using)) > 0
            ):
                batch = claim_more([name], limit=min(capacity, slots))
                if batch or (not free_slots and name in get_queues_with_ready_jobs(using=using)):
                    # Prefetching from other queues would keep the next free slot from this one.
                    limit = free_slots
                claimed += batch
            elif unlimited and name == unlimited[0]:  # One statement covers several unlimited queues.
                keeps_order = strict_order or slots > 0
                names = list(takewhile(unlimited.__contains__, queues[index:])) if keeps_order else unlimited
                claimed += claim_more(names, limit=limit - len(claimed), free_slots=slots)
                unlimited = unlimited[len(names) :]
                if strict_order:  # The claim may have stopped at a job that cannot be prefetched.
                    limit = free_slots
            elif (
                stop_at_locked_queue
                and name in limited
                and name not in concurrency
                and can_start_job(name, using=using)
            ):
                break
    return ClaimResult(claimed, is_contended=len(concurrency) < len(limited))


# Whether a queue has a ready job and is below its concurrency limit. It takes no locks, so the answer is only a hint.
# Indexes: pgqueue_job_ready and pgqueue_job_running.
CAN_START_JOB = """
    SELECT (SELECT true FROM django_pgqueue_job AS j WHERE j.state = 'ready' AND j.queue = %(name)s
            ORDER BY (-j.priority), j.id LIMIT 1)
       AND (SELECT count(*) FROM django_pgqueue_job AS j WHERE j.state = 'running' AND j.queue = %(name)s)
           < (SELECT q.concurrency FROM django_pgqueue_queue AS q WHERE q.name = %(name)s)
"""


def can_start_job(name: str, *, using: str) -> bool:
    """Return whether a queue that has a concurrency limit could start a job now."""
    return bool(fetch_all(CAN_START_JOB, {"name": name}, using)[0][0])


# Serialize claims from queues that have a concurrency limit: only the holder of the queue's row lock may
# claim. Uses the primary key and skips locked rows. The locks last until the claim commits and do not block
# writes to jobs.
LOCK_LIMITED_QUEUES = """
    SELECT q.name, q.concurrency FROM django_pgqueue_queue AS q
    WHERE q.name = ANY (%(names)s::text[]) AND q.concurrency IS NOT NULL
    ORDER BY q.name FOR NO KEY UPDATE SKIP LOCKED
"""


def lock_limited_queues(names: Sequence[str], *, using: str) -> dict[str, int]:
    """Lock these queues in the caller's transaction and return their concurrency limits. Skip locked rows."""
    return dict(fetch_all(LOCK_LIMITED_QUEUES, {"names": list(names)}, using))


# Must be a separate statement after the lock, so that under READ COMMITTED it sees the previous holder's
# claims. pgqueue_job_running is not ordered by queue, so counting a queue that is not full scans all running
# jobs. A dedicated index would slow down every claim and completion.
COUNT_RUNNING = """
    SELECT count(*) FROM (
        SELECT FROM django_pgqueue_job AS j WHERE j.state = 'running' AND j.queue = %(name)s LIMIT %(most)s
    ) AS counted
"""


def get_queue_capacity(name: str, concurrency: int, *, using: str) -> int:
    """Return how many more jobs may run in a queue. The caller must hold the queue's row lock."""
    [(running,)] = fetch_all(COUNT_RUNNING, {"name": name, "most": concurrency}, using)
    return concurrency - int(running)


def get_queues_at_concurrency_limit(names: Collection[str], *, using: str) -> set[str]:
    """Return the given queues that are at their concurrency limit, except those locked by another claim."""
    with transaction.atomic(using=using, savepoint=False):
        limits = lock_limited_queues(sorted(names), using=using)
        return {name for name, limit in limits.items() if get_queue_capacity(name, limit, using=using) <= 0}


CACHE_SECONDS = 1.0


class QueueSelector:
    """Chooses the queues that a worker claims jobs from, rotating their order so that each gets a turn.

    A *lookup* is one query for the queues that have ready jobs, and for the paused and limited queues. Its
    result is cached for up to one second. To start new jobs sooner, a claim after a notification may skip the
    lookup, but never twice in a row. Only the worker's main loop uses this class, except for `request_queue_lookup()`.

    Args:
        names: The queues to serve, or None for all queues.
        excluded: The queues not to serve.
        using: The database alias.
        strict_order: Whether every claim searches all of `names` in the given order, without rotating them.
    """

    def __init__(
        self, names: Sequence[str] | None, excluded: frozenset[str], *, using: str, strict_order: bool = False
    ) -> None:
        self._names = None if names is None else [name for name in names if name not in excluded]
        self._strict_order = self._names if strict_order else None
        self._excluded = excluded
        self._using = using
        self._cursor = ClaimCursor()
        self.queue_settings = QueueSettings()
        self._candidates: set[str] = set()  # The queues that may have ready jobs.
        self._was_notified = False  # Whether a queue has received jobs since the last claim.
        self._turn = ""  # The queue that came first in the latest claim.
        self._repeat_turn = False
        self._lookup_at = 0.0
        self._settings_expire_at = 0.0
        self._is_lookup_requested = True
        self._skipped_lookup = False
        # Set when one of the worker's queues is paused. The loop clears it after releasing its unstarted jobs.
        self.has_new_pause = False

    def rotate_queues(self) -> list[str]:
        """Give the next queue the first turn, and return the queue names for a claim. Run a lookup if one is due."""
        was_notified, self._was_notified = self._was_notified, False
        repeat, self._repeat_turn = self._repeat_turn, False
        now = time.monotonic()
        if self._is_lookup_requested:
            self._look_up_ready_queues()
        elif now >= min(self._lookup_at, self._settings_expire_at):
            are_settings_recent = now < self._settings_expire_at + CACHE_SECONDS
            if was_notified and are_settings_recent and not (self._skipped_lookup or repeat):
                self._skipped_lookup = True
            elif now >= self._lookup_at:
                self._look_up_ready_queues()
            else:
                self._load_settings(check_ready=[])
        if self._strict_order:  # An earlier queue may have received a job since the last lookup.
            return self.queue_settings.exclude_paused(self._strict_order)
        queues = sorted(self.queue_settings.exclude_paused(self._candidates))
        first = (bisect_left if repeat else bisect_right)(queues, self._turn)
        queues = queues[first:] + queues[:first]
        if queues:
            self._turn = queues[0]
        return queues

    @property
    def is_cursor_active(self) -> bool:
        """Whether searching from the start of the queues is slow. See `ClaimCursor`."""
        return self._cursor.is_active

    def get_claim_start_positions(self) -> dict[str, QueuePosition]:
        """Return the position in each queue after which the next claim searches. See `ClaimCursor`."""
        positions = self._cursor.get_claim_start_positions()
        if self._strict_order:  # The cursor can skip jobs, which a later queue would then overtake.
            return {name: position for name, position in positions.items() if name == self._strict_order[-1]}
        return positions

    def record_claim(
        self, leases: Sequence[Lease], requested: int, *, is_drained: bool = False, took_turns: bool = False
    ) -> None:
        """Update the queues that may have ready jobs, after a claim for `requested` jobs.

        `is_drained` means that the claim searched all its queues and still left a slot free.
        """
        in_order = leases
        # A job that took a turn can be far behind jobs that are still ready.
        if took_turns and not is_drained:
            reordered = {lease.queue for lease in leases if lease.limit_key}
            in_order = [lease for lease in leases if lease.queue not in reordered]
        self._cursor.advance(in_order, is_drained=is_drained)
        if self._cursor.is_active:
            if is_drained:  # Until the next lookup, search only the queues where that is cheap.
                self._candidates = set(self._cursor.get_claim_start_positions())
        elif self._names is not None and (leases or self._strict_order):
            self._candidates = set(self._names)
        elif len(leases) < requested:  # Poll with lookups, which unlike claims need no transaction.
            self._candidates, self._lookup_at = set(), 0.0

    def record_ready_queue(self, name: str) -> None:
        """Include a queue in the next claim, because it has received jobs."""
        if name not in self._excluded and (self._names is None or name in self._names):
            self._was_notified = True
            self._candidates.add(name)

    def record_unblocked_jobs(self, jobs: Sequence[tuple[str, QueuePosition]]) -> None:
        """Make sure that the next claim finds these newly ready jobs, given as (queue name, position) pairs."""
        for name, _ in jobs:
            self.record_ready_queue(name)
        self._cursor.rewind(jobs)

    def request_queue_lookup(self) -> None:
        """Look up the queues and their settings before the next claim. Any thread may call this."""
        self._is_lookup_requested = True

    def skip_next_queue_rotation(self) -> None:
        """Make the next claim try the same queue first, instead of rotating to the following queue."""
        self._repeat_turn = True

    def refresh_queue_filter(self) -> dict[str, Any]:
        """Reload stale queue settings, and return the SQL parameters that select the worker's unpaused queues."""
        if self._is_lookup_requested or time.monotonic() >= self._settings_expire_at:
            self._load_settings(check_ready=[])
        names = None if self._names is None else list(self._names)
        paused = self.queue_settings.paused
        return {"queues": [] if ALL_QUEUES in paused else names, "excluded": sorted(self._excluded | paused)}

    def _look_up_ready_queues(self) -> None:
        self._is_lookup_requested = False
        self._load_settings(check_ready=self._names)
        self._candidates = set(self.queue_settings.ready - self._excluded)
        self._cursor.record_queue_lookup(self._candidates, self.queue_settings.lookup_seconds)
        seconds = self._cursor.queue_lookup_interval if self._cursor.is_active else CACHE_SECONDS
        self._lookup_at = time.monotonic() + seconds

    def _load_settings(self, *, check_ready: Sequence[str] | None) -> None:
        queue_settings = load_queue_settings(check_ready=check_ready, using=self._using)
        self._record_pause_changes(queue_settings.paused)
        self.queue_settings = queue_settings
        self._settings_expire_at = time.monotonic() + CACHE_SECONDS
        self._skipped_lookup = False

    def _record_pause_changes(self, paused: frozenset[str]) -> None:
        """Log which of the worker's queues were paused or resumed, and flag any new pause."""
        before, now = (
            self._filter_to_worker_queues(self.queue_settings.paused),
            self._filter_to_worker_queues(paused),
        )
        if now - before:
            self.has_new_pause = True
            logger.info(
                "Paused claiming jobs from %s",
                _format_queue_names(now - before),
                extra=log_extra("queues_paused"),
            )
        if before - now:
            logger.info(
                "Resumed claiming jobs from %s",
                _format_queue_names(before - now),
                extra=log_extra("queues_resumed"),
            )

    def _filter_to_worker_queues(self, names: frozenset[str]) -> frozenset[str]:
        return names - self._excluded if self._names is None else names & {*self._names, ALL_QUEUES}


def _format_queue_names(names: frozenset[str]) -> str:
    return ", ".join("every queue" if name == ALL_QUEUES else f"queue {name}" for name in sorted(names))


# The claim cursor is used while this many consecutive lookups have each taken the server longer than this time.
# One sample is not enough, because a cold cache or a busy server can slow down any query.
SLOW_LOOKUP_SAMPLES = 3
SLOW_LOOKUP_SECONDS = 0.002
# While lookups are slow, the interval between them is this multiple of their duration, up to the maximum.
LOOKUP_INTERVAL_FACTOR = 50
MAX_LOOKUP_INTERVAL_SECONDS = 10.0


class ClaimCursor:
    """Remembers where the latest claim stopped in each queue, so that the next claim can resume there.

    A long-running transaction keeps PostgreSQL from removing dead index entries, which makes searching from
    the start of a queue slow. Resuming is fast, but skips jobs with a higher priority or a lower ID, such as
    retries and jobs that were committed late. The cursor is therefore active only while lookups are slow.
    Lookups still search from the start, and find the skipped jobs.
    """

    def __init__(self) -> None:
        self._positions: dict[str, QueuePosition] = {}
        self._queues_to_rescan: set[str] = set()
        self._lookup_seconds = deque([0.0], maxlen=SLOW_LOOKUP_SAMPLES)

    @property
    def is_active(self) -> bool:
        """Whether searching from the start of the queues is slow."""
        return min(self._lookup_seconds) > SLOW_LOOKUP_SECONDS

    @property
    def queue_lookup_interval(self) -> float:
        """The seconds between lookups while the cursor is active, which is how long a skipped job can wait."""
        return min(min(self._lookup_seconds) * LOOKUP_INTERVAL_FACTOR, MAX_LOOKUP_INTERVAL_SECONDS)

    def record_queue_lookup(self, ready_queues: Collection[str], seconds: float) -> None:
        """Record how long a lookup took. The next claim searches `ready_queues` from the start."""
        self._lookup_seconds.append(seconds)
        self._queues_to_rescan = set(ready_queues)
        if seconds <= SLOW_LOOKUP_SECONDS:
            self._positions.clear()

    def get_claim_start_positions(self) -> dict[str, QueuePosition]:
        """Return the position after which the next claim searches, for each queue that can be resumed."""
        if not self.is_active:
            return {}
        return {
            name: position for name, position in self._positions.items() if name not in self._queues_to_rescan
        }

    def advance(self, leases: Sequence[Lease], *, is_drained: bool) -> None:
        """Save the position of the last claimed job in each queue, so that the next claim starts there."""
        if is_drained:  # Otherwise the claim may not have reached every queue.
            self._queues_to_rescan.clear()
        for name, last in {lease.queue: lease for lease in leases}.items():
            self._queues_to_rescan.discard(name)
            self._positions[name] = last.position

    def rewind(self, jobs: Sequence[tuple[str, QueuePosition]]) -> None:
        """Move the positions back to before these newly ready jobs, given as (queue name, position) pairs."""
        for name, (priority, job_id) in jobs:
            if (priority, job_id) <= self._positions.get(name, QUEUE_START):
                self._positions[name] = (priority, job_id - 1)
