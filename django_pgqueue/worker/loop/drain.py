"""The end of a worker: what it waits for, until when, and what it gives back."""

from __future__ import annotations

import time

from ...log import about, logger
from ...outcomes import Ending
from ..running.pool import Pool
from .registry import Registry

# How long rows that somebody has locked are asked to be given back, after the shutdown timeout.
LAST_TRY_SECONDS = 1.0
STILL_RUNNING = "still running at the shutdown timeout"


class Drain:
    """Waits for running jobs until the shutdown timeout, then gives back what is left."""

    def __init__(self, shutdown_timeout: float, *, registry: Registry, pool: Pool) -> None:
        self._shutdown_timeout = shutdown_timeout
        self._registry = registry
        self._pool = pool
        self._give_up_at: float | None = None
        self._leave_at: float | None = None
        self._is_patient = False

    def be_patient(self) -> None:
        """Let running jobs take as long as they like, until `begin` is called; for any thread."""
        self._is_patient = True

    def begin(self) -> None:
        """Count the shutdown timeout from now on, if it does not count already; for any thread."""
        if self._give_up_at is None:
            self._give_up_at = time.monotonic() + self._shutdown_timeout

    def is_over(self, *, during_outage: bool) -> bool:
        """Whether everything is given back; with the database away, or rows locked, the leases tell of the rest."""
        is_waiting = self._is_patient and self._registry.has_unended
        if not is_waiting:  # what is left are endings to be written
            self.begin()
        is_late = self._leave_at is not None and time.monotonic() > self._leave_at
        return len(self._registry) == 0 or is_late or (during_outage and self.is_time_up)

    def give_back(self) -> None:
        """Release the jobs that have not started and, after the shutdown timeout, the running jobs too."""
        self.give_back_unstarted()
        if self.is_time_up:
            self._give_up()

    def give_back_unstarted(self) -> None:
        """Release the jobs that have not started."""
        for holding in self._pool.take_unstarted():
            self._registry.end(holding, Ending.released(holding.lease))

    def seconds_left(self, least: float) -> float | None:
        """Return for how long the loop may wait, at least `least`; None while it does not drain."""
        if self._give_up_at is None or self._leave_at is not None:
            return None
        return max(self._give_up_at - time.monotonic(), least)

    def _give_up(self) -> None:
        for holding in self._registry.holdings():
            lease = holding.lease
            if holding.run.completed:  # it tidies up after its own end
                self._registry.end(holding, Ending.of_itself(holding))
            elif holding.run.started is None:
                self._registry.end(holding, Ending.released(lease))
            elif self._registry.end(holding, Ending.released(lease, started=True, note=STILL_RUNNING)):
                logger.warning(
                    "Job %s (%s): %s; given back, to run again",
                    lease.job_id,
                    lease.task,
                    STILL_RUNNING,
                    extra=about("given_back", lease),
                )
        if self._leave_at is None:
            self._leave_at = time.monotonic() + LAST_TRY_SECONDS

    @property
    def is_time_up(self) -> bool:
        """Whether the shutdown timeout is over."""
        return self._give_up_at is not None and time.monotonic() >= self._give_up_at
