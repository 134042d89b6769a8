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
from .clock import DueJobSelector, DueJob, validate_queue_name, time_until_resume, get_queue_pauses, time_until, get_on_commit_warning
from .worker import InlineWorker, exclude_from_query_count

DEFAULT_TIMEOUT = timedelta(seconds=60)


def run_jobs(
    *,
    queue: str | None = None,
    at: timedelta | datetime | None = None,
    until_idle: bool = False,
    raise_errors: bool = False,
    timeout: timedelta = DEFAULT_TIMEOUT,
    using: str | None = None,
) -> Attempts:
    """Run each job that is due once, best priority first, and return what became of them.

    In the test's transaction, if there is one, and yet as in a worker: with the real claim, context, endings, retries
    and signals. `queue` leaves the other queues alone. `at` runs what is due by then, a time from now or a datetime, as
    if that time had passed. `until_idle` goes on with what the jobs enqueue, and with those that wait to run again: for
    however long, or until `at`. `raise_errors` raises what a job has raised, once that is on record.

    Raises TimeoutError if jobs are still due after `timeout`, which interrupts none. In async code await `arun_jobs`.
    """
    _ensure_no_event_loop()
    validate_queue_name(queue)
    using = queue_database(using)
    deadline = time.monotonic() + timeout.total_seconds()
    worker = InlineWorker(using=using)
    attempts: list[Attempt] = []
    with exclude_from_query_count(using):
        selector = DueJobSelector(using=using, queue=queue, until=time_until(at, using=using), until_idle=until_idle)
    with selector:
        for due_job in selector.iter_due_jobs():
            if time.monotonic() > deadline:
                raise TimeoutError(_format_timeout_message(attempts, timeout))
            if (attempt := _run_due_job(worker, selector, due_job)) is not None:
                attempts.append(attempt)
                if raise_errors:
                    _reraise_task_error(attempt)
    return Attempts(attempts, why="" if attempts else _explain_no_attempts(selector))


async def arun_jobs(
    *,
    queue: str | None = None,
    at: timedelta | datetime | None = None,
    until_idle: bool = False,
    raise_errors: bool = False,
    timeout: timedelta = DEFAULT_TIMEOUT,
    using: str | None = None,
) -> Attempts:
    """Do as `run_jobs` in an async test, on the thread that holds the test's transaction."""
    return await sync_to_async(run_jobs, thread_sensitive=True)(
        queue=queue, at=at, until_idle=until_idle, raise_errors=raise_errors, timeout=timeout, using=using
    )


def _ensure_no_event_loop() -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise RuntimeError("run_jobs() in async code: write `await arun_jobs()` there")


def _run_due_job(worker: InlineWorker, selector: DueJobSelector, due_job: DueJob) -> Attempt | None:
    claimed_job = worker.claim(due_job.job_id, queues=[due_job.queue])
    if claimed_job is None:  # another job has ended it, say
        return None
    attempt_outcome = worker.run(claimed_job)
    write_result = attempt_outcome and worker.save_outcome(attempt_outcome)
    attempt = Attempt.of(claimed_job, write_result)
    if attempt.outcome == Outcome.RELEASED:
        selector.released_ids.add(due_job.job_id)
    with exclude_from_query_count(selector.using):
        selector.record_attempt(due_job)
        if claimed_job.lease.has_dependents and write_result is not None and write_result.state in FINISHED_STATES:
            selector.unblock_dependents(due_job)
    return attempt


def _reraise_task_error(attempt: Attempt) -> None:
    if attempt.error is not None and attempt.outcome in (Outcome.FAILED, Outcome.RETRIED):
        with suppress(Exception):  # A frozen dataclass, for example, rejects notes.
            attempt.error.add_note(f"Raised by job {attempt.job_id}: {attempt}")
        raise attempt.error


def _format_timeout_message(attempts: list[Attempt], timeout: timedelta) -> str:
    top_tasks = ", ".join(
        f"{count} of {task}" for task, count in Counter(attempt.task for attempt in attempts).most_common(3)
    )
    return (
        f"jobs are still due after {timeout}; so far there were {len(attempts)} attempts: {top_tasks}. For a job that "
        "always comes back say until when: run_jobs(until_idle=True, at=timedelta(hours=1))"
    )


def _explain_no_attempts(selector: DueJobSelector) -> str:
    """Return what waits instead."""
    with exclude_from_query_count(selector.using):
        waiting = selector.get_waiting_jobs().annotate(left=F("run_after") - Now()).order_by("run_after")
        rows = list(waiting.filter(awaits_prerequisites=None).values_list("left", "limit_key", "queue"))
        paused = get_queue_pauses(using=selector.using)
        dependent_count = 0 if rows else selector.get_waiting_jobs().count()
    if dependent_count:
        return f"{dependent_count} wait for other jobs, which have not ended"
    if not rows:
        return f"none is due. {get_on_commit_warning(selector.using)}".rstrip()
    paused_rows = [row for row in rows if time_until_resume(row[2], paused)]
    if len(paused_rows) == len(rows):
        names = ", ".join(sorted({repr(queue) for _, _, queue in paused_rows}))
        return f"{len(paused_rows)} wait in paused queues: {names}"
    remaining, limit_key, _ = next(row for row in rows if row not in paused_rows)
    if remaining > timedelta(0) or limit_key is None:
        return f"{len(rows)} wait, the next one for {remaining}; run_jobs(at=…) runs it as if that had passed"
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
        text = f"{self.outcome:<9} {format_call(self.task, self.args, self.kwargs)}"
        if self.outcome == Outcome.DONE:
            return text if self.value is None else f"{text} -> {truncated_repr(self.value)}"
        if self.number > 1:
            text += f", attempt {self.number}"
        if self.error is not None and self.outcome != Outcome.SNOOZED:
            text += f": {type(self.error).__name__}: {render_exception(self.error).message[:MAX_REPR_LENGTH]}"
        text += self.note and f": {self.note}"
        return text if self.delay is None else f"{text}; again in {self.delay}"

    @classmethod
    def of(cls, claimed_job: Holding, write_result: Settled | None) -> Attempt:
        """Return what a turn came to; `settled` is None if a write of the job's own was rejected."""
        lease = claimed_job.lease
        args, kwargs = get_payload_arguments(load_json_lenient(lease.payload))
        attempt_outcome = write_result.ending if write_result is not None else None
        outcome = _classify_outcome(write_result)
        runs_again = outcome in (Outcome.RETRIED, Outcome.SNOOZED, Outcome.RELEASED)
        return cls(
            job_id=lease.job_id,
            task=lease.task,
            args=args,
            kwargs=kwargs,
            number=lease.attempt,
            outcome=outcome,
            value=json.loads(attempt_outcome.result) if attempt_outcome is not None and attempt_outcome.result is not None else None,
            error=attempt_outcome.cause if attempt_outcome is not None else None,
            delay=(attempt_outcome.delay or timedelta(0)) if attempt_outcome is not None and runs_again else None,
            note=attempt_outcome.note if attempt_outcome is not None and outcome == Outcome.RELEASED else "",
        )


class Attempts(Sequence[Attempt]):
    """The attempts of one `run_jobs()`, in order; `str()` has a line for each. `why` says why there are none."""

    def __init__(self, attempts: Iterable[Attempt], *, why: str = "") -> None:
        self._attempts = tuple(attempts)
        self._empty_reason = why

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
            return f"no job has run{self._empty_reason and f': {self._empty_reason}'}"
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


def format_call(task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> str:
    """Return a job as the call that it is."""
    arguments = [truncated_repr(value) for value in args] + [f"{name}={truncated_repr(value)}" for name, value in kwargs.items()]
    return f"{task}({', '.join(arguments)})"


MAX_REPR_LENGTH = 200


def truncated_repr(value: Any) -> str:
    """Return the value as Python writes it, at most MOST_CHARS characters of it."""
    text = repr(value)
    return text if len(text) <= MAX_REPR_LENGTH else f"{text[:MAX_REPR_LENGTH]}…"


def _classify_outcome(write_result: Settled | None) -> Outcome:
    if write_result is None or write_result.verdict is None or write_result.verdict.is_rejection:
        return Outcome.REJECTED
    if write_result.state in (State.DONE, State.FAILED, State.CANCELLED):
        return Outcome(write_result.state)
    if write_result.ending.kind is not None:
        return Outcome.RETRIED
    return Outcome.SNOOZED if write_result.ending.event == EventKind.SNOOZED else Outcome.RELEASED
