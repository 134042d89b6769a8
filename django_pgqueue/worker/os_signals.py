"""Signals that ask for a stop: a handler only notes that one came; nothing is ever raised inside the worker's code."""

from __future__ import annotations

import os
import select
import signal
import threading
import time
from contextlib import suppress
from types import FrameType
from typing import Any

# SIGQUIT is what some images and supervisors stop a service with, SIGHUP what comes when a terminal closes.
SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)
FORCE_EXIT_SECONDS = 1.0
DUPLICATE_SIGNAL_SECONDS = 0.1


def schedule_forced_exit(seconds: float, code: int) -> threading.Timer:
    """End this process with `code` after so many seconds, whatever its threads wait for, unless it ends before.

    At once, if there can be no thread that waits. Cancel the timer that is returned to call it off.
    """
    timer = threading.Timer(seconds, os._exit, [code])
    timer.daemon = True
    try:
        timer.start()
    except RuntimeError:
        os._exit(code)
    return timer


def get_handled_signals() -> list[signal.Signals]:
    """Return those of SIGNALS that this process shall hear: under `nohup` no SIGHUP, which stays ignored."""
    ignores_sighup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signum for signum in SHUTDOWN_SIGNALS if not (ignores_sighup and signum == signal.SIGHUP)]


def ignore_signal(signum: int, frame: FrameType | None) -> None:
    """Do nothing: the handler of a child process, whose parent drains.

    Not SIG_IGN, which the programs that a job starts would inherit.
    """


_forking = threading.local()


def _before_fork() -> None:
    """Hold signals back until the child has the default handlers: its parent may call `terminate()` at once."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    """Let SIGTERM end a process that a job forks, as `multiprocessing` expects of its own."""
    for signum in SHUTDOWN_SIGNALS:
        handler = signal.getsignal(signum)
        if handler is ignore_signal or isinstance(getattr(handler, "__self__", None), ShutdownSignalHandler):
            signal.signal(signum, signal.default_int_handler if signum == signal.SIGINT else signal.SIG_DFL)
    _after_fork()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)


class ShutdownSignalHandler:
    """Counts what asks for a stop while installed, and lets the main thread wait for it.

    Installed only on the main thread (elsewhere Python allows no handlers, and the owner of the process has
    its own). The wait is on a pipe, because an Event may not be set in a handler that interrupted its wait.
    Of a second signal the main thread makes the end; if it is stuck, in the write of a log line that nobody reads,
    the process ends `LEAVE_SECONDS` later all the same. SIGHUP is never the second: a shell sends one more when its
    terminal closes, and systemd one behind its SIGTERM. Nor is one within `ECHO_SECONDS` of the first: `timeout`, say,
    signals the worker and then the group that it is in.
    """

    def __init__(self) -> None:
        self.count = 0  # without SIGHUP
        self.received = False  # any of them
        self.last: int | None = None
        self._first_at = 0.0  # monotonic seconds
        self.installed = threading.current_thread() is threading.main_thread()
        self._previous_handlers: dict[int, Any] = {}
        self._exit_timer: threading.Timer | None = None
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        self._poll = select.poll()  # select() takes no descriptor above 1,023
        self._poll.register(self._reader, select.POLLIN)

    def __enter__(self) -> ShutdownSignalHandler:
        if self.installed:
            for signum in get_handled_signals():
                self._previous_handlers[signum] = signal.signal(signum, self._handle_signal)
            if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
                # Inherited so, it would leave the exit code of every child process unknown.
                self._previous_handlers[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        return self

    def __exit__(self, *exc_info: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)
        if self._exit_timer is not None:
            self._exit_timer.cancel()
        os.close(self._reader)
        os.close(self._writer)

    def _handle_signal(self, signum: int, frame: FrameType | None) -> None:
        self.received = True
        now = time.monotonic()
        if signum != signal.SIGHUP and not (self.count == 1 and now - self._first_at < DUPLICATE_SIGNAL_SECONDS):
            self._first_at = self._first_at or now
            self.count += 1
            self.last = signum
            if self.count == 2:
                self._exit_timer = schedule_forced_exit(FORCE_EXIT_SECONDS, 128 + signum)
        self.wake()

    def wait_for_duplicate_signals(self) -> None:
        """Return once any further signal is a second one; call it after the first, before anybody is told of it."""
        threading.Event().wait(DUPLICATE_SIGNAL_SECONDS)

    def wake(self) -> None:
        """End a wait; also from another thread."""
        with suppress(OSError):  # full, so a wait will end anyway; or closed, so nobody waits
            os.write(self._writer, b"!")

    def wait(self, seconds: float) -> None:
        """Wait for a signal or a poke, at most `seconds`."""
        if self._poll.poll(seconds * 1000):
            os.read(self._reader, 4096)
