"""Decide how many jobs the worker loop takes, and obtain them through `jobs.claim`.

This covers ready jobs, expired leases, and the worker's own claims that committed but whose response was
lost. Everything here uses the loop's thread and connection.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Sequence
from itertools import islice, takewhile
from operator import attrgetter
from typing import Any, NamedTuple

from django.db import DatabaseError, connections

from ..constants import MAX_GENERATION, PREFETCH, State
from ..db.connections import atomic_with_lock_timeout
from ..db.errors import MAX_TRACKED_ROWS, RowErrorBackoff, bisect_on_error, is_conflict, is_lock_timeout
from ..db.notify import notify_after_commit
from ..jobs.claim import (
    GRACE_AFTER_LOCK_SECONDS,
    SELECT_RECLAIMABLE,
    ReclaimGracePeriod,
    find_orphaned_leases,
    reclaim,
)
from ..jobs.lease import Lease, LeaseKey, QueuePosition, build_exclusion_params
from ..jobs.outcomes import AttemptOutcome
from ..log import log_extra, logger
from ..policies.queues import (
    ClaimCursor,
    QueueSelector,
    claim_in_parts_within_limits,
    claim_within_limits,
    get_full_queues,
)
from .executor import UnknownTasks
from .leases import LeaseRegistry
from .options import WorkerSettings
from .pools.base import Pool

# The minimum interval between checks for lost claims after a database error.
ORPHAN_CHECK_SECONDS = 0.5
# How soon to claim again when another transaction has locked a queue that has a concurrency limit.
CONTENDED_RETRY_SECONDS = 0.02
# The maximum number of job IDs that one reclaim statement chooses from.
MAX_RECLAIM_CANDIDATES = 1000

# The longest and shortest wait for more outcomes, so that one transaction can save them together.
MAX_GATHER_SECONDS = 0.01
MIN_GATHER_SECONDS = 0.001

# Prefetch enough jobs to keep every slot busy for this long, which is many times the duration of a claim.
PREFETCH_SECONDS = 0.05
# A prefetched job that has waited this long for a slot is released, so that another worker can run it.
MAX_PREFETCH_WAIT_SECONDS = 0.5


_DUE_JOBS_SQL = f"""
            SELECT FROM django_pgqueue_job AS j
            WHERE j.state = '{{state}}' AND j.run_after <= statement_timestamp() AND j.generation < {MAX_GENERATION}
              AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
              AND NOT j.queue = ANY (%(excluded)s::text[]) AND NOT j.id = ANY (%(skip_ids)s::bigint[])
              AND NOT j.task = ANY (%(unknown)s::text[])
"""
# This query takes no row locks, so it sees the jobs that a claim skips. It runs only after an empty claim, and
# has one branch per state so that each can use that state's partial index.
HAS_DUE_JOBS_SQL = (
    f"SELECT EXISTS ({_DUE_JOBS_SQL.format(state='ready')}) "
    f"OR EXISTS ({_DUE_JOBS_SQL.format(state='scheduled')})"
)


class Claimer:
    """Claims ready jobs for this worker, and finds claims that were lost in a database error."""

    def __init__(
        self, settings: WorkerSettings, registry: LeaseRegistry, unknown_tasks: UnknownTasks
    ) -> None:
        self._settings = settings
        self._registry = registry
        self._unknown_tasks = unknown_tasks
        self._selector = QueueSelector(settings.queues, settings.excluded, using=settings.using)
        self._cursor = ClaimCursor(using=settings.using)
        self.reclaimer = Reclaimer(settings, registry, self._selector)
        self._prefetch_suspended = False
        self._is_contended = False
        self._row_errors: RowErrorBackoff[int] = RowErrorBackoff("Job %s cannot be claimed")
        self._latest_claim = 0  # The highest `Lease.claimed` that this worker has received.
        # The same value at the latest database error, and the time of that error. See find_orphaned_claims().
        self._latest_claim_before_error = 0
        self._error_at: float | None = None
        self._check_orphans_at = 0.0

    def claim(self, size: ClaimSize) -> list[Lease]:
        """Claim up to `size.limit` ready jobs, in the caller's transaction."""
        if not size.limit or (self._prefetch_suspended and not size.free_slots):
            return []
        selector, settings, started_at = self._selector, self._settings, time.monotonic()
        leases, self._is_contended = claim_within_limits(
            selector.get_next_queues(),
            selector.queue_settings,
            limit=size.limit,
            free_slots=size.free_slots,
            worker=settings.id,
            lease=settings.lease,
            after=self._cursor.begin_claim(),
            skip_ids=self._row_errors.get_skipped_rows(),
            skip_tasks=self._unknown_tasks.get_skipped_tasks(),
            using=settings.using,
        )
        if leases:
            self._registry.stats.claims.add(time.monotonic() - started_at)
        selector.record_claim(leases, size.limit)
        self._cursor.advance(leases, size.limit)
        # A prefetch comes up short if the queues are empty or the next job requires a free slot. Keep the next
        # slot for that job's queue, or jobs prefetched from other queues would starve it.
        self._prefetch_suspended = not size.free_slots and len(leases) < size.limit
        if self._prefetch_suspended:
            selector.repeat_turn()
        return leases

    def notify(self, *, settings_changed: bool = False) -> None:
        """Record that there may be new jobs, or that queue settings have changed. Any thread may call this."""
        self._selector.handle_notification(settings_changed=settings_changed)

    def consume_queue_paused_flag(self) -> bool:
        """Return whether a queue was paused since the last call. The loop then releases its unstarted jobs."""
        return self._selector.consume_pause_flag()

    @property
    def retry_delay(self) -> float | None:
        """The seconds until the next claim if the last one found a limited queue locked, otherwise None."""
        return CONTENDED_RETRY_SECONDS if self._is_contended else None

    def record_unblocked_jobs(self, jobs: Sequence[tuple[str, QueuePosition]]) -> None:
        """Rewind the claim cursor to include newly ready jobs, given as (queue, position) pairs."""
        self._cursor.rewind(jobs)

    def claim_in_separate_transactions(self, free: int) -> list[Lease]:
        """Claim up to `free` jobs in separate transactions, to find and skip the rows that made `claim()` fail."""
        settings, queues = self._settings, self._selector.get_next_queues()
        return claim_in_parts_within_limits(
            queues,
            self._selector.queue_settings,
            worker=settings.id,
            limit=free,
            lease=settings.lease,
            row_errors=self._row_errors,
            skip_tasks=self._unknown_tasks.get_skipped_tasks(),
            using=settings.using,
        )

    def record_committed_claims(self, leases: Sequence[Lease]) -> None:
        """Record claims that are known to have committed."""
        if leases:
            self._registry.stats.record_claims(leases)
            self._latest_claim = max(self._latest_claim, *(lease.claimed for lease in leases))

    def record_database_error(self) -> None:
        """After a database error, start checking for orphans and give other workers time to renew their leases."""
        self._latest_claim_before_error = self._latest_claim
        self._error_at = self._check_orphans_at = time.monotonic()
        self.reclaimer.record_outage()

    def find_orphaned_claims(self) -> list[AttemptOutcome]:
        """Return outcomes that release jobs which the database assigns to this worker but the registry lacks.

        Usually the claim committed but its response was lost, so the job never started. A commit can also
        arrive late, for example through a pooler. The check therefore repeats at growing intervals for one
        lease duration after an error.

        If the worker did receive the claim, the job has run and the server has lost its committed outcome, as
        can happen in a failover.
        """
        now, since = time.monotonic(), self._error_at
        if since is None or now < self._check_orphans_at:
            return []
        self._check_orphans_at = now + max(ORPHAN_CHECK_SECONDS, (now - since) / 4)
        leases = find_orphaned_leases(
            worker=self._settings.id,
            known=frozenset(self._registry.keys()),
            lease=self._settings.lease,
            using=self._settings.using,
        )
        if now - since > self._settings.lease.total_seconds():
            self._error_at = None
        self._registry.stats.record_claims(leases)
        return [self._build_outcome_for_orphaned_claim(lease) for lease in leases]

    def _build_outcome_for_orphaned_claim(self, lease: Lease) -> AttemptOutcome:
        has_run = lease.claimed <= self._latest_claim_before_error
        reason = (
            "the database lost its committed outcome"
            if has_run
            else "its claim was committed but the response was lost"
        )
        logger.warning(
            "Job %s (%s): %s; released to run again" if has_run else "Job %s (%s): %s; released to the queue",
            *(lease.job_id, lease.task, reason),
            extra=log_extra("claim_recovered", lease),
        )
        return AttemptOutcome.released(lease, started=has_run, note=reason if has_run else "")

    def get_queue_params(self) -> dict[str, Any]:
        """Return the query parameters that select this worker's queues, excluding paused and full queues."""
        params, limited = self._selector.get_queue_filter(), self._selector.queue_settings.limited
        if limited:
            params["excluded"] = sorted(
                {*params["excluded"], *get_full_queues(limited, using=self._settings.using)}
            )
        return params

    def has_due_jobs(self, skip_ids: Sequence[int]) -> bool:
        """Return whether any job other than `skip_ids` is due, even if another transaction has locked it."""
        if len(self._row_errors) >= MAX_TRACKED_ROWS:
            return False  # Too many rows have errors to distinguish them from locked jobs.
        settings = self._settings
        params = {
            **self.get_queue_params(),
            "skip_ids": [*skip_ids, *self._row_errors.get_skipped_rows()],
            "unknown": self._unknown_tasks.get_skipped_tasks(),
        }
        with connections[settings.using].cursor() as cursor:
            cursor.execute(HAS_DUE_JOBS_SQL, params)
            return bool(cursor.fetchone()[0])

    @property
    def limited_queues(self) -> frozenset[str]:
        """The names of the queues that have a concurrency limit."""
        return self._selector.queue_settings.limited

    def requires_free_slot(self, lease: Lease) -> bool:
        """Return whether the job is of a kind that is never prefetched."""
        return lease.is_last_attempt or lease.queue in self.limited_queues

    def notify_unused_capacity(self, outcomes: Sequence[AttemptOutcome], claimed: Sequence[Lease]) -> None:
        """Notify other workers if this worker freed capacity in a limited queue and claimed no job from it."""
        limited = self._selector.queue_settings.limited
        if not limited:
            return
        freed_queues = {outcome.lease.queue for outcome in outcomes} & limited
        if freed_queues - {lease.queue for lease in claimed}:
            notify_after_commit(State.READY, using=self._settings.using)


class ExpiredJob(NamedTuple):
    """A job that waits to be reclaimed."""

    key: LeaseKey
    needs_isolation: bool  # The job has lost two leases, including the expired one.
    is_last_attempt: bool  # Reclaiming the job starts its last attempt.


class Reclaimer:
    """Finds jobs whose lease has expired, and reclaims them as the worker has capacity.

    A scan reads all running jobs, so it runs only every few seconds and its result is kept. The loop claims no
    ready jobs while `has_reclaimable_jobs` is true, so that a full queue cannot delay recovery.

    A job that has lost two leases may be what kills its workers, or may only have been running next to such a
    job. A worker holds one of these jobs at a time, so that only the crashing job uses up its attempts.
    """

    def __init__(self, settings: WorkerSettings, registry: LeaseRegistry, selector: QueueSelector) -> None:
        self._settings = settings
        self._registry = registry
        self._selector = selector
        self._grace = ReclaimGracePeriod(SELECT_RECLAIMABLE, using=settings.using)
        self._row_errors: RowErrorBackoff[LeaseKey] = RowErrorBackoff(
            "Job %s, whose lease has expired, cannot be claimed again"
        )
        self._expired: list[ExpiredJob] = []
        self._isolated_lease: LeaseKey | None = None
        self._scan_at = 0.0
        self._needs_rescan = False  # The latest scan or reclaim failed, so expired jobs may remain.

    def scan_for_expired_leases_if_due(self) -> None:
        """Refresh the list of expired jobs. Raises DatabaseError instead of waiting for a table lock."""
        if time.monotonic() < self._scan_at:
            return
        self._scan_at = time.monotonic() + self._settings.reclaim_interval_seconds * random.uniform(0.8, 1.0)
        self._expired, self._needs_rescan = [], True
        skipped = [*self._registry.keys(), *self._row_errors.get_skipped_rows()]
        keys = self._grace.find_leases_past_grace(
            {**self._selector.get_queue_filter(), **build_exclusion_params(skipped)}
        )
        if (seconds := self._grace.seconds_until_next_scan) is not None:
            self._schedule_scan_within(seconds)
        if keys:
            self._expired = self._classify_expired_jobs(keys)
        self._needs_rescan = False

    def reclaim(self, size: ClaimSize) -> list[Lease]:
        """Reclaim the next batch of expired jobs. Raises DatabaseError instead of waiting for a table lock."""
        jobs = self._get_next_reclaim_batch()
        if not jobs:
            return []
        limit = size.limit
        if jobs[0].needs_isolation:
            limit = min(size.free_slots, 1)
        elif jobs[0].is_last_attempt:
            limit = size.free_slots
        if not limit:
            return []
        leases = self._reclaim_rows([job.key for job in jobs], limit)
        handled_ids = {lease.job_id for lease in leases}
        if len(leases) < min(limit, len(jobs)):
            # The others were renewed, reclaimed by another worker, or locked. The next scan shows which.
            handled_ids = {job.key[0] for job in jobs}
            self._schedule_scan_within(GRACE_AFTER_LOCK_SECONDS)
        self._expired = [job for job in self._expired if job.key[0] not in handled_ids]
        if leases and jobs[0].needs_isolation:
            self._isolated_lease = leases[0].key
        self._report_reclaimed_jobs(leases)
        return leases

    def record_finished_attempts(self, outcomes: Sequence[AttemptOutcome]) -> None:
        """If the job that is suspected of crashing workers has finished, allow the next such job to be
        reclaimed.
        """
        if self._isolated_lease and any(outcome.lease.key == self._isolated_lease for outcome in outcomes):
            self._isolated_lease = None

    def record_outage(self) -> None:
        """Give the owners of expired leases more time, because they could not reach the database either."""
        if self._expired:
            self._expired, self._needs_rescan = [], True
            self._schedule_scan_within(0)
        self._grace.record_outage()

    @property
    def has_reclaimable_jobs(self) -> bool:
        """Whether an expired job is waiting only for this worker to have capacity."""
        return bool(self._get_next_reclaim_batch())

    @property
    def is_idle(self) -> bool:
        """Whether the latest scan left nothing to reclaim, now or after a grace period."""
        return not self._expired and not self._needs_rescan and self.seconds_until_grace_period_ends is None

    @property
    def seconds_until_grace_period_ends(self) -> float | None:
        """The seconds until the next grace period ends, or None if no expired job is in one."""
        return self._grace.seconds_until_next_scan

    def _schedule_scan_within(self, seconds: float) -> None:
        self._scan_at = min(self._scan_at, time.monotonic() + seconds)

    def _get_next_reclaim_batch(self) -> list[ExpiredJob]:
        """Return the next jobs that may be reclaimed now and that have the same restrictions."""
        jobs = self._expired
        if self._isolated_lease in self._registry:
            jobs = [job for job in jobs if not job.needs_isolation]
        get_restrictions = attrgetter("needs_isolation", "is_last_attempt")
        batch = takewhile(lambda job: get_restrictions(job) == get_restrictions(jobs[0]), jobs)
        return list(islice(batch, MAX_RECLAIM_CANDIDATES))

    def _classify_expired_jobs(self, keys: Sequence[LeaseKey]) -> list[ExpiredJob]:
        # Raw, so that the IDs are one parameter and the statement is prepared once. It uses the primary key of the
        # jobs and the foreign key index of the failures, and locks no rows.
        sql = """
            SELECT j.id,
                   j.attempts > 1 AND (SELECT count(*) > 0 FROM django_pgqueue_failure AS f
                                       WHERE f.job_id = j.id AND f.kind = 'lease_expired') AS needs_isolation,
                   j.attempts >= j.max_attempts - 1 AS is_last_attempt
            FROM django_pgqueue_job AS j WHERE j.id = ANY (%s::bigint[])
            ORDER BY j.priority DESC, needs_isolation, is_last_attempt DESC, j.id
        """
        keys_by_id = {key[0]: key for key in keys}
        using = self._settings.using
        with atomic_with_lock_timeout(using), connections[using].cursor() as cursor:
            cursor.execute(sql, [list(keys_by_id)])
            return [ExpiredJob(keys_by_id[job_id], *flags) for job_id, *flags in cursor.fetchall()]

    def _reclaim_rows(self, keys: Sequence[LeaseKey], limit: int) -> list[Lease]:
        settings = self._settings
        leases: list[Lease] = []

        def reclaim_subset_of_jobs(part: Sequence[LeaseKey]) -> None:
            with atomic_with_lock_timeout(settings.using):
                batch = reclaim(
                    **self._selector.get_queue_filter(),
                    worker=settings.id,
                    among=[key[0] for key in part],
                    limit=limit - len(leases),
                    lease=settings.lease,
                    using=settings.using,
                )
            leases.extend(batch)

        try:
            bisect_on_error(reclaim_subset_of_jobs, keys, self._row_errors.record_error)
        except DatabaseError as error:
            self._expired, self._needs_rescan = [], True  # Ready jobs proceed until the next scan.
            if not (leases and (is_lock_timeout(error) or is_conflict(error))):
                raise  # After an outage, Claimer.find_orphaned_claims() finds the jobs that were already reclaimed.
        return leases

    def _report_reclaimed_jobs(self, leases: Sequence[Lease]) -> None:
        self._registry.stats.record_reclaims(leases)
        for lease in leases:
            logger.warning(
                "Job %s (%s): reclaimed as generation %s; the lease of worker %s had expired",
                lease.job_id,
                lease.task,
                lease.generation,
                lease.worker_ids[-2] if len(lease.worker_ids) > 1 else "?",
                extra=log_extra("reclaimed", lease),
            )


class ClaimSize(NamedTuple):
    """The maximum number of jobs to claim, and how many of them can start immediately."""

    limit: int = 0
    free_slots: int = 0


class WorkerCapacity:
    """Computes the size of each claim from the free slots, the prefetch and --max-tasks, on the loop thread."""

    def __init__(self, pool: Pool, *, slots: int, prefetch: int, max_tasks: int | None) -> None:
        self._pool = pool
        self._slots = slots
        self._prefetch = PrefetchSizer(slots, prefetch)
        self._max_tasks = max_tasks
        self.claimed = 0  # Excludes jobs that were released without starting. Also read by the main thread.
        self.may_gather = False  # True if no other job was waiting for the last saved outcomes.

    def get_claim_size(self, *, held: int) -> ClaimSize:
        """Return the size of the next claim, if the worker will still hold `held` other leases when it commits.

        A slot is not free until its last job's outcome is saved. Otherwise a crash could fail both jobs.
        """
        self._prefetch.record_durations(*self._pool.take_duration_stats())
        free = self._pool.free_slots
        limit = min(self._prefetch.get_claim_limit(free), self._slots + self._prefetch.maximum - held)
        if self._max_tasks is not None:
            limit = min(limit, self._max_tasks - self.claimed)
        return ClaimSize(max(limit, 0), max(min(limit, free, self._slots - held), 0))

    def has_stalled_prefetched_jobs(self) -> bool:
        """Whether jobs have waited for a slot for too long."""
        return self._pool.longest_wait() > MAX_PREFETCH_WAIT_SECONDS

    def reset_prefetch(self) -> None:
        """Claim only for free slots, until the prefetch has grown again."""
        self._prefetch.reset()

    @property
    def has_reached_max_tasks(self) -> bool:
        """Whether --max-tasks jobs were claimed."""
        return self._max_tasks is not None and self.claimed >= self._max_tasks

    def wait_for_more_outcomes(self, stopping: threading.Event) -> None:
        """Wait briefly for more outcomes to save together, while prefetched jobs keep the slots busy."""
        seconds = (
            self._prefetch.estimate_seconds_until_claim(self._pool.free_slots) if self.may_gather else 0.0
        )
        if seconds > MIN_GATHER_SECONDS:
            stopping.wait(min(seconds, MAX_GATHER_SECONDS))


class PrefetchSizer:
    """Sizes the prefetch from the measured duration of jobs: many for very short jobs, none for long ones.

    The size grows by at most one per finished job, so that a few short jobs do not cause many long ones to be
    claimed. It never exceeds `maximum`.
    """

    def __init__(self, slots: int, maximum: int = PREFETCH.default) -> None:
        self._slots = slots
        self.maximum = maximum
        self._mean: float | None = None
        self._ceiling = 0

    def record_durations(self, jobs: int, seconds: float) -> None:
        """Record the number of jobs finished since the last call, and their total run time."""
        if not jobs:
            return
        mean = seconds / jobs
        weight = min(jobs / 20, 0.5)
        self._mean = mean if self._mean is None else self._mean + (mean - self._mean) * weight
        self._ceiling = min(self._ceiling + jobs, self.maximum)

    def reset(self) -> None:
        """Stop prefetching until one job per slot has finished, then grow from zero."""
        self._ceiling = -self._slots

    def get_claim_limit(self, free: int) -> int:
        """Return how many jobs to claim, given `Pool.free`.

        A small claim costs almost as much as a large one, so this is 0 until half of the prefetched jobs started.
        """
        size = self.size
        return 0 if -free * 2 > size else free + size

    def estimate_seconds_until_claim(self, free: int) -> float:
        """Return the estimated seconds until the next claim is needed, given `Pool.free`."""
        return max(-free - self.size / 2, 0) * (self._mean or 0.0) / self._slots

    @property
    def size(self) -> int:
        """The number of claimed jobs that may wait for a slot."""
        if self._mean is None or self._ceiling <= 0:
            return 0
        if self._mean * self._ceiling <= PREFETCH_SECONDS * self._slots:
            return self._ceiling
        return int(self._slots * PREFETCH_SECONDS / self._mean)
