"""Decide when a worker with `--batch` or `--max-idle` has run out of jobs. Only the worker loop uses this."""

import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from ...constants import MAX_GENERATION, State
from ...db.notify import notify_workers_after_commit
from ...db.sql import fetch_all
from ...log import log_extra, logger
from ...policies.limit_scans import scan_limits_for_capacity
from ...policies.limits import LimitUnblocker
from ...policies.queues import QueueSelector, get_queues_at_concurrency_limit
from ...policies.schedules import Scheduler
from ...policies.workflows import StuckWorkflowScanner
from ..attempt.loader import UnimportableTaskTracker
from ..shutdown import Shutdown
from .promoter import JobPromoter

# How long to wait for due jobs that cannot be claimed, because their rows are locked or a step keeps failing.
LOCKED_JOBS_WAIT_SECONDS = 3.0
# With --batch, the worker waits this long for a rate limit token. Jobs that need longer count as scheduled.
MAX_BATCH_WAIT_SECONDS = 60.0
# How soon to check again if the worker has reached --max-idle but cannot exit yet.
IDLE_RECHECK_SECONDS = 0.1

_DUE_JOBS_SQL = f"""
            SELECT FROM django_pgqueue_job AS j
            WHERE j.state = '{{state}}' AND j.run_after <= statement_timestamp() AND j.generation < {MAX_GENERATION}
              AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
              AND NOT j.queue = ANY (%(excluded)s::text[])
              AND NOT j.task = ANY (%(unknown)s::text[])
"""
# This query takes no row locks, so it sees the jobs that a claim skips. It runs only after an empty claim, and
# has one branch per state so that each can use that state's partial index.
HAS_DUE_JOBS_SQL = (
    f"SELECT EXISTS ({_DUE_JOBS_SQL.format(state='ready')}) "
    f"OR EXISTS ({_DUE_JOBS_SQL.format(state='scheduled')})"
)


class BatchModeExitCheck:
    """Stops a worker that was started with `--batch`, or has reached `--max-idle`, once it has run out of jobs.

    The check first runs maintenance, such as making due scheduled jobs ready, so that the decision does not
    depend on the timing of the maintenance thread.
    """

    def __init__(
        self,
        *,
        using: str,
        selector: QueueSelector,
        limits: LimitUnblocker,
        promoter: JobPromoter,
        unknown_tasks: UnimportableTaskTracker,
        sweep_unknown_tasks: Callable[[], int],
        shutdown: Shutdown,
    ) -> None:
        self._using = using
        self._selector = selector
        self._limits = limits
        self._unknown_tasks = unknown_tasks
        self._sweep_unknown_tasks = sweep_unknown_tasks
        self._shutdown = shutdown
        self._scheduler: Scheduler | None = Scheduler(using=using)
        self._promoter = promoter
        self._workflow_scanner = StuckWorkflowScanner(using=using)
        self._locked_since: float | None = None

    def restart_wait_for_locked_jobs(self) -> None:
        """Restart the timer that limits how long the worker waits for locked jobs before it exits."""
        self._locked_since = None

    def stop_if_out_of_jobs(self, *, wait_for_rate_limits: bool = True) -> None:
        """Run maintenance, and stop the worker if no job in its queues is due. Call this while it is idle.

        The worker also stops if it has been unable to claim the due jobs for `LOCKED_JOBS_WAIT_SECONDS`.
        """
        if self._run_due_schedules() or self._promote_due_jobs() or self._workflow_scanner.scan_all():
            return
        if self._sweep_unknown_tasks():
            self._locked_since = None
            return
        # If a job is due, the next claim must not skip it because of the cursor.
        self._selector.request_queue_lookup()
        queue_filter = self._refresh_queue_filter()
        delays = self._limits.schedule_checks(
            scan_limits_for_capacity(within=MAX_BATCH_WAIT_SECONDS, **queue_filter, using=self._using)
        )
        if not wait_for_rate_limits:
            delays = [seconds for seconds in delays if seconds <= 0]
        if any(seconds > 0 for seconds in delays):  # A rate limit is about to let a job start.
            self._locked_since = None
        elif not delays and not self._has_due_jobs(queue_filter):
            self._shutdown.request_while_idle()
        elif self._locked_since is None:
            self._locked_since = time.monotonic()
        elif time.monotonic() - self._locked_since >= LOCKED_JOBS_WAIT_SECONDS:
            logger.warning(
                "Exiting with due jobs left: another transaction has kept them locked, "
                "or updating them has failed, for %g seconds.",
                LOCKED_JOBS_WAIT_SECONDS,
                extra=log_extra("locked_jobs_skipped"),
            )
            self._shutdown.request_while_idle()

    def _promote_due_jobs(self) -> bool:
        jobs = self._promoter.promote()
        for queue in {job.queue for job in jobs if job.state == State.READY}:
            notify_workers_after_commit(State.READY, using=self._using, queue=queue)
        return bool(jobs)

    def _run_due_schedules(self) -> bool:
        """Enqueue the jobs of due schedules, and return whether there were any.

        Only the first call does this. Otherwise a frequent schedule could keep the worker from ever exiting.
        """
        scheduler, self._scheduler = self._scheduler, None
        return scheduler is not None and sum(iter(scheduler.run_once, 0)) > 0

    def _refresh_queue_filter(self) -> dict[str, Any]:
        """Return the SQL parameters that select the worker's queues, except those that are paused or full."""
        params = self._selector.refresh_queue_filter()
        if limited := self._selector.queue_settings.limited:
            full = get_queues_at_concurrency_limit(limited, using=self._using)
            params["excluded"] = sorted({*params["excluded"], *full})
        return params

    def _has_due_jobs(self, queue_filter: dict[str, Any]) -> bool:
        params = {**queue_filter, "unknown": self._unknown_tasks.get_skipped_tasks()}
        [(has_due_jobs,)] = fetch_all(HAS_DUE_JOBS_SQL, params, self._using)
        return bool(has_due_jobs)


class IdleTimer:
    """Measures how long the worker has had no job. Without `max_idle`, the timer never expires."""

    def __init__(self, max_idle: timedelta | None) -> None:
        self._max_idle = max_idle
        self._expires_at: float | None = None

    def update(self, *, is_idle: bool) -> None:
        """Start the timer when the worker becomes idle, and discard the elapsed time when it is not idle."""
        if not is_idle:
            self._expires_at = None
        elif self._expires_at is None and self._max_idle is not None:
            self._expires_at = time.monotonic() + self._max_idle.total_seconds()

    @property
    def has_expired(self) -> bool:
        """Whether the worker has been idle for `max_idle`."""
        return self._expires_at is not None and time.monotonic() >= self._expires_at

    @property
    def seconds_until_wakeup(self) -> float | None:
        """The seconds until the loop must check whether to exit, or None if the timer is not running."""
        if self._expires_at is None:
            return None
        return max(self._expires_at - time.monotonic(), IDLE_RECHECK_SECONDS)
