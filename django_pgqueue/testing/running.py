"""`run_jobs()`: what a worker would do, on the test's own connection and at once."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from datetime import datetime, timedelta

from asgiref.sync import sync_to_async
from django.db.models import F
from django.db.models.functions import Now

from ..database import queue_database
from ..states import FINISHED_STATES
from .attempts import Attempt, Attempts, Outcome
from .due import Due, Turn, check_queue, time_until, unrun_callbacks
from .pauses import goes_on, pauses
from .turn import Turns, uncounted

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
        rows = list(waiting.filter(waiting=None).values_list("left", "limit_key", "queue"))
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
