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
PATIENCE_SECONDS = 0.75
# A thread that waits for the interpreter wakes some 50 times a tick, one that is stopped and continued twice. With
# `sys.setswitchinterval` above 0.04 s it wakes too seldom, and the worker is left alone.
FEWEST_WAKES = 5
# A job that computes gets so much of a core on all but the busiest machines; with less, its end comes later.
SHARE_OF_A_CORE = 0.25
LAST_WORDS_SECONDS = 5.0
PULSES = 0
ERRORS = 2
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class Silence:
    """For how long the pulse's thread has waited for the interpreter since its last pulse, while the worker ran.

    A thread that waits for it wakes at every switch interval (5 ms), in vain, whether the holder computes or sleeps.
    One that waits for anything else does not, nor does any in a worker that is stopped, frozen or suspended. On a busy
    or swapping machine it does, although the holder may not run: while a thread wants a core (R) or waits for a disk
    (D), only CPU time counts.
    """

    def __init__(self, *, allowance: float, thread: int) -> None:
        self.seconds = 0.0
        self.allowance = allowance
        self.thread = thread
        self._before: tuple[int, float] | None = None

    def add(self, *, wakes: int, cpu_seconds: float, states: set[str]) -> None:
        """Count the tick between the last look and this one, however long it was; the first look counts nothing."""
        before, self._before = self._before, (wakes, cpu_seconds)
        if before is None or wakes - before[0] < FEWEST_WAKES:
            return
        is_kept_waiting = bool(states & {"R", "D"})
        ran = (cpu_seconds - before[1]) / SHARE_OF_A_CORE if is_kept_waiting else TICK_SECONDS
        self.seconds += min(ran, TICK_SECONDS)

    @property
    def is_too_long(self) -> bool:
        """Whether the worker is beyond help: its leases have run out."""
        return self.seconds > self.allowance


def look(pid: int, thread: int) -> tuple[int, float, set[str]]:
    """Return how often the thread has gone to sleep, and the CPU time and the states of the threads of its process.

    Raises OSError if it is gone.
    """
    tasks = f"/proc/{pid}/task"
    with open(f"{tasks}/{thread}/status", errors="replace") as file:
        wakes = next(int(line.split()[1]) for line in file if line.startswith("voluntary_ctxt_switches:"))
    states = set()
    for name in os.listdir(tasks):
        try:
            states.add(_stat(f"{tasks}/{name}/stat")[0])
        except OSError:  # it has ended
            continue
    fields = _stat(f"/proc/{pid}/stat")
    return wakes, (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND, states


def _stat(path: str) -> list[str]:
    with open(path, errors="replace") as file:
        return file.read().rpartition(")")[2].split()  # before it is the name, which may hold anything


def watch(pid: int, worker: str) -> None:
    """Read pulses until the worker is gone; end it if its silence is too long."""
    silence: Silence | None = None
    pulses = select.poll()
    pulses.register(PULSES, select.POLLIN)
    patience = PATIENCE_SECONDS
    # The pipe's end alone would not do: a process that a job forked may have it too.
    while os.getppid() == pid:
        if pulses.poll(patience * 1000):
            if not (said := os.read(PULSES, 65536).split()):
                return
            silence = Silence(allowance=float(said[-2]), thread=int(said[-1]))
            patience = PATIENCE_SECONDS
        elif silence is not None:
            try:
                wakes, cpu_seconds, states = look(pid, silence.thread)
            except OSError:
                continue  # it is just ending
            silence.add(wakes=wakes, cpu_seconds=cpu_seconds, states=states)
            patience = TICK_SECONDS
            if silence.is_too_long:
                end(pid, worker, silence.seconds)
                return


def end(pid: int, worker: str, seconds: float) -> None:
    """Abort the worker, which then writes the stacks of its threads; kill it if that does not end it."""
    say(
        f"django_pgqueue: worker {worker} (process {pid}): no Python thread could run for {seconds:.1f} s, so that no "
        "lease was renewed: a job holds the interpreter (the GIL). Aborting the process; the stacks of its threads "
        "follow. Run such code with --pool processes.\n"
    )
    forbid_core(pid)
    send(pid, signal.SIGABRT)
    until = time.monotonic() + LAST_WORDS_SECONDS
    while os.getppid() == pid and time.monotonic() < until:
        select.select([], [], [], TICK_SECONDS)
    send(pid, signal.SIGKILL)


def send(pid: int, number: int) -> None:
    """Send a signal to the worker; never to another process that has got its number."""
    if os.getppid() == pid:
        os.kill(pid, number)


def say(text: str) -> None:
    """Write to the worker's stderr, if whoever reads it has kept up: a full pipe shall not save the worker."""
    errors = select.poll()
    errors.register(ERRORS, select.POLLOUT)
    try:
        if errors.poll(TICK_SECONDS * 1000):
            os.write(ERRORS, text.encode())
    except OSError:
        return  # closed: nobody reads it


def forbid_core(pid: int) -> None:
    """Let the process leave no core file: it would hold what its jobs hold, and each attempt would leave one."""
    try:
        import resource  # late: hardly any watcher comes here

        resource.prlimit(pid, resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    except (ImportError, OSError, ValueError):
        return


if __name__ == "__main__":
    # These may reach every process of a service or container; the watcher stays for as long as the worker drains.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    watch(int(sys.argv[1]), sys.argv[2])
