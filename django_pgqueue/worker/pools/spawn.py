"""Start a child of the process pool, with its message channel, shared counters and recycling limits.

The pool's thread calls `spawn()`. Each process owns one end of the channel (`Line`). The child writes the
shared counters (`Tally`), except for `asked_back`, which the parent writes.

The child imports this module before Django is set up, so it must not import models.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import pickle
import resource
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from importlib import import_module
from multiprocessing.process import BaseProcess
from typing import Any

import django

from ...log import LogLevels, enable_console_logging

PR_SET_PDEATHSIG = 1  # prctl(2)

# For how many jobs a child's word on their ends stays: more than it is ever given.
MOST_ENDS = 256
_MICROSECONDS = 1 << 21

_LENGTH = struct.Struct("!Q")
_READ_BYTES = 1 << 16
_LONGEST_BYTES = 1 << 40  # more is no message: something else has written into the line

_MEGABYTE = 1 << 20


def spawn(settings: ChildSettings) -> tuple[BaseProcess, Line, Tally]:
    """Start a child as a fresh interpreter: nothing of the parent's threads or connections crosses a fork."""
    context = multiprocessing.get_context("spawn")
    tally = Tally()
    ours, theirs = socket.socketpair()
    given = (os.getpid(), theirs, tally, asdict(settings))
    process = context.Process(target=_first_step, args=given, name="pgqueue-child")
    with theirs:
        try:
            process.start()
        except BaseException:
            ours.close()
            raise
    return process, Line(ours), tally


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when the thread of `parent` that started it ends (Linux; else do nothing).

    Python code cannot see to that while a job holds the interpreter, or while the process is stopped.
    """
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)  # it was gone before


def _first_step(parent: int, end: socket.socket, tally: Tally, given: dict[str, Any]) -> None:
    die_with_parent(parent)
    # "spawn" was for this process, not for those that its jobs start.
    multiprocessing.set_start_method(None, force=True)
    django.setup()
    if given["shown"] is not None:
        enable_console_logging(LogLevels(*given["shown"]))
    child = import_module("django_pgqueue.worker.pools.child")  # late: it imports models
    child.main(Line(end), tally, ChildSettings(**given))


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSettings:
    """What a child is told at its start. `names` are the databases' names, which a test run may have changed.

    `shown` is what the parent shows of the log, if the project has configured no handler for it.
    """

    using: str
    backend: str
    name: str
    lease: timedelta
    names: dict[str, str]
    shown: LogLevels | None = None


class Tally:
    """How far a child is, in memory that its parent sees: what it would say, it cannot while a job holds it up.

    Most ends are told here alone, for to send and to hear a message takes longer than such a job; and what stands here
    outlives the child. Written by the child: of jobs by its main thread. Pickled only to be given to a new process.
    """

    _weighed_at = 0.0

    def __init__(self) -> None:
        self._shared = multiprocessing.get_context("spawn").RawArray("d", 4 + MOST_ENDS)

    @property
    def begun(self) -> int:
        """How many jobs it has begun."""
        return int(self._shared[0])

    @property
    def began_at(self) -> float:
        """When it began the last one, on the system's monotonic clock."""
        return float(self._shared[1])

    @property
    def memory(self) -> int:
        """How many MB of memory it had a moment ago."""
        return int(self._shared[2])

    @property
    def asked_back(self) -> int:
        """Up to which place the parent wants back what was not begun; it alone writes that."""
        return int(self._shared[3])

    @asked_back.setter
    def asked_back(self, place: int) -> None:
        self._shared[3] = place

    def weigh(self) -> None:
        """Note how much memory this process has, at most once a second."""
        now = time.monotonic()
        if now - self._weighed_at >= 1.0:
            self._weighed_at, self._shared[2] = now, memory()

    def begin(self) -> None:
        """Note that a job begins."""
        self._shared[1] = time.monotonic()
        self._shared[0] += 1

    def end(self, seconds: float) -> bool:
        """Note that the last job that has begun is done, after so many seconds; False if it was too long for that."""
        if seconds >= _MICROSECONDS / 1e6:
            return False
        number = int(self._shared[0])
        # One number, so that the parent sees all of it or nothing.
        self._shared[4 + number % MOST_ENDS] = number * _MICROSECONDS + int(seconds * 1e6)
        return True

    def seconds_of(self, number: int) -> float | None:
        """Return for how long the job ran that was begun as the `number`-th; None if its end is not noted."""
        which, microseconds = divmod(int(self._shared[4 + number % MOST_ENDS]), _MICROSECONDS)
        return microseconds / 1e6 if which == number else None

    def take_back(self) -> None:
        """Note that it does not after all."""
        self._shared[0] -= 1


class Line:
    """One end. At most one thread speaks, and at most one reads.

    What was read of a message that has not come whole waits here, so that a child that is frozen, or dies, in the
    middle of one holds up nobody.
    """

    def __init__(self, end: socket.socket) -> None:
        end.settimeout(None)  # whatever socket.setdefaulttimeout() was told
        end.set_inheritable(False)  # in a child: not for the programs that a job starts
        self._end = end
        self._unread = bytearray()

    def fileno(self) -> int:
        """Return the descriptor, to be polled."""
        return self._end.fileno()

    def wait(self, seconds: float) -> bool:
        """Return whether there is something to read, or an end, at most after so many seconds."""
        poll = select.poll()
        poll.register(self._end, select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def say(self, message: Any) -> None:
        """Send a message, and wait until the other side's buffer has all of it. Raises OSError once it is gone."""
        text = pickle.dumps(message)
        self._end.sendall(_LENGTH.pack(len(text)) + text)

    def take(self) -> Iterator[Any]:
        """Give the messages that have come whole, after one read that does not wait.

        Raises EOFError at the end of the line, and what pickle raises, or ValueError, for what is no message.
        """
        try:
            came = self._end.recv(_READ_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError as error:
            raise EOFError(str(error)) from error
        if not came:
            raise EOFError("the other side is gone")
        self._unread += came
        while len(self._unread) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._unread)
            if length > _LONGEST_BYTES:
                raise ValueError(f"{length} bytes are no message")
            end = _LENGTH.size + length
            if len(self._unread) < end:
                return
            text = bytes(self._unread[_LENGTH.size : end])
            del self._unread[:end]
            yield pickle.loads(text)

    def take_all(self) -> Iterator[Any]:
        """Give all the messages that have come whole, for one whose process has ended. Raises as `take`."""
        while self.wait(0):
            yield from self.take()

    def shut(self) -> None:
        """Let nothing more pass, either way: a thread that waits in `say` is woken; what has come can still be read."""
        with suppress(OSError):  # the other side is gone
            self._end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Give the descriptor back."""
        self._end.close()


def memory() -> int:
    """Return how many MB of memory this process has now; where the system does not tell that, the most it ever had."""
    try:
        with open("/proc/self/statm", "rb") as numbers:
            return int(numbers.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") // _MEGABYTE
    except OSError:
        most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return most // _MEGABYTE if sys.platform == "darwin" else most // 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Wear:
    """What a process may come to before it is replaced: MB of memory, jobs run; None is any."""

    memory: int | None = None
    tasks: int | None = None

    def of(self, *, memory: int, tasks: int) -> str | None:
        """Return why a process with so much memory, which has run so many jobs, is worn; None if it is not.

        One that has run none never is: the next would have no less.
        """
        if not tasks:
            return None
        if self.memory is not None and memory > self.memory:
            return f"{memory} MB, more than --max-memory {self.memory} (jobs so far: {tasks})"
        if self.tasks is not None and tasks >= self.tasks:
            return f"--max-tasks-per-child {self.tasks} is reached"
        return None
