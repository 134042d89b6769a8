"""The `Pool` interface that the worker loop uses, and the code that both pools run around each job.

Each thread that runs sync jobs owns one `Bench`, which tracks that thread's database connections and cleans
them up after each job. Other threads only touch those connections to interrupt or clean up after a stuck job.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Protocol

from ...db.sessions import ConnectionTracker
from ...jobs.lease import Holding
from ...jobs.outcomes import Ending
from ..cleanup import ConnectionCleaner
from ..executor import JobExecutor

# After how long a thread is taken for lost that has not come back from a job which was given up.
STUCK_AFTER_SECONDS = 5.0

# Runs the body of a thread under a name; what it raises is the worker's end, said aloud.
ThreadGuard = Callable[[str, Callable[[], None]], None]


class Pool(Protocol):
    """What runs jobs in `size` slots, on threads or in child processes."""

    def start(self) -> None:
        """Start what runs the jobs."""

    def stop(self, timeout: float) -> None:
        """Let what runs jobs end after its job, and wait up to `timeout` seconds for it."""

    @property
    def is_busy(self) -> bool:
        """Whether the process that ends now would be held up by a job."""

    @property
    def free_slots(self) -> int:
        """How many more jobs there is a slot for; negative while jobs wait for one."""

    def submit(self, jobs: Sequence[Holding]) -> None:
        """Run these jobs as slots become free."""

    def take_unstarted(self) -> list[Holding]:
        """Return the jobs that have not begun, which then will not run."""

    def take_duration_stats(self) -> tuple[int, float]:
        """Return how many jobs have ended since the last call, and for how many seconds they ran in all."""

    def longest_wait(self) -> float:
        """Return for how many seconds the first waiting job has waited for a slot."""

    def clean_up_stuck_jobs(self) -> list[str]:
        """Free what jobs still hold that were given up long ago, and return their tasks: each has a thread for good."""

    def abandon(self, job: Holding) -> None:
        """Give up on a job that has run for too long; its ending is decided already."""

    def cancel(self, job: Holding, *, forced: bool) -> CancelStatus:
        """Stop a job as gently as it can be stopped here, or interrupt it.

        Only this job: if it has ended by now, the answer is NOT_NOW, and nothing else is touched. The ending of one
        that was taken back or interrupted is the caller's.
        """


class CancelStatus(Enum):
    """How far a cancellation has come, in the words of the log."""

    DEFERRED = "it can be neither told nor interrupted at this moment"
    DEQUEUED = "it had not begun, and does not"
    REQUESTED = "it is told at its next check()"
    COROUTINE_CANCELLED = "CancelledError is raised in its coroutine"
    INTERRUPTED = "it is interrupted"


class ThreadContext:
    """Where one thread runs its jobs, one after the other; `name` is what its sessions say they are."""

    def __init__(self, executor: JobExecutor, *, name: str) -> None:
        self._executor = executor
        self.sessions = ConnectionTracker()  # of this thread: they outlive a job
        self._cleaner = ConnectionCleaner(name=name, sessions=self.sessions)
        self._pid = os.getpid()
        self.cleanup_error: Exception | None = None  # what went wrong outside a job: nothing more should run here

    def run(self, job: Holding) -> tuple[Ending | None, float]:
        """Run the job of a lease; return its ending and its seconds. Raises JobTimeout if it is given up just then."""
        job.sessions = self.sessions
        outcome = self._executor.run(job)
        if os.getpid() != self._pid:
            os._exit(0)  # a fork that came back from the task: nothing here is its own
        seconds = 0.0 if outcome is None else outcome.seconds
        try:
            self._cleaner.clean_up_after_job()
        except Exception as error:
            self.cleanup_error = error  # after the job: its ending counts
        return outcome, seconds

    def clean_connections(self) -> None:
        """Clean up after code that was no job."""
        self._cleaner.clean_up_after_job()

    def close(self) -> None:
        """Clean up for good, at the thread's end."""
        self._cleaner.close()


def run_unguarded(role: str, body: Callable[[], None]) -> None:
    """Run it as it is, for a pool without a worker."""
    body()


def close_stuck_job_connections(abandoned_at: Mapping[Holding, float]) -> list[str]:
    """Do as `tend_lost` for these jobs, each with the monotonic second when it was given up."""
    stuck_jobs = [
        job for job, since in list(abandoned_at.items()) if time.monotonic() - since > STUCK_AFTER_SECONDS
    ]
    for job in stuck_jobs:
        if job.sessions is not None:
            job.sessions.close_abandoned()
    return [job.lease.task for job in stuck_jobs]
