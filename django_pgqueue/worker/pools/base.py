"""The `Pool` interface that the worker loop uses, and the code that both pools run around each job.

Each thread that runs sync jobs owns one `SyncJobRunner`, which tracks that thread's database connections and
cleans them up after each job. Other threads only touch those connections to interrupt or clean up after a
stuck job.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Protocol

from ...db.sessions import ConnectionTracker
from ...jobs.lease import ClaimedJob
from ...jobs.outcomes import AttemptOutcome
from ..cleanup import ConnectionCleaner
from ..executor import JobExecutor

# A job counts as stuck if it is still running this long after it was abandoned.
STUCK_AFTER_SECONDS = 5.0

# Runs a thread's main function, given the thread's role. An exception is logged and stops the worker.
ThreadGuard = Callable[[str, Callable[[], None]], None]


class Pool(Protocol):
    """The interface of a thread or process pool that runs a limited number of jobs concurrently."""

    def start(self) -> None:
        """Start the pool's threads or child processes."""

    def stop(self, timeout: float) -> None:
        """Ask the threads or processes to exit after their current job, and wait up to `timeout` seconds."""

    @property
    def is_busy(self) -> bool:
        """Whether a job is still running inside the worker process, and could therefore delay its exit."""

    @property
    def free_slots(self) -> int:
        """The number of additional jobs that the pool could start now. Negative if jobs are waiting."""

    def submit(self, jobs: Sequence[ClaimedJob]) -> None:
        """Queue claimed jobs to run as soon as the pool has a free thread or process."""

    def take_unstarted_jobs(self) -> list[ClaimedJob]:
        """Remove and return the jobs that have not started."""

    def pop_job_duration_stats(self) -> tuple[int, float]:
        """Return the number and total duration in seconds of the jobs finished since the last call."""

    def get_longest_wait_seconds(self) -> float:
        """Return how many seconds the oldest unstarted job has been waiting for a thread or process."""

    def clean_up_stuck_jobs(self) -> list[str]:
        """Close the database connections of jobs that were interrupted but are still running.

        Return the dotted paths of those jobs' tasks.
        """

    def interrupt_timed_out_job(self, job: ClaimedJob) -> None:
        """Interrupt a job that has timed out, but let it run its cleanup code, including database queries."""

    def terminate_job(self, job: ClaimedJob) -> None:
        """Forcibly stop a timed-out job, and make room in the pool for another job.

        The caller is responsible for recording the job's outcome.
        """

    def cancel(self, job: ClaimedJob, *, forced: bool) -> CancelStatus:
        """Try to cancel one job, and return a `CancelStatus` that says what happened.

        Unless `forced` is true, the pool may only ask a running job to stop. If the job was dequeued or
        interrupted, the caller must record its outcome.
        """


class CancelStatus(Enum):
    """The result of asking a pool to cancel a job. The values appear in log messages."""

    DEFERRED = "the job cannot be notified or interrupted at the moment"
    DEQUEUED = "the job had not started and will not run"
    REQUESTED = "the job will stop at its next check()"
    COROUTINE_CANCELLED = "CancelledError is raised in its coroutine"
    INTERRUPTED = "the job was interrupted"


class SyncJobRunner:
    """Run jobs one at a time on the current thread, and clean up its database connections after each job.

    `name` is the `application_name` of those connections.
    """

    def __init__(self, executor: JobExecutor, *, name: str) -> None:
        self._executor = executor
        self.sessions = ConnectionTracker()  # The thread's connections can outlive a job.
        self._cleaner = ConnectionCleaner(name=name, sessions=self.sessions)
        self._pid = os.getpid()
        self.cleanup_error: Exception | None = None  # Once set, this thread must not run more jobs.

    def run(self, job: ClaimedJob) -> tuple[AttemptOutcome | None, float]:
        """Run a job on the current thread, and return its outcome and its duration in seconds.

        JobTimeout can propagate to the caller if the job times out just as it finishes.
        """
        job.connections = self.sessions
        outcome = self._executor.run(job)
        if os.getpid() != self._pid:
            os._exit(0)  # The task forked and the fork returned. It must not act as the worker.
        seconds = 0.0 if outcome is None else outcome.seconds
        try:
            self._cleaner.clean_up_after_job()
        except Exception as error:
            self.cleanup_error = error  # The job has finished, so its outcome is still valid.
        return outcome, seconds

    def reset_db_connections(self) -> None:
        """Reset this thread's database connections after running signal receivers or other non-job code."""
        self._cleaner.clean_up_after_job()

    def close(self) -> None:
        """Close the thread's connections before the thread exits."""
        self._cleaner.close()


def run_without_error_handling(role: str, body: Callable[[], None]) -> None:
    """Call a thread's main function, `body`, and let any exception propagate.

    Pools use this by default. A worker supplies its own wrapper, which logs exceptions and stops the worker.
    """
    body()


def close_stuck_job_connections(abandoned_at: Mapping[ClaimedJob, float]) -> list[str]:
    """Close the database connections of jobs still running STUCK_AFTER_SECONDS after being interrupted.

    `abandoned_at` maps each job to the `time.monotonic()` value at which the worker interrupted it. Return
    the dotted task paths of the stuck jobs.
    """
    stuck_jobs = [
        job for job, since in list(abandoned_at.items()) if time.monotonic() - since > STUCK_AFTER_SECONDS
    ]
    for job in stuck_jobs:
        if job.connections is not None:
            job.connections.close_abandoned_connections()
    return [job.lease.task for job in stuck_jobs]
