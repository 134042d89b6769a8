"""Run the thread pool's async jobs on a shared event loop, each in its own context.

`Coroutines` tracks the jobs that occupy a slot. Job threads add jobs, the worker loop cancels or abandons them,
and the event loop's thread starts and finishes them. `Coroutines._lock` protects that shared state.

`EventLoop` owns an asyncio loop and its thread. Only that thread touches asyncio tasks; other threads go through
`EventLoop.call()`. An abandoned job may block its loop permanently, so that loop is retired and unstarted jobs
move to a new one.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async

from ...db.connections import close_all, leave_none
from ...db.sessions import OPENED_BY, Sessions
from ...jobs.lease import Holding
from ...jobs.outcomes import Ending
from ...log import log_extra, logger
from ..cleanup import IDLE_CONNECTIONS, enable_reuse, close_leaked_atomic_blocks, release_connections, clear_traceback_locals
from ..executor import JobExecutor
from .base import LOST_AFTER_SECONDS, Reach, tend

NO_LOOP_DELAY = timedelta(seconds=1)

LAST_STEPS_SECONDS = 0.1
_NUMBERS = count()
_AT_ONCE: dict[str, Any] = {"eager_start": True} if sys.version_info >= (3, 12) else {}


class Coroutines:
    """An event loop, started with the first async job; each job's end goes to `over`, or to `unbegun` without a loop.

    Code that blocks in a coroutine holds up the other coroutines of this process, but neither its threads
    nor the heartbeat. A job that is given up may block its loop for ever, or the threads of that loop's executor:
    the loop keeps the jobs that it has begun, and all others go to a new one.
    """

    def __init__(
        self,
        execution: JobExecutor,
        *,
        over: Callable[[Holding, Ending | None], object],
        unbegun: Callable[[Holding, Ending], object] | None = None,
    ) -> None:
        self._execution = execution
        self._over = over
        self._unbegun = unbegun or over
        self._lock = threading.Lock()  # of what stands below
        self._loop: EventLoop | None = None  # the one that begins jobs
        self._loops: list[EventLoop] = []  # it, and those before it that have not ended
        self.attempts: dict[Holding, _Attempt] = {}  # those that have a slot; read by the job threads
        self._reserved = 0  # slots for others
        self._given_up: dict[Holding, float] = {}  # and since when
        # Reusing a connection costs a job a thread, so it is skipped for tasks whose jobs have never connected.
        self._uses_database: dict[str, bool] = {}
        self.ran = 0
        self.seconds = 0.0

    def __len__(self) -> int:
        """Return how many have a slot."""
        # In this order: one that is reserved comes to be an attempt.
        return self._reserved + len(self.attempts)

    @property
    def stuck(self) -> int:
        """How many were given up and have not ended."""
        return len(self._given_up)

    def tend_lost(self) -> list[str]:
        """Free what jobs that were given up long ago still hold, and return their tasks: each may have a loop."""
        with self._lock:
            given_up, loops = dict(self._given_up), list(self._loops)
        return tend(given_up) + [task for loop in loops for task in loop.lost(LOST_AFTER_SECONDS)]

    def reserve(self) -> None:
        """Keep a slot for a job that somebody else may still take."""
        with self._lock:
            self._reserved += 1

    def release(self) -> None:
        """Give up a slot that was reserved."""
        with self._lock:
            self._reserved -= 1

    def add(self, holding: Holding, *, is_reserved: bool = False) -> None:
        """Give the job, whose task is a coroutine function, a slot: the one that was reserved, or one more."""
        with self._lock:
            self.attempts[holding] = _Attempt()
            self._reserved -= is_reserved

    def start(self, holding: Holding) -> None:
        """Run it. Its seconds count from now on: behind a coroutine that blocks it waits in its slot."""
        self.attempts[holding].since = time.monotonic()
        self._send([holding])

    def give_up(self, holding: Holding) -> bool:
        """Cancel the coroutine of a job that has run for too long; it may ignore that, so its slot does not wait.

        False if it is over by now.
        """
        with self._lock:
            holding.fate.abandoned = True
            attempt = self.attempts.get(holding)
            if attempt is None or attempt.loop is None or attempt.task is None:
                return False
            del self.attempts[holding]
            self._given_up[holding] = time.monotonic()
            if attempt.loop is self._loop:
                self._loop = None
            unbegun = [each for each, other in self.attempts.items() if other.since and not other.has_begun]
            for each in unbegun:  # also of those that the loop has taken, and never comes to
                self.attempts[each].is_over = True
                self.attempts[each] = _Attempt(self.attempts[each].since)
        attempt.loop.given_up.append(holding.lease.task)
        attempt.loop.call(attempt.task.cancel)
        attempt.loop.retire()
        if unbegun:
            self._send(unbegun)
        # A synchronous part that waits for the server hears of no cancellation.
        holding.cut_sessions(for_good=True)
        return True

    def cancel(self, holding: Holding, *, forced: bool) -> Reach:
        """Cancel the coroutine of a job, which keeps its slot until it ends; with `forced` it is given up.

        One that catches CancelledError goes on, as a job that never asks `check()`.
        """
        with self._lock:
            attempt = self.attempts.get(holding)
            if attempt is None or not attempt.since:
                return Reach.NOT_NOW  # it has ended, or is on its way here
            if not attempt.has_begun:
                attempt.is_over = True
                del self.attempts[holding]
                return Reach.TAKEN_BACK
            loop = attempt.loop
        if forced:
            return Reach.INTERRUPTED if self.give_up(holding) else Reach.NOT_NOW
        if loop is None:
            return Reach.NOT_NOW
        loop.call(_cancel, attempt)
        return Reach.IN_ITS_COROUTINE

    def stop(self, timeout: float) -> None:
        """End every event loop, and wait up to `timeout` seconds for their threads."""
        deadline = time.monotonic() + timeout
        with self._lock:
            loops = list(self._loops)
        for loop in loops:  # the leases of what still runs were given back
            loop.stop()
        for loop in loops:
            loop.join(max(deadline - time.monotonic(), 0.0))

    def _send(self, holdings: Iterable[Holding]) -> None:
        """Have the event loop begin these jobs; if there can be none now, they run again a little later."""
        try:
            loop = self._current_loop()
        except (RuntimeError, OSError) as error:
            for holding in holdings:
                self._put_off(holding, error)
            return
        for holding in holdings:
            loop.call(self._begin, loop, holding)

    def _current_loop(self) -> EventLoop:
        with self._lock:
            if self._loop is None:
                self._loop = EventLoop()
                self._loops = [*(each for each in self._loops if each.is_of_use), self._loop]
            return self._loop

    def _put_off(self, holding: Holding, error: Exception) -> None:
        with self._lock:
            attempt = self.attempts.get(holding)
            if attempt is None or attempt.loop is not None:
                return  # another thread has sent it too, and found a loop
            del self.attempts[holding]
        lease = holding.lease
        logger.warning(
            "Job %s (%s): there can be no event loop now (%s); again in %g s",
            *(lease.job_id, lease.task, error, NO_LOOP_DELAY.total_seconds()),
            extra=log_extra("job_postponed", lease),
        )
        self._unbegun(holding, Ending.snoozed(lease, NO_LOOP_DELAY))

    def _begin(self, loop: EventLoop, holding: Holding) -> None:
        """Begin a job on `loop`, whose thread this is, unless it has gone to another one meanwhile."""
        with self._lock:
            attempt = self.attempts.get(holding)
            if loop is not self._loop or attempt is None or attempt.loop is not None:
                return
            attempt.loop = loop
        attempt.task = loop.begin(
            self._serve(holding, attempt), ended=partial(self._end_unrun, holding, attempt)
        )

    async def _serve(self, holding: Holding, attempt: _Attempt) -> None:
        """Run one job. Its sync code, and therefore its connections, use a thread that no other job shares."""
        task, sessions = holding.lease.task, Sessions()
        ending: Ending | None = None
        try:
            async with ThreadSensitiveContext() as context:
                # The job counts as started only after this await. Until then, it moves to a new event loop if
                # another job blocks this one and times out.
                if IDLE_CONNECTIONS.is_enabled and self._uses_database.get(task, True):
                    with suppress(RuntimeError):  # No thread can be started, but the job may not need one.
                        await sync_to_async(enable_reuse)(sessions)
                with self._lock:
                    if attempt.is_over or holding.trust.cancel_requested:
                        return  # The job has moved to another loop, or _end_unrun() will release it.
                    attempt.has_begun = True
                    # An eager task gets here before _begin() has stored it.
                    attempt.task = asyncio.current_task()
                holding.sessions = sessions
                ending = await self._execution.arun(holding)
                attempt.is_leaving = True
                self._uses_database[task] = self._uses_database.get(task) or not sessions.is_unopened
                if _may_have_sync_thread(context):
                    await sync_to_async(_leave, thread_sensitive=True)(ending)
        finally:  # Not in a callback, because another job could block the loop first.
            if attempt.has_begun:
                self._end(holding, attempt, ending)

    def _end_unrun(self, holding: Holding, attempt: _Attempt) -> None:
        """Give back a job that was cancelled before its first step, and so has said nothing of its end."""
        if not attempt.is_over:
            self._end(holding, attempt, Ending.released(holding.lease))

    def _end(self, holding: Holding, attempt: _Attempt, ending: Ending | None) -> None:
        attempt.is_over = True
        with self._lock:
            if holding in self._given_up:
                del self._given_up[holding]
                return
            self.attempts.pop(holding, None)
            self.ran += 1
            self.seconds += time.monotonic() - attempt.since
        self._over(holding, ending)


class _Attempt:
    """A job on its way over an event loop: when it was to start, and, once that has taken it, where it runs."""

    __slots__ = ("has_begun", "is_leaving", "is_over", "loop", "since", "task")

    def __init__(self, since: float = 0.0) -> None:
        self.since = since
        self.has_begun = False  # its first step was taken: from then on no other loop can have it
        self.is_leaving = False  # its own code is through: there is nothing to cancel; the loop's thread
        self.loop: EventLoop | None = None
        self.task: asyncio.Task[None] | None = None
        self.is_over = False


class EventLoop:
    """Runs jobs until it is stopped, or retired and without a job; nothing that a job does to it ends it sooner.

    Making one raises RuntimeError or OSError if the system has no thread or no descriptors for it.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._calls = f"pgqueue-calls-{next(_NUMBERS)}"
        self._loop.set_default_executor(_Calls(thread_name_prefix=self._calls))
        self.given_up: list[str] = []  # the tasks of its jobs that were given up; not its own
        self._ended_at: float | None = None
        # Read and written on its own thread only.
        self._jobs = 0
        self._is_retired = False
        self._is_over = False
        self._thread = threading.Thread(target=self._run, name="pgqueue-coroutines", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._loop.close()
            raise

    @property
    def is_of_use(self) -> bool:
        """Whether its thread has not ended, or may have left others behind."""
        return self._thread.is_alive() or bool(self._calls_left() and self.given_up)

    def lost(self, seconds: float) -> list[str]:
        """Return the tasks of given-up jobs whose calls in threads have not returned so many seconds after its end."""
        if not self.given_up or self._ended_at is None or time.monotonic() - self._ended_at <= seconds:
            return []
        return self.given_up[: self._calls_left()]

    def call(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule a call on the loop's thread, from any thread. Do nothing if the loop is closed."""
        with suppress(RuntimeError):
            # A copy of the current context would keep the variables of a finished job alive.
            self._loop.call_soon_threadsafe(function, *args, context=Context())

    def begin(self, job: Coroutine[Any, Any, None], *, ended: Callable[[], object]) -> asyncio.Task[None]:
        """Begin a job in a context of its own; on the thread of the loop.

        From Python 3.12 on its first step is taken here, and not in a later turn of the loop.
        `ended` is called however it ends: one that is cancelled before its first step runs nothing of its body.
        """
        task = asyncio.Task(job, loop=self._loop, context=Context(), **_AT_ONCE)
        self._jobs += 1
        task.add_done_callback(partial(self._note_end, ended))
        return task

    def retire(self) -> None:
        """End after the last job; whoever retires it begins no more on it. For any thread."""
        self.call(self._retire)

    def stop(self) -> None:
        """Cancel what runs, and end soon. For any thread."""
        self.call(self._wind_up)

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for its end; one that a coroutine holds up ends with the process."""
        self._thread.join(timeout)

    def _calls_left(self) -> int:
        return sum(thread.name.startswith(f"{self._calls}_") for thread in threading.enumerate())

    def _run(self) -> None:
        while not self._is_over:  # a job may have stopped it
            try:
                self._loop.run_forever()
            except BaseException as error:  # SystemExit, say, in a task that a job created
                logger.warning(
                    "A coroutine raised %s on the event loop, which goes on",
                    type(error).__name__,
                    extra=log_extra("event_loop_error"),
                )
        self._loop.close()
        self._ended_at = time.monotonic()

    def _note_end(self, ended: Callable[[], object], task: asyncio.Task[None]) -> None:
        self._jobs -= 1
        if self._is_retired and not self._jobs:
            self._wind_up()
        ended()

    def _retire(self) -> None:
        self._is_retired = True
        if not self._jobs:
            self._wind_up()

    def _wind_up(self) -> None:
        left = asyncio.all_tasks(self._loop)
        for task in left:
            task.cancel()
        self._loop.call_later(LAST_STEPS_SECONDS if left else 0, self._end)

    def _end(self) -> None:
        self._is_over = True
        self._loop.stop()


def _cancel(attempt: _Attempt) -> None:
    """Cancel a job's own code, not what is done after it; on the thread of its loop."""
    if attempt.task is not None and not attempt.is_leaving:
        attempt.task.cancel()


def _may_have_sync_thread(context: ThreadSensitiveContext) -> bool:
    """Return whether a job may have run sync code on a thread, whose connections then need cleaning up.

    Only an undocumented attribute of asgiref shows this. If the attribute is missing, always clean up, at the
    cost of starting a thread for jobs that had none.
    """
    executors = getattr(SyncToAsync, "context_to_thread_executor", None)
    return executors is None or context in executors


def _leave(ending: Ending | None) -> None:
    """Release or close the connections of the thread that ran an async job's sync code."""
    if ending is not None and ending.cause is not None:
        clear_traceback_locals(ending.cause)
    close_leaked_atomic_blocks()
    release_connections()
    close_all()


class _Calls(ThreadPoolExecutor):
    """The loop's default executor. Its threads serve many jobs, so connections are released after each call."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call it on one of the threads."""
        return super().submit(_call, OPENED_BY.get(), function, *args, **kwargs)


def _call(sessions: Sessions | None, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        enable_reuse(sessions)
        return function(*args, **kwargs)
    finally:
        release_connections()
        leave_none()
