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

from ...db.sessions import Sessions
from ...jobs.lease import Holding
from ...jobs.outcomes import Ending
from ..cleanup import ConnectionCleaner
from ..executor import JobExecutor

# After how long a thread is taken for lost that has not come back from a job which was given up.
LOST_AFTER_SECONDS = 5.0

# Runs the body of a thread under a name; what it raises is the worker's end, said aloud.
Guard = Callable[[str, Callable[[], None]], None]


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
    def free(self) -> int:
        """How many more jobs there is a slot for; negative while jobs wait for one."""

    def submit(self, holdings: Sequence[Holding]) -> None:
        """Run these jobs as slots become free."""

    def take_unstarted(self) -> list[Holding]:
        """Return the jobs that have not begun, which then will not run."""

    def take_measure(self) -> tuple[int, float]:
        """Return how many jobs have ended since the last call, and for how many seconds they ran in all."""

    def longest_wait(self) -> float:
        """Return for how many seconds the first waiting job has waited for a slot."""

    def tend_lost(self) -> list[str]:
        """Free what jobs still hold that were given up long ago, and return their tasks: each has a thread for good."""

    def abandon(self, holding: Holding) -> None:
        """Give up on a job that has run for too long; its ending is decided already."""

    def cancel(self, holding: Holding, *, forced: bool) -> Reach:
        """Stop a job as gently as it can be stopped here, or interrupt it.

        Only this job: if it has ended by now, the answer is NOT_NOW, and nothing else is touched. The ending of one
        that was taken back or interrupted is the caller's.
        """


class Reach(Enum):
    """How far a cancellation has come, in the words of the log."""

    NOT_NOW = "it can be neither told nor interrupted at this moment"
    TAKEN_BACK = "it had not begun, and does not"
    TOLD = "it is told at its next check()"
    IN_ITS_COROUTINE = "CancelledError is raised in its coroutine"
    INTERRUPTED = "it is interrupted"


class Bench:
    """Where one thread runs its jobs, one after the other; `name` is what its sessions say they are."""

    def __init__(self, execution: JobExecutor, *, name: str) -> None:
        self._execution = execution
        self.sessions = Sessions()  # of this thread: they outlive a job
        self._cleaning = ConnectionCleaner(name=name, sessions=self.sessions)
        self._pid = os.getpid()
        self.flaw: Exception | None = None  # what went wrong outside a job: nothing more should run here

    def run(self, holding: Holding) -> tuple[Ending | None, float]:
        """Run the job of a lease; return its ending and its seconds. Raises JobTimeout if it is given up just then."""
        holding.sessions = self.sessions
        ending = self._execution.run(holding)
        if os.getpid() != self._pid:
            os._exit(0)  # a fork that came back from the task: nothing here is its own
        seconds = 0.0 if ending is None else ending.seconds
        try:
            self._cleaning.clean_up_after_job()
        except Exception as error:
            self.flaw = error  # after the job: its ending counts
        return ending, seconds

    def clean(self) -> None:
        """Clean up after code that was no job."""
        self._cleaning.clean_up_after_job()

    def close(self) -> None:
        """Clean up for good, at the thread's end."""
        self._cleaning.close()


def unguarded(role: str, body: Callable[[], None]) -> None:
    """Run it as it is, for a pool without a worker."""
    body()


def tend(given_up: Mapping[Holding, float]) -> list[str]:
    """Do as `tend_lost` for these jobs, each with the monotonic second when it was given up."""
    lost = [
        holding for holding, since in list(given_up.items()) if time.monotonic() - since > LOST_AFTER_SECONDS
    ]
    for holding in lost:
        if holding.sessions is not None:
            holding.sessions.free()
    return [holding.lease.task for holding in lost]
