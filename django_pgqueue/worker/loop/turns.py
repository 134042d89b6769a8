"""Decide which of a worker's claims let limit keys take turns. `jobs.turns` explains turns, which cost extra."""

import time
from collections.abc import Iterable, Sequence
from random import Random

from ...jobs.lease import Lease

# A busy worker keeps taking turns for this long after a limited job, because other jobs may precede the next one.
KEEP_TAKING_TURNS_SECONDS = 30.0
# The claim cursor cannot shorten a turn's search. While it is needed, a pause of this many times the claim's duration
# follows each claim with turns. The claims in that pause take jobs in their usual order, and advance the cursor.
SLOW_TURN_PAUSE_FACTOR = 4
STAND_ASIDE_PROBABILITY = 0.8


class TurnTimer:
    """Switches turns on while a worker has both limited jobs and a backlog."""

    def __init__(self) -> None:
        self._from = self._until = 0.0
        self._random = Random()
        self._has_stood_aside = False
        self._crowded_queues: set[str] = set()  # Those whose last claim with turns took only limited jobs.

    @property
    def is_due(self) -> bool:
        """Whether the next claim takes turns."""
        return self._from <= time.monotonic() < self._until

    def choose_to_stand_aside(self) -> bool:
        """Return whether the next claim lets other tasks pass, in case limited jobs keep taking every place.

        Such a claim brings no small tenant forward, so two never follow each other. A fixed rhythm could match that of
        the queues, and miss one of them.
        """
        may_stand_aside = bool(self._crowded_queues) and not self._has_stood_aside
        self._has_stood_aside = may_stand_aside and self._random.random() < STAND_ASIDE_PROBABILITY
        return self._has_stood_aside

    def record_turn(self, leases: Sequence[Lease]) -> None:
        """Note in which queues a claim with turns has given every place to a limited job."""
        self._crowded_queues |= {lease.queue for lease in leases}
        self._crowded_queues -= {lease.queue for lease in leases if not lease.limit_key}

    def record_jobs(self, leases: Iterable[Lease]) -> None:
        """Start or prolong the turns if any of these claimed or finished jobs has a limit."""
        if any(lease.limit_key for lease in leases):
            self._until = time.monotonic() + KEEP_TAKING_TURNS_SECONDS

    def record_drained_queues(self) -> None:
        """Stop the turns, because no job is waiting."""
        self._until = 0.0
        self._crowded_queues.clear()

    def record_slow_turn(self, seconds: float) -> None:
        """Pause the turns after a claim that took them while the claim cursor was active."""
        self._from = time.monotonic() + seconds * SLOW_TURN_PAUSE_FACTOR
