"""What became of jobs that a test has run, as values that a failed assertion can show."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Any, overload

from ..holding import Holding
from ..outcomes import Settled
from ..payloads import arguments_in, readable, render_exception
from ..states import Happening, State

MOST_CHARS = 200


class Outcome(StrEnum):
    """How an attempt ended. A `retried` or `released` job runs again; one that has `failed` does not."""

    DONE = "done"
    FAILED = "failed"
    RETRIED = "retried"
    SNOOZED = "snoozed"
    RELEASED = "released"
    CANCELLED = "cancelled"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One run of a job. `value` is what its task returned, `error` what it raised, `delay` the time to its next run.

    `outcome` is `refused` if the job had moved on before it ended; `note` says why a job was released.
    """

    job_id: int
    task: str
    args: Sequence[Any]
    kwargs: dict[str, Any]
    number: int
    outcome: Outcome
    value: Any = None
    error: BaseException | None = None
    delay: timedelta | None = None
    note: str = ""

    def __str__(self) -> str:
        said = f"{self.outcome:<9} {call(self.task, self.args, self.kwargs)}"
        if self.outcome == Outcome.DONE:
            return said if self.value is None else f"{said} -> {short(self.value)}"
        if self.number > 1:
            said += f", attempt {self.number}"
        if self.error is not None and self.outcome != Outcome.SNOOZED:
            said += f": {type(self.error).__name__}: {render_exception(self.error).message[:MOST_CHARS]}"
        said += self.note and f": {self.note}"
        return said if self.delay is None else f"{said}; again in {self.delay}"

    @classmethod
    def of(cls, holding: Holding, settled: Settled | None) -> Attempt:
        """Return what a turn came to; `settled` is None if a write of the job's own was refused."""
        lease = holding.lease
        args, kwargs = arguments_in(readable(lease.payload))
        ending = settled.ending if settled is not None else None
        outcome = _outcome(settled)
        waits = outcome in (Outcome.RETRIED, Outcome.SNOOZED, Outcome.RELEASED)
        return cls(
            job_id=lease.job_id,
            task=lease.task,
            args=args,
            kwargs=kwargs,
            number=lease.attempt,
            outcome=outcome,
            value=json.loads(ending.result) if ending is not None and ending.result is not None else None,
            error=ending.cause if ending is not None else None,
            delay=(ending.delay or timedelta(0)) if ending is not None and waits else None,
            note=ending.note if ending is not None and outcome == Outcome.RELEASED else "",
        )


class Attempts(Sequence[Attempt]):
    """The attempts of one `run_jobs()`, in order; `str()` has a line for each. `why` says why there are none."""

    def __init__(self, attempts: Iterable[Attempt], *, why: str = "") -> None:
        self._attempts = tuple(attempts)
        self._why = why

    def __len__(self) -> int:
        return len(self._attempts)

    @overload
    def __getitem__(self, index: int) -> Attempt: ...

    @overload
    def __getitem__(self, index: slice) -> Attempts: ...

    def __getitem__(self, index: int | slice) -> Attempt | Attempts:
        return Attempts(self._attempts[index]) if isinstance(index, slice) else self._attempts[index]

    def __repr__(self) -> str:
        """Say all: a failed assertion shows this."""
        return f"<{self}>"

    def __str__(self) -> str:
        if not self._attempts:
            return f"no job has run{self._why and f': {self._why}'}"
        counts = Counter(attempt.outcome for attempt in self._attempts)
        head = ", ".join(f"{counts[outcome]} {outcome}" for outcome in Outcome if counts[outcome])
        return "\n  ".join([head, *map(str, self._attempts)])

    def of(self, outcome: str) -> list[Attempt]:
        """Return those that ended so."""
        return [attempt for attempt in self._attempts if attempt.outcome == outcome]

    @property
    def done(self) -> list[Attempt]:
        """Those whose jobs are done."""
        return self.of(Outcome.DONE)

    @property
    def failed(self) -> list[Attempt]:
        """Those whose jobs have failed for good."""
        return self.of(Outcome.FAILED)

    @property
    def retried(self) -> list[Attempt]:
        """Those that failed, and whose jobs run again."""
        return self.of(Outcome.RETRIED)

    @property
    def snoozed(self) -> list[Attempt]:
        """Those whose jobs asked to run again later."""
        return self.of(Outcome.SNOOZED)

    @property
    def cancelled(self) -> list[Attempt]:
        """Those whose jobs were cancelled meanwhile."""
        return self.of(Outcome.CANCELLED)

    @property
    def refused(self) -> list[Attempt]:
        """Those whose jobs had moved on."""
        return self.of(Outcome.REFUSED)


def call(task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> str:
    """Return a job as the call that it is."""
    given = [short(value) for value in args] + [f"{name}={short(value)}" for name, value in kwargs.items()]
    return f"{task}({', '.join(given)})"


def short(value: Any) -> str:
    """Return the value as Python writes it, at most MOST_CHARS characters of it."""
    text = repr(value)
    return text if len(text) <= MOST_CHARS else f"{text[:MOST_CHARS]}…"


def _outcome(settled: Settled | None) -> Outcome:
    if settled is None or settled.verdict is None or settled.verdict.is_rejection:
        return Outcome.REFUSED
    if settled.state in (State.DONE, State.FAILED, State.CANCELLED):
        return Outcome(settled.state)
    if settled.ending.kind is not None:
        return Outcome.RETRIED
    return Outcome.SNOOZED if settled.ending.event == Happening.SNOOZED else Outcome.RELEASED
