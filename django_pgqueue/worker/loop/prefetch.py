"""Decide how many jobs a worker claims in addition to those for its free slots."""

from __future__ import annotations

from ...bounds import PREFETCH

# Prefetch enough jobs to keep every slot busy for this long, which is many times the duration of a claim.
AHEAD_SECONDS = 0.05
# A prefetched job that has waited this long for a slot is released, so that another worker can run it.
LONGEST_WAIT_SECONDS = 0.5


class Prefetch:
    """Sizes the prefetch from the measured duration of jobs: many for very short jobs, none for long ones.

    The size grows by at most one per finished job, so that a few short jobs do not cause many long ones to be
    claimed. It never exceeds `maximum`.
    """

    def __init__(self, slots: int, maximum: int = PREFETCH.default) -> None:
        self._slots = slots
        self.maximum = maximum
        self._mean: float | None = None
        self._ceiling = 0

    def note(self, jobs: int, seconds: float) -> None:
        """Record the number of jobs finished since the last call, and their total run time."""
        if not jobs:
            return
        mean = seconds / jobs
        share = min(jobs / 20, 0.5)
        self._mean = mean if self._mean is None else self._mean + (mean - self._mean) * share
        self._ceiling = min(self._ceiling + jobs, self.maximum)

    def reset(self) -> None:
        """Stop prefetching until one job per slot has finished, then grow from zero."""
        self._ceiling = -self._slots

    def room(self, free: int) -> int:
        """Return how many jobs to claim, given `Pool.free`.

        A small claim costs almost as much as a large one, so this is 0 until half of the prefetched jobs started.
        """
        size = self.size
        return 0 if -free * 2 > size else free + size

    def lasts(self, free: int) -> float:
        """Return the estimated seconds until the next claim is needed, given `Pool.free`."""
        return max(-free - self.size / 2, 0) * (self._mean or 0.0) / self._slots

    @property
    def size(self) -> int:
        """The number of claimed jobs that may wait for a slot."""
        if self._mean is None or self._ceiling <= 0:
            return 0
        if self._mean * self._ceiling <= AHEAD_SECONDS * self._slots:
            return self._ceiling
        return int(self._slots * AHEAD_SECONDS / self._mean)
