"""Start a child of the process pool, with its message channel, shared counters and recycling limits.

The pool's thread calls `spawn_child_process()`. Each process owns one end of the `MessageChannel`. The child writes the
`ChildProcessCounters`, except for `last_recalled_job_number`, which the parent writes.

The child imports this module before Django is set up, so it must not import models.
"""

from __future__ import annotations

import ctypes
import fcntl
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
from multiprocessing.context import SpawnProcess
from multiprocessing.process import BaseProcess
from typing import Any

import django

from ...log import ConsoleLogLevels, enable_console_logging, enable_line_buffering

PR_SET_PDEATHSIG = 1  # prctl(2)

# The size of the shared ring buffer of successful jobs. It must exceed the largest batch assigned to a child.
RESULT_BUFFER_SIZE = 256
_MAX_MICROSECONDS = 1 << 21

_LENGTH = struct.Struct("!Q")
_READ_BYTES = 1 << 16
_MAX_MESSAGE_BYTES = 1 << 40  # A larger length means that other code has written to the socket.

_MEGABYTE = 1 << 20


def spawn_child_process(settings: ChildSettings) -> tuple[BaseProcess, MessageChannel, ChildProcessCounters]:
    """Start a child process in a new interpreter, so that it inherits no threads or database connections."""
    counters = ChildProcessCounters()
    parent_socket, child_socket = socket.socketpair()
    args = (os.getpid(), child_socket, counters, asdict(settings))
    process = ProcessGroupLeader(target=_bootstrap_child, args=args, name="pgqueue-child")
    with child_socket:
        try:
            process.start()
        except BaseException:
            parent_socket.close()
            raise
    return process, MessageChannel(parent_socket), counters


class ProcessGroupLeader(SpawnProcess):
    """A child process with its own process group, so that killing it also kills its subprocesses."""

    def kill(self) -> None:
        """Kill the process and its process group, even if the process itself has already exited."""
        super().kill()
        if self.pid is not None:
            with suppress(ProcessLookupError, PermissionError):  # The group is empty or does not exist yet.
                os.killpg(self.pid, signal.SIGKILL)


def _kill_process_group_on_exit() -> None:
    """Ask Linux to kill this process's subprocesses (its process group) when it exits for any reason."""
    if sys.platform != "linux":
        return
    # Closing one end of an O_ASYNC pipe sends a signal to the owner of the other end. Only this process holds
    # the pipe, so the kernel sends the signal however the process exits, even if the parent is dead.
    pipe_ends = list(os.pipe())
    with suppress(OSError):  # A sandbox may not support these calls.
        for end in pipe_ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def close_inherited_pipe() -> None:
        while pipe_ends:
            os.close(pipe_ends.pop())

    os.register_at_fork(after_in_child=close_inherited_pipe)


def die_with_parent(parent: int) -> None:
    """Ask Linux to kill this child process when the parent's thread that started it exits.

    The kernel does this even while a job holds the GIL or the process is suspended, which Python code could
    not. Other operating systems are not supported, and the request is skipped there.
    """
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)  # The parent exited before the prctl() call.


def _bootstrap_child(
    parent: int, sock: socket.socket, counters: ChildProcessCounters, settings: dict[str, Any]
) -> None:
    die_with_parent(parent)
    # Start a session, not only a group. A terminal suspends a background group when a program such as ffmpeg uses it.
    os.setsid()
    _kill_process_group_on_exit()
    # Restore the default start method for any processes that jobs start.
    multiprocessing.set_start_method(None, force=True)
    enable_line_buffering()
    django.setup()
    if settings["log_levels"] is not None:
        enable_console_logging(ConsoleLogLevels(*settings["log_levels"]))
    child = import_module("django_pgqueue.worker.pools.child")  # Imports models, so it must follow setup().
    child.main(MessageChannel(sock), counters, ChildSettings(**settings))


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSettings:
    """The configuration that the parent passes to a new child process.

    `database_names` maps aliases to database names, which the test runner may have changed. `log_levels`
    holds the parent's console log levels if the project has not configured a log handler.
    """

    using: str
    backend: str
    name: str
    lease: timedelta
    database_names: dict[str, str]
    log_levels: ConsoleLogLevels | None = None
    retry_tracebacks: bool = False


class ChildProcessCounters:
    """A child process's job counters and memory usage, stored in memory shared with the parent.

    This is cheaper than sending messages, and the parent can read the values even if the child hangs or dies.
    """

    _memory_sampled_at = 0.0

    def __init__(self) -> None:
        self._shared = multiprocessing.get_context("spawn").RawArray("d", 4 + RESULT_BUFFER_SIZE)

    @property
    def started_job_count(self) -> int:
        """The number of jobs that the child has started."""
        return int(self._shared[0])

    @property
    def last_started_at(self) -> float:
        """The time at which the child started its latest job, on the system-wide monotonic clock."""
        return float(self._shared[1])

    @property
    def memory_mb(self) -> int:
        """The child's most recently sampled memory usage, in MB."""
        return int(self._shared[2])

    @property
    def last_recalled_job_number(self) -> int:
        """The sequence number of the last job that the parent has taken back from this child process.

        Jobs are numbered in the order they were sent to the child. The child must not start any job up to
        this number, because the parent will reassign those jobs. Only the parent writes this value.
        """
        return int(self._shared[3])

    @last_recalled_job_number.setter
    def last_recalled_job_number(self, position: int) -> None:
        self._shared[3] = position

    def sample_memory(self) -> None:
        """Record this process's memory usage, at most once per second."""
        now = time.monotonic()
        if now - self._memory_sampled_at >= 1.0:
            self._memory_sampled_at, self._shared[2] = now, get_process_memory_mb()

    def record_job_start(self) -> None:
        """Record that the child is starting a job."""
        self._shared[1] = time.monotonic()
        self._shared[0] += 1

    def record_success(self, seconds: float) -> bool:
        """Record the current job's success and duration. Return False if the duration is too large to store."""
        if seconds >= _MAX_MICROSECONDS / 1e6:
            return False
        number = int(self._shared[0])
        # Pack the job number and duration into one value, so that the parent reads them atomically.
        self._shared[4 + number % RESULT_BUFFER_SIZE] = number * _MAX_MICROSECONDS + int(seconds * 1e6)
        return True

    def get_job_duration(self, number: int) -> float | None:
        """Return the run time in seconds of the child's nth job, or None if it is not marked successful."""
        stored_number, microseconds = divmod(
            int(self._shared[4 + number % RESULT_BUFFER_SIZE]), _MAX_MICROSECONDS
        )
        return microseconds / 1e6 if stored_number == number else None

    def undo_job_start(self) -> None:
        """Undo `record_job_start()` for a job that the child will not run."""
        self._shared[0] -= 1


class MessageChannel:
    """One end of a socket that carries pickled messages between the parent and a child process.

    Only one thread may send at a time, and only one may receive. Partial messages are buffered, so a child
    that freezes or dies in the middle of a message does not block the reader.
    """

    def __init__(self, sock: socket.socket) -> None:
        sock.settimeout(None)  # Override socket.setdefaulttimeout().
        sock.set_inheritable(False)  # Programs that a job starts must not inherit the socket.
        self._socket = sock
        self._unread = bytearray()

    def fileno(self) -> int:
        """Return the socket's file descriptor, for polling."""
        return self._socket.fileno()

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds`, and return whether the socket is readable or closed."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def send(self, message: Any) -> None:
        """Send a message, blocking while the socket buffer is full. Raise OSError if the other end is closed."""
        payload = pickle.dumps(message)
        self._socket.sendall(_LENGTH.pack(len(payload)) + payload)

    def receive(self) -> Iterator[Any]:
        """Yield the messages that have arrived from the other process, without blocking.

        Raise EOFError if the other end is closed, and ValueError or an unpickling error for invalid data.
        """
        try:
            chunk = self._socket.recv(_READ_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError as error:
            raise EOFError(str(error)) from error
        if not chunk:
            raise EOFError("The other process closed the message channel.")
        self._unread += chunk
        while len(self._unread) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._unread)
            if length > _MAX_MESSAGE_BYTES:
                raise ValueError(f"Invalid message length: {length} bytes.")
            end = _LENGTH.size + length
            if len(self._unread) < end:
                return
            payload = bytes(self._unread[_LENGTH.size : end])
            del self._unread[:end]
            yield pickle.loads(payload)

    def receive_all(self) -> Iterator[Any]:
        """Yield all remaining messages from a process that has exited. Raise the same errors as `receive()`."""
        while self.wait(0):
            yield from self.receive()

    def shutdown(self) -> None:
        """Shut down the socket, waking any thread blocked in `send()`. Data already received stays readable."""
        with suppress(OSError):  # The other end is already closed.
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def get_process_memory_mb() -> int:
    """Return this process's resident memory in MB, or its peak usage on systems without /proc."""
    try:
        with open("/proc/self/statm", "rb") as statm:
            return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") // _MEGABYTE
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak // _MEGABYTE if sys.platform == "darwin" else peak // 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessRecycleLimits:
    """The memory usage (MB) and number of jobs at which a process should be replaced. None means no limit."""

    memory: int | None = None
    tasks: int | None = None

    def get_recycle_reason(self, *, memory: int, tasks: int) -> str | None:
        """Return a description of the limit that a process has reached, or None if it is within its limits.

        A process that has run no jobs is never recycled, because its replacement would use as much memory.
        """
        if not tasks:
            return None
        if self.memory is not None and memory > self.memory:
            return f"memory use of {memory} MB exceeds --max-memory {self.memory} (jobs so far: {tasks})"
        if self.tasks is not None and tasks >= self.tasks:
            return f"--max-tasks-per-child {self.tasks} was reached"
        return None
