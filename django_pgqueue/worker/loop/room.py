"""How many jobs a worker has room for, and whether it may let a few more end before it writes that."""

from __future__ import annotations

import threading
from typing import NamedTuple

from ..running.pool import Pool
from .prefetch import LONGEST_WAIT_SECONDS, Prefetch

# For how long jobs that are done may wait for others, to be written with them.
GATHER_SECONDS = 0.01
SHORTEST_GATHER_SECONDS = 0.001


class ClaimSize(NamedTuple):
    """The maximum number of jobs to claim, and how many of them can start immediately."""

    limit: int = 0
    free_slots: int = 0


class Room:
    """Computes the size of each claim from the free slots, the prefetch and --max-tasks, on the loop thread."""

    def __init__(self, pool: Pool, *, slots: int, prefetch: int, max_tasks: int | None) -> None:
        self._pool = pool
        self._slots = slots
        self._prefetch = Prefetch(slots, prefetch)
        self._max_tasks = max_tasks
        self.claimed = 0  # Excludes jobs that were released without starting. Also read by the main thread.
        self.may_gather = False  # True if no other job was waiting for the last saved outcomes.

    def get_claim_size(self, *, held: int) -> ClaimSize:
        """Return the size of the next claim, if the worker will still hold `held` other leases when it commits.

        A slot is not free until its last job's outcome is saved. Otherwise a crash could fail both jobs.
        """
        self._prefetch.note(*self._pool.take_measure())
        free = self._pool.free
        limit = min(self._prefetch.room(free), self._slots + self._prefetch.maximum - held)
        if self._max_tasks is not None:
            limit = min(limit, self._max_tasks - self.claimed)
        return ClaimSize(max(limit, 0), max(min(limit, free, self._slots - held), 0))

    def is_stalled(self) -> bool:
        """Whether jobs have waited for a slot for too long."""
        return self._pool.longest_wait() > LONGEST_WAIT_SECONDS

    def reset_prefetch(self) -> None:
        """Claim only for free slots, until the prefetch has grown again."""
        self._prefetch.reset()

    @property
    def is_full(self) -> bool:
        """Whether --max-tasks jobs were claimed."""
        return self._max_tasks is not None and self.claimed >= self._max_tasks

    def gather(self, stopping: threading.Event) -> None:
        """Let more jobs end, for a moment, while there are enough for the slots."""
        lasts = self._prefetch.lasts(self._pool.free) if self.may_gather else 0.0
        if lasts > SHORTEST_GATHER_SECONDS:
            stopping.wait(min(lasts, GATHER_SECONDS))
