"""`run_jobs()`, which a project's tests call to run jobs on their own connection, and its result types."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, overload

from asgiref.sync import sync_to_async
from django.db.models import F
from django.db.models.functions import Now

from ..constants import FINISHED_STATES, EventKind, State
from ..db.routing import queue_database
from ..jobs.lease import Holding
from ..jobs.outcomes import Settled
from ..serialization import get_payload_arguments, load_json_lenient, render_exception
from .clock import Due, Turn, check_queue, goes_on, pauses, time_until, unrun_callbacks
from .worker import Turns, uncounted

TIMEOUT = timedelta(seconds=60)


def run_jobs(
    *,
    queue: str | None = None,
    at: timedelta | datetime | None = None,
    until_idle: bool = False,
    raise_errors: bool = False,
    timeout: timedelta = TIMEOUT,
    using: str | None = None,
) -> Attempts:
    """Run each job that is due once, best priority first, and return what became of them.

    In the test's transaction, if there is one, and yet as in a worker: with the real claim, context, endings, retries
    and signals. `queue` leaves the other queues alone. `at` runs what is due by then, a time from now or a datetime, as
    if that time had passed. `until_idle` goes on with what the jobs enqueue, and with those that wait to run again: for
    however long, or until `at`. `raise_errors` raises what a job has raised, once that is on record.

    Raises TimeoutError if jobs are still due after `timeout`, which interrupts none. In async code await `arun_jobs`.
    """
    _refuse_event_loop()
    check_queue(queue)
    using = queue_database(using)
    deadline = time.monotonic() + timeout.total_seconds()
    turns = Turns(using=using)
    attempts: list[Attempt] = []
    with uncounted(using):
        due = Due(using=using, queue=queue, until=time_until(at, using=using), again=until_idle)
    with due:
        for turn in due.turns():
            if time.monotonic() > deadline:
                raise TimeoutError(_still_due(attempts, timeout))
            if (attempt := _run(turns, due, turn)) is not None:
                attempts.append(attempt)
                if raise_errors:
                    _raise_error(attempt)
    return Attempts(attempts, why="" if attempts else _why_none(due))


async def arun_jobs(
    *,
    queue: str | None = None,
    at: timedelta | datetime | None = None,
    until_idle: bool = False,
    raise_errors: bool = False,
    timeout: timedelta = TIMEOUT,
    using: str | None = None,
) -> Attempts:
    """Do as `run_jobs` in an async test, on the thread that holds the test's transaction."""
    return await sync_to_async(run_jobs, thread_sensitive=True)(
        queue=queue, at=at, until_idle=until_idle, raise_errors=raise_errors, timeout=timeout, using=using
    )


def _refuse_event_loop() -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise RuntimeError("run_jobs() in async code: write `await arun_jobs()` there")


def _run(turns: Turns, due: Due, turn: Turn) -> Attempt | None:
    holding = turns.claim(turn.job_id, queues=[turn.queue])
    if holding is None:  # another job has ended it, say
        return None
    ending = turns.run(holding)
    settled = ending and turns.end(ending)
    attempt = Attempt.of(holding, settled)
    if attempt.outcome == Outcome.RELEASED:
        due.left_alone.add(turn.job_id)
    with uncounted(due.using):
        due.note(turn)
        if holding.lease.has_dependents and settled is not None and settled.state in FINISHED_STATES:
            due.follow(turn)
    return attempt


def _raise_error(attempt: Attempt) -> None:
    if attempt.error is not None and attempt.outcome in (Outcome.FAILED, Outcome.RETRIED):
        with suppress(Exception):  # A frozen dataclass, for example, rejects notes.
            attempt.error.add_note(f"Raised by job {attempt.job_id}: {attempt}")
        raise attempt.error


def _still_due(attempts: list[Attempt], timeout: timedelta) -> str:
    most = ", ".join(
        f"{count} of {task}" for task, count in Counter(each.task for each in attempts).most_common(3)
    )
    return (
        f"jobs are still due after {timeout}; so far there were {len(attempts)} attempts: {most}. For a job that "
        "always comes back say until when: run_jobs(until_idle=True, at=timedelta(hours=1))"
    )


def _why_none(due: Due) -> str:
    """Return what waits instead."""
    with uncounted(due.using):
        waiting = due.waiting().annotate(left=F("run_after") - Now()).order_by("run_after")
        rows = list(waiting.filter(awaits_prerequisites=None).values_list("left", "limit_key", "queue"))
        paused = pauses(using=due.using)
        for_others = 0 if rows else due.waiting().count()
    if for_others:
        return f"{for_others} wait for other jobs, which have not ended"
    if not rows:
        return f"none is due. {unrun_callbacks(due.using)}".rstrip()
    held = [row for row in rows if goes_on(row[2], paused)]
    if len(held) == len(rows):
        names = ", ".join(sorted({repr(queue) for _, _, queue in held}))
        return f"{len(held)} wait in paused queues: {names}"
    left, limit_key, _ = next(row for row in rows if row not in held)
    if left > timedelta(0) or limit_key is None:
        return f"{len(rows)} wait, the next one for {left}; run_jobs(at=…) runs it as if that had passed"
    return (
        f"{len(rows)} wait, the next one for room in its limit {limit_key!r}; if a rate holds it back, run_jobs(at=…) "
        "runs it as if that time had passed"
    )


class Outcome(StrEnum):
    """How an attempt ended. A `retried` or `released` job runs again; one that has `failed` does not."""

    DONE = "done"
    FAILED = "failed"
    RETRIED = "retried"
    SNOOZED = "snoozed"
    RELEASED = "released"
    CANCELLED = "cancelled"
    REJECTED = "rejected"


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One run of a job. `value` is what its task returned, `error` what it raised, `delay` the time to its next run.

    `outcome` is `rejected` if the job had moved on before it ended; `note` says why a job was released.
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
        """Return what a turn came to; `settled` is None if a write of the job's own was rejected."""
        lease = holding.lease
        args, kwargs = get_payload_arguments(load_json_lenient(lease.payload))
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

    def with_outcome(self, outcome: str) -> list[Attempt]:
        """Return the attempts that had the given outcome."""
        return [attempt for attempt in self._attempts if attempt.outcome == outcome]

    @property
    def done(self) -> list[Attempt]:
        """Those whose jobs are done."""
        return self.with_outcome(Outcome.DONE)

    @property
    def failed(self) -> list[Attempt]:
        """Those whose jobs have failed for good."""
        return self.with_outcome(Outcome.FAILED)

    @property
    def retried(self) -> list[Attempt]:
        """Those that failed, and whose jobs run again."""
        return self.with_outcome(Outcome.RETRIED)

    @property
    def snoozed(self) -> list[Attempt]:
        """Those whose jobs asked to run again later."""
        return self.with_outcome(Outcome.SNOOZED)

    @property
    def cancelled(self) -> list[Attempt]:
        """Those whose jobs were cancelled meanwhile."""
        return self.with_outcome(Outcome.CANCELLED)

    @property
    def rejected(self) -> list[Attempt]:
        """The attempts that failed the fencing check."""
        return self.with_outcome(Outcome.REJECTED)


def call(task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> str:
    """Return a job as the call that it is."""
    given = [short(value) for value in args] + [f"{name}={short(value)}" for name, value in kwargs.items()]
    return f"{task}({', '.join(given)})"


MOST_CHARS = 200


def short(value: Any) -> str:
    """Return the value as Python writes it, at most MOST_CHARS characters of it."""
    text = repr(value)
    return text if len(text) <= MOST_CHARS else f"{text[:MOST_CHARS]}…"


def _outcome(settled: Settled | None) -> Outcome:
    if settled is None or settled.verdict is None or settled.verdict.is_rejection:
        return Outcome.REJECTED
    if settled.state in (State.DONE, State.FAILED, State.CANCELLED):
        return Outcome(settled.state)
    if settled.ending.kind is not None:
        return Outcome.RETRIED
    return Outcome.SNOOZED if settled.ending.event == EventKind.SNOOZED else Outcome.RELEASED
