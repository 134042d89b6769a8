"""Value types for the outcome of an attempt, and for the result of saving it with `jobs.finish`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from ..constants import RETRY_DELAY, Action, EventKind, FailureKind, Fencing, State, Verdict
from ..serialization import ErrorText
from .lease import ClaimedJob, Lease
from .progress import Progress


class AttemptOutcome(NamedTuple):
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
    refunds_attempt: bool = False
    kind: FailureKind | None = None
    error: ErrorText | None = None
    cause: BaseException | None = None
    event: EventKind | None = None
    note: str = ""
    finished_at: datetime | None = None
    is_logged: bool = False
    progress: Progress | None = None

    def __repr__(self) -> str:
        """Name the job and its end, never its result or its error's text."""
        return f"<Ending of {self.lease!r}: {self.action}, {self.state}>"

    @property
    def has_failure_or_event(self) -> bool:
        """Whether a failure or an event is kept of it."""
        return self.kind is not None or self.event is not None

    @property
    def has_started(self) -> bool:
        """Whether the job's own code may have run in this attempt."""
        return not self.refunds_attempt or self.event not in (None, EventKind.UNKNOWN_TASK, EventKind.EXPIRED)

    @property
    def is_released_unstarted(self) -> bool:
        """Whether the job goes back to its queue without having started."""
        return not self.has_started and self.state != State.CANCELLED

    @property
    def is_simple_success(self) -> bool:
        """Whether the job is done, with nothing to write but that and its result; its lease may have expired."""
        return self[3:] == _SUCCESS_DEFAULTS and self.lease.fencing == Fencing.TOKEN

    @classmethod
    def done(cls, lease: Lease, result: str | None = None, seconds: float = 0.0) -> AttemptOutcome:
        """Return the ending of a job that is done; `result` is JSON text or None."""
        return cls(lease, seconds, result)

    @classmethod
    def from_completed_job(cls, claimed_job: ClaimedJob) -> AttemptOutcome:
        """Return the ending of a job that its own `complete()` has ended, whatever became of its row since."""
        run = claimed_job.run
        return cls.done(claimed_job.lease, run.result, run.seconds)._replace(finished_at=run.finished_at)

    @classmethod
    def failed(
        cls,
        lease: Lease,
        error: ErrorText,
        delay: timedelta | None,
        kind: FailureKind = FailureKind.ERROR,
        cause: BaseException | None = None,
    ) -> AttemptOutcome:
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
    def released(cls, lease: Lease, *, started: bool = False, note: str = "") -> AttemptOutcome:
        """Return the ending that gives a job back, with its attempt; an event says why if it may have `started`."""
        return cls(
            lease=lease,
            action=Action.RELEASE,
            state=State.READY,
            delay=timedelta(0) if started else None,
            refunds_attempt=True,
            event=EventKind.RELEASED if started else None,
            note=note,
        )

    @classmethod
    def postponed(
        cls, lease: Lease, delay: timedelta, note: str, event: EventKind = EventKind.RELEASED
    ) -> AttemptOutcome:
        """Return the ending of a job that could not do its work: as `snoozed`, with an event that says why."""
        return cls.snoozed(lease, delay)._replace(event=event, note=note)

    @classmethod
    def expired(cls, lease: Lease) -> AttemptOutcome:
        """Return the ending of a job that was claimed, and had not begun by the time it was given."""
        return cls(
            lease=lease,
            action=Action.RELEASE,
            state=State.CANCELLED,
            refunds_attempt=True,
            event=EventKind.EXPIRED,
            note="claimed, and not begun in time",
        )

    @classmethod
    def snoozed(cls, lease: Lease, delay: timedelta) -> AttemptOutcome:
        """Return the ending that runs the job again after `delay` without using up the attempt."""
        delay = min(max(delay, timedelta(0)), RETRY_DELAY.maximum)
        return cls(
            lease=lease,
            action=Action.RELEASE,
            state=State.SCHEDULED,
            delay=delay,
            refunds_attempt=True,
            event=EventKind.SNOOZED,
            note=f"for {delay}",
        )


_SUCCESS_DEFAULTS = tuple(AttemptOutcome._field_defaults.values())[2:]


class WriteResult(NamedTuple):
    """The reply to one ending: its verdict, the state the job went to if accepted, or `busy` if its row was locked."""

    outcome: AttemptOutcome
    verdict: Verdict | None = None
    state: str | None = None
    finished_at: datetime | None = None

    @property
    def busy(self) -> bool:
        """Whether the row was locked by somebody: ask again with the same generation."""
        return self.verdict is None


class TerminatedJob(NamedTuple):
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
    def from_unstarted_row(cls, row: Sequence[Any]) -> TerminatedJob:
        """Return one that was cancelled while it waited, from its first six fields and its last two."""
        return cls(*row[:6])._replace(limit_key=row[6], has_dependents=row[7])
