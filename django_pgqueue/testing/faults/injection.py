"""Observe a running task to find the points at which the fault assertions can inject a fault.

There is a point before each write, commit and lease check, and before the outcome is saved. Each is described
by the task's own source line and the queue function that it calls.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from inspect import unwrap
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple
from unittest.mock import patch

from django.db import connections
from psycopg.sql import Composable

from ... import conf
from ...compat import Task
from ...jobs.context import JobContext, save, saved
from ...jobs.fence import Block, completing, fenced, is_read
from ...jobs.lease import Holding
from ..worker import Turns

_BLOCK = "pgqueue_block"  # the savepoint that stands for a transaction, as `nested` names it
_CONTROL = ("SAVEPOINT", "RELEASE", "ROLLBACK")
_COMMIT = "the commit"
_SHOWN = 90
# Of the runs that are under way, by their holdings: at most two.
_watches: dict[int, Watch] = {}

_LIBRARIES = (
    "<",  # code without a file
    str(Path(conf.__file__).parent),
    *{sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")},
)

_PACKAGE = Path(conf.__file__).parent
# These call the task, and are called by none.
_AROUND = (str(_PACKAGE / "testing"), str(_PACKAGE / "worker"))


class Crash(BaseException):
    """Stands for the sudden end of a worker's process: no `except Exception` of the task may outlive it."""


class Watch:
    """Watches one run on its connection, and calls `meet` at each point, which may raise Crash.

    `meet` returns whether another run has used the session meanwhile. `afterwards`: there are points also after what
    was written. For the database they are those before what comes next, but an effect elsewhere may lie in between.
    """

    def __init__(
        self, task: Task, holding: Holding, meet: Callable[[InjectionPoint], bool], *, afterwards: bool
    ) -> None:
        self._task = task
        self._afterwards = afterwards
        self._holding = holding
        self._meet = meet
        self._connection: Any = connections[holding.using]
        self._has_written = False
        self._held_in: object = None  # the outermost block in which something was locked or changed
        self._is_committing = False
        self._session_locks = 0  # advisory ones, which outlast a transaction
        self.has_crashed = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch what runs in the block."""
        commit = self._connection.commit

        def watched_commit() -> None:
            self._refuse_after_crash()
            if self._held_in is None:
                commit()
                return
            self._is_committing = True  # Django has left the block by now
            self._at("before", _COMMIT, can_crash=True)
            self._is_committing, self._held_in = False, None
            commit()
            self._has_done(_COMMIT)

        with ExitStack() as stack:
            stack.enter_context(patch.object(self._connection, "commit", watched_commit))
            stack.enter_context(self._connection.execute_wrapper(self._execute))
            for alias in connections:
                if alias != self._holding.using:
                    stack.enter_context(connections[alias].execute_wrapper(_refuse_elsewhere))
            _watches[id(self._holding)] = self
            stack.callback(_watches.pop, id(self._holding))
            yield

    def check(self) -> None:
        """Meet the point before the task asks for its lease."""
        self._refuse_after_crash()
        if self._at("before", "context.check()", can_crash=not self._is_in_block):
            self._holding.trust.lost = True  # as the heartbeat says sooner or later

    def end(self) -> None:
        """Meet the last point: the task is through, and nothing says so yet."""
        if not self._holding.run.completed:
            last = last_line(self._task)
            self._meet(
                InjectionPoint(
                    location=last, when="before the job's record", can_reclaim=True, can_crash=True
                )
            )

    @property
    def _is_in_block(self) -> bool:
        return bool(self._connection.in_atomic_block) or self._is_committing

    @property
    def _holds(self) -> bool:
        blocks = self._connection.atomic_blocks
        is_held = bool(blocks) and blocks[0] is self._held_in
        return is_held or self._is_committing or self._session_locks > 0

    def _refuse_after_crash(self) -> None:
        if self.has_crashed:
            raise Crash

    def _execute(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        self._refuse_after_crash()
        text = _text(sql)
        if text.startswith(_CONTROL):
            return execute(sql, params, many, context)
        changes = not is_read(text) or "advisory" in text
        shown = " ".join(text.split())
        shown = shown if len(shown) <= _SHOWN else f"{shown[:_SHOWN]}…"
        if changes or self._has_written:  # what is read straight after a write may hang on it
            self._at("before", shown, can_crash=not self._is_in_block)
        self._has_written = changes
        result = execute(sql, params, many, context)
        if "advisory" in text and "xact" not in text:
            self._session_locks += -1 if "unlock" in text else 1
        if changes and not self._is_in_block:
            self._has_done(shown)
        elif changes and context["cursor"].rowcount:
            self._held_in = self._connection.atomic_blocks[0]
        return result

    def _has_done(self, what: str) -> None:
        if self._afterwards:
            self._at("after", what, can_crash=True, may_be_free=False)

    def _at(self, order: str, what: str, *, can_crash: bool, may_be_free: bool = True) -> bool:
        can_reclaim = may_be_free and not self._holds and not self._holding.run.completed
        if not (can_reclaim or can_crash):
            return False
        location, call = present(self._task)
        when = f"{order} {what}"
        if call is not None:  # the queue's own statements say nothing to those who wrote the task
            when = call.start if order == "before" and what != _COMMIT else f"{order} the end of {call.name}"
        point = InjectionPoint(location=location, when=when, can_reclaim=can_reclaim, can_crash=can_crash)
        try:
            others_moved = self._meet(point)
        except Crash:
            self._die()
            raise
        if others_moved:
            self._reopen()
        return others_moved

    def _send(self, *statements: str) -> None:
        self._connection.connection.cursor().execute("; ".join(statements))

    def _reopen(self) -> None:
        """Begin the open transaction anew, which has changed nothing: its end is not to undo what others have done."""
        if self._is_in_block:
            names = [_BLOCK, *filter(None, self._connection.savepoint_ids)]
            self._send(*(f'SAVEPOINT "{name}"' for name in names))

    def _die(self) -> None:
        """Leave the database as the end of a process leaves it; what still runs of the task can change nothing."""
        self.has_crashed = True
        if self._is_in_block:
            self._send(f'ROLLBACK TO SAVEPOINT "{_BLOCK}"')
        self._connection.run_on_commit = []


@contextmanager
def checks_watched() -> Iterator[None]:
    """Let the watch of a run know when its task calls `context.check()`."""
    check = JobContext.check

    def watched(context: JobContext) -> None:
        if watch := _watches.get(id(context.holding)):
            watch.check()
        check(context)

    with patch.object(JobContext, "check", watched):
        yield


def _refuse_elsewhere(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]
) -> Any:
    if not (is_read(text := _text(sql)) or text.startswith(_CONTROL)):
        raise RuntimeError(
            f"the task writes to the database {context['connection'].alias!r}, and what faults do to that cannot be "
            "shown: only the queue's database is set back between the runs. Replace that call in the test."
        )
    return execute(sql, params, many, context)


def _text(sql: Any) -> str:
    return sql.as_string(None) if isinstance(sql, Composable) else str(sql)


@dataclass(frozen=True, slots=True, kw_only=True)
class InjectionPoint:
    """A point in a task's execution at which a fault can be injected.

    Attributes:
        location: The file and line in the task's code.
        when: The operation that precedes or follows the point.
        can_reclaim: Whether another worker can run the job here: the task has no locks or uncommitted writes.
        can_crash: False inside a transaction, where a crash is equivalent to one just before the commit.
    """

    location: str
    when: str
    can_reclaim: bool
    can_crash: bool

    def __str__(self) -> str:
        """Say where it is, for people."""
        return f"{self.location}, {self.when}"


def present(task: Task) -> tuple[str, Call | None]:
    """Return file and line of the innermost code that is the project's own, and what that calls of the queue.

    The line is the task's first one if none can be seen. That is so for async tasks, whose calls of the database run
    on another thread.
    """
    frame = sys._getframe(1)
    inside: list[CodeType] = []
    while frame.f_back is not None and frame.f_code is not Turns.run.__code__:
        if not frame.f_code.co_filename.startswith(_LIBRARIES):
            return _line(frame.f_code.co_filename, frame.f_lineno), call_of(inside)
        inside.append(frame.f_code)
        frame = frame.f_back
    return _line(task.func.__code__.co_filename, task.func.__code__.co_firstlineno), call_of(inside)


def last_line(task: Task) -> str:
    """Return file and line of the task's end."""
    code = task.func.__code__
    return _line(code.co_filename, max(line for *_, line in code.co_lines() if line))


def _line(path: str, number: int) -> str:
    return f"{'/'.join(Path(path).parts[-2:])}:{number}"


class Call(NamedTuple):
    """A call of the queue: when its first statement comes, and its name."""

    start: str
    name: str


def _code(function: Any) -> CodeType:
    code: CodeType = unwrap(function).__code__
    return code


_TRANSACTIONAL = Call("when the transactional task begins", "the transactional task")
_CALLS = {
    _code(saved): Call("before `context.once()` looks for a saved result", "`context.once()`"),
    _code(save): Call("when `context.once()` saves the result", "`context.once()`"),
    _code(completing): Call("when `context.complete()` begins", "`with context.complete()`"),
    _code(fenced): Call("when `context.fence()` begins", "`with context.fence()`"),
}
_BLOCKS = {_code(Block.__enter__), _code(Block.__exit__)}


def call_of(inside: Sequence[CodeType]) -> Call | None:
    """Return the call that all this code runs for, innermost first; None if the task calls nothing of the queue."""
    own = [
        code
        for code in reversed(inside)
        if code.co_filename.startswith(str(_PACKAGE)) and not code.co_filename.startswith(_AROUND)
    ]
    for code in own:
        if code in _CALLS:
            is_block = code is not _code(completing) or not _BLOCKS.isdisjoint(own)
            return _CALLS[code] if is_block else _TRANSACTIONAL
    if own and not own[0].co_name.startswith("_"):
        name = f"`{own[0].co_name}()`"
        return Call(f"before {name}", name)
    return None
