"""Jobs in memory take their turns, on the thread that enqueued them, until none has another attempt to come."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import connections, transaction

from ... import journal, signals
from ...compat import task_finished
from ...conf import Options
from ...enqueueing import Enqueued, Request
from ...log import about, logger
from ...outcomes import Spent
from ...results import result_of, sender_of
from ...states import State
from ...worker.running.execution import Execution
from ..nested import unready_rows
from ..turn import run, tell
from .jobs import JOBS, MemoryJob
from .results import MemoryResult
from .rows import MemoryHolding

# A job that waits for something else, by `Snooze`, would wait for ever: nothing happens between its attempts.
MOST_GIVEN_BACK = 100

_here = threading.local()


class Line:
    """What comes of one `enqueue`: its job, whatever that one enqueues, and so on."""

    def __init__(self) -> None:
        self._waiting: deque[MemoryJob] = deque()
        self._live: list[MemoryJob] = []
        self._uncommitted: list[MemoryJob] = []
        self._running: MemoryJob | None = None

    def insert(self, request: Request, *, options: Options, using: str) -> Enqueued:
        """Let a new job have its turn, once the block of the running job that enqueues it is committed.

        A live one with the same unique key stands for it: the running one, or another that waits here.
        """
        is_inside = self._running is not None and connections[using].in_atomic_block
        if not is_inside:
            self._forget_uncommitted()
        holder = self._holder(request)
        if holder is not None:
            if request.replaces and holder.state != State.RUNNING:
                holder.become(request)
            return Enqueued(
                job_id=holder.job_id, state=holder.state, enqueued_at=holder.enqueued_at, existing=True
            )
        job = JOBS.add(request, options=options, using=using, parent=self._running)
        self._live.append(job)
        if is_inside:
            self._uncommitted.append(job)
            transaction.on_commit(partial(self._commit, job), using=using)
        else:
            self._admit(job)
        return Enqueued(job_id=job.job_id, state=job.state, enqueued_at=job.enqueued_at)

    def _holder(self, request: Request) -> MemoryJob | None:
        if request.unique_key is None:
            return None
        key = (request.task, request.unique_key)
        return next((job for job in self._live if (job.task, job.unique_key) == key and job.holds_key), None)

    def _commit(self, job: MemoryJob) -> None:
        self._uncommitted.remove(job)
        self._admit(job)

    def _admit(self, job: MemoryJob) -> None:
        if job.is_too_late:
            job.cancel()
            self._live.remove(job)
        elif job.due_in and job.task in job.forebears:
            self._leave(job, "it comes of a job of the same task, and would go on for ever")
        else:
            self._waiting.append(job)

    def _leave(self, job: MemoryJob, why: str) -> None:
        job.is_left = True
        self._live.remove(job)
        logger.warning(
            "Job %s (%s): left waiting, as %s; a worker runs it when it is due",
            *(job.job_id, job.task, why),
            extra=about("left_waiting", job),
        )

    def _forget_uncommitted(self) -> None:
        """Forget the jobs whose block was rolled back."""
        for job in self._uncommitted:
            self._live.remove(job)
            job.cancel()  # nobody waits for it any more
            JOBS.forget(job)
        self._uncommitted.clear()

    def run(self) -> None:
        """Run the jobs in turn; one that has attempts left goes to the end of the line."""
        while self._waiting:
            job = self._running = self._waiting.popleft()
            if job.is_live and (needed := job.needs.unended()):
                if needed.is_left:
                    self._leave(job, f"it needs job {needed.pk}, which is left waiting")
                else:
                    self._waiting.append(job)
                continue
            if job.is_live:  # else it was cancelled meanwhile
                if lost := job.needs.lost():
                    job.give_up(lost)
                    _tell_doomed(job)
                else:
                    self._attempt(job)
            self._forget_uncommitted()
            if not job.is_live:
                self._live.remove(job)
            elif job.state == State.RUNNING:
                self._leave(job, "it has raised LeaseLost by itself")
            elif job.given_back >= MOST_GIVEN_BACK:
                self._leave(job, f"it was put off {MOST_GIVEN_BACK} times")
            else:
                self._waiting.append(job)

    def _attempt(self, job: MemoryJob) -> None:
        execution = Execution(job.options, on_options=lambda holding: None)
        holding = MemoryHolding(job.claim(), sent_at=math.inf, stopping=threading.Event(), using=job.using)
        job.trust = holding.trust
        ending = run(execution, holding)
        if ending is not None:
            tell(job.end(ending))

    def close(self) -> None:
        """Let go of the jobs that are left after an interrupt."""
        for job in self._live:
            job.is_left = True


def _tell_doomed(job: MemoryJob) -> None:
    """Log and send `task_finished` for a job that was cancelled because a prerequisite failed."""
    journal.tell_doomed(Spent(job.pk, job.generation, job.state, job.task, job.queue, job.backend))
    if signals.has_receivers(task_finished):
        row: Any = job
        result = result_of(row, row.failures, MemoryResult)
        signals.tell(task_finished, sender_of(job.backend), task_result=result)


@contextmanager
def line() -> Iterator[Line]:
    """Give the line that a block's new jobs stand in, and run them at its end; inside a job that one's, after it."""
    inside: Line | None = getattr(_here, "line", None)
    if inside is not None:
        yield inside
        return
    mine = _here.line = Line()
    try:
        yield mine
        with unready_rows():
            mine.run()
    finally:
        _here.line = None
        mine.close()
