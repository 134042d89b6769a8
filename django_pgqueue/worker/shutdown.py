"""`Shutdown`, which receives every request to stop the worker, and decides when its jobs must stop.

`time_limits` lists all the steps from SIGTERM until the exit. The step numbers below refer to that list.

Any thread may request a stop, record a failure, and read `stopping`, `has_failed` and `has_timed_out`. The other
methods, and `request_while_idle()`, belong to the worker loop's thread.
"""

import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Protocol

from ..constants import SHUTDOWN_TIMEOUT
from ..jobs.running.claimed_job import ClaimedJob
from .leases import LeaseRegistry
from .time_limits import EXIT_TIMEOUT_SECONDS, SHUTDOWN_CHECK_SECONDS, SHUTDOWN_RELEASE_SECONDS

EXIT_OK = 0
EXIT_ERROR = 1


class JobReleaser(Protocol):
    """The methods of `loop.supervisor.JobSupervisor` that carry out a shutdown."""

    def release_unstarted_jobs(self) -> None:
        """Return the jobs that are waiting for a slot to the queue."""

    def release_running_jobs(self, *, must_kill: bool) -> bool:
        """Interrupt the running jobs, or kill their children. Return whether all their attempts have ended."""


class Shutdown:
    """Owns the three deadlines of a shutdown: to interrupt the jobs, to kill them, and to give up saving them.

    Each deadline is set once, when the loop has handled the previous one.

    Args:
        timeout: The value of --shutdown-timeout. None lets running jobs finish, unless the worker is broken.
        registry: The worker's jobs.
        wake_loop: Ends the worker loop's wait.
    """

    def __init__(
        self,
        timeout: timedelta | None,
        *,
        registry: LeaseRegistry[ClaimedJob],
        wake_loop: Callable[[], object],
    ) -> None:
        self.stopping = threading.Event()  # Once this is set, the worker claims no more jobs.
        self.has_failed = False
        self._has_timeout = timeout is not None
        # Without a shutdown timeout, the default still limits saving the last outcomes and stopping after a crash.
        self._timeout_seconds = (SHUTDOWN_TIMEOUT.default if timeout is None else timeout).total_seconds()
        self._registry = registry
        self._wake_loop = wake_loop
        self._waits_for_jobs = False
        self._interrupt_at: float | None = None
        self._kill_at: float | None = None
        self._give_up_at: float | None = None

    # Step 1: the requests. Once the timeout has started, no request cancels or restarts it.

    def request(self) -> None:
        """Stop as --shutdown-timeout says: after a signal such as SIGTERM, a drain, or too many stuck threads."""
        if self._has_timeout:
            self._start_timeout()
        else:
            self._waits_for_jobs = True
        self._stop_claiming()

    def request_with_timeout(self) -> None:
        """Stop and start the timeout, because the jobs may never finish.

        This follows a crash of a worker's thread or the fork server, a blocked event loop, or refused logins.
        """
        self._start_timeout()
        self._stop_claiming()

    def request_without_timeout(self) -> None:
        """Stop after the running jobs have finished, as at --max-memory, which could otherwise repeat a job forever."""
        for job in self._registry.get_jobs():
            job.is_awaited_by_restart = True
        self._waits_for_jobs = True
        self._stop_claiming()

    def request_while_idle(self) -> None:
        """Stop a worker that runs no job: after --batch, --max-tasks, --max-idle or an error at startup.

        Only the loop calls this, and may do so in every iteration, so it must not wake the loop.
        """
        self.stopping.set()

    def record_failure(self) -> None:
        """Make the worker's exit code EXIT_ERROR. The caller also requests the stop."""
        self.has_failed = True

    def _stop_claiming(self) -> None:
        self.stopping.set()
        self._registry.stop_gathering()
        self._wake_loop()

    def _start_timeout(self) -> None:
        if self._interrupt_at is None:
            self._interrupt_at = time.monotonic() + self._timeout_seconds

    # Steps 1 to 5. While `stopping` is set, the loop calls these three methods in each iteration.

    def release_jobs(self, supervisor: JobReleaser) -> None:
        """Release the jobs that have not started and, after the timeout, stop and release the others.

        An iteration that cannot connect to the database does not get as far as this call.
        """
        supervisor.release_unstarted_jobs()
        if not self.has_timed_out:
            return
        if self._kill_at is None:
            self._kill_at = time.monotonic() + EXIT_TIMEOUT_SECONDS
        have_ended = supervisor.release_running_jobs(must_kill=time.monotonic() >= self._kill_at)
        if have_ended and self._give_up_at is None:
            self._give_up_at = time.monotonic() + SHUTDOWN_RELEASE_SECONDS

    def start_timeout_if_due(self) -> None:
        """Start the timeout, unless jobs may finish without one. Saving their outcomes always has the timeout."""
        if not (self._waits_for_jobs and self._registry.has_unfinished_jobs):
            self._start_timeout()

    def is_complete(self, *, during_outage: bool) -> bool:
        """Return whether the loop may exit, because it has saved every outcome or has run out of time to do so."""
        if during_outage and self.has_timed_out:
            return True  # The outage route: no release can be saved, so step 7 stops the jobs.
        is_late = self._give_up_at is not None and time.monotonic() > self._give_up_at
        return len(self._registry) == 0 or is_late

    @property
    def has_timed_out(self) -> bool:
        """Whether the shutdown timeout has passed."""
        return self._interrupt_at is not None and time.monotonic() >= self._interrupt_at

    @property
    def seconds_until_wakeup(self) -> float | None:
        """The seconds until the loop must call `release_jobs()`, or None if no deadline waits for that call."""
        if self._interrupt_at is None or self._give_up_at is not None:
            return None
        return max(self._interrupt_at - time.monotonic(), SHUTDOWN_CHECK_SECONDS)
