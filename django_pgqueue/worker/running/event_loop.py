"""One asyncio event loop on a thread of its own: how it runs jobs, and how it ends."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import count
from typing import Any

from ...connections import leave_none
from ...log import about, logger
from ...sessions import OPENED_BY, Sessions
from .kept import enable_reuse, release_connections

LAST_STEPS_SECONDS = 0.1
MOST_IN_A_TURN = 16
_NUMBERS = count()
_AT_ONCE: dict[str, Any] = {"eager_start": True} if sys.version_info >= (3, 12) else {}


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


async def _leave_as_it_is(timeout: float | None = None) -> None:
    """Take the place of `shutdown_default_executor`: after that no job could call anything outside the loop."""


class EventLoop:
    """Runs jobs until it is stopped, or retired and without a job; nothing that a job does to it ends it sooner.

    Making one raises RuntimeError or OSError if the system has no thread or no descriptors for it.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._calls = f"pgqueue-calls-{next(_NUMBERS)}"
        self._loop.set_default_executor(_Calls(thread_name_prefix=self._calls))
        self._loop.shutdown_default_executor = _leave_as_it_is  # type: ignore[method-assign]
        self.given_up: list[str] = []  # the tasks of its jobs that were given up; not its own
        self._ended_at: float | None = None
        # Read and written on its own thread only.
        self._jobs = 0
        self._soon: deque[Callable[[], object]] = deque()
        self._is_following = False
        self._context = Context()  # for that: else it would keep what belongs to a job that has ended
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
        """Call it soon on the thread of the loop; not at all if that has ended. For any thread."""
        with suppress(RuntimeError):  # it is closed
            if threading.get_ident() != self._thread.ident:
                self._loop.call_soon_threadsafe(function, *args)
                return
            self._soon.append(partial(function, *args))
            if not self._is_following:
                self._is_following = True
                self._loop.call_soon(self._follow, context=self._context)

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

    def _follow(self) -> None:
        """Do what the loop's own thread has asked for, and what that asks for in turn: mostly to begin the next job.

        Together, because each turn of the loop costs a system call.
        """
        left = MOST_IN_A_TURN
        try:
            while self._soon and left:
                left -= 1
                self._soon.popleft()()
        finally:
            self._is_following = bool(self._soon)
            if self._soon:
                self._loop.call_soon(self._follow, context=self._context)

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
                    extra=about("loop_raised"),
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
