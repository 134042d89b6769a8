"""Decide when the worker loop makes due and answered jobs ready, so that its next claim can take them."""

import math
import random
import time
from collections.abc import Sequence

from django.db import DatabaseError

from ...constants import State
from ...db.errors import StepErrorHandler, is_database_unavailable, is_lock_timeout, is_transaction_conflict
from ...db.notify import THROTTLE_SECONDS
from ...jobs.lease import QueuePosition
from ...jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from ...maintenance.promote import PromotedJob, promote_and_look_ahead
from ...policies.limits import LimitUnblocker
from ..options import WorkerSettings
from ..polling import MAX_DUE_CHECK_SECONDS, RESTING_FLEET_SIZE, LiveWorkerCounts

# The bounds on the pause while jobs keep becoming due. It grows while another transaction has locked them.
MIN_PAUSE_SECONDS = 0.01
MAX_PAUSE_SECONDS = 0.25

type ReadyJobs = list[tuple[str, QueuePosition]]


class JobPromoter:
    """Promotes jobs when the next one is due, after a notification, and otherwise once in a poll interval.

    This is one of the dispatcher's `JobUnblocker`s. It has its own transaction, so that a lock cannot hold up a claim.
    """

    def __init__(self, settings: WorkerSettings, fleet: LiveWorkerCounts, limits: LimitUnblocker) -> None:
        self._settings = settings
        self._fleet = fleet
        self._limits = limits
        self._errors = StepErrorHandler("make scheduled jobs ready")
        self.may_rest = False  # Whether the worker can rely on notifications.
        self._next_at = 0.0
        self._pause = MIN_PAUSE_SECONDS
        self._repeat_at = 0.0  # Until this time, the latest notification's sender drops any others.
        self._requested_run_at = -math.inf  # The latest run that a notification has caused.

    def request_check(self) -> None:
        """Check now, unless notifications are frequent, and again after the sender's throttle period."""
        now = time.monotonic()
        self._repeat_at = now + THROTTLE_SECONDS
        self._next_at = min(self._next_at, max(now, self._requested_run_at + THROTTLE_SECONDS))

    def prepare_batch(self, outcomes: Sequence[AttemptOutcome]) -> ReadyJobs:
        """Promote jobs if a check is due, and return those that are now ready."""
        jobs = self.promote() if self.seconds_until_wakeup == 0 else []
        return [(job.queue, (job.rank, job.job_id)) for job in jobs if job.state == State.READY]

    def promote(self) -> list[PromotedJob]:
        """Promote and return a batch of jobs, and plan the next check."""
        started_at, seconds = time.monotonic(), 0.0
        jobs: list[PromotedJob] = []
        try:
            jobs, seconds = promote_and_look_ahead(using=self._settings.using)
        except DatabaseError as error:
            if is_database_unavailable(error):  # Any other error may recur, and must not prevent the claim.
                raise
            if not (is_lock_timeout(error) or is_transaction_conflict(error)):
                self._errors.record_error(error)
        self._pause = MIN_PAUSE_SECONDS if jobs or seconds else min(2 * self._pause, MAX_PAUSE_SECONDS)
        if jobs or not seconds:
            seconds = max(seconds, self._pause)
        self._next_at = time.monotonic() + min(seconds, self._get_interval())
        if self._repeat_at:
            self._requested_run_at = started_at
            if self._repeat_at <= started_at:
                self._repeat_at = 0.0
            else:
                self._next_at = min(self._next_at, started_at + THROTTLE_SECONDS)
        self._limits.request_unblock_check(
            {job.limit_key: None for job in jobs if job.limit_key}, is_new=True
        )
        return jobs

    def _get_interval(self) -> float:
        """Return the seconds between two polls. The workers of a fleet share the polling."""
        interval = self._settings.interval.total_seconds()
        shared = interval * max(self._fleet.workers, RESTING_FLEET_SIZE if self.may_rest else 1)
        return max(min(shared, MAX_DUE_CHECK_SECONDS), interval) * random.uniform(0.8, 1.0)

    def unblock_batch(self, jobs: ReadyJobs) -> ReadyJobs:
        """Return the jobs, so that the dispatcher claims them or notifies other workers."""
        return jobs

    def discard_batch(self, jobs: ReadyJobs, error: DatabaseError) -> None:
        """Do nothing, because the jobs are ready, and any poll finds them."""

    def record_saved_outcomes(self, results: Sequence[OutcomeSaveResult]) -> None:
        """Plan a check for when the jobs that this worker has delayed are due."""
        for outcome, *_ in results:
            if outcome.awaits_answer:  # The answer may have arrived while the job was running.
                self.request_check()
            if outcome.delay is not None and outcome.state == State.SCHEDULED:
                self._next_at = min(self._next_at, time.monotonic() + outcome.delay.total_seconds())

    @property
    def seconds_until_wakeup(self) -> float | None:
        """The seconds until the next check. With `--batch`, only `BatchModeExitCheck` promotes jobs."""
        seconds = max(self._next_at - time.monotonic(), self._errors.seconds_until_retry)
        return None if self._settings.batch else seconds
