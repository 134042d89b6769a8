"""Random fault injection into workers, connections and the server, for the soak test."""

import os
import re
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path

import psycopg

from .context import ScenarioContext
from .processes import WorkerProcess
from .proxy import Proxy
from .servers import Server
from .sql_markers import CLAIM, END
from .traps import Trap
from .waiting import pause

LETTERS = "ABCD"
CONCURRENCY = 4
# A worker has one connection per slot, plus the loop, heartbeat and maintenance connections. A half-open
# connection can exist alongside its replacement until the server times it out.
MAX_CONNECTIONS = 3 + CONCURRENCY
DEAD_CONNECTION_TIMEOUT_SECONDS = 25.0
# A one-way blackhole still answers TCP keepalives, so a job without a timeout would wait forever. `clear_faults()`
# closes such job connections after this time. It leaves other connections open, because the worker must detect
# those failures itself.
JOB_BLACKHOLE_SECONDS = 45.0
JOB_APPLICATION_NAME = re.compile(r" job( \d+)?$")
# The relative frequency of each fault. Those in NEED_A_SERVER require a server that the lab started.
WEIGHTS = {
    "kill": 4,
    "stop": 3,
    "child": 3,
    "cut": 2,
    "freeze": 2,
    "refuse": 1,
    "terminate": 3,
    "restart": 2,
    "crash": 1,
    "swallow": 2,
    "lose": 2,
    "delay": 2,
    "blackhole": 2,
    "hog": 1,
}
NEED_A_SERVER = ("crash", "swallow", "blackhole")
AFFECT_ALL_WORKERS = ("crash", "terminate")
# These take effect immediately, on one worker. A trap takes effect later, and a killed worker never claims again.
AFFECT_ONE_WORKER = ("stop", "cut", "freeze", "refuse", "blackhole")
ABORTED = -signal.SIGABRT


@dataclass(slots=True)
class ProxiedWorker:
    """A worker process, its proxy, and the monotonic times at which its current faults end."""

    letter: str
    proxy: Proxy
    process: WorkerProcess
    thaw_at: float | None = None
    open_at: float | None = None
    end_trap: Callable[[Trap], None] | None = None
    end_trap_at: float | None = None
    over_limit_since: float | None = None
    stopped_children: dict[int, float] = field(default_factory=dict)
    draining: list[WorkerProcess] = field(default_factory=list)


class FaultInjector:
    """Injects random faults and clears them later. The server is crashed only if `server` is given."""

    def __init__(self, lab: ScenarioContext, server: Server | None) -> None:
        self._stage = lab
        self._server = server
        self._random = lab.random
        self.fault_counts: Counter[str] = Counter()
        self.exit_codes: Counter[int] = Counter()
        # For each worker name, the monotonic times at which a fault that affected the worker began or ended.
        self.fault_times: defaultdict[str, list[float]] = defaultdict(list)
        self.peak_connections = 0
        self.closed_job_connections = 0  # After JOB_BLACKHOLE_SECONDS.
        self.connection_violations: list[str] = []
        self._preload_flags = cycle(
            ["--preload", "--no-preload"] if sys.platform == "linux" else ["--no-preload"]
        )
        self.workers = [self._start_proxied_worker(letter, lab.proxy()) for letter in LETTERS]

    def _start_proxied_worker(self, letter: str, proxy: Proxy) -> ProxiedWorker:
        return ProxiedWorker(letter, proxy, self._start_worker(letter, proxy))

    def _start_worker(self, letter: str, proxy: Proxy) -> WorkerProcess:
        """Start a worker; the last one runs its jobs in child processes, which are forked and spawned in turn."""
        pool = "processes" if letter == LETTERS[-1] else "threads"
        return self._stage.worker(
            letter,
            via=proxy.target,
            concurrency=CONCURRENCY,
            wait=False,
            quiet=True,
            pool=pool,
            more=[next(self._preload_flags)] if pool == "processes" else [],
            env={"PGQUEUE_LAB_STARTS": "1"},
        )

    def inject_fault(self) -> None:
        """Inject one random fault."""
        names = [name for name in WEIGHTS if name not in NEED_A_SERVER or self._server]
        (name,) = self._random.choices(names, [WEIGHTS[name] for name in names])
        self.fault_counts[name] += 1
        proxied = self._random.choice(self.workers)
        getattr(self, f"_{name}")(proxied)
        if name in AFFECT_ALL_WORKERS:
            self._record_fault(*self.workers)
        elif name in AFFECT_ONE_WORKER:
            self._record_fault(proxied)

    def _record_fault(self, *workers: ProxiedWorker) -> None:
        for proxied in workers:
            self.fault_times[proxied.process.name].append(time.monotonic())

    def replace_worker(self, proxied: ProxiedWorker) -> None:
        """Start a new worker in place of one that was killed."""
        proxied.thaw_at = None
        proxied.process = self._start_worker(proxied.letter, proxied.proxy)

    def _kill(self, proxied: ProxiedWorker) -> None:
        proxied.process.kill()
        self.replace_worker(proxied)

    def _stop(self, proxied: ProxiedWorker) -> None:
        if proxied.thaw_at is None and proxied.process.returncode is None:
            proxied.process.freeze()
            proxied.thaw_at = time.monotonic() + self._random.uniform(0.5, 6.0)

    def _child(self, proxied: ProxiedWorker) -> None:
        """Kill or pause a pool child. Half the time, pause its parent first so that a message may be in
        flight.
        """
        proxied = self.workers[-1]
        if proxied.thaw_at is not None or proxied.process.returncode is not None:
            return
        if self._random.random() < 0.5:
            proxied.process.freeze()
            pause(0.2)
        children = get_child_pids(proxied.process.pid)
        if children:
            child = self._random.choice(children)
            number = self._random.choice((signal.SIGKILL, signal.SIGSTOP))
            with suppress(ProcessLookupError):
                os.kill(child, number)
            if number == signal.SIGSTOP:
                proxied.stopped_children[child] = time.monotonic() + self._random.uniform(0.5, 4.0)
        proxied.process.thaw()

    def _swallow(self, proxied: ProxiedWorker) -> None:
        self._set_trap(proxied, at="request", end=Trap.blackhole)

    def _lose(self, proxied: ProxiedWorker) -> None:
        self._set_trap(proxied, at=self._random.choice(("request", "reply")), end=Trap.drop)

    def _delay(self, proxied: ProxiedWorker) -> None:
        self._set_trap(proxied, at=self._random.choice(("request", "reply")), end=Trap.forward)

    def _set_trap(self, proxied: ProxiedWorker, *, at: str, end: Callable[[Trap], None]) -> None:
        """Intercept the next commit of a claim or outcome. `clear_faults()` releases it by calling `end`."""
        if proxied.end_trap is None:
            proxied.proxy.set_trap(self._random.choice((CLAIM, END)), at=at)
            proxied.end_trap, proxied.end_trap_at = end, None

    def _blackhole(self, proxied: ProxiedWorker) -> None:
        role = self._random.choice(("loop", "heartbeat", "maintenance", "job 0", "job 1", "job", None))
        requests, replies = self._random.choice(((True, True), (True, False), (False, True)))
        proxied.proxy.blackhole(role, requests=requests, replies=replies)

    def _hog(self, proxied: ProxiedWorker) -> None:
        self._stage.enqueue_unrecorded("hog")

    def _cut(self, proxied: ProxiedWorker) -> None:
        proxied.proxy.cut()

    def _freeze(self, proxied: ProxiedWorker) -> None:
        proxied.proxy.freeze()
        proxied.open_at = time.monotonic() + self._random.uniform(0.5, 6.0)

    def _refuse(self, proxied: ProxiedWorker) -> None:
        proxied.proxy.refusing = True
        proxied.proxy.cut()
        proxied.open_at = time.monotonic() + self._random.uniform(0.5, 3.0)

    def _terminate(self, proxied: ProxiedWorker) -> None:
        self._stage.observer.value(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name LIKE 'pgqueue worker-%'"
        )

    def _restart(self, proxied: ProxiedWorker) -> None:
        """Send SIGTERM to a worker and start a replacement while it drains."""
        if proxied.thaw_at is None and proxied.process.is_ready:
            proxied.process.stop()
            proxied.draining.append(proxied.process)
            proxied.process = self._start_worker(proxied.letter, proxied.proxy)

    def _crash(self, proxied: ProxiedWorker) -> None:
        assert self._server is not None
        self._record_fault(*self.workers)  # A worker may reconnect before this method returns.
        try:
            self._server.stop(immediately=True)
        finally:
            self._server.start()
        self._stage.observer.reconnect()

    def clear_faults(self, *, force: bool = False) -> None:
        """Clear the faults that are due to end (all but blackholes with `force`), and replace exited workers."""
        now = time.monotonic()
        for proxied in self.workers:
            if proxied.thaw_at is not None and (force or now >= proxied.thaw_at):
                self._record_fault(proxied)
                proxied.process.thaw()
                proxied.thaw_at = None
            if proxied.open_at is not None and (force or now >= proxied.open_at):
                self._record_fault(proxied)
                proxied.proxy.refusing = False
                proxied.proxy.thaw()
                proxied.open_at = None
            self._release_trap(proxied, force=force)
            for link, seconds in proxied.proxy.get_one_way_blackholes():
                if seconds > JOB_BLACKHOLE_SECONDS and JOB_APPLICATION_NAME.search(link.application):
                    self.closed_job_connections += 1
                    link.close()
            for child, at in [*proxied.stopped_children.items()]:
                if force or now >= at:
                    del proxied.stopped_children[child]
                    with suppress(ProcessLookupError):
                        os.kill(child, signal.SIGCONT)
            for process in [*proxied.draining]:
                if process.returncode is not None:
                    self.exit_codes[process.returncode] += 1
                    proxied.draining.remove(process)
            if proxied.process.returncode is not None:
                self.exit_codes[proxied.process.returncode] += 1
                proxied.process = self._start_worker(proxied.letter, proxied.proxy)

    def stop(self) -> None:
        """Shut down all workers gracefully and count their exit codes."""
        for proxied in self.workers:
            proxied.process.wait_working()
            proxied.process.stop()
            proxied.draining.append(proxied.process)
        for proxied in self.workers:
            for process in proxied.draining:
                self.exit_codes[process.wait(30)] += 1
            proxied.draining.clear()

    def _release_trap(self, proxied: ProxiedWorker, *, force: bool) -> None:
        trap, now = proxied.proxy.trap, time.monotonic()
        if trap is None or proxied.end_trap is None:
            return
        if force and not trap.caught.is_set():
            proxied.proxy.trap = proxied.end_trap = None
            return
        if trap.caught.is_set() and proxied.end_trap_at is None:
            late = proxied.end_trap is Trap.forward
            proxied.end_trap_at = now + (self._random.uniform(0.5, 6.0) if late else 0.0)
        if proxied.end_trap_at is not None and (force or now >= proxied.end_trap_at):
            self._record_fault(proxied)
            proxied.end_trap(trap)
            proxied.proxy.trap = proxied.end_trap = None

    def count_connections(self) -> None:
        """Count each worker's connections, and record workers that exceed the limit for too long."""
        rows = self._stage.observer.raw.execute(_SESSIONS).fetchall()
        held = dict(rows)
        now = time.monotonic()
        for proxied in self.workers:
            sessions = held.get(proxied.process.id, []) if proxied.process.is_ready else []
            count = len(sessions)
            self.peak_connections = max(self.peak_connections, count)
            if count <= MAX_CONNECTIONS or proxied.thaw_at is not None:
                proxied.over_limit_since = None
            elif proxied.over_limit_since is None:
                proxied.over_limit_since = now
            elif now - proxied.over_limit_since > DEAD_CONNECTION_TIMEOUT_SECONDS:
                self.connection_violations.append(f"{proxied.process.id}: {sessions}")
                proxied.over_limit_since = None


def get_child_pids(pid: int) -> list[int]:
    """Return the PIDs of a worker's pool children, or an empty list if /proc is unavailable."""
    pids = []
    for child in _get_subprocess_pids(pid):
        with suppress(OSError):
            if b"spawn_main" in Path(f"/proc/{child}/cmdline").read_bytes():
                pids.append(child)
            else:  # Of the worker's other processes, only the fork server has children.
                pids += _get_subprocess_pids(child)
    return pids


def _get_subprocess_pids(pid: int) -> list[int]:
    pids: list[int] = []
    for thread in Path(f"/proc/{pid}/task").glob("*/children"):  # Linux lists children per thread.
        with suppress(OSError):
            pids += map(int, thread.read_text().split())
    return pids


_SESSIONS = """
    SELECT split_part(application_name, ' ', 2),
           array_agg(concat_ws(', ', application_name, state, now() - state_change, left(query, 40)))
    FROM pg_stat_activity
    WHERE datname = current_database() AND application_name LIKE 'pgqueue worker-%' GROUP BY 1
"""

# Errors that the lab's own queries can raise during a server fault.
CONNECTION_ERRORS = (psycopg.OperationalError, psycopg.InterfaceError)
