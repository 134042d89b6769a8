"""Which jobs are due for a test, by which time: times are moved, never waited for."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from heapq import heappop, heappush
from typing import Any, NamedTuple, Self

from django.db import connections
from django.db.models import F, Max
from django.db.models.functions import Now
from django.utils import timezone

from .. import hints
from ..conf import backend_aliases, queues_of
from ..models import Job
from ..querysets import ClockTimestamp, JobQuerySet
from ..states import WAITING_STATES, State
from ..upkeep import promote
from .expiring import let_expire, times_to_begin
from .following import let_all_go_on, let_go_on
from .limits import Limits
from .pauses import NEVER, goes_on, pauses
from .turn import uncounted

NOW = timedelta(0)


class Turn(NamedTuple):
    """When a job is due, from now. Sorted, turns are in the order in which a worker claims.

    The `limit_key` is that of a job that has to be admitted.
    """

    at: timedelta
    rank: int
    job_id: int
    queue: str
    limit_key: str | None = None


@dataclass(slots=True, kw_only=True)
class Due:
    """Finds jobs that are due within `until` from now; None is now.

    With `again` also those that have run and wait to run again, and those that a rate holds back: for however long, if
    `until` is None. What a job leaves behind that ran for a later time counts from that time, so that one that snoozes
    for ten minutes is due six times in an hour.
    """

    using: str
    queue: str | None
    until: timedelta | None
    again: bool
    # For when the job ran that left this one behind.
    _since: dict[int, timedelta] = field(default_factory=dict)
    _newest: int = 0
    # Released jobs: the reason does not pass with a moved time.
    left_alone: set[int] = field(default_factory=set)
    _to_begin: dict[int, timedelta] = field(default_factory=dict)
    _has_run: bool = False
    _found: list[Turn] = field(default_factory=list)
    # Those that wait for other jobs, and whether a delay counts from the end of these: not if they have a time already.
    _held: dict[int, bool] = field(default_factory=dict)
    _limits: Limits = field(init=False)

    def __post_init__(self) -> None:
        self._limits = Limits(using=self.using)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        """Let time go on as ever."""
        with uncounted(self.using):
            self._limits.close()

    def turns(self) -> Iterator[Turn]:
        """Give the turns of jobs that are ready by then; with `again` until a round has run none."""
        self._has_run = True
        while self._has_run:
            with uncounted(self.using):
                self._find()
            self._has_run = False
            while self._found:
                turn = heappop(self._found)
                with uncounted(self.using):
                    ready = self._make_ready(turn)
                if ready == turn:
                    yield turn
                elif ready is not None:
                    heappush(self._found, ready)
            if not self.again:
                break
        with uncounted(self.using):
            late = [job_id for job_id, left in self._times_to_begin().items() if left <= (self.until or NOW)]
            let_expire(late, using=self.using)

    def _find(self) -> None:
        """Find the turns of due jobs, as a heap."""
        while promote(using=self.using):
            pass
        held = self.waiting().filter(waiting=True) if let_all_go_on(self.using) else Job.objects.none()
        self._held = {pk: state == State.BLOCKED for pk, state in held.values_list("pk", "state")}
        self._newest = self._newest_now()
        self._to_begin = self._times_to_begin()
        self._found = sorted(self._turns_of(self.waiting().filter(waiting=None)))

    def _turns_of(self, jobs: JobQuerySet, after: timedelta = NOW) -> Iterator[Turn]:
        """Give the turns of those of these jobs that are due, none before `after`."""
        paused = pauses(using=self.using)
        rows = jobs.annotate(left=F("run_after") - Now())
        names = ("pk", "priority", "queue", "state", "limit_key", "generation", "left")
        for job_id, priority, queue, state, limit_key, generation, left in rows.values_list(*names):
            at = max(self._since.get(job_id, NOW) + max(left, NOW), goes_on(queue, paused), after)
            if job_id not in self.left_alone and self._has_come(at, is_held=generation > 0):
                yield Turn(at, -priority, job_id, queue, None if state == State.READY else limit_key)

    def _has_come(self, at: timedelta, *, is_held: bool) -> bool:
        """Whether a time is within `until`; if that is open, any time is for a job that is only held back."""
        if self.until is None and self.again and is_held:
            return at < NEVER
        return at <= (self.until or NOW)

    def waiting(self) -> JobQuerySet:
        """Return the jobs that have not ended and do not run."""
        waiting: JobQuerySet = Job.objects.using(self.using).filter(state__in=WAITING_STATES)
        return waiting if self.queue is None else waiting.filter(queue=self.queue)

    def _make_ready(self, turn: Turn) -> Turn | None:
        """Let a job become ready as if its time had come; return its turn, a later one if it waits for its limit.

        None if it has no turn.
        """
        if self._to_begin.get(turn.job_id, NEVER) <= turn.at:
            let_expire([turn.job_id], using=self.using)
            return None
        if turn.at:
            later = self.waiting().filter(pk=turn.job_id, run_after__gt=Now())
            if later.update(run_after=ClockTimestamp()):
                promote(using=self.using)
        if turn.limit_key is None:
            return turn
        at = self._limits.admit(turn.job_id, turn.limit_key, turn.at)
        return turn._replace(at=at) if at is not None and self._has_come(at, is_held=True) else None

    def _times_to_begin(self) -> dict[int, timedelta]:
        return {
            job_id: self._since.get(job_id, NOW) + left
            for job_id, left in times_to_begin(self.waiting()).items()
        }

    def note(self, turn: Turn) -> None:
        """Note that a job has run as if its time had come."""
        self._has_run = True
        if self.until is None or not self.again:
            return
        newest = self._newest_now()
        self._since |= dict.fromkeys([turn.job_id, *range(self._newest + 1, newest + 1)], turn.at)
        self._newest = newest

    def follow(self, turn: Turn) -> None:
        """Let the jobs go on that wait for one that has ended, in this round if they were there at its beginning."""
        released = let_go_on([turn.job_id], using=self.using)
        free = self._held.keys() & released.values_list("pk", flat=True)
        if not free:
            return
        after = NOW if self.until is None else turn.at
        self._since |= {job_id: after for job_id in free if self._held.pop(job_id)}
        for found in self._turns_of(self.waiting().filter(pk__in=free), after):
            heappush(self._found, found)

    def _newest_now(self) -> int:
        return Job.objects.using(self.using).aggregate(newest=Max("pk"))["newest"] or 0


def time_until(at: timedelta | datetime | None, *, using: str) -> timedelta | None:
    """Return how far off a time is by the database's clock. Raises TypeError or ValueError for what is no such time."""
    if isinstance(at, datetime):
        aware = at if timezone.is_aware(at) else timezone.make_aware(at)
        with connections[using].cursor() as cursor:
            cursor.execute("SELECT %s::timestamptz - statement_timestamp()", [aware])
            left: timedelta = cursor.fetchone()[0]
        return max(left, NOW)
    if at is not None and not isinstance(at, timedelta):
        raise TypeError(f"at must be a timedelta from now or a datetime, not {at!r}")
    if at is not None and at < NOW:
        raise ValueError(f"at must not be in the past: {at}")
    return at


def check_queue(name: Any) -> None:
    """Raise ValueError for a queue that no backend lists: nothing can be enqueued to it."""
    known = [queues_of(alias) for alias in backend_aliases()]
    if name is not None and all(known) and name not in set().union(*known):
        raise ValueError(
            f"no backend in TASKS lists the queue {name!r}; they list {sorted(set().union(*known))}"
        )


def unrun_callbacks(using: str) -> str:
    """Say so if callbacks of on_commit wait that may enqueue: in a test's own transaction they never run."""
    callbacks = [callback[1] for callback in connections[using].run_on_commit]
    if all(getattr(callback, "__module__", "") == hints.__name__ for callback in callbacks):
        return ""
    return (
        "Callbacks of on_commit wait for the end of the test's transaction: if one of them enqueues, run what "
        "registers it within captureOnCommitCallbacks(execute=True)."
    )
