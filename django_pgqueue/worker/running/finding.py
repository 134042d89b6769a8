"""Finds the task that a job names."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from inspect import iscoroutinefunction

from ...aliases import is_path
from ...compat import Task
from ...conf import Options
from ...exceptions import INTERRUPTIONS
from ...faults import has_no_session
from ...holding import Holding
from ...paths import find_task
from .pool import are_threads_greenlets

# A module that raises is not run again for each of a thousand jobs.
LOOK_AGAIN_SECONDS = 5.0
MOST_MISSED = 1000


class Unfound(Exception):
    """The task is not to be had in this process, but maybe in another; its cause says why."""

    def __init__(self, cause: BaseException) -> None:
        super().__init__()
        self.__cause__ = self.cause = cause


class Finder:
    """Imports each task once. Shared by the threads of a pool.

    `on_options` is called once TIMEOUT holds for an import.
    """

    def __init__(self, options: Options, *, on_options: Callable[[Holding], object]) -> None:
        self._options = options
        self._on_options = on_options
        self._tasks: dict[str, Task] = {}
        self._missed: dict[str, tuple[BaseException, float]] = {}  # what was raised, and when

    def find(self, holding: Holding) -> Task:
        """Return the task of a job. Raises Unfound if another worker may have it, whatever this one's code raises."""
        path = holding.lease.task
        task = self._tasks.get(path)
        if task is None:
            task = self._tasks[path] = self._import(path, holding)
        return task

    def _import(self, path: str, holding: Holding) -> Task:
        """Import a task. The TIMEOUT setting applies, because the task's own timeout is not known yet."""
        if not is_path(path):  # a row may hold anything, and no worker ever has such a task
            raise ImportError(f"{path!r} is no path of a task")
        error, missed_at = self._missed.get(path, (None, 0.0))
        if error is not None and time.monotonic() < missed_at + LOOK_AGAIN_SECONDS:
            raise Unfound(error)
        run = holding.run
        if self._options.timeout is not None:
            run.timeout, run.started = self._options.timeout.total_seconds(), time.monotonic()
            self._on_options(holding)
        try:
            found = find_task(path)
        except BaseException as error:
            with suppress(BaseException):  # A frozen dataclass, for example, rejects notes.
                error.add_note(f"This came up while importing the task {path}.")
            if issubclass(type(error), INTERRUPTIONS) or has_no_session(error):
                raise
            self._miss(path, error)
            raise Unfound(error) from error
        finally:
            run.started = None  # its own time has not begun
        if are_threads_greenlets() and iscoroutinefunction(found.func):
            raise RuntimeError(
                f"{path} is async, which a worker under gevent cannot run: start one without it"
            )
        return found

    def _miss(self, path: str, error: BaseException) -> None:
        self._missed[path] = (error, time.monotonic())
        if len(self._missed) > MOST_MISSED:
            self._missed.pop(next(iter(self._missed)), None)
