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


class QueueSettings(NamedTuple):
    """A snapshot of which queues are paused or have a concurrency limit.

    `paused` contains `*` if all queues are paused. `ready` optionally lists the queues that have jobs ready
    to run.
    """

    ready: frozenset[str] = frozenset()
    paused: frozenset[str] = frozenset()
    limited: frozenset[str] = frozenset()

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

# The queues with ready jobs, and the settings of all queues. A paused queue matters even without ready jobs,
# because its expired leases must not be reclaimed. Raw SQL, because the ORM has no FULL JOIN. Scans the small
# queue table without locks.
READY_QUEUES_AND_SETTINGS = f"""
    SELECT COALESCE(ready.queue, q.name), ready.queue IS NOT NULL, COALESCE({IS_PAUSED}, false),
           q.concurrency IS NOT NULL
    FROM ({READY_QUEUES}) AS ready FULL JOIN django_pgqueue_queue AS q ON q.name = ready.queue
"""
# The same columns for a worker with explicit queue names, which does not need to discover queues.
QUEUE_SETTINGS = (
    f"SELECT q.name, false, {IS_PAUSED}, q.concurrency IS NOT NULL FROM django_pgqueue_queue AS q"
)


def load_queue_settings(*, ready: bool, using: str) -> QueueSettings:
    """Load which queues are paused or have a concurrency limit.

    If `ready` is true, also find out which queues have jobs ready to run.
    """
    with connections[using].cursor() as cursor:
        cursor.execute(READY_QUEUES_AND_SETTINGS if ready else QUEUE_SETTINGS)
        rows = cursor.fetchall()
    return QueueSettings(*(frozenset(row[0] for row in rows if row[column]) for column in (1, 2, 3)))


def claim_within_limits(
    queues: Sequence[str],
    queue_settings: QueueSettings,
    *,
    limit: int,
    free_slots: int,
    using: str,
    **options: Any,
) -> ClaimResult:
    """Claim up to `limit` ready jobs from unpaused queues, within each queue's concurrency limit.

    `free_slots` is the number of jobs that the worker can start immediately. No more than that are claimed
    from a queue with a concurrency limit, because even a job that has not started counts against the limit.
    `options` are passed to `jobs.claim.claim()`.
    """
    limited = [name for name in queues if name in queue_settings.limited]
    unlimited = [name for name in queues if name not in queue_settings.limited]
    if not limited:
        return ClaimResult(claim(queues=queues, limit=limit, free_slots=free_slots, using=using, **options))
    claimed: list[Lease] = []
    with transaction.atomic(using=using, savepoint=False):
        concurrency = lock_limited_queues(limited, using=using)
        for name in queues:
            if len(claimed) >= limit:
                break
            slots = max(free_slots - len(claimed), 0)
            if (
                name in concurrency
                and (capacity := get_queue_capacity(name, concurrency[name], using=using)) > 0
            ):
                batch = claim(queues=[name], limit=min(capacity, slots), using=using, **options)
                if batch or (not free_slots and name in get_ready_queues(using=using)):
                    # Prefetching from other queues would keep the next free slot from this one.
                    limit = free_slots
                claimed += batch
            elif unlimited and name == unlimited[0]:  # One statement covers all unlimited queues.
                claimed += claim(
                    queues=unlimited, limit=limit - len(claimed), free_slots=slots, using=using, **options
                )
    return ClaimResult(claimed, is_contended=len(concurrency) < len(limited))


def claim_within_limits_skipping_bad_rows(
    queues: Sequence[str], queue_settings: QueueSettings, *, limit: int, using: str, **options: Any
) -> list[Lease]:
    """Claim up to `limit` jobs, skipping any job whose row causes a database error when updated.

    Each queue's concurrency limit is respected.
    """

    def get_capacity(name: str) -> int:
        concurrency = lock_limited_queues([name], using=using)
        return get_queue_capacity(name, concurrency[name], using=using) if concurrency else 0

    claimed: list[Lease] = []
    for name in queues:
        claimed += claim_skipping_bad_rows(
            queue=name,
            limit=limit - len(claimed),
            get_capacity=partial(get_capacity, name) if name in queue_settings.limited else None,
            using=using,
            **options,
        )
    return claimed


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
    with connections[using].cursor() as cursor:
        cursor.execute(LOCK_LIMITED_QUEUES, {"names": list(names)})
        return dict(cursor.fetchall())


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
    with connections[using].cursor() as cursor:
        cursor.execute(COUNT_RUNNING, {"name": name, "most": concurrency})
        return concurrency - int(cursor.fetchone()[0])


def get_queues_at_concurrency_limit(names: Collection[str], *, using: str) -> set[str]:
    """Return the given queues that are at their concurrency limit, omitting queues locked by a concurrent
    claim.
    """
    with transaction.atomic(using=using, savepoint=False):
        limits = lock_limited_queues(sorted(names), using=using)
        return {name for name, limit in limits.items() if get_queue_capacity(name, limit, using=using) <= 0}


CACHE_SECONDS = 1.0


class QueueSelector:
    """Chooses the queues that a worker claims jobs from, rotating their order so that each gets a turn.

    Paused queues are skipped. If the worker was not given queue names, all queues with ready jobs are used.

    The list is cached for up to one second. To start new jobs sooner, the first claim after a notification
    may use an older list, but never twice in a row.
    """

    def __init__(self, names: Sequence[str] | None, excluded: frozenset[str], *, using: str) -> None:
        self._names = None if names is None else [name for name in names if name not in excluded]
        self._excluded = excluded
        self._using = using
        self.queue_settings = QueueSettings()
        self._queues: list[str] = []
        self._turn = ""  # The queue that came first in the latest claim.
        self._repeat_turn = False
        self._cache_expires_at = 0.0
        self._last_claimed_queues: list[str] = []
        self._notified = False  # Any thread may set this flag and the next. The loop thread reads them.
        self._settings_changed = True
        self._skipped_refresh = False
        self._newly_paused = False

    def handle_notification(self, *, settings_changed: bool = False) -> None:
        """Record that a PostgreSQL notification has announced new jobs or changed queue settings.

        If `settings_changed` is true, the queue settings are reloaded before the next claim.
        """
        self._settings_changed = self._settings_changed or settings_changed
        self._notified = True

    def get_next_queues(self) -> list[str]:
        """Return the queue names for the next claim, rotating their order so that no queue is starved."""
        notified, self._notified = self._notified, False
        repeat, self._repeat_turn = self._repeat_turn, False
        if self._is_queue_cache_stale:
            if (
                notified
                and self._last_claimed_queues
                and not (self._skipped_refresh or self._settings_changed or repeat)
            ):
                self._skipped_refresh = True
                return self._last_claimed_queues
            self._refresh_queue_cache()
        first = (bisect_left if repeat else bisect_right)(self._queues, self._turn)
        names = self._queues[first:] + self._queues[:first]
        if names:
            self._turn = names[0]
        return names

    def skip_next_queue_rotation(self) -> None:
        """Make the next claim try the same queue first, instead of rotating to the following queue."""
        self._repeat_turn = True

    def get_queue_filter(self) -> dict[str, Any]:
        """Return the SQL parameters `queues` and `excluded`, which select the worker's unpaused queues."""
        if self._is_queue_cache_stale:
            self._refresh_queue_cache()
        names = None if self._names is None else list(self._names)
        paused = self.queue_settings.paused
        return {"queues": [] if ALL_QUEUES in paused else names, "excluded": sorted(self._excluded | paused)}

    def was_queue_paused_since_last_call(self) -> bool:
        """Return whether one of the worker's queues was paused since the previous call, and reset the flag.

        After a pause, the worker must release the jobs that it has claimed from that queue but not started.
        """
        newly_paused, self._newly_paused = self._newly_paused, False
        return newly_paused

    def record_claim(self, leases: Sequence[Lease], requested: int) -> None:
        """Remember which queues the latest claim took jobs from.

        If the claim found fewer jobs than `requested`, a queue may now be empty, so the cached list of queues
        with ready jobs is discarded. This does nothing for a worker with explicit queue names.
        """
        if self._names is not None:
            return
        if leases:
            self._last_claimed_queues = list({lease.queue: None for lease in leases})
        if len(leases) < requested:
            self._cache_expires_at = 0.0

    @property
    def _is_queue_cache_stale(self) -> bool:
        return self._settings_changed or time.monotonic() >= self._cache_expires_at

    def _refresh_queue_cache(self) -> None:
        self._skipped_refresh = self._settings_changed = False
        queue_settings = load_queue_settings(ready=self._names is None, using=self._using)
        self._record_pause_changes(queue_settings.paused)
        self.queue_settings = queue_settings
        self._queues = sorted(
            queue_settings.exclude_paused(
                queue_settings.ready - self._excluded if self._names is None else self._names
            )
        )
        self._last_claimed_queues = queue_settings.exclude_paused(self._last_claimed_queues)
        self._cache_expires_at = time.monotonic() + CACHE_SECONDS

    def _record_pause_changes(self, paused: frozenset[str]) -> None:
        """Log which of the worker's queues were paused or resumed, and flag any new pause."""
        before, now = (
            self._filter_to_worker_queues(self.queue_settings.paused),
            self._filter_to_worker_queues(paused),
        )
        if now - before:
            self._newly_paused = True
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


# The claim cursor is used while finding the first ready jobs takes the server longer than this.
SLOW_SCAN = timedelta(milliseconds=2)
# The cursor is dropped after this time or this many claims, to find the jobs that have appeared before it.
CURSOR_SECONDS = 1.0
CURSOR_CLAIMS = 50


class ClaimCursor:
    """Remembers where the latest claim stopped in each queue, so that the next claim can resume there.

    A long-running transaction keeps PostgreSQL from removing dead index entries, which makes searching from
    the start of a queue slow. Resuming is faster, but can miss new jobs with a higher priority. It is
    therefore used only while searches are slow, and the positions are reset regularly. Not thread-safe.
    """

    def __init__(self, *, using: str) -> None:
        self._using = using
        self._positions: dict[str, QueuePosition] = {}
        self._expires_at = 0.0
        self._claims_left = 0
        self._is_scan_slow = False
        self._measure_at = 0.0

    def get_start_positions(self) -> dict[str, QueuePosition]:
        """Return the position in each queue after which the next claim should search for jobs.

        An empty mapping means that the claim searches from the start. The saved positions are used only while
        searching from the start is slow, and are reset regularly so that no job is overlooked.
        """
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
            self._is_scan_slow = all(self._measure_index_scan_time() > SLOW_SCAN for _ in range(samples))
        if not self._is_scan_slow:
            self._positions = {}
        return self._positions

    def advance(self, leases: Sequence[Lease], limit: int) -> None:
        """Save the position of the last claimed job in each queue, so that the next claim starts there.

        If fewer than `limit` jobs were claimed, the next claim starts from the beginning instead.
        """
        if len(leases) < limit:
            self._expires_at = 0.0
            return
        for queue, last in {lease.queue: lease for lease in leases}.items():
            self._positions[queue] = last.position

    def rewind(self, jobs: Sequence[tuple[str, QueuePosition]]) -> None:
        """Move the next claim's starting positions back, so that it finds these newly ready jobs.

        Each job is given as a (queue name, position in the queue) pair.
        """
        for queue, (priority, job_id) in jobs:
            if (priority, job_id) <= self._positions.get(queue, QUEUE_START):
                self._positions[queue] = (priority, job_id - 1)

    def _measure_index_scan_time(self) -> timedelta:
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
