"""Value types for the outcome of an attempt, and for the result of saving it with `jobs.finish`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from ..constants import RETRY_DELAY, Action, EventKind, FailureKind, Fencing, State, Verdict
from ..serialization import ErrorText
from .lease import Holding, Lease
from .progress import Progress


class Ending(NamedTuple):
    """What shall become of a leased job: the state it goes to and what is kept of the attempt.

    `delay` is how long after it a job that runs again is due; None, as it was, is for one that has not begun.
    `gives_back` returns the attempt; `result` is JSON text; `cause` is the exception itself, for receivers of signals;
    `event` is kept with `note` if the ending is accepted.
    `finished_at` is set if the job has ended itself: then that is committed, and nothing is left to write.
    `seconds` is for how long it ran, `is_told` whether the log has a line of it already. `progress` is what the job has
    said last and its row does not have.
    A tuple, because every job makes one.
    """

    lease: Lease
    seconds: float = 0.0
    result: str | None = None
    action: Action = Action.COMPLETE
    state: State = State.DONE
    delay: timedelta | None = None
    gives_back: bool = False
    kind: FailureKind | None = None
    error: ErrorText | None = None
    cause: BaseException | None = None
    event: EventKind | None = None
    note: str = ""
    finished_at: datetime | None = None
    is_told: bool = False
    progress: Progress | None = None

    def __repr__(self) -> str:
        """Name the job and its end, never its result or its error's text."""
        return f"<Ending of {self.lease!r}: {self.action}, {self.state}>"

    @property
    def leaves_record(self) -> bool:
        """Whether a failure or an event is kept of it."""
        return self.kind is not None or self.event is not None

    @property
    def has_begun(self) -> bool:
        """Whether the job's own code may have run in this attempt."""
        return not self.gives_back or self.event not in (None, EventKind.UNKNOWN_TASK, EventKind.EXPIRED)

    @property
    def is_released_unstarted(self) -> bool:
        """Whether the job goes back to its queue without having started."""
        return not self.has_begun and self.state != State.CANCELLED

    @property
    def is_plain(self) -> bool:
        """Whether the job is done, with nothing to write but that and its result; its lease may have expired."""
        return self[3:] == _PLAIN and self.lease.fencing == Fencing.TOKEN

    @classmethod
    def done(cls, lease: Lease, result: str | None = None, seconds: float = 0.0) -> Ending:
        """Return the ending of a job that is done; `result` is JSON text or None."""
        return cls(lease, seconds, result)

    @classmethod
    def of_itself(cls, holding: Holding) -> Ending:
        """Return the ending of a job that its own `complete()` has ended, whatever became of its row since."""
        run = holding.run
        return cls.done(holding.lease, run.result, run.seconds)._replace(finished_at=run.finished_at)

    @classmethod
    def failed(
        cls,
        lease: Lease,
        error: ErrorText,
        delay: timedelta | None,
        kind: FailureKind = FailureKind.ERROR,
        cause: BaseException | None = None,
    ) -> Ending:
        """Return the ending of a failed attempt: another one after `delay`, or none if that is None."""
        if kind == FailureKind.CANCELLED:
            state = State.CANCELLED
        elif delay is None:
            state = State.FAILED
        else:
            delay = min(delay, RETRY_DELAY.maximum)
            state = State.SCHEDULED if delay > timedelta(0) else State.READY
        return cls(
            lease=lease, action=Action.FAIL, state=state, delay=delay, kind=kind, error=error, cause=cause
        )

    @classmethod
    def released(cls, lease: Lease, *, started: bool = False, note: str = "") -> Ending:
        """Return the ending that gives a job back, with its attempt; an event says why if it may have `started`."""
        return cls(
            lease=lease,
            action=Action.RELEASE,
            state=State.READY,
            delay=timedelta(0) if started else None,
            gives_back=True,
            event=EventKind.RELEASED if started else None,
            note=note,
        )

    @classmethod
    def put_off(
        cls, lease: Lease, delay: timedelta, note: str, event: EventKind = EventKind.RELEASED
    ) -> Ending:
        """Return the ending of a job that could not do its work: as `snoozed`, with an event that says why."""
        return cls.snoozed(lease, delay)._replace(event=event, note=note)

    @classmethod
    def expired(cls, lease: Lease) -> Ending:
        """Return the ending of a job that was claimed, and had not begun by the time it was given."""
        return cls(
            lease=lease,
            action=Action.RELEASE,
            state=State.CANCELLED,
            gives_back=True,
            event=EventKind.EXPIRED,
            note="claimed, and not begun in time",
        )

    @classmethod
    def snoozed(cls, lease: Lease, delay: timedelta) -> Ending:
        """Return the ending that runs the job again after `delay` without using up the attempt."""
        delay = min(max(delay, timedelta(0)), RETRY_DELAY.maximum)
        return cls(
            lease=lease,
            action=Action.RELEASE,
            state=State.SCHEDULED,
            delay=delay,
            gives_back=True,
            event=EventKind.SNOOZED,
            note=f"for {delay}",
        )


_PLAIN = tuple(Ending._field_defaults.values())[2:]


class Settled(NamedTuple):
    """The reply to one ending: its verdict, the state the job went to if accepted, or `busy` if its row was locked."""

    ending: Ending
    verdict: Verdict | None = None
    state: str | None = None
    finished_at: datetime | None = None

    @property
    def busy(self) -> bool:
        """Whether the row was locked by somebody: ask again with the same generation."""
        return self.verdict is None


class Spent(NamedTuple):
    """A job that ended by no worker's write, as when its last lease expired: the columns of EXHAUST.

    `worker` had that lease, for `attempt`, which it began so many `seconds` before.
    """

    job_id: int
    generation: int
    state: str
    task: str
    queue: str
    backend: str
    worker: str | None = None
    attempt: int = 0
    seconds: float = 0.0
    limit_key: str | None = None
    has_dependents: bool | None = None

    @classmethod
    def unbegun(cls, row: Sequence[Any]) -> Spent:
        """Return one that was cancelled while it waited, from its first six fields and its last two."""
        return cls(*row[:6])._replace(limit_key=row[6], has_dependents=row[7])
