"""Keep the backlog of a task that no worker can import out of the way of claims, and fail it in batches.

Only a slot imports a task, so a worker learns whether it has a task by claiming one of its jobs. While jobs are set
aside, each worker therefore brings one back from time to time, as a *probe*.

- If the import fails, the worker sets aside the task's due jobs, and fails those whose grace period has ended.
- If the import succeeds, the worker brings back all the jobs. So does any worker that has waited in vain for another
  worker, or for its own slots, to try the task.

`maintenance.unknown_tasks` has the statements. The maintenance thread runs the sweeper, and so does the worker loop
before an idle worker exits. One lock protects all its state.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import batched

from django.db import OperationalError

from ..constants import State
from ..db.errors import StepErrorHandler, is_lock_timeout
from ..db.notify import notify_workers_after_commit
from ..jobs.outcomes import JobEndedByQueue
from ..jobs.reporting import needs_job_finished_signals, send_batch_failure_signals
from ..log import escape_unprintable, log_extra, logger
from ..maintenance.unknown_tasks import JOB_ID_PLACEHOLDER, MovedJob, UnknownTaskJobs
from ..monitoring.stats import StatsCollector
from ..monitoring.workers import get_dead_worker_timeout
from ..policies.dependents import update_dependents_and_report_cancellations
from .attempt.failures import add_missing_task_advice
from .attempt.loader import IMPORT_RETRY_SECONDS, ImportFailure, UnimportableTaskTracker
from .options import WorkerSettings
from .reporter import JobOutcomeReporter

BATCH_SIZE = 1000
SIGNAL_BATCH_SIZE = 20  # The reporter reconnects for each batch, and must show progress at shutdown.
REPORTER_WAIT_SECONDS = 0.02
CHECK_SECONDS = 0.25  # How often to look at the tracker while a task is watched. That needs no query.
SWEEP_SECONDS = 5.0
# How long a worker has to try the task before the jobs are brought back for it. Without this delay, every restart
# of a worker that lacks the task would rewrite the whole backlog twice.
UNTRIED_SECONDS = 30.0


@dataclass(slots=True)
class WatchedTask:
    """The sweeper's state for a task that this worker cannot import, or that has jobs set aside."""

    sweep: Iterator[None] | None = None  # The sweep in progress, which yields after each batch.
    sweep_at: float = 0.0
    # What the tracker knew when the latest sweep began.
    failure: ImportFailure | None = None
    is_imported: bool = False
    # Since when jobs have been set aside although a worker may have the task.
    untried_since: float = math.inf


class UnknownTaskSweeper:
    """A maintenance step that sets aside, brings back and fails the jobs of unknown tasks, without using a slot.

    Args:
        on_jobs_ready: Called after jobs have become ready.
        on_limit_capacity: Called with the keys of the limits whose jobs have changed state.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        tracker: UnimportableTaskTracker,
        *,
        stats: StatsCollector,
        reporter: JobOutcomeReporter,
        on_jobs_ready: Callable[[], object],
        on_limit_capacity: Callable[[Sequence[str]], object],
    ) -> None:
        self._jobs = UnknownTaskJobs(
            worker=settings.id,
            queues=settings.queues,
            excluded=settings.excluded,
            grace=settings.options.unknown_task_grace,
            dead_after=get_dead_worker_timeout(),
            using=settings.using,
        )
        self._tracker = tracker
        self._stats = stats
        self._reporter = reporter
        self._on_jobs_ready = on_jobs_ready
        self._on_limit_capacity = on_limit_capacity
        self._errors = StepErrorHandler("handle the jobs of unknown tasks")
        self._lock = threading.Lock()
        self._watched: dict[str, WatchedTask] = {}
        self._has_searched = False  # For the jobs that earlier workers have set aside.

    def run_once(self) -> int:
        """Process one batch for each task that needs it, and return the number of such tasks."""
        with self._lock, self._errors.catch_errors():
            if not self._has_searched:
                self._watched = {task: WatchedTask() for task in self._jobs.find_set_aside_tasks()}
                self._has_searched = True
            for task in self._tracker.get_failed_tasks():
                self._watched.setdefault(task, WatchedTask())
            return sum(self._advance_sweep(task, watched) for task, watched in list(self._watched.items()))
        return 0

    def get_seconds_until_next_run(self) -> float | None:
        """Return the seconds until the next check, or None if no task is watched."""
        return max(CHECK_SECONDS, self._errors.seconds_until_retry) if self._watched else None

    def _advance_sweep(self, task: str, watched: WatchedTask) -> bool:
        """Continue the task's sweep, or start one if it is due. Return whether the sweep has processed a batch."""
        # After an error, the sweep starts again.
        sweep, watched.sweep = watched.sweep, None
        failure, is_imported = self._tracker.get_failure(task), self._tracker.is_imported(task)
        if sweep is None or is_imported != watched.is_imported:
            has_news = failure is not watched.failure or is_imported != watched.is_imported
            if not has_news and time.monotonic() < watched.sweep_at:
                return False
            watched.is_imported = is_imported
            sweep = self._sweep(task, watched, failure)
        try:
            next(sweep)
        except StopIteration:
            watched.sweep_at = time.monotonic() + SWEEP_SECONDS
            return False
        except OperationalError as error:
            if not is_lock_timeout(error):
                raise
            return False
        watched.sweep = sweep
        return True

    def _sweep(self, task: str, watched: WatchedTask, failure: ImportFailure | None) -> Iterator[None]:
        watched.sweep_at = 0.0
        if failure is not None and not self._jobs.has_jobs(task):
            self._tracker.forget_failure(task)
            failure = None
        if failure is not watched.failure:
            self._jobs.save_unknown_tasks(self._tracker.get_failed_tasks())
            watched.failure = failure
            if failure is not None:
                yield from self._set_aside(task, failure)
                yield from self._fail_overdue(task, failure)
        find_runnable = partial(self._jobs.find_set_aside, task, for_others=failure is not None)
        if find_runnable(limit=1):
            watched.untried_since = min(watched.untried_since, time.monotonic())
            if watched.is_imported or time.monotonic() >= watched.untried_since + UNTRIED_SECONDS:
                for ids in batched(find_runnable(), BATCH_SIZE, strict=False):
                    self._announce(self._jobs.bring_back(task, ids, ends_postponement=True))
                    yield
                return
        elif failure is None:
            del self._watched[task]
            return
        else:
            watched.untried_since = math.inf
        if task not in self._tracker.get_skipped_tasks():
            yield from self._bring_back_probe(task)

    def _bring_back_probe(self, task: str) -> Iterator[None]:
        if ids := self._jobs.find_set_aside(task, limit=1):
            self._announce(self._jobs.bring_back(task, ids, ends_postponement=False))
            yield

    def _set_aside(self, task: str, failure: ImportFailure) -> Iterator[None]:
        for ids in batched(self._jobs.find_due(task), BATCH_SIZE, strict=False):
            self._check_limits(self._jobs.set_aside(task, ids, reason=failure.reason))
            yield

    def _fail_overdue(self, task: str, failure: ImportFailure) -> Iterator[None]:
        # The import must have failed after the grace period. Because import errors are cached, a shorter period
        # would let a single error fail the whole backlog.
        grace, using = self._jobs.grace, self._jobs.using
        waited = max(grace, timedelta(seconds=IMPORT_RETRY_SECONDS))
        overdue = self._jobs.find_overdue(
            task, waited=waited + timedelta(seconds=time.monotonic() - failure.at)
        )
        error = add_missing_task_advice(failure.error, JOB_ID_PLACEHOLDER, grace=grace, using=using)
        is_logged = False
        for ids in batched(overdue, BATCH_SIZE, strict=False):
            jobs = self._jobs.fail(task, ids, waited=waited, error=error)
            if jobs and not is_logged:
                is_logged = True
                _log_failures(task, len(overdue), failure)
            self._stats.record_terminated_jobs(jobs)
            self._check_limits(jobs)
            if needs_job_finished_signals(State.FAILED):
                for part in batched(jobs, SIGNAL_BATCH_SIZE, strict=False):
                    self._reporter.send(partial(send_batch_failure_signals, part, failure.error, using=using))
            update_dependents_and_report_cancellations(jobs, using=using)
            yield
            # Keep pace with the receivers, so that a shutdown loses few signals.
            while self._reporter.backlog > 1:
                time.sleep(REPORTER_WAIT_SECONDS)
                yield

    def _announce(self, jobs: Sequence[MovedJob]) -> None:
        """Tell this worker and the others about jobs that have been brought back."""
        for queue in {job.queue for job in jobs if job.limit_key is None}:
            notify_workers_after_commit(State.READY, using=self._jobs.using, queue=queue)
        self._on_jobs_ready()
        self._check_limits(jobs)

    def _check_limits(self, jobs: Sequence[MovedJob | JobEndedByQueue]) -> None:
        if keys := {job.limit_key for job in jobs if job.limit_key is not None}:
            self._on_limit_capacity(list(keys))


def _log_failures(task: str, count: int, failure: ImportFailure) -> None:
    logger.error(
        "Failing %s job(s) of the task %s permanently, because no worker could import it within "
        "UNKNOWN_TASK_GRACE: %s",
        count,
        task,
        failure.reason,
        exc_text=failure.error.traceback,
        extra={**log_extra("failed"), "task": escape_unprintable(task), "kind": "error", "count": count},
    )
