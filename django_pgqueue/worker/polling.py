"""Decide when a worker with a free slot polls for jobs.

A worker on its own polls after every notification and every finished job, and then at growing intervals
(`PollBackoff`). If every worker of a fleet did that, one job would cause a hundred statements. `ClaimThrottle`
therefore spaces out the claims of a worker that has *peers*, which are workers that serve the same queues:

- After a notification, all idle workers race to claim the job.
- A loser ignores that queue's notifications for a random time that grows with the number of peers. The fleet
  as a whole then polls at a rate that hardly depends on its size.
- The winner keeps reacting to notifications. It also polls again after the sender's throttle period, in which
  further notifications were dropped (see `db.notify`).
- If the winner fills its slots with two or more jobs, it sends a backlog notification, which no peer ignores.

The number of peers comes from the worker table. A wrong number can delay a claim by at most one poll interval.
"""

import math
import random
import time
from dataclasses import dataclass

from ..db.notify import THROTTLE_SECONDS

MIN_POLL_SECONDS = 0.005
# The longest interval in a large fleet for a check that can make a job start, in case most of the fleet has just died.
MAX_DUE_CHECK_SECONDS = 5.0
RESTING_FLEET_SIZE = 5  # A check that may rest runs as rarely as in a fleet of this size.
# The longest pause after an empty claim is this long per peer, up to MAX_PAUSE_SECONDS.
PAUSE_PER_PEER_SECONDS = 0.1
MAX_PAUSE_SECONDS = 0.9
# A worker that has just claimed jobs pauses for this long per peer, up to THROTTLE_SECONDS.
WINNER_PAUSE_PER_PEER_SECONDS = 0.004


@dataclass(slots=True)
class LiveWorkerCounts:
    """The number of live workers. The heartbeat updates it, and the worker's other threads read it.

    Attributes:
        workers: All workers, including this one.
        peers: The other workers that serve exactly the same queues as this one.
    """

    workers: int = 1
    peers: int = 0


class ClaimThrottle:
    """Makes a worker with peers pause after a claim that found too few jobs to fill its free slots.

    Only the worker's main loop uses this class, except that any thread may call `request_claim()`.

    Args:
        fleet: The number of live workers.
        interval: The worker's poll interval in seconds, which no pause exceeds.
    """

    def __init__(self, fleet: LiveWorkerCounts, interval: float) -> None:
        self._fleet = fleet
        self._interval = interval
        self._is_requested = False
        self._notified_queues: set[str] = set()  # The notifications since the last claim.
        # Queues whose last notification led to no job, usually because another worker was faster. Further
        # notifications for them do not end the pause between claims.
        self._ignored_queues: set[str] = set()
        self._had_free_slot = False  # The last claim left a slot free.
        self._claimed_at = -math.inf
        self._pause_until = 0.0

    def request_claim(self) -> None:
        """Allow the next claim, even during a pause."""
        self._is_requested = True

    def record_notification(self, queue: str) -> None:
        """Allow the next claim, unless the worker is pausing because it has lost a race for this queue."""
        self._notified_queues.add(queue)

    @property
    def seconds_until_claim(self) -> float:
        """The seconds until the worker may claim, or 0 if it may claim now."""
        if self._is_requested or not self._notified_queues <= self._ignored_queues:
            return 0.0
        return max(self._pause_until - time.monotonic(), 0.0)

    def start_claim(self) -> None:
        """Record that the worker is about to claim. Call `finish_claim()` afterwards."""
        if time.monotonic() >= self._pause_until:
            self._ignored_queues.clear()
        self._is_requested = False

    def finish_claim(self, *, claimed: int, free_slots: int) -> bool:
        """Record a claim's result. If there were too few jobs to fill the free slots, pause further claims.

        Return True if an idle worker has just filled all its slots. More jobs may then be waiting, so the caller
        should wake the other workers of those queues.
        """
        now, peers = time.monotonic(), self._fleet.peers
        if claimed:
            self._claimed_at = now
        is_winner = now < self._claimed_at + THROTTLE_SECONDS
        had_free_slot, self._had_free_slot = self._had_free_slot, claimed < free_slots
        if not self._had_free_slot:
            pause = 0.0
        elif is_winner:
            pause = min(peers * WINNER_PAUSE_PER_PEER_SECONDS, THROTTLE_SECONDS)
        else:
            pause = min(peers * PAUSE_PER_PEER_SECONDS, MAX_PAUSE_SECONDS)
            if self._notified_queues:  # The losers of a race must not all return at the same time.
                pause *= random.uniform(0.1, 1.0)
        self._pause_until = now + min(pause, self._interval)
        self._ignored_queues = set() if is_winner else self._ignored_queues | self._notified_queues
        self._notified_queues.clear()
        return peers > 0 and had_free_slot and claimed >= max(free_slots, 2)


class PollBackoff:
    """The delay between polls. It is short after activity, and doubles up to the poll interval while idle."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._seconds = MIN_POLL_SECONDS

    @property
    def seconds_until_wakeup(self) -> float:
        """The current delay, with jitter so that workers do not all poll at the same time."""
        return self._seconds * random.uniform(0.9, 1.1)

    def reset(self) -> None:
        """Reset the delay between polls to its minimum."""
        self._seconds = MIN_POLL_SECONDS

    def increase(self) -> None:
        """Double the delay between polls, up to the poll interval."""
        self._seconds = max(min(self._seconds * 2, self._interval), MIN_POLL_SECONDS)

    def set_delay(self, seconds: float) -> None:
        """Set the delay before the next poll. It may exceed the poll interval, as during a database outage."""
        self._seconds = seconds
