"""Share a worker's slots between its queues. `JobClaimer` asks `SlotShares` how to divide each claim.

If the queues only took turns to be claimed first, the queue with the longest jobs would end up with every slot. A
free slot therefore goes to the queue that holds the fewest. No slot stays idle for a queue that has no ready job.
Only the worker's main loop uses this module, and only while it has several queues and no `--strict-order`.
"""

import math
import time
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from ...jobs.lease import Lease
from ...jobs.outcomes import AttemptOutcome

# A queue is *slow* if its jobs take longer than this, and LONG_JOB_FACTOR times as long as those of another waiting
# queue. Queues with similar jobs get equal shares without the further statements of a divided claim.
LONG_JOB_SECONDS = 0.025
LONG_JOB_FACTOR = 2
# The weight of the latest job in a queue's average duration.
DURATION_WEIGHT = 0.2
# Prefetched jobs may delay a slow queue's next job by this share of its duration.
MAX_DELAY_SHARE = 0.2
MIN_JOB_SECONDS = 0.002  # A slot needs about this long even for an empty task.
# The longest time for which a slow queue lets the others go first after one of its jobs.
MAX_YIELD_SECONDS = 60.0
# Bounds the memory for queues without ready jobs, if a project generates queue names.
MAX_EMPTY_QUEUES = 1000


class ClaimStep(NamedTuple):
    """One part of a claim: the queues to search, in order, and the most jobs to take."""

    queues: Sequence[str]
    limit: int


class QueueUsage(NamedTuple):
    """The average duration of a queue's jobs on this worker, and the duration and monotonic end of the latest."""

    seconds: float
    latest_seconds: float
    ended_at: float


class SlotShares:
    """Decides which queues get the free slots of a worker that has `slots` in total."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._usage: dict[str, QueueUsage] = {}
        self._drained: set[str] = set()  # The queues that had no job for the latest claim that reached them.

    def record_outcomes(self, outcomes: Sequence[AttemptOutcome]) -> None:
        """Update the average duration of each queue's jobs."""
        durations: dict[str, list[float]] = {}
        for outcome in outcomes:
            if outcome.has_started:
                durations.setdefault(outcome.lease.queue, []).append(outcome.seconds)
        for queue, seconds in durations.items():
            mean = sum(seconds) / len(seconds)
            if usage := self._usage.get(queue):
                mean = usage.seconds + (mean - usage.seconds) * DURATION_WEIGHT
            self._usage[queue] = QueueUsage(mean, max(seconds), time.monotonic())

    def record_ready_queue(self, name: str) -> None:
        """Record that a queue has received jobs."""
        self._drained.discard(name)

    def forget_other_queues(self, queues: Sequence[str]) -> None:
        """Forget all queues but those of the next claim, if there are too many."""
        if max(len(self._usage), len(self._drained)) > len(queues) + MAX_EMPTY_QUEUES:
            self._usage = {queue: self._usage[queue] for queue in queues if queue in self._usage}
            self._drained.intersection_update(queues)

    def record_step(self, step: ClaimStep, leases: Sequence[Lease], *, free_slots: int) -> None:
        """Remember which queues had no job for a step that could fill `free_slots`."""
        if len(leases) < min(free_slots, step.limit):
            self._drained.update(step.queues)
        elif leases:  # The step reached a queue only after it had emptied the earlier ones.
            last = max(map(step.queues.index, {lease.queue for lease in leases}))
            self._drained.update(step.queues[:last])
            self._drained.discard(step.queues[last])

    def plan_step(
        self, queues: Sequence[str], held: Counter[str], *, limit: int, free_slots: int
    ) -> ClaimStep:
        """Return the next step of a claim that may still take `limit` jobs, of which `free_slots` can start now.

        `held` counts the worker's jobs by queue. The order of `queues` decides between equals.
        """
        waiting = [queue for queue in queues if queue not in self._drained]
        seconds = {queue: self._usage[queue].seconds for queue in waiting if queue in self._usage}
        # A queue counts as slow until one of its jobs has finished. Trying each in a slot would stop the prefetch, so
        # if both the new and the known queues outnumber the slots, the new ones get the median duration.
        unknown = math.inf
        if limit > free_slots and min(len(waiting) - len(seconds), len(self._usage)) > self._slots:
            unknown = sorted(usage.seconds for usage in self._usage.values())[len(self._usage) // 2]
        threshold = max(min(seconds.values(), default=0.0) * LONG_JOB_FACTOR, LONG_JOB_SECONDS)
        slow = {queue for queue in waiting if len(waiting) > 1 and seconds.get(queue, unknown) > threshold}
        yields_until = self._find_yielding_queues(slow, len(waiting))
        order = sorted(queues, key=lambda queue: (held[queue], yields_until.get(queue, 0.0)))
        if not slow:
            return ClaimStep(order, limit)

        # Prefetching cannot delay a slow queue that has no slot and is far from its turn.
        upcoming = [queue for queue in order if queue not in self._drained][: self._slots]
        near = {queue for queue in slow if held[queue] or queue in upcoming}
        first, share = upcoming[0], self._slots // len(waiting)
        is_slot_owed = any(held[queue] < max(share, 1) for queue in near if queue not in yields_until)
        if not is_slot_owed and not (free_slots and first in slow):
            fast = [queue for queue in order if queue not in slow]
            # A slow job's slot runs the jobs that the other queues hold before it can be reused.
            shortest_slow = min((seconds[queue] for queue in near if queue in seconds), default=math.inf)
            longest_other = max([MIN_JOB_SECONDS, *(seconds[queue] for queue in seconds.keys() - slow)])
            harmless = self._slots * max(shortest_slow * MAX_DELAY_SHARE / longest_other, 1)
            room = harmless - sum(held[queue] for queue in fast)
            return ClaimStep(fast, int(min(limit, max(free_slots, room))))
        # A prefetched job would take whichever slot is free next, so slow jobs are never prefetched, and no others
        # are while a slow queue is owed a slot. Taking half of the free slots keeps the number of steps small.
        return ClaimStep(order, min(max(share - held[first], math.ceil(free_slots / 2)), free_slots))

    def _find_yielding_queues(self, slow: set[str], waiting_count: int) -> dict[str, float]:
        """Return the slow queues that let others go first, each with the time until which it does.

        If there are more queues than slots, they can share only over time. After each job, a slow queue then yields
        for as long as it takes the other queues to have the same use of the slots.
        """
        factor, now = waiting_count / self._slots - 1, time.monotonic()
        times = {
            queue: usage.ended_at + min(usage.latest_seconds * factor, MAX_YIELD_SECONDS)
            for queue in slow
            if (usage := self._usage.get(queue))
        }
        return {queue: until for queue, until in times.items() if until > now}
