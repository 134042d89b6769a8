"""The main loop, which `Worker` runs to save outcomes, claim jobs and pass them to the pool.

The loop also enforces job timeouts, carries out a graceful shutdown, and decides when a `--batch` worker
exits. All state here belongs to the loop thread, unless a method says that other threads may call it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from django.db import DatabaseError, OperationalError

from ..constants import State
from ..db.errors import first_line_of_error, is_lock_timeout, is_transaction_conflict
from ..db.readiness import find_database_problem
from ..jobs.claim import GRACE_AFTER_LOCK_SECONDS
from ..jobs.lease import ClaimedJob, Lease, seconds_since_boot
from ..jobs.outcomes import AttemptOutcome
from ..jobs.reporting import needs_task_started_signal
from ..log import log_extra, logger
from ..maintenance.expire import ExhaustedJobFinalizer
from ..maintenance.promote import JobPromoter
from ..policies.limits import LimitUnblocker, get_rate_limit_keys
from ..policies.schedules import Scheduler
from ..policies.workflows import StuckWorkflowScanner
from .claimer import MAX_PREFETCH_WAIT_SECONDS, ClaimSize, JobClaimer, WorkerCapacity
from .dispatcher import Dispatcher, DispatchResult
from .executor import JobExecutor
from .leases import LeaseRegistry
from .listener import CancellationHandler, NotificationListener
from .options import WorkerSettings
from .polling import MIN_POLL_SECONDS, LiveWorkerCounts, PollBackoff
from .pools.base import Pool
from .reporter import JobOutcomeReporter
from .service import OutageTracker, ServiceThread

# Bounds on the wait between iterations.
MIN_WAIT_SECONDS = 0.001
MAX_POLL_SECONDS_WITH_TIMEOUTS = 0.25
MAX_POLL_SECONDS_WITH_LOCKED_ROWS = 0.25

# How late a scan for expired leases may be. An idle worker with the default poll interval then scans during a
# regular poll, and needs no extra iteration.
MAX_SCAN_DELAY_SECONDS = 1.0

# The minimum interval between checks for job timeouts. Each check visits every lease of the worker.
TIMEOUT_CHECK_SECONDS = 0.05

# After the shutdown timeout: how long a statement may take, and how long to keep trying to release locked jobs.
SHUTDOWN_STATEMENT_SECONDS = 5.0
SHUTDOWN_RELEASE_SECONDS = 1.0
STILL_RUNNING = "still running at the shutdown timeout"

# How long --batch waits for due jobs whose rows another transaction has locked.
LOCKED_JOBS_WAIT_SECONDS = 3.0


class WorkerLoop:
    """Repeatedly saves the outcomes of finished jobs and claims new jobs for the pool.

    The loop has its own thread and connection. It never runs on the main thread, where a signal handler could
    interrupt a commit.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        *,
        service: ServiceThread,
        registry: LeaseRegistry,
        pool: Pool,
        executor: JobExecutor,
        reporter: JobOutcomeReporter,
        fleet: LiveWorkerCounts,
        stopping: threading.Event,
        wake_maintenance: Callable[[State], object],
    ) -> None:
        self.service = service
        self._settings = settings
        self._registry = registry
        self._pool = pool
        self._executor = executor
        self._stopping = stopping
        self._wake_maintenance = wake_maintenance

        using = settings.using
        self._limits = LimitUnblocker(using=using)
        self._claimer = JobClaimer(settings, registry, executor.unknown_tasks, fleet)
        self._capacity = WorkerCapacity(
            pool, slots=settings.concurrency, prefetch=settings.prefetch, max_tasks=settings.max_tasks
        )
        self._dispatcher = Dispatcher(
            using=using, registry=registry, claimer=self._claimer, limits=self._limits, reporter=reporter
        )

        self._cancellations = CancellationHandler(using=using, registry=registry, pool=pool)
        self.listener = NotificationListener(
            settings,
            service,
            claimer=self._claimer,
            limits=self._limits,
            cancellations=self._cancellations,
            wake_maintenance=wake_maintenance,
        )
        self._poll = PollBackoff(settings.interval.total_seconds())
        self._outage = OutageTracker()

        self._graceful_shutdown = GracefulShutdown(
            settings.shutdown_timeout.total_seconds(), registry=registry, pool=pool
        )
        self._batch_exit = BatchModeExitCheck(
            using=using,
            registry=registry,
            claimer=self._claimer,
            limits=self._limits,
            on_table_lock=self._dispatcher.record_table_lock_timeout,
        )

        self._check_timeouts_at = 0.0
        self._has_jobs_with_timeout = False
        self._has_connected = False
        self._has_succeeded = False
        # Written by the loop thread and read by the worker's other threads.
        self.startup_error: str | None = None  # The reason why the worker cannot start.
        self.first_iteration_done = threading.Event()  # Set even if the iteration failed.

    def run(self) -> None:
        """Claim jobs and save their outcomes until the worker has stopped and finished shutting down."""
        with self.service.dedicated_connection_scope():
            while not self._has_finished_shutdown():
                self._enforce_job_timeouts()
                error = self.service.run_with_connection(self._run_iteration)
                self._update_outage_state(error)
                self.first_iteration_done.set()
                self._wait_for_work()

    def _run_iteration(self) -> None:
        """Run one iteration of the worker's main loop, which saves job outcomes and claims new jobs.

        A database error ends the iteration early.
        """
        if not self._check_database_ready():
            return
        self._handle_notifications()
        self._release_jobs()
        self._recover_lost_claims()
        self._scan_for_expired_leases()
        has_dispatched = self._save_outcomes_and_claim()
        has_reclaimed = self._reclaim_jobs_with_expired_leases()
        is_busy = has_dispatched or has_reclaimed
        self._schedule_next_iteration(is_busy=is_busy)
        self._stop_if_work_is_done(is_busy=is_busy)

    # Methods that other threads may call.

    def stop(self) -> None:
        """Stop claiming, and wait for running jobs until the shutdown timeout."""
        self._graceful_shutdown.start_timeout()
        self._stopping.set()
        self.service.wakeup.set()

    def stop_without_timeout(self) -> None:
        """Stop claiming, and wait for running jobs without a timeout."""
        self._graceful_shutdown.allow_jobs_to_finish_without_timeout()
        self._stopping.set()
        self.service.wakeup.set()

    @property
    def claimed_job_count(self) -> int:
        """The number of jobs that this worker has claimed, except those returned to the queue unstarted."""
        return self._capacity.claimed

    def disconnect_if_stuck(self) -> None:
        """Close the main loop's database connection if a statement has been running for too long.

        Statements are allowed less time once the shutdown timeout has passed.
        """
        self.service.disconnect_if_stuck(
            SHUTDOWN_STATEMENT_SECONDS if self._graceful_shutdown.has_timed_out else None
        )

    # The steps of run(), in order.

    def _has_finished_shutdown(self) -> bool:
        """Return whether the worker has finished shutting down, so that its main loop may exit.

        As a side effect, this can start the shutdown timeout if the worker is stopping.
        """
        if not self._stopping.is_set() or not self._graceful_shutdown.is_complete(
            during_outage=self._outage.is_active
        ):
            return False
        # Stay to unblock the jobs that were waiting for this worker's last jobs, if the database is available.
        return self._outage.is_active or not (
            self._dispatcher.has_pending_dependents or self._limits.should_delay_shutdown()
        )

    def _enforce_job_timeouts(self) -> None:
        """Stop jobs that have exceeded their timeout. This runs no query, so it also works during an outage."""
        now = time.monotonic()
        if now < self._check_timeouts_at and not self._graceful_shutdown.has_timed_out:
            return
        self._check_timeouts_at = now + TIMEOUT_CHECK_SECONDS
        self._has_jobs_with_timeout = False
        for job in self._registry.get_jobs():
            if job.has_timed_out:
                self._stop_timed_out_job(job)
            elif job.is_stuck_awaiting_commit_reply:
                # The job committed its own completion, but its thread is still waiting for the response.
                self._registry.submit_outcome(job, AttemptOutcome.done(job.lease))
                self._pool.terminate_job(job)
            if job.run.timeout is not None:
                self._has_jobs_with_timeout = True

    def _stop_timed_out_job(self, job: ClaimedJob) -> None:
        """Interrupt a job that has timed out, or terminate it if it has used up its time for cleaning up.

        The job keeps its lease while it cleans up.
        """
        timed_out_at = job.outcome_flags.timed_out_at
        elapsed = 0.0 if timed_out_at is None else time.monotonic() - timed_out_at
        if elapsed >= job.run.timeout_grace or self._graceful_shutdown.has_timed_out:
            self._registry.submit_outcome(job, self._executor.build_timeout_outcome(job))
            self._pool.terminate_job(job)
        elif timed_out_at is None:
            self._pool.interrupt_timed_out_job(job)

    def _update_outage_state(self, error: Exception | None) -> None:
        """Track whether the database is available, after an iteration of the worker's main loop.

        `error` is the iteration's database error, or None if the iteration succeeded.
        """
        if error is None:
            self._outage.record_success()
            self._has_succeeded = True
            if self.service.was_slow:
                # The same delay may have kept other workers from renewing their leases.
                self._claimer.reclaimer.record_outage()
                self._batch_exit.record_outage()
            return
        if self._settings.batch and not self._has_connected:
            self.startup_error = (
                f"Could not connect to database {self._settings.using!r}: {first_line_of_error(error)}"
            )
            self._stopping.set()
            return
        self._claimer.record_database_error()
        self._batch_exit.record_outage()
        self._poll.set_delay(self._outage.record_failure(error, self.service.last_attempt_seconds))

    def _wait_for_work(self) -> None:
        """Wait for a notification, a wake-up from another thread, or the next poll."""
        self._capacity.wait_for_more_outcomes(self._stopping)
        if self._has_finished_shutdown():
            return
        seconds = self._poll.seconds
        if not self._outage.is_active:
            # No jitter applies to these deadlines. For example, a late check of a rate limit lowers its rate.
            deadlines = (
                self._limits.seconds_until_next_check,
                self._claimer.pop_deferred_claim_delay(),
                self._claimer.reclaimer.seconds_until_next_scan + MAX_SCAN_DELAY_SECONDS,
            )
            seconds = min(
                seconds, *(max(delay, MIN_WAIT_SECONDS) for delay in deadlines if delay is not None)
            )
        if self.listener.wait(seconds) and not self.listener.has_unprocessed_notifications:
            self._poll.reset()  # Another thread woke the loop, and may soon have more work.

    # The steps of _run_iteration(), in order.

    def _check_database_ready(self) -> bool:
        """At startup, stop the worker and return False if it cannot use the queue's tables."""
        self._has_connected = True
        if not self._has_succeeded:
            self.startup_error = find_database_problem(self._settings.using)
            if self.startup_error:
                self._stopping.set()
                return False
        return True

    def _handle_notifications(self) -> None:
        if self.listener.process_notifications():
            self._poll.reset()
        self._cancellations.process_cancellations()

    def _release_jobs(self) -> None:
        """Return claimed jobs to the queue if this worker should no longer run them.

        This happens at shutdown, after a queue is paused, and when jobs have waited too long to start.
        """
        if self._stopping.is_set():
            self._graceful_shutdown.release_unstarted_jobs()
            if self._graceful_shutdown.has_timed_out:
                self._enforce_job_timeouts()  # A job that has exceeded its own timeout fails instead.
                self._graceful_shutdown.release_running_jobs()
        elif self._claimer.consume_queue_paused_flag() or self._capacity.has_stalled_prefetched_jobs():
            self._capacity.reset_prefetch()
            self._graceful_shutdown.release_unstarted_jobs()

    def _recover_lost_claims(self) -> None:
        """Release jobs that the database assigns to this worker but that the worker is not tracking.

        This happens, for example, when a claim commits but the connection fails before the response arrives.
        """
        sent_at = seconds_since_boot()
        for outcome in self._claimer.find_orphaned_claims():
            (job,) = self._register_leases([outcome.lease], sent_at)
            self._registry.submit_outcome(job, outcome)

    def _scan_for_expired_leases(self) -> None:
        if self._stopping.is_set():
            return
        was_recovering = self._claimer.reclaimer.has_reclaimable_jobs
        with self._suppress_lock_errors():
            # Maintenance finishes the running jobs whose lease has expired and that cannot run again.
            self._claimer.reclaimer.scan_for_expired_leases_if_due(
                on_exhausted_jobs=partial(self._wake_maintenance, State.RUNNING)
            )
        if self._claimer.reclaimer.has_reclaimable_jobs and not was_recovering:
            # One of the first jobs may have caused the crash. If it crashes again, few others should lose a lease.
            self._capacity.reset_prefetch()

    def _save_outcomes_and_claim(self) -> bool:
        """Save the outcomes of finished jobs, claim new jobs in the same transaction, and start them.

        Return whether any outcome was saved or any job was claimed.
        """
        self._dispatcher.requeue_unsaved_outcomes(is_stopping=self._stopping.is_set())
        sent_at = seconds_since_boot()
        outcomes = self._registry.pop_pending_outcomes()
        self._claimer.record_finished_attempts(outcomes)
        try:
            if self._claimer.reclaimer.has_reclaimable_jobs:
                size = ClaimSize()  # Keep the capacity for the expired jobs.
            else:
                size = self._get_claim_size(finished=len(outcomes))
            result = self._dispatcher.save_outcomes_and_claim_jobs(outcomes, size)
        except BaseException:
            self._registry.requeue_outcomes(outcomes)
            raise
        self._report_outcomes_and_start_jobs(outcomes, result, sent_at)
        return bool(result.leases or result.accepted)

    def _report_outcomes_and_start_jobs(
        self, outcomes: list[AttemptOutcome], result: DispatchResult, sent_at: float
    ) -> None:
        # Waiting to save more outcomes per transaction would delay retries, and jobs that wait for a limit
        # or a dependency. Allow it only if the last batch was plain: all succeeded, with no such waiters.
        self._capacity.may_gather = result.is_plain
        if any(outcome.delay is not None for outcome in outcomes):
            self._wake_maintenance(State.SCHEDULED)  # A retry may be due before the next check for due jobs.
        # Report before starting new jobs, so that signal receivers do not have to wait for those jobs.
        self._capacity.claimed -= self._dispatcher.handle_accepted_outcomes(outcomes, result.accepted)
        self._start_jobs(result.leases, sent_at)
        self._claimer.notify_workers_of_unused_capacity(outcomes, result.leases)
        self._capacity.claimed -= self._dispatcher.handle_unaccepted_outcomes(
            outcomes, result.accepted, is_stopping=self._stopping.is_set()
        )
        self._dispatcher.cancel_dependents()

    def _reclaim_jobs_with_expired_leases(self) -> bool:
        """Claim and start jobs whose lease has expired, and return whether there were any.

        This uses its own transaction, so that a lock on the Failure table cannot delay ordinary claims.
        """
        if not self._claimer.reclaimer.has_reclaimable_jobs:
            return False
        sent_at = seconds_since_boot()
        leases: list[Lease] = []
        with self._suppress_lock_errors():
            leases = self._claimer.reclaimer.reclaim(self._get_claim_size())
        self._start_jobs([lease for lease in leases if not lease.has_rate_limit], sent_at)
        # Releasing a rate-limited job blocks it until its limit allows another start.
        rate_limited_leases = [lease for lease in leases if lease.has_rate_limit]
        self._claimer.record_committed_claims(rate_limited_leases)
        for job in self._register_leases(rate_limited_leases, sent_at):
            self._registry.submit_outcome(job, AttemptOutcome.released(job.lease))
        if not self._claimer.reclaimer.has_reclaimable_jobs:
            self.service.wakeup.set()  # Ready jobs can be claimed again.
        return bool(leases)

    def _schedule_next_iteration(self, *, is_busy: bool) -> None:
        if self._dispatcher.has_pending_dependents:
            self.service.wakeup.set()  # No other worker may know that a dependent can be unblocked.
        if is_busy:
            self._batch_exit.restart_wait_for_locked_jobs()
            self._poll.reset()
        else:
            self._poll.increase(
                MAX_POLL_SECONDS_WITH_TIMEOUTS if self._has_jobs_with_timeout else None,
                MAX_PREFETCH_WAIT_SECONDS / 2 if self._pool.free_slots < 0 else None,
                MAX_POLL_SECONDS_WITH_LOCKED_ROWS if self._registry.has_pending_outcomes else None,
                self._graceful_shutdown.get_seconds_until_timeout(MIN_POLL_SECONDS),
                self._cancellations.retry_delay,
                self._claimer.locked_queue_retry_delay,
                None if self._stopping.is_set() else self._claimer.reclaimer.seconds_until_grace_period_ends,
            )

    def _stop_if_work_is_done(self, *, is_busy: bool) -> None:
        """Stop the worker once it has run `--max-tasks` jobs or, with `--batch`, once no jobs are left."""
        if self._settings.batch and not is_busy and self._may_exit_in_batch_mode():
            self._stopping.set()
        # Wait for the last jobs first, because stopping would limit them to the shutdown timeout.
        if self._capacity.has_reached_max_tasks and self._count_jobs_in_progress() <= 0:
            self._stopping.set()

    def _may_exit_in_batch_mode(self) -> bool:
        if (
            self._count_jobs_in_progress() > 0
            or self._registry.has_pending_outcomes
            or not self._get_claim_size().limit
        ):
            return False
        return not self._dispatcher.has_pending_dependents and self._batch_exit.may_exit()

    # Helpers that several steps use.

    def _count_jobs_in_progress(self) -> int:
        """Return how many jobs this worker has claimed and is still processing.

        Finished jobs whose outcome caused a database error and is waiting for a retry are not counted.
        """
        return len(self._registry) - self._dispatcher.unsaved_outcome_count

    def _get_claim_size(self, *, finished: int = 0) -> ClaimSize:
        """Return how many jobs the worker may claim next, given that `finished` of its jobs have just ended."""
        if self._stopping.is_set():
            return ClaimSize()
        return self._capacity.get_claim_size(held=self._count_jobs_in_progress() - finished)

    def _start_jobs(self, leases: Sequence[Lease], sent_at: float) -> None:
        if not leases:
            return
        if any(map(self._claimer.requires_free_slot, leases)):
            # Jobs that were claimed for a free slot start first. They usually come in runs, during which a large
            # prefetch would lock many rows only to leave them unclaimed.
            leases = sorted(leases, key=self._claimer.requires_free_slot, reverse=True)
            self._capacity.reset_prefetch()
            self._limits.request_unblock_check(get_rate_limit_keys(leases))
        self._claimer.record_committed_claims(leases)
        self._executor.should_report_start = needs_task_started_signal()
        self._pool.submit(self._register_leases(leases, sent_at))

    def _register_leases(self, leases: Sequence[Lease], sent_at: float) -> list[ClaimedJob]:
        """Start tracking newly claimed jobs, so that the heartbeat renews their leases, and return the jobs.

        `sent_at` is the reading of the `seconds_since_boot()` clock just before the claim query was sent.
        """
        self._capacity.claimed += len(leases)
        using = self._settings.using
        return self._registry.add(
            [ClaimedJob(lease, sent_at=sent_at, stopping=self._stopping, using=using) for lease in leases]
        )

    @contextmanager
    def _suppress_lock_errors(self) -> Iterator[None]:
        """Ignore a lock timeout or transaction conflict in the block. The worker retries the work later."""
        try:
            yield
        except DatabaseError as error:
            if is_lock_timeout(error):
                self._dispatcher.record_table_lock_timeout(error)
            elif not is_transaction_conflict(error):
                raise


class GracefulShutdown:
    """Shuts a worker down by waiting for its running jobs, and requeuing those that do not finish in time."""

    def __init__(self, shutdown_timeout: float, *, registry: LeaseRegistry, pool: Pool) -> None:
        self._shutdown_timeout = shutdown_timeout
        self._registry = registry
        self._pool = pool
        self._timeout_at: float | None = None
        self._exit_at: float | None = None
        self._is_timeout_deferred = False

    def allow_jobs_to_finish_without_timeout(self) -> None:
        """Let running jobs finish without a time limit during the shutdown.

        A call to `GracefulShutdown.start_timeout()` overrides this. Any thread may call this method.
        """
        self._is_timeout_deferred = True

    def start_timeout(self) -> None:
        """Start the shutdown timeout, unless it has already started. Any thread may call this."""
        if self._timeout_at is None:
            self._timeout_at = time.monotonic() + self._shutdown_timeout

    def is_complete(self, *, during_outage: bool) -> bool:
        """Return whether the worker has finished or requeued all its jobs, or has run out of time to do so.

        This also starts the shutdown timeout, unless running jobs were allowed to finish without one.
        """
        is_waiting = self._is_timeout_deferred and self._registry.has_unfinished_jobs
        if not is_waiting:  # Saving the remaining outcomes is always subject to the timeout.
            self.start_timeout()
        is_late = self._exit_at is not None and time.monotonic() > self._exit_at
        return len(self._registry) == 0 or is_late or (during_outage and self.has_timed_out)

    def release_unstarted_jobs(self) -> None:
        """Return the jobs that this worker has claimed but not started to the queue."""
        for job in self._pool.take_unstarted_jobs():
            self._registry.submit_outcome(job, AttemptOutcome.released(job.lease))

    def get_seconds_until_timeout(self, minimum: float) -> float | None:
        """Return the seconds left until the shutdown timeout, but no less than `minimum`.

        Return None if the timeout has not started or has already been handled.
        """
        if self._timeout_at is None or self._exit_at is not None:
            return None
        return max(self._timeout_at - time.monotonic(), minimum)

    def release_running_jobs(self) -> None:
        """Return the remaining jobs to the queue, except those that have called `complete()`.

        The worker has SHUTDOWN_RELEASE_SECONDS from the first call to save these changes before it exits.
        """
        for job in self._registry.get_jobs():
            lease = job.lease
            if job.run.completed:  # The job has called complete() and is only cleaning up.
                self._registry.submit_outcome(job, AttemptOutcome.from_completed_job(job))
            elif job.run.started is None:
                self._registry.submit_outcome(job, AttemptOutcome.released(lease))
            elif self._registry.submit_outcome(
                job, AttemptOutcome.released(lease, started=True, note=STILL_RUNNING)
            ):
                logger.warning(
                    "Job %s (%s): %s; released to run again",
                    lease.job_id,
                    lease.task,
                    STILL_RUNNING,
                    extra=log_extra("job_released", lease),
                )
        if self._exit_at is None:
            self._exit_at = time.monotonic() + SHUTDOWN_RELEASE_SECONDS

    @property
    def has_timed_out(self) -> bool:
        """Whether the shutdown timeout has passed. Any thread may read this."""
        return self._timeout_at is not None and time.monotonic() >= self._timeout_at


class BatchModeExitCheck:
    """Decides whether a worker started with `--batch` has run out of jobs and may exit.

    The check first runs maintenance, such as making due scheduled jobs ready, so that the decision does not
    depend on the timing of the maintenance thread.
    """

    def __init__(
        self,
        *,
        using: str,
        registry: LeaseRegistry,
        claimer: JobClaimer,
        limits: LimitUnblocker,
        on_table_lock: Callable[[BaseException], object],
    ) -> None:
        self._claimer = claimer
        self._limits = limits
        self._on_table_lock = on_table_lock
        self._scheduler: Scheduler | None = Scheduler(using=using)
        self._finalizer = ExhaustedJobFinalizer(
            using=using,
            held=registry.keys,
            grace=GRACE_AFTER_LOCK_SECONDS,
            on_limits_freed=limits.request_unblock_check,
            on_finished=registry.stats.record_terminated_jobs,
        )
        self._promoter = JobPromoter(
            using=using, on_blocked=partial(limits.request_unblock_check, is_new=True)
        )
        self._workflow_scanner = StuckWorkflowScanner(using=using)
        self._locked_since: float | None = None

    def record_outage(self) -> None:
        """Delay the exit of a `--batch` worker after a database outage.

        This gives other workers time to renew their leases and release their row locks.
        """
        self._finalizer.record_outage()
        self._locked_since = None

    def restart_wait_for_locked_jobs(self) -> None:
        """Restart the timer that limits how long a `--batch` worker waits for locked jobs before it exits."""
        self._locked_since = None

    def may_exit(self) -> bool:
        """Return whether a `--batch` worker may exit.

        The worker may exit if no job in its queues is due, or if another transaction has kept the due jobs
        locked for `LOCKED_JOBS_WAIT_SECONDS`.
        """
        if (
            not self._claimer.reclaimer.has_nothing_to_reclaim
            or self._run_due_schedules()
            or self._finalize_jobs_out_of_attempts()
            or self._promoter.run_once()
            or self._workflow_scanner.scan_all()
        ):
            return False
        delays = self._limits.schedule_checks_for_blocked_jobs(self._claimer.get_queue_filter_params())
        if any(seconds > 0 for seconds in delays):  # A rate limit is about to let a job start.
            self._locked_since = None
            return False
        if not delays and not self._claimer.has_due_jobs(self._promoter.row_errors.get_skipped_rows()):
            return True
        return self._has_wait_for_locked_jobs_timed_out()

    def _has_wait_for_locked_jobs_timed_out(self) -> bool:
        if self._locked_since is None:
            self._locked_since = time.monotonic()
        if time.monotonic() - self._locked_since < LOCKED_JOBS_WAIT_SECONDS:
            return False
        logger.warning(
            "Exiting with due jobs left: another transaction has kept them locked for %g seconds.",
            LOCKED_JOBS_WAIT_SECONDS,
            extra=log_extra("locked_jobs_skipped"),
        )
        return True

    def _run_due_schedules(self) -> bool:
        """Enqueue the jobs of due schedules, and return whether there were any.

        Only the first call does this. Otherwise a frequent schedule could keep the worker from ever exiting.
        """
        scheduler, self._scheduler = self._scheduler, None
        return scheduler is not None and sum(iter(scheduler.run_once, 0)) > 0

    def _finalize_jobs_out_of_attempts(self) -> bool:
        """Mark jobs as failed or cancelled if their lease has expired and they have no attempts left.

        Return True if any job was updated or the check needs to be repeated later.
        """
        try:
            return self._finalizer.run_once() > 0 or self._finalizer.get_seconds_until_next_run() is not None
        except OperationalError as error:
            if not is_lock_timeout(error):
                raise
            self._on_table_lock(error)
            return True
