"""What a worker has done since its start, counted by itself: no job's row is read for it."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Iterable, Sequence

from ..lease import Lease
from ..outcomes import Ending, Settled, Spent
from ..states import State
from .histogram import BOUNDS, BUCKETS, Histogram

# Queues and tasks that one worker counts apart; whatever comes later is counted together, under REST.
MOST_KEYS = 1_000
REST = ("", "")
# Attempts up to which jobs are counted apart by how many they had.
MOST_ATTEMPTS = 10
# The bounds for the share of a lease that was left when it was renewed.
SHARES = (0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9)
DONE = str(State.DONE)
ENDS: dict[str | None, str] = {State.DONE: "done", State.FAILED: "failed", State.CANCELLED: "cancelled"}


class Count:
    """The numbers of one task in one queue: the columns of `Minute`, which says what they mean.

    And what only metrics need: how many jobs had `several` attempts when they ended for good (two, three …,
    MOST_ATTEMPTS or more), and `several_sum`, how many attempts these had in all.
    """

    NUMBERS = (
        *("claimed", "reclaimed", "done", "failed", "cancelled", "retried", "released", "rejected"),
        *("wait_seconds", "run_seconds"),
    )
    HISTOGRAMS = ("waits", "runs")
    __slots__ = (*NUMBERS, *HISTOGRAMS, "several", "several_sum")

    def __init__(self) -> None:
        self.claimed = self.reclaimed = 0
        self.done = self.failed = self.cancelled = self.retried = self.released = self.rejected = 0
        self.wait_seconds = self.run_seconds = 0.0
        self.waits = [0] * BUCKETS
        self.runs = [0] * BUCKETS
        self.several = [0] * (MOST_ATTEMPTS - 1)
        self.several_sum = 0

    def less(self, other: Count | None) -> Count:
        """Return what has come since `other`; None is the beginning."""
        rest = Count()
        other = other or Count()
        for name in (*self.NUMBERS, "several_sum"):
            setattr(rest, name, getattr(self, name) - getattr(other, name))
        for name in (*self.HISTOGRAMS, "several"):
            both = zip(getattr(self, name), getattr(other, name), strict=True)
            setattr(rest, name, [now - then for now, then in both])
        return rest

    def note_several(self, attempts: int) -> None:
        """Note that a job has ended for good after more than one attempt."""
        self.several[min(attempts, MOST_ATTEMPTS) - 2] += 1
        self.several_sum += attempts

    def note_end(self, ending: Ending, state: str | None) -> None:
        """Note what became of a job."""
        name = ENDS.get(state)
        if name is None:
            name = "released" if ending.gives_back else "retried"
        elif ending.lease.attempt > 1:
            self.note_several(ending.lease.attempt)
        setattr(self, name, getattr(self, name) + 1)

    @property
    def attempts(self) -> list[int]:
        """How many jobs had one attempt when they ended for good, two …, MOST_ATTEMPTS or more."""
        return [self.done + self.failed + self.cancelled - sum(self.several), *self.several]

    @property
    def attempts_sum(self) -> int:
        """How many attempts these had in all."""
        return self.attempts[0] + self.several_sum

    @property
    def is_empty(self) -> bool:
        """Whether nothing was counted."""
        return not any(getattr(self, name) for name in self.NUMBERS)


# By queue and task.
Counts = dict[tuple[str, str], Count]


class Counting:
    """Counts claims and the ends of attempts. Thread-safe; the loop, which counts nearly all, comes in batches.

    `claims` has how long the statements took that claimed jobs, in seconds, `renewals` which share of a lease was left
    when it was renewed: the one is written by the loop, the other by the heartbeat.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counts = {}
        self.claims = Histogram()
        self.renewals = Histogram(SHARES)

    def claimed(self, leases: Sequence[Lease]) -> None:
        """Count jobs that were claimed."""
        with self._lock:
            for lease in leases:
                count = self._counts.get((lease.queue, lease.task)) or self._of(lease)
                count.claimed += 1
                if (seconds := lease.waited) is not None:
                    if seconds > 0:
                        count.wait_seconds += seconds
                    count.waits[bisect_left(BOUNDS, seconds)] += 1

    def reclaimed(self, leases: Sequence[Lease]) -> None:
        """Count those of the claims that took over what somebody else had let expire."""
        with self._lock:
            for lease in leases:
                self._of(lease).reclaimed += 1

    def ended(self, replies: Iterable[Settled]) -> None:
        """Count attempts whose endings have their verdicts."""
        with self._lock:
            for ending, verdict, state, _finished_at in replies:
                lease = ending.lease
                count = self._counts.get((lease.queue, lease.task)) or self._of(lease)
                if state == DONE and lease.attempt == 1:  # nearly all: so without the questions below
                    count.done += 1
                elif verdict is None or verdict.is_rejection:
                    count.rejected += 1
                    continue
                else:
                    count.note_end(ending, state)
                    if not ending.has_begun:
                        continue
                seconds = ending.seconds
                count.run_seconds += seconds
                count.runs[bisect_left(BOUNDS, seconds)] += 1

    def spent(self, jobs: Iterable[Spent]) -> None:
        """Count jobs that ended because their last lease had expired."""
        with self._lock:
            for job in jobs:
                count = self._of(job)
                if job.attempt > 1:
                    count.note_several(job.attempt)
                if job.state == State.CANCELLED:
                    count.cancelled += 1
                else:
                    count.failed += 1

    def refused(self, lease: Lease) -> None:
        """Count an attempt that has ended with a refused write of its own."""
        with self._lock:
            self._of(lease).rejected += 1

    def counts(self) -> Counts:
        """Return all that was counted since the start."""
        with self._lock:
            return {key: count.less(None) for key, count in self._counts.items()}

    def _of(self, job: Lease | Spent) -> Count:
        key = (job.queue, job.task)
        count = self._counts.get(key)
        if count is None:
            if len(self._counts) >= MOST_KEYS:
                key = REST
            count = self._counts.setdefault(key, Count())
        return count
