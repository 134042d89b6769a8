"""The process pool's handle on a child process, and the messages that parent and child exchange.

`ChildProcess` lives in the parent. The pool's thread and the worker loop update its assigned jobs under the
pool's lock, and only the pool's thread reads its channel. Each handle has a sender thread, so that a child that
stops reading cannot block the pool.

Times in messages are seconds on system-wide clocks, so they are valid in both processes.
"""

from __future__ import annotations

import logging
import queue
import sys
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import Enum
from itertools import islice
from math import inf
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

from ...constants import Fencing
from ...db.errors import first_line
from ...jobs.lease import Holding, Key, Lease
from ...jobs.outcomes import Ending, Settled
from ...jobs.progress import Progress
from ...jobs.rejections import RECORDED, ByVerdict
from ...log import log_extra, logger
from ...retry import Backoff
from .spawn import Line, Tally, Wear

# By when a child must have begun a job, or another one gets it: one that stands behind a long job, or was given to a
# child that does not listen.
BEGINS_WITHIN_SECONDS = 0.5
# What stands behind a job that takes so long is asked back, if another child has nothing to do.
HOLDS_UP_SECONDS = 0.003
# After how long it is certain what the child has begun: a job that it was about to begin as it was asked is noted by
# then, or it finds that it was asked, and says so.
CERTAIN_SECONDS = 0.001
ANSWERS_WITHIN_SECONDS = 120.0
STARTS_WITHIN_SECONDS = 120.0
LEAVES_WITHIN_SECONDS = 30.0
LOOK_SECONDS = 0.01


class ChildProcess:
    """One child process and what it was given, in order: it has ended none of that, as far as it was heard.

    Raises RuntimeError if no thread can be started to speak to it, and leaves no process then.
    """

    def __init__(self, process: BaseProcess, line: Line, tally: Tally) -> None:
        self.process = process
        self.line = line
        self.given: deque[Holding] = deque()
        self._done: list[tuple[Holding, float]] = []  # what it has ended, until `take_done`
        self.ready = False  # it listens, as far as is known
        self.has_been_ready = False
        self.born_at = self._silent_since = time.monotonic()
        self.told: dict[Key, News] = {}
        self._tally = tally
        self._ended = 0
        self._given = 0  # how many in all
        self._given_at = 0.0
        self._begin_by = 0.0
        self._take_at = inf
        self.killed_in: Holding | None = None
        self.retired: str | None = None  # why it was told to leave
        self.flaw: BaseException | None = None  # for which its line is of no use any more
        self._to_say: queue.SimpleQueue[Any] = queue.SimpleQueue()
        try:
            threading.Thread(target=self._speak, name="pgqueue-child-line", daemon=True).start()
        except BaseException:
            self.end(0.0)
            self.line.close()
            raise

    def say(self, message: Any) -> None:
        """Send a message, without waiting: a child that is frozen does not read, and its pipe is soon full."""
        self._to_say.put(message)

    @property
    def is_idle(self) -> bool:
        """Whether it may be given jobs."""
        return self.ready and not (self.given or self.killed_in)

    def tell_news(self) -> None:
        """Say what has changed for the jobs it was given."""
        for holding in self.given:
            news = News(
                key=holding.lease.key,
                deadline=holding.trust.deadline,
                lost=holding.trust.lost,
                cancel_requested=holding.trust.cancel_requested,
                stopping=holding.stopping.is_set(),
            )
            if news != self.told.get(news.key):
                self.told[news.key] = news
                self.say(news)

    def note_done(self) -> None:
        """Take what it has ended without a message out of `given`."""
        while self.given and (seconds := self._tally.seconds_of(self._ended + 1)) is not None:
            holding = self.given.popleft()
            self.told.pop(holding.lease.key, None)
            self._done.append((holding, seconds))
            self._ended += 1

    def take_done(self) -> list[tuple[Holding, float]]:
        """Return what it has ended without a message since the last call, each with its seconds."""
        self.note_done()
        done, self._done = self._done, []
        return done

    def note_begun(self) -> list[Holding]:
        """Return those of `given` that it has begun, usually one at most, and note since when."""
        self.note_done()
        begun = list(islice(self.given, max(self._tally.begun - self._ended, 0)))
        for holding in begun:
            if holding.run.started is None:
                holding.run.started = self._tally.began_at
        return begun

    def give(self, holdings: list[Holding]) -> None:
        """Let it run these jobs, in order."""
        self.given.extend(holdings)
        self._given_at = time.monotonic()
        self._take_at = self._begin_by = self._given_at + BEGINS_WITHIN_SECONDS
        sent_at = min(holding.held_since for holding in holdings)
        leases = [holding.lease_since(sent_at) for holding in holdings]
        for lease in leases:  # what it makes of that by itself
            until = sent_at + lease.duration.total_seconds()
            self.told[lease.key] = News(lease.key, until, lost=False, cancel_requested=False, stopping=False)
        self.say(Run(leases=leases, sent_at=sent_at, begin_by=self._begin_by, place=self._given + 1))
        self._given += len(holdings)

    def look_behind(self, *, is_wanted: bool) -> float:
        """Return in how many seconds to look again, for ends or for what a long job holds up.

        That is asked back if it `is_wanted`.
        """
        self.note_done()
        if len(self.given) < 2:
            return inf
        now = time.monotonic()
        left = max(self._given_at, self._tally.began_at) + HOLDS_UP_SECONDS - now
        if left > 0 or not is_wanted:
            return left if left > 0 else inf
        if self._tally.asked_back != self._given:
            self._tally.asked_back = self._given
            self._take_at = now + CERTAIN_SECONDS
        return max(self._take_at - now, 0.0)

    def take_late(self) -> list[Holding]:
        """Return what it has not begun in time, and will not: for another one. If that is all, it does not listen."""
        if not self.given or time.monotonic() <= self._take_at:
            return []
        begun = self.note_begun()
        late = list(islice(self.given, len(begun), None))
        if late:
            self.given = deque(begun)
            for holding in late:
                self.told.pop(holding.lease.key, None)
            if not begun and time.monotonic() > self._begin_by:
                self.ready, self._silent_since = False, time.monotonic()
        return late

    def take_returned(self, message: Returned) -> list[Holding]:
        """Return a job that it was about to begin when it was too late; nothing if another one has it since."""
        if message.begin_by != self._begin_by:
            return []
        back = [holding for holding in self.given if holding.lease.key == message.key]
        self.given = deque(holding for holding in self.given if holding not in back)
        for holding in back:
            holding.run.started = None
            self.told.pop(message.key, None)
        return back

    def note_word(self) -> None:
        """Take note that it has said something: it listens."""
        self.has_been_ready = True
        self.ready = self.retired is None

    def note_end(self, refused: ByVerdict | None = None) -> None:
        """Take note that one of the jobs that it has begun has ended, and of the writes that it was refused."""
        self._ended += 1
        if refused:
            RECORDED.add(refused)

    def jobs_left(self, wear: Wear) -> int:
        """Return how many more jobs it may be given."""
        return sys.maxsize if wear.tasks is None else wear.tasks - self._ended

    def retire_if(self, wear: Wear) -> None:
        """Let it leave if it is worn and in no job; another one has its place already then."""
        if not self.ready or self.given or self.killed_in:
            return
        self.retired = wear.of(memory=self._tally.memory, tasks=self._ended)
        if self.retired is not None:
            self.ready, self._silent_since = False, time.monotonic()
            self.say(Word.STOP)
            logger.log(
                logging.DEBUG if wear.tasks == self._ended else logging.INFO,
                "A child process is replaced: %s",
                self.retired,
                extra=log_extra("child_replaced"),
            )

    def look(self) -> None:
        """Kill it if it is in no job, and has not answered, started or left for far too long."""
        if self.retired is not None:
            if time.monotonic() - self._silent_since > LEAVES_WITHIN_SECONDS:
                self.process.kill()  # threads that its jobs have left hold it up
            return
        limit = ANSWERS_WITHIN_SECONDS if self.has_been_ready else STARTS_WITHIN_SECONDS
        if not self.ready and time.monotonic() - self._silent_since > limit and self.process.exitcode is None:
            logger.error(
                "A child process has not answered for %.0f s; killing it",
                limit,
                extra=log_extra("child_unresponsive"),
            )
            self.process.kill()

    def hang_up(self) -> None:
        """End the talk, whatever is still in the line."""
        self._to_say.put(None)
        self.line.shut()
        self.line.close()

    def give_up(self, error: BaseException) -> None:
        """Kill it: what is said on its line, by either side, cannot be sent or understood."""
        self.flaw = self.flaw or error
        self.process.kill()

    def say_how_it_ended(self) -> str:
        """Log it, and return it for the record of the job that it was in."""
        code = self.process.exitcode
        if self.killed_in is not None:
            lease = self.killed_in.lease
            why = "was cancelled" if self.killed_in.trust.cancel_requested else "had run out of time"
            logger.info(
                "A child process was killed for job %s (%s), which %s; another one starts",
                *(lease.job_id, lease.task, why),
                extra=log_extra("child_killed", lease),
            )
        elif self.flaw is None and self.retired is None:
            logger.warning(
                "A child process ended with exit code %s; another one starts",
                code,
                extra=log_extra("child_exited"),
            )
        if self.flaw is None:
            return f"the process that ran the job ended with exit code {code}"
        what = f"{type(self.flaw).__name__}: {first_line(self.flaw)}"
        logger.error(
            "A child process was killed: what was said on its line is no message; another one starts",
            exc_info=self.flaw,
            extra=log_extra("child_protocol_error"),
        )
        return f"what was said between the process that ran the job and its worker could not be understood ({what})"

    def end(self, seconds: float) -> None:
        """Wait for the process to end, at most so many seconds, and kill it if it has not.

        By looking: `join` waits for a pipe, which a process that the job started may have too, and once that
        has ended, which a job can bring about, for the process without limit.
        """
        until = time.monotonic() + seconds
        while self.process.exitcode is None and time.monotonic() < until:
            threading.Event().wait(LOOK_SECONDS)
        if self.process.exitcode is None:
            self.process.kill()
            self.process.join()

    def _speak(self) -> None:
        try:
            while (message := self._to_say.get()) is not None:
                self.line.say(message)
        except OSError:
            pass  # a child that is gone is found by its line's end
        except BaseException as error:
            self.give_up(error)


class Word(Enum):
    """What is said without more."""

    STOP = "parent: leave after what you were given"
    READY = "child: started, or through with what it was given"


class Run(NamedTuple):
    """Parent: run these jobs, in order, but begin none after `begin_by`: by then somebody else has them.

    `place` is that of the first among all that this child was ever given; see `Tally.asked_back`.
    """

    leases: list[Lease]
    sent_at: float
    begin_by: float
    place: int = 1


class News(NamedTuple):
    """Parent: what is known now of a lease."""

    key: Key
    deadline: float
    lost: bool
    cancel_requested: bool
    stopping: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Announce:
    """Parent: tell receivers of signals that this job has ended."""

    settled: Settled


@dataclass(frozen=True, slots=True, kw_only=True)
class Returned:
    """Child: it was too late to begin this job; `begin_by` says which `Run` gave it, for there may be a later one."""

    key: Key
    begin_by: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Completed:
    """Child: the job has ended its own lease, with this result (JSON text), and that is committed."""

    key: Key
    result: str | None = field(repr=False)
    finished_at: datetime | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Progressed:
    """Child: how far this job says that it is."""

    key: Key
    progress: Progress


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnOptions:
    """Child: the options that hold for this job from `since` on: once its task is imported, the task's own.

    Of its retry policy only what can be sent: no function of the user's, whose code the parent must not run,
    and of `no_retry_on` whether the deaths that the parent tells of are meant.
    """

    key: Key
    since: float
    duration: timedelta
    fencing: Fencing
    timeout: float | None
    backoff: Backoff | dict[type[BaseException], Backoff | None] | None
    no_retry_on: tuple[type[BaseException], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Unknown:
    """Child: it does not know this task, and why."""

    task: str
    why: str


class Result(NamedTuple):
    """Child: how a job shall end (None: it needs no ending), after so many seconds; of one just done see `Tally`.

    `refused` are writes of the child's that were refused since it said so last.
    """

    key: Key
    ending: Ending | None
    seconds: float
    refused: ByVerdict

    @classmethod
    def of(cls, key: Key, ending: Ending | None, seconds: float, refused: ByVerdict) -> Result:
        """Return the message of an ending, without the exception itself, which may not be picklable."""
        if ending is not None and ending.cause is not None:
            ending = ending._replace(cause=None)
        return cls(key=key, ending=ending, seconds=seconds, refused=refused)
