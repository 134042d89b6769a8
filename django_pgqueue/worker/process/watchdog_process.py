"""A separate process that terminates the worker when a job holds the GIL for too long.

`worker.process.watchdog` runs this file as a script, without Django or `site`. Import as little as possible, and only
from the standard library. The process reads a pipe on standard input, and exits when the pipe closes or the
worker exits.
"""

import os
import select
import signal
import sys
import time

TICK_SECONDS = 0.25
# How long to wait for a ping before sampling the worker. This must exceed the ping interval.
PING_TIMEOUT_SECONDS = 0.75
# A thread that waits for the GIL wakes 50 to 500 times per tick. A thread that is stopped and continued wakes
# twice. With `sys.setswitchinterval()` above 0.04 seconds, wake-ups are too rare to detect a stall.
MIN_WAKEUPS_PER_TICK = 5
# A CPU-bound job gets this share of a core on all but the busiest machines. With less, the abort comes later.
MIN_CPU_SHARE = 0.25
ABORT_TIMEOUT_SECONDS = 5.0
STDIN_FD = 0
STDERR_FD = 2
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class GilStallTimer:
    """Estimates how long a job has blocked the worker's other threads by holding the GIL.

    Time in which the worker was suspended or starved of CPU does not count.
    """

    def __init__(self, *, timeout: float, thread: int) -> None:
        self.seconds = 0.0
        self.timeout = timeout
        self.thread = thread
        self._previous_sample: tuple[int, float] | None = None

    def record_process_stats(self, *, wakeups: int, cpu_seconds: float, states: set[str]) -> None:
        """Update the estimate of how long the GIL has been held, using new process statistics from /proc."""
        previous, self._previous_sample = self._previous_sample, (wakeups, cpu_seconds)
        # A thread that waits for the GIL wakes at every switch interval, whether the holder computes or
        # sleeps. A thread that waits for anything else does not, and neither does a suspended worker.
        if previous is None or wakeups - previous[0] < MIN_WAKEUPS_PER_TICK:
            return
        # On a busy or swapping machine, the thread also wakes while the holder is unable to run. Therefore only
        # CPU time counts while any thread is runnable (state R) or waiting for disk (state D).
        may_be_starved = bool(states & {"R", "D"})
        run_seconds = (cpu_seconds - previous[1]) / MIN_CPU_SHARE if may_be_starved else TICK_SECONDS
        self.seconds += min(run_seconds, TICK_SECONDS)

    @property
    def has_timed_out(self) -> bool:
        """Whether a job has held the GIL long enough for all the worker's leases to expire."""
        return self.seconds > self.timeout


def read_process_stats(pid: int, thread: int) -> tuple[int, float, set[str]]:
    """Read from /proc the statistics that show whether a thread is waiting for the GIL.

    Return the thread's number of voluntary context switches, the process's CPU seconds, and the states of all
    its threads. Raise OSError if the thread or process has exited.
    """
    tasks = f"/proc/{pid}/task"
    with open(f"{tasks}/{thread}/status", errors="replace") as file:
        wakeups = next(int(line.split()[1]) for line in file if line.startswith("voluntary_ctxt_switches:"))
    states = set()
    for name in os.listdir(tasks):
        try:
            states.add(_read_proc_stat_fields(f"{tasks}/{name}/stat")[0])
        except OSError:  # The thread has exited.
            continue
    fields = _read_proc_stat_fields(f"/proc/{pid}/stat")
    return wakeups, (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND, states


def _read_proc_stat_fields(path: str) -> list[str]:
    with open(path, errors="replace") as file:
        # Skip the process name, which can contain any character.
        return file.read().rpartition(")")[2].split()


def monitor_worker(pid: int, worker: str) -> None:
    """Watch the worker process until it exits, and abort it if a job holds the GIL for too long."""
    stall: GilStallTimer | None = None
    poller = select.poll()
    poller.register(STDIN_FD, select.POLLIN)
    poll_seconds = PING_TIMEOUT_SECONDS
    # Waiting for the pipe to close is not enough, because a job's fork may have inherited it.
    while os.getppid() == pid:
        if poller.poll(poll_seconds * 1000):
            if not (fields := os.read(STDIN_FD, 65536).split()):
                return
            stall = GilStallTimer(timeout=float(fields[-2]), thread=int(fields[-1]))
            poll_seconds = PING_TIMEOUT_SECONDS
        elif stall is not None:
            try:
                wakeups, cpu_seconds, states = read_process_stats(pid, stall.thread)
            except OSError:
                continue  # The worker is exiting.
            stall.record_process_stats(wakeups=wakeups, cpu_seconds=cpu_seconds, states=states)
            poll_seconds = TICK_SECONDS
            if stall.has_timed_out:
                abort_worker(pid, worker, stall.seconds)
                return


def abort_worker(pid: int, worker: str, seconds: float) -> None:
    """Send SIGABRT so that the worker dumps its stacks, and then SIGKILL if it has not exited."""
    write_stderr(
        f"django_pgqueue: worker {worker} (process {pid}): no Python thread could run for {seconds:.1f} s because "
        "a job holds the GIL. No leases were renewed. Aborting the process; the stacks of its threads "
        "follow. Run such code with --pool processes.\n"
    )
    disable_core_dump(pid)
    signal_worker(pid, signal.SIGABRT)
    deadline = time.monotonic() + ABORT_TIMEOUT_SECONDS
    while os.getppid() == pid and time.monotonic() < deadline:
        select.select([], [], [], TICK_SECONDS)
    signal_worker(pid, signal.SIGKILL)


def signal_worker(pid: int, signum: int) -> None:
    """Signal the worker only if it is still this process's parent, because its PID may have been reused."""
    if os.getppid() == pid:
        os.kill(pid, signum)


def write_stderr(text: str) -> None:
    """Write `text` to stderr, or drop it if stderr is full or closed, so that the watchdog never blocks."""
    poller = select.poll()
    poller.register(STDERR_FD, select.POLLOUT)
    try:
        if poller.poll(TICK_SECONDS * 1000):
            os.write(STDERR_FD, text.encode())
    except OSError:
        return  # stderr is closed.


def disable_core_dump(pid: int) -> None:
    """Disable the worker's core dumps, which would contain job data and accumulate with each attempt."""
    try:
        import resource  # Imported here because it is rarely needed.

        resource.prlimit(pid, resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    except ImportError, OSError, ValueError:
        return


if __name__ == "__main__":
    # These signals may reach every process in a service or container. Keep running while the worker drains.
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    monitor_worker(int(sys.argv[1]), sys.argv[2])
