"""The registry of this process's leases and unsaved outcomes, shared by the loop, pool and heartbeat."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence

from ..jobs.lease import Holding, Key, Lease
from ..jobs.outcomes import Ending
from ..monitoring.stats import StatsCollector


class LeaseRegistry:
    """Every lease this process holds, from its claim to the verdict on its ending. Thread-safe.

    The first ending of a lease counts: a job that finishes after its worker gave it back has no second one. `end` is
    what every job comes through, on its thread, so it takes no lock that jobs of other threads would wait for.
    `counting` is told of all that it comes to.
    """

    def __init__(self, wake: threading.Event) -> None:
        self._lock = threading.Lock()  # of `_holdings`: written by the loop, read by every service
        self._jobs: dict[Key, Holding] = {}
        self._unfinished: dict[Holding, None] = {}  # without an ending; whoever takes one out has the say
        self._outcomes: deque[Ending] = deque()  # written by whoever ends a lease, taken by the loop
        self._wake = wake
        self.stats = StatsCollector()

    def __len__(self) -> int:
        return len(self._jobs)

    def __contains__(self, key: object) -> bool:
        return key in self._jobs

    def add(self, jobs: list[Holding]) -> list[Holding]:
        """Hold leases that were just claimed, and return them."""
        with self._lock:
            self._jobs.update({job.lease[:3]: job for job in jobs})
        self._unfinished.update(dict.fromkeys(jobs))
        return jobs

    def remove(self, leases: Sequence[Lease]) -> None:
        """Drop leases whose endings have their verdicts."""
        with self._lock:
            for lease in leases:
                self._jobs.pop(lease[:3], None)

    def keys(self) -> list[Key]:
        """Return the keys of what is held now."""
        with self._lock:
            return list(self._jobs)

    def get_jobs(self) -> list[Holding]:
        """Return what is held now."""
        with self._lock:
            return list(self._jobs.values())

    def submit_outcome(self, job: Holding, outcome: Ending | None) -> bool:
        """Queue the ending of a lease, or just drop the lease if there is none; False if it already has one."""
        try:
            del self._unfinished[job]  # one step for the interpreter: of two threads only one succeeds
        except KeyError:
            return False
        job.fate.ended = True
        if outcome is None:
            self.remove([job.lease])
            self.stats.record_rejection(job.lease)
        else:
            if job.run.progress is not None:
                outcome = outcome._replace(progress=job.untold_progress)
            self._outcomes.append(outcome)
        if not self._wake.is_set():
            self._wake.set()
        return True

    def take_outcomes(self) -> list[Ending]:
        """Return the endings to be written, and hand them to the caller, who alone takes any."""
        return [self._outcomes.popleft() for _ in range(len(self._outcomes))]

    def requeue_outcomes(self, outcomes: Sequence[Ending]) -> None:
        """Return endings that have no verdict yet; they will be asked again with the same generation."""
        self._outcomes.extendleft(reversed(outcomes))

    @property
    def has_unfinished_jobs(self) -> bool:
        """Whether a job has no ending yet."""
        return bool(self._unfinished)

    @property
    def has_pending_outcomes(self) -> bool:
        """Whether an ending waits to be written."""
        return bool(self._outcomes)
