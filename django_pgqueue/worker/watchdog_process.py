"""A separate process that terminates the worker when a job holds the GIL for too long.

`worker.watchdog` runs this file as a script, without Django or `site`. Import as little as possible, and only
from the standard library. The process reads a pipe on standard input, and exits when the pipe closes or the
worker exits.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time

TICK_SECONDS = 0.25
# Without a pulse, until it looks at the worker at all: more than a pulse takes.
PING_TIMEOUT_SECONDS = 0.75
# A thread that waits for the interpreter wakes some 50 times a tick, one that is stopped and continued twice. With
# `sys.setswitchinterval` above 0.04 s it wakes too seldom, and the worker is left alone.
MIN_WAKEUPS_PER_TICK = 5
# A job that computes gets so much of a core on all but the busiest machines; with less, its end comes later.
MIN_CPU_SHARE = 0.25
ABORT_TIMEOUT_SECONDS = 5.0
STDIN_FD = 0
STDERR_FD = 2
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class GilStallTimer:
    """For how long the pulse's thread has waited for the interpreter since its last pulse, while the worker ran.

    A thread that waits for it wakes at every switch interval (5 ms), in vain, whether the holder computes or sleeps.
    One that waits for anything else does not, nor does any in a worker that is stopped, frozen or suspended. On a busy
    or swapping machine it does, although the holder may not run: while a thread wants a core (R) or waits for a disk
    (D), only CPU time counts.
    """

    def __init__(self, *, timeout: float, thread: int) -> None:
        self.seconds = 0.0
        self.timeout = timeout
        self.thread = thread
        self._previous_sample: tuple[int, float] | None = None

    def add_sample(self, *, wakeups: int, cpu_seconds: float, states: set[str]) -> None:
        """Count the tick between the last look and this one, however long it was; the first look counts nothing."""
        previous, self._previous_sample = self._previous_sample, (wakeups, cpu_seconds)
        if previous is None or wakeups - previous[0] < MIN_WAKEUPS_PER_TICK:
            return
        may_be_starved = bool(states & {"R", "D"})
        run_seconds = (cpu_seconds - previous[1]) / MIN_CPU_SHARE if may_be_starved else TICK_SECONDS
        self.seconds += min(run_seconds, TICK_SECONDS)

    @property
    def has_timed_out(self) -> bool:
        """Whether the worker is beyond help: its leases have run out."""
        return self.seconds > self.timeout


def sample_process(pid: int, thread: int) -> tuple[int, float, set[str]]:
    """Return how often the thread has gone to sleep, and the CPU time and the states of the threads of its process.

    Raises OSError if it is gone.
    """
    tasks = f"/proc/{pid}/task"
    with open(f"{tasks}/{thread}/status", errors="replace") as file:
        wakeups = next(int(line.split()[1]) for line in file if line.startswith("voluntary_ctxt_switches:"))
    states = set()
    for name in os.listdir(tasks):
        try:
            states.add(_read_stat_fields(f"{tasks}/{name}/stat")[0])
        except OSError:  # it has ended
            continue
    fields = _read_stat_fields(f"/proc/{pid}/stat")
    return wakeups, (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND, states


def _read_stat_fields(path: str) -> list[str]:
    with open(path, errors="replace") as file:
        return file.read().rpartition(")")[2].split()  # before it is the name, which may hold anything


def monitor_worker(pid: int, worker: str) -> None:
    """Read pulses until the worker is gone; end it if its silence is too long."""
    stall: GilStallTimer | None = None
    poller = select.poll()
    poller.register(STDIN_FD, select.POLLIN)
    poll_seconds = PING_TIMEOUT_SECONDS
    # The pipe's end alone would not do: a process that a job forked may have it too.
    while os.getppid() == pid:
        if poller.poll(poll_seconds * 1000):
            if not (fields := os.read(STDIN_FD, 65536).split()):
                return
            stall = GilStallTimer(timeout=float(fields[-2]), thread=int(fields[-1]))
            poll_seconds = PING_TIMEOUT_SECONDS
        elif stall is not None:
            try:
                wakeups, cpu_seconds, states = sample_process(pid, stall.thread)
            except OSError:
                continue  # it is just ending
            stall.add_sample(wakeups=wakeups, cpu_seconds=cpu_seconds, states=states)
            poll_seconds = TICK_SECONDS
            if stall.has_timed_out:
                abort_worker(pid, worker, stall.seconds)
                return


def abort_worker(pid: int, worker: str, seconds: float) -> None:
    """Abort the worker, which then writes the stacks of its threads; kill it if that does not end it."""
    write_stderr(
        f"django_pgqueue: worker {worker} (process {pid}): no Python thread could run for {seconds:.1f} s, so that no "
        "lease was renewed: a job holds the interpreter (the GIL). Aborting the process; the stacks of its threads "
        "follow. Run such code with --pool processes.\n"
    )
    disable_core_dump(pid)
    signal_worker(pid, signal.SIGABRT)
    deadline = time.monotonic() + ABORT_TIMEOUT_SECONDS
    while os.getppid() == pid and time.monotonic() < deadline:
        select.select([], [], [], TICK_SECONDS)
    signal_worker(pid, signal.SIGKILL)


def signal_worker(pid: int, signum: int) -> None:
    """Send a signal to the worker; never to another process that has got its number."""
    if os.getppid() == pid:
        os.kill(pid, signum)


def write_stderr(text: str) -> None:
    """Write to the worker's stderr, if whoever reads it has kept up: a full pipe shall not save the worker."""
    poller = select.poll()
    poller.register(STDERR_FD, select.POLLOUT)
    try:
        if poller.poll(TICK_SECONDS * 1000):
            os.write(STDERR_FD, text.encode())
    except OSError:
        return  # closed: nobody reads it


def disable_core_dump(pid: int) -> None:
    """Let the process leave no core file: it would hold what its jobs hold, and each attempt would leave one."""
    try:
        import resource  # late: hardly any watcher comes here

        resource.prlimit(pid, resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    except (ImportError, OSError, ValueError):
        return


if __name__ == "__main__":
    # These may reach every process of a service or container; the watcher stays for as long as the worker drains.
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    monitor_worker(int(sys.argv[1]), sys.argv[2])
