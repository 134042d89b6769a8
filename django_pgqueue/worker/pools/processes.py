"""The pool behind `--pool processes`, which runs jobs in child processes.

This module runs in the parent. It starts and replaces children, assigns jobs to them, and decides the outcome
of a job whose child has died.

The worker loop submits, cancels and abandons jobs. The pool's own thread, "pgqueue-children", starts the
children, reads their messages and reports outcomes. Only that thread changes the list of children.
`ProcessPool._lock` protects the state that both threads use: the waiting jobs, each child's assigned jobs, the
pending signals and the duration statistics.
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
from ...log import log_extra, logger
from ..executor import JobExecutor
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
)
from .spawn import ChildSettings, Wear, spawn

TICK_SECONDS = 0.25

# A child receives short jobs in batches and reports plain successes through shared memory. With one job and one
# result message at a time, jobs that insert a row measured 22% fewer jobs/s and 24% more worker CPU per job.
MOST_AT_ONCE = 50
# The maximum expected duration of a batch.
AHEAD_SECONDS = 0.002

SHORTEST_LIFE_SECONDS = 2.0
LONGEST_RESPAWN_PAUSE = 30.0
LONGEST_WITHOUT_SECONDS = 180.0

LAST_WORDS_SECONDS = 5.0


class ProcessPool:
    """Run jobs in `size` child processes, and pass each job and its outcome to `ended`.

    When a child dies, its running job fails as crashed and its unstarted jobs go to other children. Reads never
    block, so a child that freezes in the middle of a message does not delay the others. A child that sends an
    unreadable message is killed.
    """

    def __init__(
        self,
        size: int,
        *,
        child: ChildSettings,
        execution: JobExecutor,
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
        self._finished_jobs = 0  # Reset by take_measure(), as is the next attribute.
        self._finished_seconds = 0.0
        self._mean_seconds: float | None = None  # A moving average of job durations.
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
        """Return the number and total duration in seconds of the jobs finished since the last call."""
        with self._lock:
            totals = self._finished_jobs, self._finished_seconds
            self._finished_jobs, self._finished_seconds = 0, 0.0
            return totals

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
                return self._stop_children()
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
                logger.error("No child process can start now (%s)", error, extra=log_extra("child_start_failed"))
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
        """Return the batch size for each of `idle` children, based on recent job durations."""
        if self._mean_seconds is None:
            return 1
        most = min(MOST_AT_ONCE, int(AHEAD_SECONDS / max(self._mean_seconds, 1e-6)))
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
                self._execution.unknown_tasks.record(message.task, message.why)
            case Returned():
                with self._lock:  # for another child, if none has it by now
                    self._waiting.extendleft(member.take_returned(message))
            case Completed() | Progressed() | OwnOptions():
                if head is not None and head.lease.key == message.key:
                    self._update_running_job(head, message)
            case Word.READY:
                pass  # to have said it is enough
            case _:
                raise TypeError(f"{message!r:.200} is no message of a child process")

    def _update_running_job(self, holding: Holding, message: Completed | Progressed | OwnOptions) -> None:
        """Apply a child's message to the parent's copy of the job."""
        run = holding.run
        match message:
            case Completed():
                run.result, run.finished_at = message.result, message.finished_at
                run.completed = True
            case Progressed():
                run.progress = message.progress
            case OwnOptions():
                holding.lease = holding.lease._replace(duration=message.duration, fencing=message.fencing)
                run.started, run.timeout = message.since, message.timeout
                run.backoff, run.no_retry_on = message.backoff, message.no_retry_on
                self._on_options(holding)

    def _end_done(self) -> None:
        """Report the successes that children have recorded in shared memory."""
        for member in self._members:
            with self._lock:
                done = member.take_done()
                for _, seconds in done:
                    self._record_duration(seconds)
            for holding, seconds in done:
                self._ended(holding, Ending.done(holding.lease, seconds=seconds))

    def _finish(self, member: ChildProcess, message: Result) -> None:
        with self._lock:
            member.note_end(message.refused)
            if not member.given or member.given[0].lease.key != message.key:
                return
            holding = member.given.popleft()
            member.told.pop(message.key, None)
            self._record_duration(message.seconds)
        ending = message.ending
        if ending is not None:
            ending = ending._replace(lease=holding.lease)
        self._ended(holding, ending)

    def _bury(self, member: ChildProcess) -> None:
        """Remove a dead child, report the outcomes of its started jobs, and requeue the others."""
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
            ending = self._get_outcome_after_exit(member, holding, how, is_first=place == 0)
            if ending is not None:
                self._ended(holding, ending)
        self._wake()

    def _get_outcome_after_exit(
        self, member: ChildProcess, holding: Holding, reason: str, *, is_first: bool
    ) -> Ending | None:
        """Return the outcome of a job that a dead child had started, or None if it is already decided.

        `is_first` is true for the earliest job whose outcome the child did not report.
        """
        if holding.run.completed:
            return Ending.of_itself(holding)
        if member.killed_in not in (None, holding):
            note = "its process was killed for the job before it"
            return Ending.released(holding.lease, started=True, note=note)
        if not is_first:  # The first job's message was unreadable, so this job is not at fault.
            return Ending.released(holding.lease, started=True, note=reason)
        return None if holding.fate.abandoned else self._execution.build_crash_outcome(holding, reason)

    def _record_duration(self, seconds: float) -> None:
        """Add a finished job to the statistics. The caller holds the lock."""
        self._finished_jobs += 1
        self._finished_seconds += seconds
        mean = self._mean_seconds
        self._mean_seconds = seconds if mean is None else mean + (seconds - mean) * 0.1

    def _stop_children(self) -> None:
        """Ask the children to exit, and kill those that do not exit in time.

        This runs on the pool's thread, because Linux kills the children as soon as that thread exits.
        """
        for member in self._members:
            member.say(Word.STOP)
        deadline = time.monotonic() + LAST_WORDS_SECONDS
        for member in self._members:
            if (member.ready or member.retired) and not member.given:
                # An idle child may still be running signal receivers.
                member.end(max(deadline - time.monotonic(), 0.0))
            else:
                member.end(self._leave_within / len(self._members))


class Births:
    """Delay respawning with exponential backoff when children repeatedly exit at startup."""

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
