"""The pool behind `--pool processes`, which runs jobs in child processes.

This module runs in the parent. It starts and replaces children, and decides the outcome of a job whose child
has died.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing.connection import wait
from typing import Any

from ...jobs.lease import Holding, uptime
from ...jobs.outcomes import Ending, Settled
from ...log import about, logger
from ..executor import Execution
from .base import Guard, Reach, unguarded
from .ipc import (
    Announce,
    ChildProcess,
    Completed,
    OwnOptions,
    Progressed,
    Result,
    Returned,
    Unknown,
    Word,
    heed_of,
)
from .spawn import ChildSettings, Wear, spawn

TICK_SECONDS = 0.25
MOST_AT_ONCE = 50
# What a child is given shall take it no longer.
AHEAD_SECONDS = 0.002


class ProcessPool:
    """`size` children; the same face as the pool of threads.

    A child that dies ends only the attempt it was in, at once, as `crashed`; what it had not begun is given
    to another one, and a new child takes its place. One thread hears them all, and never waits for one: a child that
    is frozen in the middle of a message holds up nobody. What cannot be understood is its child's death.
    """

    def __init__(
        self,
        size: int,
        *,
        child: ChildSettings,
        execution: Execution,
        ended: Callable[[Holding, Ending | None], object],
        on_options: Callable[[Holding], object],
        wake: Callable[[], object],
        wear: Wear = Wear(),  # noqa: B008 - a value
        guard: Guard = unguarded,
    ) -> None:
        self._size = size
        self._child = child
        self._execution = execution
        self._ended = ended
        self._on_options = on_options
        self._wake = wake
        self._wear = wear
        self._lock = threading.RLock()  # of what stands below: shared by the loop and this pool's thread
        self._waiting: deque[Holding] = deque()
        self._members: list[ChildProcess] = []
        self._announcements: deque[Settled] = deque()
        self._measure = Measure()
        self._births = Births()
        self._stopping = False
        self._leave_within = 0.0
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        self._thread = threading.Thread(
            target=guard, args=("children", self._serve), name="pgqueue-children", daemon=True
        )

    def start(self) -> None:
        """Start the thread, which starts the children."""
        self._thread.start()

    @property
    def free(self) -> int:
        """How many more jobs there is a child for; children that are still starting do not count."""
        with self._lock:
            ready = sum(member.ready for member in self._members)
            return ready - sum(len(member.given) for member in self._members) - len(self._waiting)

    @property
    def is_busy(self) -> bool:
        """No: a child that is in a job is killed at the end, so that there is nothing to wait for."""
        return False

    def take_measure(self) -> tuple[int, float]:
        """Return how many jobs have ended since the last call, and for how many seconds they ran in all."""
        with self._lock:
            return self._measure.take()

    def longest_wait(self) -> float:
        """Return for how many seconds the first waiting job has waited for a child."""
        with self._lock:
            since = [holding.held_since for holding in self._waiting]
            since += [holding.held_since for member in self._members for holding in list(member.given)[1:]]
            return uptime() - min(since) if since else 0.0

    def submit(self, holdings: Sequence[Holding]) -> None:
        """Run these jobs as children become free."""
        with self._lock:
            self._waiting.extend(holdings)
        self._poke()

    def take_unstarted(self) -> list[Holding]:
        """Return the jobs that no child was given, which then will not run."""
        with self._lock:
            for member in self._members:
                member.note_begun()
            taken = list(self._waiting)
            self._waiting.clear()
            return taken

    def announce(self, settled: Settled) -> None:
        """Let a child tell receivers of signals that a job has ended."""
        with self._lock:
            self._announcements.append(settled)
        self._poke()

    def tend_lost(self) -> list[str]:
        """Return nothing: a child whose job is given up is killed, and holds nothing."""
        return []

    def abandon(self, holding: Holding) -> None:
        """Kill the child that is in a job which has run for too long; its ending is decided already."""
        with self._lock:
            for member in self._members:
                member.note_done()
                if member.given and member.given[0] is holding:
                    holding.fate.abandoned = True
                    member.killed_in = holding
                    member.process.kill()

    def cancel(self, holding: Holding, *, forced: bool) -> Reach:
        """Kill the child that is in the job, by force or not: once it has nothing else, so that no other job is hit."""
        with self._lock:
            if holding in self._waiting:
                self._waiting.remove(holding)
                return Reach.TAKEN_BACK
            for member in self._members:
                if list(member.given) == [holding] == member.note_begun():
                    self.abandon(holding)
                    return Reach.INTERRUPTED
            return Reach.NOT_NOW

    def stop(self, timeout: float) -> None:
        """Let the children leave, wait up to `timeout` seconds for them, and kill those that stay."""
        with self._lock:
            self._stopping, self._leave_within = True, timeout
        self._poke()
        self._thread.join(TICK_SECONDS + LAST_WORDS_SECONDS + timeout)
        for member in self._members:  # all have ended, unless that thread is stuck or has broken
            member.end(0.0)

    def _poke(self) -> None:
        with suppress(OSError):  # full: a wake-up is on its way
            os.write(self._writer, b"!")

    def _serve(self) -> None:
        while True:
            with self._lock:
                self._populate()
                self._take_late()
                self._hand_out()
                for member in self._members:
                    member.tell_news()
                patience, stopping = self._look_behind(), self._stopping
            self._end_done()
            if stopping:
                return dismiss(self._members, within=self._leave_within)
            self._wait(patience)

    def _wait(self, patience: float) -> None:
        lines = {member.line.fileno(): member for member in self._members}
        for ready in wait([self._reader, *lines], patience):
            if ready == self._reader:
                os.read(self._reader, 4096)
            else:
                self._hear(lines[ready])  # type: ignore[index]
        for member in [one for one in self._members if one.process.exitcode is not None]:
            self._hear(member)  # its line does not end while a process that the job started has it too

    def _populate(self) -> None:
        self._births.look_at(self._members)
        staying = sum(member.retired is None for member in self._members)
        while staying < self._size and self._births.may_be and not self._stopping:
            try:
                self._members.append(ChildProcess(*spawn(self._child)))
                staying += 1
            except (OSError, RuntimeError, MemoryError) as error:  # no more of something for now
                logger.error("No child process can start now (%s)", error, extra=about("child_unborn"))
                self._births.put_off(SHORTEST_LIFE_SECONDS)

    def _take_late(self) -> None:
        """Take back what a child has not begun in time, and end a child that does not answer."""
        for member in self._members:
            self._waiting.extendleft(reversed(member.take_late()))
            member.retire_if(self._wear)
            member.look()

    def _look_behind(self) -> float:
        """Ask for what stands behind long jobs, if there is a child for it; return how long to wait for news."""
        is_wanted = any(member.is_idle for member in self._members)
        return min([TICK_SECONDS, *[member.look_behind(is_wanted=is_wanted) for member in self._members]])

    def _hand_out(self) -> None:
        idle = [member for member in self._members if member.is_idle]
        while self._announcements and idle:
            idle[-1].say(Announce(settled=self._announcements.popleft()))
        for member in idle:
            if not self._waiting:
                return
            count = min(self._share(len(idle)), len(self._waiting), member.jobs_left(self._wear))
            member.give([self._waiting.popleft() for _ in range(count)])

    def _share(self, idle: int) -> int:
        """Several short jobs at once spare the talk; a long one must not stand in front of others."""
        if self._measure.mean is None:
            return 1
        most = min(MOST_AT_ONCE, int(AHEAD_SECONDS / max(self._measure.mean, 1e-6)))
        return max(1, min(most, len(self._waiting) // idle))

    def _hear(self, member: ChildProcess) -> None:
        """Heed what has come whole; of one that has ended all of it, and no word more."""
        gone = member.process.exitcode is not None  # asked first: what it said last is in the line by then
        try:
            for message in member.line.take_all() if gone else member.line.take():
                self._heed(member, message)
        except EOFError:
            gone = True
        except Exception as error:
            member.give_up(error)
            gone = True
        if gone:
            self._bury(member)

    def _heed(self, member: ChildProcess, message: Any) -> None:
        with self._lock:
            member.note_done()  # first: it has said this after their ends
            head = member.given[0] if member.given else None
            if not member.ready:
                member.note_word()
                self._wake()
        match message:
            case Result():
                self._finish(member, message)
            case Unknown():
                self._execution.unknown.note(message.task, message.why)
            case Returned():
                with self._lock:  # for another child, if none has it by now
                    self._waiting.extendleft(member.take_returned(message))
            case Completed() | Progressed() | OwnOptions():
                if head is not None and head.lease.key == message.key:
                    heed_of(head, message, self._on_options)
            case Word.READY:
                pass  # to have said it is enough
            case _:
                raise TypeError(f"{message!r:.200} is no message of a child process")

    def _end_done(self) -> None:
        """End what children have noted as done, of which they say nothing more."""
        for member in self._members:
            with self._lock:
                done = member.take_done()
                for _, seconds in done:
                    self._measure.note(seconds)
            for holding, seconds in done:
                self._ended(holding, Ending.done(holding.lease, seconds=seconds))

    def _finish(self, member: ChildProcess, message: Result) -> None:
        with self._lock:
            member.note_end(message.refused)
            if not member.given or member.given[0].lease.key != message.key:
                return
            holding = member.given.popleft()
            member.told.pop(message.key, None)
            self._measure.note(message.seconds)
        ending = message.ending
        if ending is not None:
            ending = ending._replace(lease=holding.lease)
        self._ended(holding, ending)

    def _bury(self, member: ChildProcess) -> None:
        """End the attempt that a dead child was in, and give what it had not begun to others."""
        member.end(TICK_SECONDS)
        member.hang_up()
        self._end_done()
        with self._lock:
            self._members.remove(member)
            begun = member.note_begun()
            self._waiting.extendleft(reversed([one for one in member.given if one not in begun]))
            self._births.note_death(member, in_a_job=bool(begun or member.retired))
        how = member.say_how_it_ended()
        for place, holding in enumerate(begun):
            ending = ending_with(member, holding, how, is_first=place == 0, execution=self._execution)
            if ending is not None:
                self._ended(holding, ending)
        self._wake()


SHORTEST_LIFE_SECONDS = 2.0
LONGEST_RESPAWN_PAUSE = 30.0
LONGEST_WITHOUT_SECONDS = 180.0


class Births:
    """Says when: at once, unless the last ones died young, each a little later then."""

    def __init__(self) -> None:
        self._early_deaths = 0
        self._next_at = 0.0
        self._peopled_at = time.monotonic()

    @property
    def may_be(self) -> bool:
        """Whether one may be started now."""
        return time.monotonic() >= self._next_at

    def look_at(self, living: Sequence[ChildProcess]) -> None:
        """Raise RuntimeError if none has been ready for so long that nothing will change by waiting."""
        if any(child.has_been_ready for child in living):
            self._peopled_at = time.monotonic()
        elif time.monotonic() - self._peopled_at > LONGEST_WITHOUT_SECONDS:
            raise RuntimeError(f"no child process has started for {LONGEST_WITHOUT_SECONDS:.0f} s")

    def put_off(self, seconds: float) -> None:
        """Let there be none for so long."""
        self._next_at = time.monotonic() + seconds

    def note_death(self, child: ChildProcess, *, in_a_job: bool) -> None:
        """Take note of one that has ended; one that was in a job has ended for that, and says nothing of the next."""
        lived = time.monotonic() - child.born_at
        is_early = not in_a_job and (lived < SHORTEST_LIFE_SECONDS or not child.has_been_ready)
        self._early_deaths = self._early_deaths + 1 if is_early else 0
        self.put_off(
            min(0.1 * 2**self._early_deaths, LONGEST_RESPAWN_PAUSE) if self._early_deaths > 1 else 0.0
        )


LAST_WORDS_SECONDS = 5.0


def dismiss(members: Sequence[ChildProcess], *, within: float) -> None:
    """Let the children leave, and kill those that stay: in the thread that started them, with which they die.

    `within` is how many seconds those have in all that are in a job.
    """
    for member in members:
        member.say(Word.STOP)
    until = time.monotonic() + LAST_WORDS_SECONDS
    for member in members:
        idle = (
            member.ready or member.retired
        ) and not member.given  # it tells receivers of the last ends, and leaves
        share = within / len(members)
        member.end(max(until - time.monotonic(), 0.0) if idle else share)


def ending_with(
    member: ChildProcess, holding: Holding, how: str, *, is_first: bool, execution: Execution
) -> Ending | None:
    """Return the ending of a job that a dead child had begun; None if that was decided when it was killed.

    `how` it died is for the record; `is_first` says that no other job was begun before this one and not heard of.
    """
    if holding.run.completed:
        return Ending.of_itself(holding)
    if member.killed_in not in (None, holding):
        note = "its process was killed for the job before it"  # which had just ended
        return Ending.released(holding.lease, started=True, note=note)
    if not is_first:  # what was said of the first was not understood, and this one may even have ended
        return Ending.released(holding.lease, started=True, note=how)
    return None if holding.fate.abandoned else execution.crashed(holding, how)


class Measure:
    """Counts for whoever asks from time to time; its owner sees to the lock."""

    def __init__(self) -> None:
        self._jobs = 0
        self._seconds = 0.0
        self.mean: float | None = None  # of the last ones, in seconds

    def note(self, seconds: float) -> None:
        """Take note of a job that has ended after so many seconds."""
        self._jobs += 1
        self._seconds += seconds
        self.mean = seconds if self.mean is None else self.mean + (seconds - self.mean) * 0.1

    def take(self) -> tuple[int, float]:
        """Return how many have ended since the last call, and for how many seconds they ran in all."""
        taken = self._jobs, self._seconds
        self._jobs, self._seconds = 0, 0.0
        return taken
