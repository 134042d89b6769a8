"""Random faults for the soak: each second one of them strikes one of the workers, or the server."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psycopg

from .points import CLAIM, END
from .processes import WorkerProcess
from .proxy import Proxy
from .servers import Server
from .stage import Stage
from .traps import Trap
from .waiting import pause

LETTERS = "ABCD"
CONCURRENCY = 4
# What a worker may have at once: loop, heartbeat, upkeep, and one for each slot. One that is lost without a word may
# stand beside its successor until the server gives it up.
MOST_SESSIONS = 3 + CONCURRENCY
GIVEN_UP_WITHIN_SECONDS = 25.0
# How often each strikes, in relation; `crash` and what only TCP can show only if the server is the lab's own.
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
    "dark": 2,
    "hog": 1,
}
NEED_A_SERVER = ("crash", "swallow", "dark")
AFFECT_ALL_WORKERS = ("crash", "terminate")
# These take effect immediately, on one worker. A trap takes effect later, and a killed worker never claims again.
AFFECT_ONE_WORKER = ("stop", "cut", "freeze", "refuse", "dark")
ABORTED = -signal.SIGABRT


@dataclass(slots=True)
class Seat:
    """One of the workers, with its proxy, and when what was done to it ends (monotonic seconds)."""

    letter: str
    proxy: Proxy
    process: WorkerProcess
    thaw_at: float | None = None
    open_at: float | None = None
    end_trap: Callable[[Trap], None] | None = None
    end_trap_at: float | None = None
    crowded_since: float | None = None
    stopped_children: dict[int, float] = field(default_factory=dict)
    leaving: list[WorkerProcess] = field(default_factory=list)


class Chaos:
    """Strikes, and undoes in time what does not undo itself. `server` is what may be crashed, None: nothing."""

    def __init__(self, stage: Stage, server: Server | None) -> None:
        self._stage = stage
        self._server = server
        self._random = stage.random
        self.struck: Counter[str] = Counter()
        self.exit_codes: Counter[int] = Counter()
        # For each worker name, the monotonic times at which a fault that affected the worker began or ended.
        self.fault_times: defaultdict[str, list[float]] = defaultdict(list)
        self.most_sessions = 0
        self.crowded: list[str] = []
        self.seats = [self._seat(letter, stage.proxy()) for letter in LETTERS]

    def _seat(self, letter: str, proxy: Proxy) -> Seat:
        return Seat(letter, proxy, self._worker(letter, proxy))

    def _worker(self, letter: str, proxy: Proxy) -> WorkerProcess:
        """Start a worker; the last one runs its jobs in child processes."""
        pool = "processes" if letter == LETTERS[-1] else "threads"
        return self._stage.worker(
            letter,
            via=proxy.target,
            concurrency=CONCURRENCY,
            wait=False,
            quiet=True,
            pool=pool,
            env={"PGQUEUE_LAB_STARTS": "1"},
        )

    def strike(self) -> None:
        """Inject one random fault."""
        names = [name for name in WEIGHTS if name not in NEED_A_SERVER or self._server]
        (name,) = self._random.choices(names, [WEIGHTS[name] for name in names])
        self.struck[name] += 1
        seat = self._random.choice(self.seats)
        getattr(self, f"_{name}")(seat)
        if name in AFFECT_ALL_WORKERS:
            self._record_fault(*self.seats)
        elif name in AFFECT_ONE_WORKER:
            self._record_fault(seat)

    def _record_fault(self, *seats: Seat) -> None:
        for seat in seats:
            self.fault_times[seat.process.name].append(time.monotonic())

    def replace_worker(self, seat: Seat) -> None:
        """Start a new worker in place of one that was killed."""
        seat.thaw_at = None
        seat.process = self._worker(seat.letter, seat.proxy)

    def _kill(self, seat: Seat) -> None:
        seat.process.kill()
        self.replace_worker(seat)

    def _stop(self, seat: Seat) -> None:
        if seat.thaw_at is None and seat.process.returncode is None:
            seat.process.freeze()
            seat.thaw_at = time.monotonic() + self._random.uniform(0.5, 6.0)

    def _child(self, seat: Seat) -> None:
        """Kill or stop a child process of the last worker; half the time in a message that nobody reads."""
        seat = self.seats[-1]
        if seat.thaw_at is not None or seat.process.returncode is not None:
            return
        if self._random.random() < 0.5:
            seat.process.freeze()
            pause(0.2)
        children = children_of(seat.process.pid)
        if children:
            child = self._random.choice(children)
            number = self._random.choice((signal.SIGKILL, signal.SIGSTOP))
            with suppress(ProcessLookupError):
                os.kill(child, number)
            if number == signal.SIGSTOP:
                seat.stopped_children[child] = time.monotonic() + self._random.uniform(0.5, 4.0)
        seat.process.thaw()

    def _swallow(self, seat: Seat) -> None:
        self._set_trap(seat, at="request", end=Trap.swallow)

    def _lose(self, seat: Seat) -> None:
        self._set_trap(seat, at=self._random.choice(("request", "reply")), end=Trap.drop)

    def _delay(self, seat: Seat) -> None:
        self._set_trap(seat, at=self._random.choice(("request", "reply")), end=Trap.let_go)

    def _set_trap(self, seat: Seat, *, at: str, end: Callable[[Trap], None]) -> None:
        """Hold the next commit of a claim or an ending; `tidy` lets it end so once it is caught."""
        if seat.end_trap is None:
            seat.proxy.set_trap(self._random.choice((CLAIM, END)), at=at)
            seat.end_trap, seat.end_trap_at = end, None

    def _dark(self, seat: Seat) -> None:
        role = self._random.choice(("loop", "heartbeat", "maintenance", "job 0", "job 1", "job", None))
        requests, replies = self._random.choice(((True, True), (True, False), (False, True)))
        seat.proxy.darken(role, requests=requests, replies=replies)

    def _hog(self, seat: Seat) -> None:
        self._stage.enqueue_quietly("hog")

    def _cut(self, seat: Seat) -> None:
        seat.proxy.cut()

    def _freeze(self, seat: Seat) -> None:
        seat.proxy.freeze()
        seat.open_at = time.monotonic() + self._random.uniform(0.5, 6.0)

    def _refuse(self, seat: Seat) -> None:
        seat.proxy.refusing = True
        seat.proxy.cut()
        seat.open_at = time.monotonic() + self._random.uniform(0.5, 3.0)

    def _terminate(self, seat: Seat) -> None:
        self._stage.facts.value(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name LIKE 'pgqueue worker-%'"
        )

    def _restart(self, seat: Seat) -> None:
        """SIGTERM; its successor starts at once, while it drains."""
        if seat.thaw_at is None and seat.process.works:
            seat.process.stop()
            seat.leaving.append(seat.process)
            seat.process = self._worker(seat.letter, seat.proxy)

    def _crash(self, seat: Seat) -> None:
        assert self._server is not None
        self._record_fault(*self.seats)  # A worker may reconnect before this method returns.
        try:
            self._server.stop(immediately=True)
        finally:
            self._server.start()
        self._stage.facts.reconnect()

    def tidy(self, *, all_of_it: bool = False) -> None:
        """End the faults that are due to end (all of them with `all_of_it`), and replace workers that have exited."""
        now = time.monotonic()
        for seat in self.seats:
            if seat.thaw_at is not None and (all_of_it or now >= seat.thaw_at):
                self._record_fault(seat)
                seat.process.thaw()
                seat.thaw_at = None
            if seat.open_at is not None and (all_of_it or now >= seat.open_at):
                self._record_fault(seat)
                seat.proxy.refusing = False
                seat.proxy.thaw()
                seat.open_at = None
            self._tidy_trap(seat, all_of_it=all_of_it)
            for child, at in [*seat.stopped_children.items()]:
                if all_of_it or now >= at:
                    del seat.stopped_children[child]
                    with suppress(ProcessLookupError):
                        os.kill(child, signal.SIGCONT)
            for process in [*seat.leaving]:
                if process.returncode is not None:
                    self.exit_codes[process.returncode] += 1
                    seat.leaving.remove(process)
            if seat.process.returncode is not None:
                self.exit_codes[seat.process.returncode] += 1
                seat.process = self._worker(seat.letter, seat.proxy)

    def stop(self) -> None:
        """End every worker gracefully, and count how each ended."""
        for seat in self.seats:
            seat.process.wait_working()
            seat.process.stop()
            seat.leaving.append(seat.process)
        for seat in self.seats:
            for process in seat.leaving:
                self.exit_codes[process.wait(30)] += 1
            seat.leaving.clear()

    def _tidy_trap(self, seat: Seat, *, all_of_it: bool) -> None:
        trap, now = seat.proxy.trap, time.monotonic()
        if trap is None or seat.end_trap is None:
            return
        if all_of_it and not trap.caught.is_set():
            seat.proxy.trap = seat.end_trap = None
            return
        if trap.caught.is_set() and seat.end_trap_at is None:
            late = seat.end_trap is Trap.let_go
            seat.end_trap_at = now + (self._random.uniform(0.5, 6.0) if late else 0.0)
        if seat.end_trap_at is not None and (all_of_it or now >= seat.end_trap_at):
            self._record_fault(seat)
            seat.end_trap(trap)
            seat.proxy.trap = seat.end_trap = None

    def count_sessions(self) -> None:
        """Look whether a worker has more sessions than it may, and for how long."""
        rows = self._stage.facts.raw.execute(_SESSIONS).fetchall()
        held = {str(worker): int(count) for worker, count in rows}
        now = time.monotonic()
        for seat in self.seats:
            count = held.get(seat.process.id, 0) if seat.process.works else 0
            self.most_sessions = max(self.most_sessions, count)
            if count <= MOST_SESSIONS or seat.thaw_at is not None:
                seat.crowded_since = None
            elif seat.crowded_since is None:
                seat.crowded_since = now
            elif now - seat.crowded_since > GIVEN_UP_WITHIN_SECONDS:
                self.crowded.append(f"{seat.process.id}: {count}")
                seat.crowded_since = None


def children_of(pid: int) -> list[int]:
    """Return the child processes that run jobs; none where the system does not tell."""
    found = []
    for thread in Path(f"/proc/{pid}/task").glob("*/children"):  # each thread has those that it has started
        with suppress(OSError):
            for text in thread.read_text().split():
                if b"spawn_main" in Path(f"/proc/{text}/cmdline").read_bytes():
                    found.append(int(text))
    return found


_SESSIONS = """
    SELECT split_part(application_name, ' ', 2), count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND application_name LIKE 'pgqueue worker-%' GROUP BY 1
"""

# What a statement of the lab may meet while the server is being struck.
STRUCK = (psycopg.OperationalError, psycopg.InterfaceError)
