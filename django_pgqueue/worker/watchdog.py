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
from .service import Service

PULSE_SECONDS = 0.5
SHORTEST_ALLOWANCE = timedelta(seconds=3)
WATCHER = Path(__file__).with_name("watchdog_process.py")


class Pulse:
    """Starts the watcher, and writes into its pipe, twice a second, for how long there may be silence, and who writes.

    Its thread waits for nothing but time, so that only a job which holds the interpreter stops it. The allowance is
    the longest lease that is held: up to then the heartbeat could still renew it, after it every lease is lost.
    """

    def __init__(self, *, worker: str, lease: timedelta, holdings: Callable[[], list[Holding]]) -> None:
        self.service = Service("watchdog")
        self._worker = worker
        self._lease = lease
        self._holdings = holdings
        self._watcher: subprocess.Popen[bytes] | None = None  # the thread's own, once that runs

    def start(self, guarded: Callable[[Callable[[], None]], Callable[[], None]]) -> None:
        """Start the watcher and the thread, whose body is `guarded`; where there can be no watcher, say so."""
        if (problem := self._start_watcher()) is not None:
            logger.warning(
                "No process watches over this worker (%s): one job that holds the interpreter can freeze it",
                problem,
                extra=about("watchdog_unavailable"),
            )
            return
        let_abort_show_stacks(is_first=os.getpid() == 1)
        self.service.start(guarded(self.run))

    def run(self) -> None:
        """Write until stopped; the body of the thread."""
        try:
            while not self.service.stopping and self._beat():
                self.service.wait(PULSE_SECONDS)
        finally:
            self._end_watcher()

    def nudge(self) -> None:
        """Write now: a job has a lease of its own, and may be about to hold the interpreter."""
        self.service.woken.set()

    def stop(self) -> None:
        """End the thread and the watcher."""
        self.service.stop()

    @property
    def _allowance(self) -> timedelta:
        held = (holding.lease.duration for holding in self._holdings())
        return max(SHORTEST_ALLOWANCE, self._lease, *held)

    def _beat(self) -> bool:
        assert self._watcher and self._watcher.stdin
        said = f"{self._allowance.total_seconds()} {threading.get_native_id()}\n"
        try:
            os.write(self._watcher.stdin.fileno(), said.encode())
        except BlockingIOError:
            return True  # the pipe is full: the watcher is stopped, and counts nothing then
        except OSError:
            logger.warning(
                "The watcher of this worker is gone; going on without", extra=about("watchdog_unavailable")
            )
            return False
        return True

    def _start_watcher(self) -> str | None:
        """Return what is in the way, if anything is."""
        if (problem := what_hides_threads()) is not None:
            return problem
        if not (sys.executable and WATCHER.is_file()) or getattr(sys, "frozen", False):
            return "there is no Python to run a script with"
        try:
            self._watcher = subprocess.Popen(
                # No `site`, no environment of Python's: it starts in 10 ms and stays small.
                [sys.executable, "-I", "-S", str(WATCHER), str(os.getpid()), self._worker],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=None if sys.__stderr__ is not None else subprocess.DEVNULL,
                bufsize=0,
                cwd="/",
                start_new_session=True,  # Ctrl-C and signals to the worker's group are not for it
            )
        except OSError as error:
            return str(error)
        assert self._watcher.stdin
        os.set_blocking(self._watcher.stdin.fileno(), False)
        return None

    def _end_watcher(self) -> None:
        watcher = self._watcher
        assert watcher and watcher.stdin
        watcher.kill()  # its pipe's end alone would not do: a process that a job forked may have that too
        watcher.stdin.close()
        watcher.wait()  # the worker does not wait for this thread for ever


def what_hides_threads() -> str | None:
    """Return why the watcher would not find this process's threads in /proc, or not how often one has woken."""
    try:
        if os.readlink("/proc/self") != str(os.getpid()):
            return "/proc is that of another PID namespace"
        if b"voluntary_ctxt_switches:" not in Path("/proc/self/status").read_bytes():
            return "/proc does not count how often a thread sleeps"  # gVisor's
    except OSError:
        return "there is no /proc of Linux"
    return None


def let_abort_show_stacks(*, is_first: bool) -> None:
    """Let SIGABRT write the stacks of all threads to stderr, and end the process, without the interpreter.

    `is_first`: process 1, as in a container, for which the kernel ignores a signal that has no handler, and so that
    of the abort too: the handler below faulthandler's is then `_exit`, and the exit code the signal's number.
    """
    if is_first:
        faulthandler.disable()  # or it would have noted another handler below its own
        with suppress(OSError, AttributeError):  # no such C library
            libc = ctypes.CDLL(None)
            libc.signal.argtypes = [ctypes.c_int, ctypes.c_void_p]
            libc.signal(signal.SIGABRT, ctypes.cast(libc._exit, ctypes.c_void_p))
    if not faulthandler.is_enabled() and sys.__stderr__ is not None:
        with suppress(OSError, ValueError, AttributeError):  # a stderr that is no file, or closed
            faulthandler.enable(sys.__stderr__)
