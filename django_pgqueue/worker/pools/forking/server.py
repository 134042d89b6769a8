"""Fork the process pool's children from a copy of the worker, so that they share the imported project (`--preload`).

The worker cannot fork children itself, because they would inherit its connections and any lock that one of its threads
holds. So it forks a copy of itself, the fork server, before it starts those threads. The fork server answers two
requests: to fork a child, and to report a child's exit code. Linux kills the fork server when the worker dies, and the
children when the fork server dies.

The fork server of `multiprocessing` is similar, but it imports the project again, and its children skip the project's
`atexit` handlers, in which Sentry and OpenTelemetry send their last events. Starting and ending a child here takes
a few private names of the standard library, which `docs/contributing/private-apis.md` lists.
"""

import atexit
import gc
import json
import logging.handlers
import multiprocessing.util
import os
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from django.core.cache import caches

from ....db.connections import close_all_connections
from ....db.sessions import close_connection_pools
from ....db.sockets import wait_for_data
from ....tasks.registry import task_providers
from ...isolation.inheritance import discard_caches
from ...process.open_files import flush_open_files, freeze_objects, get_all_objects
from ...process.os_signals import SHUTDOWN_SIGNALS, get_handled_signals, ignore_signal
from ...process.telemetry import flush_datadog
from ...service import run_in_threads
from .. import child
from ..spawn import ChildSettings, die_with_parent, set_up_child
from .obstacles import LIBRARY_TIMEOUT_SECONDS, get_log_file_handlers
from .random_generators import find_generators, reseed

REPLY_TIMEOUT_SECONDS = 30
JOIN_POLL_SECONDS = 0.005
MAX_MESSAGE_BYTES = 32

# Receives the fork server's PID and the child's socket.
ChildFunction = Callable[[int, socket.socket], NoReturn]


class ForkServer:
    """The worker's handle on the fork server. After `start()`, any thread may use it.

    Args:
        settings: The settings that each child receives.
        on_death: Called once, on the thread that notices, if the fork server dies or stops responding.
    """

    def __init__(self, settings: ChildSettings, *, on_death: Callable[[], object]) -> None:
        self.pid: int | None = None  # None unless the fork server is running.
        self._settings = settings
        self._on_death = on_death
        self._lock = threading.RLock()

    def start(self) -> None:
        """Start the fork server. Call this on the main thread, before the worker starts other threads."""
        generators = find_generators(get_all_objects())
        prepare_to_fork()
        # Python also warns of FORK_SAFE_THREADS. The fork server inherits this filter, which covers only this module.
        warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning, __name__)
        self._socket, fork_server_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
        worker_pid = os.getpid()
        # A signal to the worker's process group must wait until the fork server ignores it.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)
        self.pid = os.fork()
        if self.pid == 0:
            try:
                self._socket.close()
                _set_up_fork_server(worker_pid)
                _answer_requests(fork_server_socket, partial(_run_child, self._settings, generators))
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(1)
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        fork_server_socket.close()

    def stop(self) -> None:
        """Kill the fork server, and with it any remaining children."""
        with self._lock:
            if self.pid is not None:
                os.kill(self.pid, signal.SIGKILL)
                os.waitpid(self.pid, 0)
                self._socket.close()
                self.pid = None

    def fork_child(self) -> tuple[ForkedProcess, socket.socket]:
        """Start a child, and return it and its socket. Raise OSError on failure."""
        parent_socket, child_socket = socket.socketpair()
        with parent_socket, child_socket:
            pid = self._request(b"fork", [child_socket.fileno()])
            assert pid is not None
            if pid < 0:
                raise OSError(-pid, os.strerror(-pid))
            return ForkedProcess(pid, self), socket.socket(fileno=parent_socket.detach())

    def reap_child(self, pid: int) -> int | None:
        """Return a child's exit code, or None if the child is running or has already been reaped."""
        try:
            return self._request(b"%d" % pid)
        except ConnectionError:
            return -signal.SIGKILL

    def _request(self, message: bytes, descriptors: Sequence[int] = ()) -> int | None:
        """Send a request and return the reply. Raise ConnectionError if the fork server has died."""
        with self._lock:
            if self.pid is not None:
                with suppress(ConnectionError):
                    socket.send_fds(self._socket, [message], descriptors)
                    if self._wait_for_reply() and (reply := self._socket.recv(MAX_MESSAGE_BYTES)):
                        number: int | None = json.loads(reply)
                        return number
                self.stop()
                self._on_death()
        raise ConnectionError("the fork server has died")

    def _wait_for_reply(self) -> bool:
        # With one long wait, the time during which a whole container is paused would count too.
        return any(wait_for_data(1, self._socket.fileno()) for _ in range(REPLY_TIMEOUT_SECONDS))


class ForkedProcess:
    """A child of the fork server, with the part of `multiprocessing.Process` that the pool uses."""

    def __init__(self, pid: int, fork_server: ForkServer) -> None:
        self.pid = pid
        self._fork_server = fork_server
        self._exitcode: int | None = None

    @property
    def exitcode(self) -> int | None:
        """The exit code, or None while the child is running."""
        if self._exitcode is None and (code := self._fork_server.reap_child(self.pid)) is not None:
            self._exitcode = code
        return self._exitcode

    def kill(self) -> None:
        """Kill the child and its process group, even if the child itself has already exited."""
        with suppress(ProcessLookupError, PermissionError):  # The group is empty or does not exist yet.
            if self._exitcode is None:
                os.kill(self.pid, signal.SIGKILL)
            os.killpg(self.pid, signal.SIGKILL)

    def join(self) -> None:
        """Wait for the child to exit."""
        while self.exitcode is None:
            time.sleep(JOIN_POLL_SECONDS)


def prepare_to_fork() -> None:
    """Close the connections and flush the output that children would otherwise inherit."""
    close_all_connections()
    close_connection_pools()
    caches.close_all()
    discard_caches()
    gc.unfreeze()
    gc.collect()
    freeze_objects()  # Later collections would write to the shared objects, which copies their pages.
    _flush_streams()
    flush_open_files()


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # The project may have closed or replaced the stream.
            stream.flush()


# The code below runs in the fork server.


def _set_up_fork_server(worker_pid: int) -> None:
    die_with_parent(worker_pid)
    os.setsid()
    for number in get_handled_signals():  # systemd signals every process of a service.
        signal.signal(number, ignore_signal)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SHUTDOWN_SIGNALS)
    sys.stdin = open(os.devnull)  # noqa: SIM115
    # Otherwise the first child to exit would delete, for example, a module's TemporaryDirectory.
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    # Otherwise the first child to exit would terminate the daemon processes that the worker has started.
    multiprocessing.process._children.clear()  # type: ignore[attr-defined]
    # ddtrace 4.16 recovers from a fork only when it is next used. If another fork comes first, the next span hangs.
    if "ddtrace" in sys.modules:
        run_in_threads(flush_datadog, timeout=LIBRARY_TIMEOUT_SECONDS)
    for provider in task_providers.values():
        provider.prepare_fork_server()


def _answer_requests(requests: socket.socket, run_child: ChildFunction) -> None:
    requests.settimeout(None)  # The project may have set a default timeout.
    with suppress(ConnectionError):  # The worker has died.
        while True:
            message, descriptors, _, _ = socket.recv_fds(requests, MAX_MESSAGE_BYTES, 1)
            if not message:
                return
            reply = _fork(descriptors[0], requests, run_child) if message == b"fork" else _reap(int(message))
            requests.send(json.dumps(reply).encode())


def _fork(descriptor: int, requests: socket.socket, run_child: ChildFunction) -> int:
    """Fork a child that talks to the worker on `descriptor`. Return its PID, or a negated error number."""
    fork_server_pid = os.getpid()
    with socket.socket(fileno=descriptor) as sock:
        try:
            pid = os.fork()
        except OSError as error:
            return -(error.errno or 1)
        if pid == 0:
            requests.close()
            run_child(fork_server_pid, sock)
        return pid


def _reap(pid: int) -> int | None:
    with suppress(ChildProcessError):
        has_exited, status = os.waitpid(pid, os.WNOHANG)
        if has_exited:
            return os.waitstatus_to_exitcode(status)
    return None


# The code below runs in each forked child.


def _run_child(
    settings: ChildSettings, generators: list[object], fork_server_pid: int, sock: socket.socket
) -> NoReturn:
    code = 1
    try:
        set_up_child(fork_server_pid)
        multiprocessing.current_process().name = "pgqueue-child"
        _reopen_rotating_logs()
        reseed(generators)
        multiprocessing.util._run_after_forkers()  # type: ignore[attr-defined]  # These restart queues, for example.
        child.main(sock, settings)
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    except Exception:
        traceback.print_exc()
    finally:
        # Take the first steps of Python's exit, without returning into the worker's code and manage.py.
        for step in (threading._shutdown, atexit._run_exitfuncs, _flush_streams):  # type: ignore[attr-defined]
            with suppress(SystemExit):  # prepare_exit() interrupts the wait for threads.
                step()
        os._exit(code)


def _reopen_rotating_logs() -> None:
    """Continue the current log files. The inherited ones may be full or old, so each new child would rotate again."""
    for handler in get_log_file_handlers():
        if not isinstance(handler, logging.handlers.BaseRotatingHandler) or handler.mode != "a":
            continue
        if stream := handler.setStream(None):  # type: ignore[arg-type]  # The next record opens the file.
            stream.close()
        if isinstance(handler, logging.handlers.TimedRotatingFileHandler):
            with suppress(OSError):  # The file does not exist yet.
                # A process that wrote to the file after a deadline has rotated it.
                while handler.rolloverAt <= os.path.getmtime(handler.baseFilename):
                    handler.rolloverAt = handler.computeRollover(handler.rolloverAt + 1)
