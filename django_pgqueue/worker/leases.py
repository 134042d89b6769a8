"""The registry of this process's leases and unsaved outcomes, shared by the loop, pool and heartbeat."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence

from ..jobs.lease import ClaimedJob, Lease, LeaseKey
from ..jobs.outcomes import AttemptOutcome
from ..monitoring.stats import StatsCollector


class LeaseRegistry:
    """A thread-safe record of the jobs that this worker has claimed, and of their unsaved outcomes.

    A job is tracked until the database has saved or rejected its outcome. If several outcomes are submitted
    for the same lease, only the first is kept.
    """

    def __init__(self, wake: threading.Event) -> None:
        self._lock = threading.Lock()  # Protects `_jobs`, which the loop writes and other threads read.
        self._jobs: dict[LeaseKey, ClaimedJob] = {}
        self._unfinished: dict[ClaimedJob, None] = {}  # The thread that removes a job sets its outcome.
        self._outcomes: deque[AttemptOutcome] = deque()  # Appended by any thread, consumed by the loop.
        self._wake = wake
        self.stats = StatsCollector()

    def __len__(self) -> int:
        return len(self._jobs)

    def __contains__(self, key: object) -> bool:
        return key in self._jobs

    def add(self, jobs: list[ClaimedJob]) -> list[ClaimedJob]:
        """Register newly claimed jobs and return them."""
        with self._lock:
            self._jobs.update({job.lease[:3]: job for job in jobs})
        self._unfinished.update(dict.fromkeys(jobs))
        return jobs

    def remove(self, leases: Sequence[Lease]) -> None:
        """Remove leases from the registry, so that the heartbeat stops renewing them."""
        with self._lock:
            for lease in leases:
                self._jobs.pop(lease[:3], None)

    def keys(self) -> list[LeaseKey]:
        """Return the identifiers of all leases that this worker holds."""
        with self._lock:
            return list(self._jobs)

    def get_jobs(self) -> list[ClaimedJob]:
        """Return a snapshot of the claimed jobs."""
        with self._lock:
            return list(self._jobs.values())

    def submit_outcome(self, job: ClaimedJob, outcome: AttemptOutcome | None) -> bool:
        """Queue a job's outcome for the worker's main loop to save.

        If `outcome` is None, there is nothing to save and the worker just stops renewing the lease. Return
        False if an outcome was already submitted for the job.
        """
        try:
            del self._unfinished[job]  # Atomic, so only one of two racing threads succeeds.
        except KeyError:
            return False
        job.outcome_flags.decided = True
        if outcome is None:
            self.remove([job.lease])
            self.stats.record_rejection(job.lease)
        else:
            if job.run.progress is not None:
                outcome = outcome._replace(progress=job.unsaved_progress)
            self._outcomes.append(outcome)
        if not self._wake.is_set():
            self._wake.set()
        return True

    def pop_pending_outcomes(self) -> list[AttemptOutcome]:
        """Remove and return the job outcomes that are waiting to be saved.

        Only the worker's main loop may call this.
        """
        return [self._outcomes.popleft() for _ in range(len(self._outcomes))]

    def requeue_outcomes(self, outcomes: Sequence[AttemptOutcome]) -> None:
        """Put job outcomes that could not be saved back at the front of the queue, to be retried."""
        self._outcomes.extendleft(reversed(outcomes))

    @property
    def has_unfinished_jobs(self) -> bool:
        """Whether any job that this worker has claimed is still running or waiting to start."""
        return bool(self._unfinished)

    @property
    def has_pending_outcomes(self) -> bool:
        """Whether the outcome of any finished job is waiting to be saved to the database."""
        return bool(self._outcomes)
