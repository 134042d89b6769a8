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
RESULT_BUFFER_SIZE = 256
_MAX_MICROSECONDS = 1 << 21

_LENGTH = struct.Struct("!Q")
_READ_BYTES = 1 << 16
_MAX_MESSAGE_BYTES = 1 << 40  # more is no message: something else has written into the line

_MEGABYTE = 1 << 20


def spawn(settings: ChildSettings) -> tuple[BaseProcess, MessageChannel, SharedCounters]:
    """Start a child as a fresh interpreter: nothing of the parent's threads or connections crosses a fork."""
    context = multiprocessing.get_context("spawn")
    counters = SharedCounters()
    parent_socket, child_socket = socket.socketpair()
    args = (os.getpid(), child_socket, counters, asdict(settings))
    process = context.Process(target=_bootstrap_child, args=args, name="pgqueue-child")
    with child_socket:
        try:
            process.start()
        except BaseException:
            parent_socket.close()
            raise
    return process, MessageChannel(parent_socket), counters


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when the thread of `parent` that started it ends (Linux; else do nothing).

    Python code cannot see to that while a job holds the interpreter, or while the process is stopped.
    """
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)  # it was gone before


def _bootstrap_child(parent: int, sock: socket.socket, counters: SharedCounters, settings: dict[str, Any]) -> None:
    die_with_parent(parent)
    # "spawn" was for this process, not for those that its jobs start.
    multiprocessing.set_start_method(None, force=True)
    django.setup()
    if settings["log_levels"] is not None:
        enable_console_logging(LogLevels(*settings["log_levels"]))
    child = import_module("django_pgqueue.worker.pools.child")  # late: it imports models
    child.main(MessageChannel(sock), counters, ChildSettings(**settings))


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSettings:
    """What a child is told at its start. `names` are the databases' names, which a test run may have changed.

    `shown` is what the parent shows of the log, if the project has configured no handler for it.
    """

    using: str
    backend: str
    name: str
    lease: timedelta
    database_names: dict[str, str]
    log_levels: LogLevels | None = None


class SharedCounters:
    """How far a child is, in memory that its parent sees: what it would say, it cannot while a job holds it up.

    Most ends are told here alone, for to send and to hear a message takes longer than such a job; and what stands here
    outlives the child. Written by the child: of jobs by its main thread. Pickled only to be given to a new process.
    """

    _memory_sampled_at = 0.0

    def __init__(self) -> None:
        self._shared = multiprocessing.get_context("spawn").RawArray("d", 4 + RESULT_BUFFER_SIZE)

    @property
    def started_count(self) -> int:
        """How many jobs it has begun."""
        return int(self._shared[0])

    @property
    def last_started_at(self) -> float:
        """When it began the last one, on the system's monotonic clock."""
        return float(self._shared[1])

    @property
    def memory(self) -> int:
        """How many MB of memory it had a moment ago."""
        return int(self._shared[2])

    @property
    def recalled_through(self) -> int:
        """Up to which place the parent wants back what was not begun; it alone writes that."""
        return int(self._shared[3])

    @recalled_through.setter
    def recalled_through(self, position: int) -> None:
        self._shared[3] = position

    def sample_memory(self) -> None:
        """Note how much memory this process has, at most once a second."""
        now = time.monotonic()
        if now - self._memory_sampled_at >= 1.0:
            self._memory_sampled_at, self._shared[2] = now, get_memory_mb()

    def record_start(self) -> None:
        """Note that a job begins."""
        self._shared[1] = time.monotonic()
        self._shared[0] += 1

    def record_success(self, seconds: float) -> bool:
        """Note that the last job that has begun is done, after so many seconds; False if it was too long for that."""
        if seconds >= _MAX_MICROSECONDS / 1e6:
            return False
        number = int(self._shared[0])
        # One number, so that the parent sees all of it or nothing.
        self._shared[4 + number % RESULT_BUFFER_SIZE] = number * _MAX_MICROSECONDS + int(seconds * 1e6)
        return True

    def get_duration(self, number: int) -> float | None:
        """Return for how long the job ran that was begun as the `number`-th; None if its end is not noted."""
        stored_number, microseconds = divmod(int(self._shared[4 + number % RESULT_BUFFER_SIZE]), _MAX_MICROSECONDS)
        return microseconds / 1e6 if stored_number == number else None

    def undo_start(self) -> None:
        """Note that it does not after all."""
        self._shared[0] -= 1


class MessageChannel:
    """One end. At most one thread speaks, and at most one reads.

    What was read of a message that has not come whole waits here, so that a child that is frozen, or dies, in the
    middle of one holds up nobody.
    """

    def __init__(self, sock: socket.socket) -> None:
        sock.settimeout(None)  # whatever socket.setdefaulttimeout() was told
        sock.set_inheritable(False)  # in a child: not for the programs that a job starts
        self._socket = sock
        self._unread = bytearray()

    def fileno(self) -> int:
        """Return the descriptor, to be polled."""
        return self._socket.fileno()

    def wait(self, seconds: float) -> bool:
        """Return whether there is something to read, or an end, at most after so many seconds."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def send(self, message: Any) -> None:
        """Send a message, and wait until the other side's buffer has all of it. Raises OSError once it is gone."""
        payload = pickle.dumps(message)
        self._socket.sendall(_LENGTH.pack(len(payload)) + payload)

    def receive(self) -> Iterator[Any]:
        """Give the messages that have come whole, after one read that does not wait.

        Raises EOFError at the end of the line, and what pickle raises, or ValueError, for what is no message.
        """
        try:
            chunk = self._socket.recv(_READ_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError as error:
            raise EOFError(str(error)) from error
        if not chunk:
            raise EOFError("the other side is gone")
        self._unread += chunk
        while len(self._unread) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._unread)
            if length > _MAX_MESSAGE_BYTES:
                raise ValueError(f"{length} bytes are no message")
            end = _LENGTH.size + length
            if len(self._unread) < end:
                return
            payload = bytes(self._unread[_LENGTH.size : end])
            del self._unread[:end]
            yield pickle.loads(payload)

    def receive_all(self) -> Iterator[Any]:
        """Give all the messages that have come whole, for one whose process has ended. Raises as `take`."""
        while self.wait(0):
            yield from self.receive()

    def shutdown(self) -> None:
        """Let nothing more pass, either way: a thread that waits in `say` is woken; what has come can still be read."""
        with suppress(OSError):  # the other side is gone
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Give the descriptor back."""
        self._socket.close()


def get_memory_mb() -> int:
    """Return how many MB of memory this process has now; where the system does not tell that, the most it ever had."""
    try:
        with open("/proc/self/statm", "rb") as statm:
            return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") // _MEGABYTE
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak // _MEGABYTE if sys.platform == "darwin" else peak // 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class RecycleLimits:
    """What a process may come to before it is replaced: MB of memory, jobs run; None is any."""

    memory: int | None = None
    tasks: int | None = None

    def get_recycle_reason(self, *, memory: int, tasks: int) -> str | None:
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
