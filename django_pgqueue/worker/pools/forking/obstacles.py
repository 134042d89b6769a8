"""Decide whether the worker may fork its children. `runworker` asks before the worker opens anything itself.

A forked child lacks its parent's threads, and shares its file descriptors with the other children. If the project holds
one from which jobs could read each other's data, the children are spawned instead.
"""

import logging.handlers
import multiprocessing
import os
import select
import signal
import socket
import stat
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ...options import Address
from ...process.open_files import find_compressed_files, get_all_objects
from ...process.telemetry import flush_log_records, flush_spans
from ...service import run_in_threads
from ..taken_ports import LOOPBACK_HOSTS
from .reporting_channels import ReportingChannels, disconnect_reporting_clients

with suppress(ImportError):  # Windows has no such module.
    import fcntl

LIBRARY_TIMEOUT_SECONDS = 5.0  # For the work that libraries do around a fork.
THREAD_EXIT_SECONDS = 1.0
BRIEF_USE_SECONDS = 1.0
POLL_SECONDS = 0.005
# Linux rounds a process's start time down to 10 ms. Python takes longer than this to reach a project's code.
START_TIME_MARGIN_SECONDS = 0.02
# OpenTelemetry restarts these after a fork with empty queues, so they stay idle in the fork server. Its metric reader
# restarts too, but would export from there, and the children would inherit its connection and its held locks.
FORK_SAFE_THREADS = ("OtelBatchSpanRecordProcessor", "OtelBatchLogRecordProcessor")


def find_fork_obstacle() -> str | None:
    """Describe a thread that forked children would lack, or a file descriptor that they must not share.

    Call this after `prepare_to_fork()`. Return None if the process has none of them.
    """
    if {each.name for each in threading.enumerate()}.intersection(FORK_SAFE_THREADS):
        # If the import has recorded anything, let the exporter connect now, and not between this check and the fork.
        run_in_threads(flush_spans, flush_log_records, timeout=LIBRARY_TIMEOUT_SECONDS)
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and thread.name not in FORK_SAFE_THREADS:
            return f"the thread {thread.name!r} is running"
    if findings := _describe_shared_descriptors(_get_compressed_descriptors()):
        return findings[min(findings)]
    if _get_native_thread_names() and not _try_fork():  # Some threads, such as NumPy's, stop for a fork.
        return "a trial fork failed or hung"
    deadline = time.monotonic() + THREAD_EXIT_SECONDS  # Linux lists a thread for a moment after it is joined.
    while (names := _get_native_thread_names()) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    return f"a library's native thread {names[0]!r} is running" if names else None


def find_descriptor_that_mixes_up_jobs() -> str | None:
    """Describe a file descriptor from which jobs could read each other's data, in a project that expects a fork.

    A Celery project may start threads for the main process only, and share memory with its children. Call this after
    `prepare_to_fork()`. Return None if the process has no such descriptor.
    """
    compressed = _get_compressed_descriptors()

    def find() -> set[tuple[int, str]]:
        channels, mapped = disconnect_reporting_clients(_get_log_handlers()), _get_mapped_paths()
        findings = _describe_shared_descriptors(compressed).items()
        return {each for each in findings if not _is_meant_to_be_shared(each[0], channels, mapped)}

    findings, deadline = find(), time.monotonic() + BRIEF_USE_SECONDS
    while findings and time.monotonic() < deadline:  # A thread may be reading a file or answering a request.
        time.sleep(POLL_SECONDS)  # A reopened file looks unchanged, so catch a moment when it is closed.
        findings &= find()
    return min(findings)[1] if findings else None


def _is_meant_to_be_shared(descriptor: int, channels: ReportingChannels, mapped_paths: set[str]) -> bool:
    address = _get_peer_address(descriptor)
    server = address[1] if isinstance(address, tuple) else address
    if descriptor in channels.descriptors or server in channels.servers:
        return True
    with suppress(OSError):  # The descriptor is closed.
        # A mapped file has no position. multiprocessing.Value and Prometheus's multiprocess mode use such files.
        return (path := _get_path(descriptor)) in mapped_paths or path.startswith("/memfd:datadog-")
    return False


def _get_mapped_paths() -> set[str]:
    with suppress(OSError):
        lines = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
        return {line.split(maxsplit=5)[-1] for line in lines if "/" in line}
    return set()


def _get_compressed_descriptors() -> set[int]:
    return {file.fileno() for file in find_compressed_files(get_all_objects())}


def _describe_shared_descriptors(compressed: set[int]) -> dict[int, str]:
    """Return a description of each file descriptor that children must not share."""
    try:
        descriptors = [int(name) for name in os.listdir("/proc/self/fd")]
    except OSError:
        return {-1: "the open connections could not be listed in /proc"}
    findings = {}
    for descriptor in descriptors:
        with suppress(OSError):  # The descriptor is closed.
            if finding := _describe_descriptor(descriptor, is_compressed=descriptor in compressed):
                findings[descriptor] = finding
    return findings


def _describe_descriptor(descriptor: int, *, is_compressed: bool) -> str | None:
    if _is_standard_stream_or_log(descriptor) or _is_from_starting_program(descriptor):
        return None
    if is_compressed:  # Each child would continue the same stream.
        return f"the compressed file {_get_path(descriptor)!r} is open"
    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY:
        return None
    if os.path.isfile(descriptor):  # Children would move each other's position in it.
        return f"the file {_get_path(descriptor)!r} is open"
    # From any of the others, children would read each other's replies.
    if os.isatty(descriptor):
        return f"the terminal {_get_path(descriptor)!r} is open"
    if _is_pipe_in_use(descriptor):
        return "a pipe is open, such as that of a subprocess or a ProcessPoolExecutor"
    match _get_peer_address(descriptor):
        case None:
            return None
        case "":
            return "a socket pair is open, such as that of an asyncio event loop"
        case (str() as host, int() as port, *_):
            return f"a connection to {Address(host, port)} is open"
        case address:
            return f"a connection to {address!r} is open"


def _get_path(descriptor: int) -> str:
    return os.readlink(f"/proc/self/fd/{descriptor}")


def _is_from_starting_program(descriptor: int) -> bool:
    """Return whether a descriptor is a pipe or a terminal that the worker has inherited, for example from a supervisor.

    Those that a C library creates can be inheritable too, but they are younger than the process.
    """
    if not os.get_inheritable(descriptor) or not _get_path(descriptor).startswith(("pipe:", "/dev/pts/")):
        return False
    start_ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
    status = os.fstat(descriptor)  # Reading changes one of these times, and writing the other.
    return min(status.st_atime, status.st_ctime) < time.time() - age + START_TIME_MARGIN_SECONDS


def _is_pipe_in_use(descriptor: int) -> bool:
    """Return whether a descriptor is a pipe on which more data can arrive."""
    if not stat.S_ISFIFO(os.fstat(descriptor).st_mode):
        return False
    if any(process.sentinel == descriptor for process in multiprocessing.active_children()):
        return False  # This pipe only reports the exit of a multiprocessing.Process.
    # POLLHUP means that every writer has closed the pipe, as after os.popen().read().
    poll = select.poll()
    poll.register(descriptor, select.POLLHUP)
    return not poll.poll(0)


def _get_native_thread_names() -> list[str]:
    """List the threads of C and Rust libraries, except one that children can do without."""
    names = []
    python_ids = {os.readlink("/proc/self"), *(str(each.native_id) for each in threading.enumerate())}
    for path in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # The thread has exited.
            if path.name not in python_ids:
                names.append((path / "comm").read_text(errors="replace").strip())
    return [name for name in names if name != "jemalloc_bg_thd"]  # Importing PyArrow starts it.


def _try_fork() -> bool:
    """Return whether a process can be forked in time. Only a fork handler that hangs with the GIL can block this."""
    pid = status = None

    def fork_and_wait() -> None:
        nonlocal pid, status
        if (pid := os.fork()) == 0:
            os._exit(0)
        try:
            status = os.waitpid(pid, 0)[1]
        except ChildProcessError:  # The process has exited, but SIGCHLD is ignored.
            status = 0

    with warnings.catch_warnings(action="ignore"):  # Python warns of a fork while there are threads.
        run_in_threads(fork_and_wait, timeout=LIBRARY_TIMEOUT_SECONDS)
    if pid and status is None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return status == 0


def _is_standard_stream_or_log(descriptor: int) -> bool:
    logs: list[int | str] = [handler.baseFilename for handler in get_log_file_handlers()]
    for file in (0, 1, 2, *logs):  # systemd connects the standard streams to its journal.
        with suppress(OSError):
            if os.path.samefile(descriptor, file):
                return True
    return False


def get_log_file_handlers() -> list[logging.FileHandler]:
    """Return the handlers through which the project's loggers write to files."""
    return [each for each in _get_log_handlers() if isinstance(each, logging.FileHandler)]


def _get_log_handlers() -> set[logging.Handler]:
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = {handler for each in loggers if isinstance(each, logging.Logger) for handler in each.handlers}
    buffers = [each for each in handlers if isinstance(each, logging.handlers.MemoryHandler)]
    return handlers | {each.target for each in buffers if each.target is not None}


def _get_peer_address(descriptor: int) -> object:
    """Return the address to which a socket is connected, or None for any other file and for a sender of datagrams."""
    with (
        suppress(OSError),
        _borrow_socket(descriptor) as sock,
    ):  # It may be closed, or not a connected socket.
        address = sock.getpeername()  # It is empty for a socket pair.
        is_connection = sock.type in (socket.SOCK_STREAM, socket.SOCK_SEQPACKET) or address == ""
        return address if is_connection else None
    return None


def find_listening_ports() -> tuple[int, ...]:
    """Return the port of each TCP socket on which this process listens."""
    ports = []
    for path in Path("/proc/self/fd").glob("*"):
        with suppress(OSError), _borrow_socket(int(path.name)) as sock:
            if sock.family in LOOPBACK_HOSTS and sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                ports.append(sock.getsockname()[1])
    return tuple(ports)


@contextmanager
def _borrow_socket(descriptor: int) -> Iterator[socket.socket]:
    is_blocking = os.get_blocking(descriptor)
    sock = socket.socket(fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()
        if socket.getdefaulttimeout() is not None:  # It has changed the descriptor's mode.
            os.set_blocking(descriptor, is_blocking)
