"""Decide how many jobs the worker loop takes, and obtain them through `jobs.claim`.

This covers ready jobs, expired leases, and the worker's own claims that committed but whose response was
lost. Everything here uses the loop's thread and connection.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from itertools import islice, takewhile
from operator import attrgetter
from typing import Any, NamedTuple

from django.db import DatabaseError, connections

from ..constants import MAX_GENERATION, PREFETCH, State
from ..db.connections import atomic_with_short_lock_timeout
from ..db.errors import (
    MAX_TRACKED_ROWS,
    RowErrorBackoff,
    is_lock_timeout,
    is_transaction_conflict,
    process_batch_isolating_errors,
)
from ..db.notify import notify_workers_of_backlog
from ..jobs.claim import (
    GRACE_AFTER_LOCK_SECONDS,
    MAX_PREFETCH_BYTES,
    SELECT_RECLAIMABLE,
    ExpiredLeaseCheckResult,
    ReclaimGracePeriod,
    check_for_expired_leases,
    find_orphaned_leases,
    reclaim,
)
from ..jobs.lease import Lease, LeaseKey, QueuePosition, build_lease_exclusion_params
from ..jobs.outcomes import AttemptOutcome
from ..log import log_extra, logger
from ..policies.queues import (
    QueueSelector,
    claim_within_limits,
    claim_within_limits_skipping_bad_rows,
    get_queues_at_concurrency_limit,
)
from .executor import UnimportableTaskTracker
from .leases import LeaseRegistry
from .options import WorkerSettings
from .polling import ClaimThrottle, LiveWorkerCounts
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


class JobClaimer:
    """Claims ready jobs for this worker.

    After a database error, it also finds claims that were committed although the worker got no response.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        registry: LeaseRegistry,
        unknown_tasks: UnimportableTaskTracker,
        fleet: LiveWorkerCounts,
    ) -> None:
        self._settings = settings
        self._registry = registry
        self._unknown_tasks = unknown_tasks
        self._selector = QueueSelector(settings.queues, settings.excluded, using=settings.using)
        self._throttle = ClaimThrottle(fleet, settings.interval.total_seconds())
        self.reclaimer = ExpiredLeaseReclaimer(settings, registry, self._selector)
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
        # A batch worker exits after an empty claim, so it must not skip any.
        if not self._throttle.try_start_claim() and not settings.batch:
            return []
        leases, self._is_contended = claim_within_limits(
            selector.get_next_queues(),
            selector.queue_settings,
            limit=size.limit,
            free_slots=size.free_slots,
            prefetch_bytes=MAX_PREFETCH_BYTES
            - sum([len(job.lease.payload) for job in self._registry.get_jobs()]),
            worker=settings.id,
            lease=settings.lease,
            after=selector.get_claim_start_positions(),
            skip_ids=self._row_errors.get_skipped_rows(),
            skip_tasks=self._unknown_tasks.get_skipped_tasks(),
            using=settings.using,
        )
        if leases:
            self._registry.stats.claims.add(time.monotonic() - started_at)
        is_drained = len(leases) < size.free_slots and not self._is_contended
        selector.record_claim(leases, size.limit, is_drained=is_drained)
        if self._throttle.finish_claim(claimed=len(leases), free_slots=size.free_slots):
            for queue in {lease.queue for lease in leases}:
                notify_workers_of_backlog(queue, using=settings.using)
        if self._is_contended:
            self._throttle.request_claim()
        # A prefetch comes up short if the queues are empty, or the next job is too large or requires a free slot. Keep
        # the next slot for that job's queue, or jobs prefetched from other queues would starve it.
        self._prefetch_suspended = not size.free_slots and len(leases) < size.limit
        if self._prefetch_suspended:
            selector.skip_next_queue_rotation()
        return leases

    def handle_new_jobs(self, queue: str, *, is_backlog: bool = False) -> None:
        """Handle a notification about ready jobs in `queue`, or in unknown queues if the name is empty.

        If `is_backlog` is true, the worker claims even if it has recently lost a race for that queue.
        """
        if not queue:
            self._selector.request_queue_lookup()
            self._throttle.request_claim()
        elif self._selector.queue_settings.exclude_paused([queue]):
            self._selector.record_ready_queue(queue)
            if is_backlog:
                self._throttle.request_claim()
            else:
                self._throttle.record_notification(queue)

    def request_claim(self, *, settings_changed: bool = False) -> None:
        """Claim in the loop's next iteration, even if the worker is pausing its claims. This is thread-safe.

        If `settings_changed` is true, first reload which queues are paused or have a concurrency limit.
        """
        if settings_changed:
            self._selector.request_queue_lookup()
        self._throttle.request_claim()

    def pop_deferred_claim_delay(self) -> float | None:
        """Return the seconds until the worker may make a claim that it has just skipped, or None."""
        return self._throttle.pop_deferred_claim_delay()

    def record_finished_attempts(self, outcomes: Sequence[AttemptOutcome]) -> None:
        """Prepare the claim that follows saving these outcomes."""
        limited = self.concurrency_limited_queues
        # Such outcomes can make a job claimable without a notification.
        if any(outcome.state != State.DONE or outcome.lease.queue in limited for outcome in outcomes):
            self._throttle.request_claim()

    def consume_queue_paused_flag(self) -> bool:
        """Return whether a queue was paused since the last call, and reset that flag.

        After a pause, the worker releases the jobs that it has claimed but not started.
        """
        return self._selector.was_queue_paused_since_last_call()

    @property
    def locked_queue_retry_delay(self) -> float | None:
        """The seconds until the worker should retry a claim that was blocked by a lock on a queue.

        The value is None if the last claim was not blocked.
        """
        return CONTENDED_RETRY_SECONDS if self._is_contended else None

    def record_unblocked_jobs(self, jobs: Sequence[tuple[str, QueuePosition]]) -> None:
        """Make sure that the next claim does not skip jobs that have just become ready.

        A claim normally searches only from where the previous claim ended, so this moves that starting point
        back. `jobs` contains (queue name, position in the queue) pairs.
        """
        self._selector.record_unblocked_jobs(jobs)
        self._throttle.request_claim()

    def claim_in_separate_transactions(self, free: int) -> list[Lease]:
        """Claim up to `free` jobs in small transactions, skipping any job whose row causes a database error."""
        settings, queues = self._settings, self._selector.get_next_queues()
        return claim_within_limits_skipping_bad_rows(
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
        """Add committed claims to the worker's statistics, and remember the time of the latest claim."""
        if leases:
            self._registry.stats.record_claims(leases)
            self._latest_claim = max(self._latest_claim, *(lease.claimed for lease in leases))

    def record_database_error(self) -> None:
        """Start the recovery that follows a database error.

        A claim may have committed without this worker receiving the response, so start checking for such
        claims. Also delay reclaiming expired jobs, because other workers may have been unable to renew their
        leases.
        """
        self._latest_claim_before_error = self._latest_claim
        self._error_at = self._check_orphans_at = time.monotonic()
        self._throttle.request_claim()
        self.reclaimer.record_outage()

    def find_orphaned_claims(self) -> list[AttemptOutcome]:
        """Find jobs that are claimed by this worker in the database but that the worker is not running.

        This happens if a claim's response is lost, or if a failover loses a job's saved outcome. For each
        such job, return an outcome that puts it back in the queue.
        """
        # A commit can arrive late, for example through a pooler. The check therefore repeats at growing
        # intervals for one lease duration after an error.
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
        note = "the database lost the job's saved outcome" if has_run else ""
        logger.warning(
            "Job %s (%s): released to run again, because the database lost the job's saved outcome, "
            "as can happen in a failover"
            if has_run
            else "Job %s (%s): released to the queue, because the database's reply to the claim was lost",
            lease.job_id,
            lease.task,
            extra=log_extra("claim_recovered", lease),
        )
        return AttemptOutcome.released(lease, started=has_run, note=note)

    def get_queue_filter_params(self) -> dict[str, Any]:
        """Return the SQL parameters that restrict a query to the queues that this worker can claim from.

        Queues that are paused or at their concurrency limit are left out.
        """
        params, limited = self._selector.get_queue_filter(), self._selector.queue_settings.limited
        if limited:
            params["excluded"] = sorted(
                {*params["excluded"], *get_queues_at_concurrency_limit(limited, using=self._settings.using)}
            )
        return params

    def has_due_jobs(self, skip_ids: Sequence[int]) -> bool:
        """Return whether this worker's queues contain a job that is due to run, ignoring `skip_ids`.

        Jobs that another transaction has locked count too.
        """
        if len(self._row_errors) >= MAX_TRACKED_ROWS:
            return False  # Too many rows have errors to distinguish them from locked jobs.
        # If this query finds a job, the caller claims again. That claim must not skip it because of the cursor.
        self._selector.request_queue_lookup()
        settings = self._settings
        params = {
            **self.get_queue_filter_params(),
            "skip_ids": [*skip_ids, *self._row_errors.get_skipped_rows()],
            "unknown": self._unknown_tasks.get_skipped_tasks(),
        }
        with connections[settings.using].cursor() as cursor:
            cursor.execute(HAS_DUE_JOBS_SQL, params)
            return bool(cursor.fetchone()[0])

    @property
    def concurrency_limited_queues(self) -> frozenset[str]:
        """The names of the queues that have a concurrency limit."""
        return self._selector.queue_settings.limited

    def requires_free_slot(self, lease: Lease) -> bool:
        """Return whether the job may be claimed only when the worker can start it immediately.

        This applies to a job's last attempt, to rate-limited jobs, and to jobs in a queue with a concurrency limit.
        """
        return lease.is_last_attempt or lease.has_rate_limit or lease.queue in self.concurrency_limited_queues

    def notify_workers_of_unused_capacity(
        self, outcomes: Sequence[AttemptOutcome], claimed: Sequence[Lease]
    ) -> None:
        """Wake other workers if this worker left room in a queue that has a concurrency limit.

        This happens when the worker finishes a job from such a queue and claims no new job from that queue.
        """
        limited = self._selector.queue_settings.limited
        if not limited:
            return
        freed_queues = {outcome.lease.queue for outcome in outcomes} & limited
        for queue in freed_queues - {lease.queue for lease in claimed}:
            notify_workers_of_backlog(queue, using=self._settings.using)


class JobWithExpiredLease(NamedTuple):
    """A job whose lease has expired and that is waiting to be claimed again."""

    key: LeaseKey
    needs_isolation: bool  # The job has lost two leases, including the expired one.
    is_last_attempt: bool  # Reclaiming the job starts its last attempt.


class ExpiredLeaseReclaimer:
    """Finds jobs whose lease has expired, and claims them for this worker ahead of ready jobs.

    A job whose lease has expired twice is suspected of crashing its workers. A worker runs only one such job
    at a time, so that a crash does not use up the attempts of the other suspects. Ready jobs may use
    the slots in the meantime.
    """

    def __init__(self, settings: WorkerSettings, registry: LeaseRegistry, selector: QueueSelector) -> None:
        self._settings = settings
        self._registry = registry
        self._selector = selector
        self._grace = ReclaimGracePeriod(SELECT_RECLAIMABLE, using=settings.using)
        self._row_errors: RowErrorBackoff[LeaseKey] = RowErrorBackoff(
            "Job %s, whose lease has expired, cannot be claimed again"
        )
        self._expired: list[JobWithExpiredLease] = []
        self._isolated_lease: LeaseKey | None = None
        self._scan_at = 0.0
        self._needs_rescan = False  # The latest scan or reclaim failed, so expired jobs may remain.

    def scan_for_expired_leases_if_due(self, on_exhausted_jobs: Callable[[], object] = lambda: None) -> None:
        """Query the database for jobs whose lease has expired, if it is time for the next scan.

        `on_exhausted_jobs` is called if any of them cannot run again, so that maintenance can finish them.
        Raise DatabaseError if a table is locked.
        """
        # A scan reads all running jobs, so it runs only every few seconds and its result is kept.
        if time.monotonic() < self._scan_at:
            return
        self._scan_at = time.monotonic() + self._settings.reclaim_interval_seconds * random.uniform(0.8, 1.0)
        self._expired, self._needs_rescan = [], True
        skipped = [*self._registry.keys(), *self._row_errors.get_skipped_rows()]
        expired = self._check_for_expired_leases(skipped)
        if expired.has_exhausted_jobs:
            on_exhausted_jobs()
        if expired.has_reclaimable_jobs:
            keys = self._grace.find_leases_past_grace_period(
                {**self._selector.get_queue_filter(), **build_lease_exclusion_params(skipped)}
            )
        else:
            keys = self._grace.record_expired_leases([])
        if (seconds := self._grace.seconds_until_next_scan) is not None:
            self._schedule_next_scan(seconds)
        if keys:
            self._expired = self._load_jobs_in_reclaim_order(keys)
        self._needs_rescan = False

    def reclaim(self, size: ClaimSize) -> list[Lease]:
        """Claim a batch of jobs whose lease has expired, and return their new leases.

        Raise DatabaseError if a table is locked.
        """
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
        leases = self._reclaim_jobs([job.key for job in jobs], limit)
        handled_ids = {lease.job_id for lease in leases}
        if len(leases) < min(limit, len(jobs)):
            # The others were renewed, reclaimed by another worker, or locked. The next scan shows which.
            handled_ids = {job.key[0] for job in jobs}
            self._schedule_next_scan(GRACE_AFTER_LOCK_SECONDS)
        self._expired = [job for job in self._expired if job.key[0] not in handled_ids]
        if leases and jobs[0].needs_isolation:
            self._isolated_lease = leases[0].key
        self._report_reclaimed_jobs(leases)
        return leases

    def record_outage(self) -> None:
        """Delay reclaiming jobs after a database outage, so that other workers can renew their leases."""
        if self._expired:
            self._expired, self._needs_rescan = [], True
            self._schedule_next_scan(0)
        self._grace.record_outage()

    @property
    def has_reclaimable_jobs(self) -> bool:
        """Whether a job with an expired lease can be reclaimed as soon as this worker has capacity."""
        return bool(self._get_next_reclaim_batch())

    @property
    def has_nothing_to_reclaim(self) -> bool:
        """Whether the last scan for expired leases succeeded and left no job that this worker can reclaim."""
        return (
            not self.has_reclaimable_jobs
            and not self._needs_rescan
            and self.seconds_until_grace_period_ends is None
        )

    @property
    def seconds_until_grace_period_ends(self) -> float | None:
        """The seconds until the next job with an expired lease may be reclaimed, or None if none is waiting.

        Reclaiming waits for a grace period, in which the job's worker can still renew the lease.
        """
        return self._grace.seconds_until_next_scan

    @property
    def seconds_until_next_scan(self) -> float:
        """The seconds until the next scan for expired leases is due, or 0 if it is due now."""
        return max(self._scan_at - time.monotonic(), 0.0)

    def _check_for_expired_leases(self, skipped: Sequence[LeaseKey]) -> ExpiredLeaseCheckResult:
        settings = self._settings
        try:
            # A worker with jobs must not wait for a table lock, because its loop also enforces their timeouts.
            with atomic_with_short_lock_timeout(settings.using, wait=len(self._registry) == 0):
                return check_for_expired_leases(
                    queues=settings.queues,
                    excluded_queues=settings.excluded,
                    held=skipped,
                    using=settings.using,
                )
        except DatabaseError as error:
            if is_lock_timeout(error):
                self._grace.record_outage()
            raise

    def _schedule_next_scan(self, seconds: float) -> None:
        self._scan_at = min(self._scan_at, time.monotonic() + seconds)

    def _get_next_reclaim_batch(self) -> list[JobWithExpiredLease]:
        """Return the next jobs with expired leases that can be reclaimed together in one query.

        Jobs on their last attempt and jobs suspected of crashing workers are batched separately from the
        rest.
        """
        jobs = self._expired
        if self._isolated_lease in self._registry:  # A job stays registered until its outcome is saved.
            jobs = [job for job in jobs if not job.needs_isolation]
        get_restrictions = attrgetter("needs_isolation", "is_last_attempt")
        batch = takewhile(lambda job: get_restrictions(job) == get_restrictions(jobs[0]), jobs)
        return list(islice(batch, MAX_RECLAIM_CANDIDATES))

    def _load_jobs_in_reclaim_order(self, keys: Sequence[LeaseKey]) -> list[JobWithExpiredLease]:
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
        with atomic_with_short_lock_timeout(using), connections[using].cursor() as cursor:
            cursor.execute(sql, [list(keys_by_id)])
            return [JobWithExpiredLease(keys_by_id[job_id], *flags) for job_id, *flags in cursor.fetchall()]

    def _reclaim_jobs(self, keys: Sequence[LeaseKey], limit: int) -> list[Lease]:
        settings = self._settings
        leases: list[Lease] = []

        def reclaim_subset_of_jobs(part: Sequence[LeaseKey]) -> None:
            with atomic_with_short_lock_timeout(settings.using):
                queue_filter = self._selector.get_queue_filter()
                batch = reclaim(
                    queues=queue_filter["queues"],
                    excluded_queues=queue_filter["excluded"],
                    worker=settings.id,
                    only_ids=[key[0] for key in part],
                    limit=limit - len(leases),
                    lease=settings.lease,
                    using=settings.using,
                )
            leases.extend(batch)

        try:
            process_batch_isolating_errors(reclaim_subset_of_jobs, keys, self._row_errors.record_error)
        except DatabaseError as error:
            self._expired, self._needs_rescan = [], True  # Ready jobs proceed until the next scan.
            if not (leases and (is_lock_timeout(error) or is_transaction_conflict(error))):
                raise  # After an outage, JobClaimer.find_orphaned_claims() finds the jobs that were already reclaimed.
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
    """Computes how many jobs the worker may claim next.

    The number depends on how many jobs can start now, how many may be claimed in advance (prefetched), and
    the `--max-tasks` option.
    """

    def __init__(self, pool: Pool, *, slots: int, prefetch: int, max_tasks: int | None) -> None:
        self._pool = pool
        self._slots = slots
        self._prefetch = PrefetchCountEstimator(slots, prefetch)
        self._max_tasks = max_tasks
        self.claimed = 0  # Excludes jobs that were released without starting. Also read by the main thread.
        self.may_gather = False  # True if no other job was waiting for the last saved outcomes.

    def get_claim_size(self, *, held: int) -> ClaimSize:
        """Return how many jobs the worker may claim next, and how many of them can start immediately.

        `held` is the number of jobs that the worker already has, including finished jobs whose outcome will
        not be saved together with this claim.
        """
        # A finished job occupies its slot until its outcome is saved. Otherwise a crash could fail both that
        # job and the next one.
        self._prefetch.record_job_durations(*self._pool.pop_job_duration_stats())
        free = self._pool.free_slots
        limit = min(self._prefetch.get_claim_limit(free), self._slots + self._prefetch.maximum - held)
        if self._max_tasks is not None:
            limit = min(limit, self._max_tasks - self.claimed)
        return ClaimSize(max(limit, 0), max(min(limit, free, self._slots - held), 0))

    def has_stalled_prefetched_jobs(self) -> bool:
        """Return whether a job that was claimed in advance has waited too long to start."""
        return self._pool.get_longest_wait_seconds() > MAX_PREFETCH_WAIT_SECONDS

    def reset_prefetch(self) -> None:
        """Temporarily stop claiming jobs in advance. Prefetching resumes gradually as jobs finish."""
        self._prefetch.reset()

    @property
    def has_reached_max_tasks(self) -> bool:
        """Whether the worker has claimed as many jobs as the `--max-tasks` option allows."""
        return self._max_tasks is not None and self.claimed >= self._max_tasks

    def wait_for_more_outcomes(self, stopping: threading.Event) -> None:
        """Wait briefly for more jobs to finish, so that one transaction can save all their outcomes.

        The worker waits only if it has already claimed enough jobs to stay busy in the meantime.
        """
        seconds = (
            self._prefetch.estimate_seconds_until_claim(self._pool.free_slots) if self.may_gather else 0.0
        )
        if seconds > MIN_GATHER_SECONDS:
            stopping.wait(min(seconds, MAX_GATHER_SECONDS))


class PrefetchCountEstimator:
    """Decides how many jobs to claim in advance (prefetch), based on how long recent jobs took.

    The worker prefetches many jobs when they are very short, and none when they are long. The number grows by
    at most one per finished job, so that a few short jobs do not cause many long ones to be claimed. It never
    exceeds `maximum`.
    """

    def __init__(self, slots: int, maximum: int = PREFETCH.default) -> None:
        self._slots = slots
        self.maximum = maximum
        self._mean: float | None = None
        self._ceiling = 0

    def record_job_durations(self, jobs: int, seconds: float) -> None:
        """Update the average job duration, given that `jobs` more jobs took `seconds` in total."""
        if not jobs:
            return
        mean = seconds / jobs
        weight = min(jobs / 20, 0.5)
        self._mean = mean if self._mean is None else self._mean + (mean - self._mean) * weight
        self._ceiling = min(self._ceiling + jobs, self.maximum)

    def reset(self) -> None:
        """Set the number of jobs to claim in advance to zero.

        The number starts to grow again after the worker has finished as many jobs as it can run concurrently.
        """
        self._ceiling = -self._slots

    def get_claim_limit(self, free: int) -> int:
        """Return how many jobs to claim now, including those claimed in advance (prefetched).

        `free` is the pool's spare capacity, in jobs. To avoid many small claims, return 0 while more than
        half of the prefetched jobs are still waiting to start.
        """
        size = self.prefetch_count
        return 0 if -free * 2 > size else free + size

    def estimate_seconds_until_claim(self, free: int) -> float:
        """Estimate the seconds until the worker needs to claim more jobs.

        `free` is the number of jobs that the pool can start now, and is negative if jobs are waiting to
        start.
        """
        return max(-free - self.prefetch_count / 2, 0) * (self._mean or 0.0) / self._slots

    @property
    def prefetch_count(self) -> int:
        """The number of jobs that the worker may claim in addition to those it can start immediately."""
        if self._mean is None or self._ceiling <= 0:
            return 0
        if self._mean * self._ceiling <= PREFETCH_SECONDS * self._slots:
            return self._ceiling
        return int(self._slots * PREFETCH_SECONDS / self._mean)
