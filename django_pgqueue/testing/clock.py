"""Select the jobs that are due for `run_jobs()`, simulating the passage of time instead of waiting.

Expiry times, workflow dependencies, limits and queue pauses apply as they do in a worker.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from heapq import heappop, heappush
from typing import Any, NamedTuple, Self

from django.db import connections, transaction
from django.db.models import F, Max, QuerySet
from django.db.models.functions import Now
from django.utils import timezone

from ..conf import backend_aliases, get_backend_queues
from ..constants import ALL_QUEUES, WAITING_STATES, State
from ..db import notify
from ..maintenance.expire import expire
from ..maintenance.promote import promote
from ..models import Job, LimitState, Prerequisite, Queue
from ..models.querysets import ClockTimestamp, JobQuerySet
from ..policies.limits import admit, write_rules
from ..policies.workflows import follow, tell_doomed
from .transactions import as_in_autocommit
from .worker import uncounted

NOW = timedelta(0)

# By queue, in how long it goes on: never, if nobody has said when.
Pauses = Mapping[str, timedelta]
NEVER = timedelta.max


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
        held = (
            self.waiting().filter(awaits_prerequisites=True)
            if let_all_go_on(self.using)
            else Job.objects.none()
        )
        self._held = {pk: state == State.BLOCKED for pk, state in held.values_list("pk", "state")}
        self._newest = self._newest_now()
        self._to_begin = self._times_to_begin()
        self._found = sorted(self._turns_of(self.waiting().filter(awaits_prerequisites=None)))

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
    known = [get_backend_queues(alias) for alias in backend_aliases()]
    if name is not None and all(known) and name not in set().union(*known):
        raise ValueError(
            f"no backend in TASKS lists the queue {name!r}; they list {sorted(set().union(*known))}"
        )


def unrun_callbacks(using: str) -> str:
    """Say so if callbacks of on_commit wait that may enqueue: in a test's own transaction they never run."""
    callbacks = [callback[1] for callback in connections[using].run_on_commit]
    if all(getattr(callback, "__module__", "") == notify.__name__ for callback in callbacks):
        return ""
    return (
        "Callbacks of on_commit wait for the end of the test's transaction: if one of them enqueues, run what "
        "registers it within captureOnCommitCallbacks(execute=True)."
    )


def times_to_begin(waiting: JobQuerySet) -> dict[int, timedelta]:
    """Return by job how long it has left to begin; less than nothing if that is over."""
    unbegun = waiting.filter(expires_at__isnull=False, attempts=0).annotate(left=F("expires_at") - Now())
    return dict(unbegun.values_list("pk", "left"))


def let_expire(ids: Collection[int], *, using: str) -> None:
    """End these jobs as a worker does once their time is over."""
    if not ids:
        return
    early = Job.objects.using(using).filter(pk__in=ids, expires_at__gt=Now())
    early.update(expires_at=Now())
    with as_in_autocommit():
        while expire(using=using):
            pass


def let_go_on(ended: Iterable[int], *, using: str) -> JobQuerySet:
    """Do as a worker after the ends of these jobs; return those that waited for them, and wait for no job any more."""
    over = list(ended)
    with as_in_autocommit():
        cancelled = follow(over, using=using)
        tell_doomed(cancelled, using=using)
    over += [job.job_id for job in cancelled if job.has_dependents]
    needed = Prerequisite.objects.using(using).filter(depends_on_id__in=over)
    released: JobQuerySet = Job.objects.using(using).filter(
        pk__in=needed.values("job_id"), awaits_prerequisites=None
    )
    return released


def let_all_go_on(using: str) -> bool:
    """Do so for jobs that ended otherwise, as in the test's own transaction, whose commit nobody will see.

    Return whether any job waited for others.
    """
    waiting = Job.objects.using(using).unfinished().filter(awaits_prerequisites=True)
    needs: QuerySet[Prerequisite, int] = (
        Prerequisite.objects.using(using)
        .filter(job_id__in=waiting.values("pk"))
        .values_list("depends_on_id", flat=True)
    )
    needed = {*needs}
    if needed:
        live = Job.objects.using(using).unfinished().filter(pk__in=needed)
        if ended := needed.difference(live.values_list("pk", flat=True)):
            let_go_on(sorted(ended), using=using)
    return bool(needed)


# Between two looks the clock of a key stands still, or the speed of the machine would say how many jobs a rate lets
# through: a time to come counts for none.
_MOVE = """
    UPDATE django_pgqueue_limitstate
    SET refilled_at = statement_timestamp() + interval '1 year', tokens = tokens + COALESCE(rate_override, rate) * (
        %(seconds)s + CASE WHEN %(is_first)s
            THEN GREATEST(extract(epoch FROM statement_timestamp() - refilled_at), 0) ELSE 0 END)
    WHERE key = %(key)s AND COALESCE(rate_override, rate) IS NOT NULL
"""
_SOONEST = timedelta(microseconds=1)


class Limits:
    """Asks the keys of blocked jobs. Times are from now, and pass only for whoever asks."""

    def __init__(self, *, using: str) -> None:
        self._using = using
        self._admitted: set[int] = set()
        self._asked: dict[str, timedelta] = {}
        self._next_token: dict[str, timedelta] = {}

    def admit(self, job_id: int, key: str, at: timedelta) -> timedelta | None:
        """Return `at` if a blocked job is ready then, or the later time at which there may be a token for it.

        None if other jobs of the key must end first.
        """
        if job_id not in self._admitted and self._next_token.get(key, at) <= at:
            self._ask(key, at)
        if job_id in self._admitted:
            self._admitted.remove(job_id)
            return at
        return self._next_token.get(key)

    def _ask(self, key: str, at: timedelta) -> None:
        before = self._asked.get(key)
        if before is None:
            with as_in_autocommit():
                write_rules([key], using=self._using)
        at = self._asked[key] = max(at, before or at)
        seconds = (at - (before or timedelta(0))).total_seconds()
        with transaction.atomic(using=self._using, savepoint=False):
            with connections[self._using].cursor() as cursor:
                cursor.execute(_MOVE, {"key": key, "seconds": seconds, "is_first": before is None})
            admission = admit([key], using=self._using)
        self._admitted.update(job_id for _, (_, job_id) in admission.jobs)
        self._next_token.pop(key, None)
        if left := admission.again_in.get(key):
            self._next_token[key] = at + max(timedelta(seconds=left), _SOONEST)

    def close(self) -> None:
        """Let the clocks go on."""
        stopped = LimitState.objects.using(self._using).filter(key__in=self._asked, refilled_at__gt=Now())
        stopped.update(refilled_at=Now())


def pauses(*, using: str) -> Pauses:
    """Return the queues that are paused; `*` stands for all of them."""
    paused = Queue.objects.using(using).filter(paused_at__isnull=False).annotate(left=F("resume_at") - Now())
    found = {name: NEVER if left is None else left for name, left in paused.values_list("name", "left")}
    return {name: left for name, left in found.items() if left > timedelta(0)}


def goes_on(queue: str, pauses: Pauses) -> timedelta:
    """Return in how long the jobs of a queue run again: at once, if it is not paused."""
    return max(pauses.get(name, timedelta(0)) for name in (queue, ALL_QUEUES))
