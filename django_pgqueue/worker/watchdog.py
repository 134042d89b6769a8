"""Detect a job that holds the GIL for too long.

The worker starts `watchdog_process` and signals it regularly through a pipe, to show that Python threads can
still run. If a job holds the GIL for longer than the longest lease, that process aborts the worker. The watchdog
needs Linux's `/proc`; elsewhere the worker logs a warning and runs without it.
"""

from __future__ import annotations

import ctypes
import faulthandler
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from ..jobs.lease import Holding
from ..log import about, logger
from .service import ServiceThread

PING_INTERVAL_SECONDS = 0.5
MIN_STALL_TIMEOUT = timedelta(seconds=3)
WATCHDOG_SCRIPT = Path(__file__).with_name("watchdog_process.py")


class WatchdogClient:
    """Starts the watcher, and writes into its pipe, twice a second, for how long there may be silence, and who writes.

    Its thread waits for nothing but time, so that only a job which holds the interpreter stops it. The allowance is
    the longest lease that is held: up to then the heartbeat could still renew it, after it every lease is lost.
    """

    def __init__(self, *, worker: str, lease: timedelta, get_jobs: Callable[[], list[Holding]]) -> None:
        self.service = ServiceThread("watchdog")
        self._worker = worker
        self._lease = lease
        self._get_jobs = get_jobs
        self._process: subprocess.Popen[bytes] | None = None  # the thread's own, once that runs

    def start(self, wrap_target: Callable[[Callable[[], None]], Callable[[], None]]) -> None:
        """Start the watcher and the thread, whose body is `guarded`; where there can be no watcher, say so."""
        if (problem := self._start_process()) is not None:
            logger.warning(
                "No process watches over this worker (%s): one job that holds the interpreter can freeze it",
                problem,
                extra=about("watchdog_unavailable"),
            )
            return
        enable_stack_dump_on_abort(is_pid_1=os.getpid() == 1)
        self.service.start(wrap_target(self.run))

    def run(self) -> None:
        """Write until stopped; the body of the thread."""
        try:
            while not self.service.stopping and self._send_ping():
                self.service.wait(PING_INTERVAL_SECONDS)
        finally:
            self._stop_process()

    def wake(self) -> None:
        """Write now: a job has a lease of its own, and may be about to hold the interpreter."""
        self.service.wakeup.set()

    def stop(self) -> None:
        """End the thread and the watcher."""
        self.service.stop()

    @property
    def _stall_timeout(self) -> timedelta:
        durations = (job.lease.duration for job in self._get_jobs())
        return max(MIN_STALL_TIMEOUT, self._lease, *durations)

    def _send_ping(self) -> bool:
        assert self._process and self._process.stdin
        message = f"{self._stall_timeout.total_seconds()} {threading.get_native_id()}\n"
        try:
            os.write(self._process.stdin.fileno(), message.encode())
        except BlockingIOError:
            return True  # the pipe is full: the watcher is stopped, and counts nothing then
        except OSError:
            logger.warning(
                "The watcher of this worker is gone; going on without", extra=about("watchdog_unavailable")
            )
            return False
        return True

    def _start_process(self) -> str | None:
        """Return what is in the way, if anything is."""
        if (problem := check_proc_filesystem()) is not None:
            return problem
        if not (sys.executable and WATCHDOG_SCRIPT.is_file()) or getattr(sys, "frozen", False):
            return "there is no Python to run a script with"
        try:
            self._process = subprocess.Popen(
                # No `site`, no environment of Python's: it starts in 10 ms and stays small.
                [sys.executable, "-I", "-S", str(WATCHDOG_SCRIPT), str(os.getpid()), self._worker],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=None if sys.__stderr__ is not None else subprocess.DEVNULL,
                bufsize=0,
                cwd="/",
                start_new_session=True,  # Ctrl-C and signals to the worker's group are not for it
            )
        except OSError as error:
            return str(error)
        assert self._process.stdin
        os.set_blocking(self._process.stdin.fileno(), False)
        return None

    def _stop_process(self) -> None:
        process = self._process
        assert process and process.stdin
        process.kill()  # its pipe's end alone would not do: a process that a job forked may have that too
        process.stdin.close()
        process.wait()  # the worker does not wait for this thread for ever


def check_proc_filesystem() -> str | None:
    """Return why the watcher would not find this process's threads in /proc, or not how often one has woken."""
    try:
        if os.readlink("/proc/self") != str(os.getpid()):
            return "/proc is that of another PID namespace"
        if b"voluntary_ctxt_switches:" not in Path("/proc/self/status").read_bytes():
            return "/proc does not count how often a thread sleeps"  # gVisor's
    except OSError:
        return "there is no /proc of Linux"
    return None


def enable_stack_dump_on_abort(*, is_pid_1: bool) -> None:
    """Let SIGABRT write the stacks of all threads to stderr, and end the process, without the interpreter.

    `is_first`: process 1, as in a container, for which the kernel ignores a signal that has no handler, and so that
    of the abort too: the handler below faulthandler's is then `_exit`, and the exit code the signal's number.
    """
    if is_pid_1:
        faulthandler.disable()  # or it would have noted another handler below its own
        with suppress(OSError, AttributeError):  # no such C library
            libc = ctypes.CDLL(None)
            libc.signal.argtypes = [ctypes.c_int, ctypes.c_void_p]
            libc.signal(signal.SIGABRT, ctypes.cast(libc._exit, ctypes.c_void_p))
    if not faulthandler.is_enabled() and sys.__stderr__ is not None:
        with suppress(OSError, ValueError, AttributeError):  # a stderr that is no file, or closed
            faulthandler.enable(sys.__stderr__)
