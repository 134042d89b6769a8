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
from .spawn import MessageChannel, SharedCounters, RecycleLimits

# By when a child must have begun a job, or another one gets it: one that stands behind a long job, or was given to a
# child that does not listen.
JOB_START_TIMEOUT_SECONDS = 0.5
# What stands behind a job that takes so long is asked back, if another child has nothing to do.
RECALL_AFTER_SECONDS = 0.003
# After how long it is certain what the child has begun: a job that it was about to begin as it was asked is noted by
# then, or it finds that it was asked, and says so.
RECALL_GRACE_SECONDS = 0.001
RESPONSE_TIMEOUT_SECONDS = 120.0
STARTUP_TIMEOUT_SECONDS = 120.0
EXIT_TIMEOUT_SECONDS = 30.0
EXIT_POLL_SECONDS = 0.01


class ChildProcess:
    """One child process and what it was given, in order: it has ended none of that, as far as it was heard.

    Raises RuntimeError if no thread can be started to speak to it, and leaves no process then.
    """

    def __init__(self, process: BaseProcess, channel: MessageChannel, counters: SharedCounters) -> None:
        self.process = process
        self.channel = channel
        self.assigned: deque[Holding] = deque()
        self._done: list[tuple[Holding, float]] = []  # what it has ended, until `take_done`
        self.ready = False  # it listens, as far as is known
        self.has_been_ready = False
        self.spawned_at = self._silent_since = time.monotonic()
        self.sent_updates: dict[Key, LeaseUpdate] = {}
        self._counters = counters
        self._finished_count = 0
        self._assigned_count = 0  # how many in all
        self._assigned_at = 0.0
        self._start_deadline = 0.0
        self._reassign_at = inf
        self.killed_for: Holding | None = None
        self.recycle_reason: str | None = None  # why it was told to leave
        self.channel_error: BaseException | None = None  # for which its line is of no use any more
        self._outbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        try:
            threading.Thread(target=self._send_loop, name="pgqueue-child-line", daemon=True).start()
        except BaseException:
            self.wait_or_kill(0.0)
            self.channel.close()
            raise

    def send(self, message: Any) -> None:
        """Send a message, without waiting: a child that is frozen does not read, and its pipe is soon full."""
        self._outbox.put(message)

    @property
    def is_idle(self) -> bool:
        """Whether it may be given jobs."""
        return self.ready and not (self.assigned or self.killed_for)

    def send_lease_updates(self) -> None:
        """Say what has changed for the jobs it was given."""
        for job in self.assigned:
            update = LeaseUpdate(
                key=job.lease.key,
                deadline=job.trust.deadline,
                lost=job.trust.lost,
                cancel_requested=job.trust.cancel_requested,
                stopping=job.stopping.is_set(),
            )
            if update != self.sent_updates.get(update.key):
                self.sent_updates[update.key] = update
                self.send(update)

    def collect_done_jobs(self) -> None:
        """Take what it has ended without a message out of `given`."""
        while self.assigned and (seconds := self._counters.get_duration(self._finished_count + 1)) is not None:
            job = self.assigned.popleft()
            self.sent_updates.pop(job.lease.key, None)
            self._done.append((job, seconds))
            self._finished_count += 1

    def take_done_jobs(self) -> list[tuple[Holding, float]]:
        """Return what it has ended without a message since the last call, each with its seconds."""
        self.collect_done_jobs()
        done, self._done = self._done, []
        return done

    def refresh_started_jobs(self) -> list[Holding]:
        """Return those of `given` that it has begun, usually one at most, and note since when."""
        self.collect_done_jobs()
        started = list(islice(self.assigned, max(self._counters.started_count - self._finished_count, 0)))
        for job in started:
            if job.run.started is None:
                job.run.started = self._counters.last_started_at
        return started

    def assign_jobs(self, jobs: list[Holding]) -> None:
        """Let it run these jobs, in order."""
        self.assigned.extend(jobs)
        self._assigned_at = time.monotonic()
        self._reassign_at = self._start_deadline = self._assigned_at + JOB_START_TIMEOUT_SECONDS
        sent_at = min(job.held_since for job in jobs)
        leases = [job.lease_since(sent_at) for job in jobs]
        for lease in leases:  # what it makes of that by itself
            until = sent_at + lease.duration.total_seconds()
            self.sent_updates[lease.key] = LeaseUpdate(lease.key, until, lost=False, cancel_requested=False, stopping=False)
        self.send(RunJobsMessage(leases=leases, sent_at=sent_at, start_deadline=self._start_deadline, position=self._assigned_count + 1))
        self._assigned_count += len(jobs)

    def recall_waiting_jobs(self, *, has_idle_child: bool) -> float:
        """Return in how many seconds to look again, for ends or for what a long job holds up.

        That is asked back if it `is_wanted`.
        """
        self.collect_done_jobs()
        if len(self.assigned) < 2:
            return inf
        now = time.monotonic()
        remaining = max(self._assigned_at, self._counters.last_started_at) + RECALL_AFTER_SECONDS - now
        if remaining > 0 or not has_idle_child:
            return remaining if remaining > 0 else inf
        if self._counters.recalled_through != self._assigned_count:
            self._counters.recalled_through = self._assigned_count
            self._reassign_at = now + RECALL_GRACE_SECONDS
        return max(self._reassign_at - now, 0.0)

    def take_overdue_jobs(self) -> list[Holding]:
        """Return what it has not begun in time, and will not: for another one. If that is all, it does not listen."""
        if not self.assigned or time.monotonic() <= self._reassign_at:
            return []
        started = self.refresh_started_jobs()
        late = list(islice(self.assigned, len(started), None))
        if late:
            self.assigned = deque(started)
            for job in late:
                self.sent_updates.pop(job.lease.key, None)
            if not started and time.monotonic() > self._start_deadline:
                self.ready, self._silent_since = False, time.monotonic()
        return late

    def take_returned_job(self, message: JobReturnedMessage) -> list[Holding]:
        """Return a job that it was about to begin when it was too late; nothing if another one has it since."""
        if message.start_deadline != self._start_deadline:
            return []
        returned = [job for job in self.assigned if job.lease.key == message.key]
        self.assigned = deque(job for job in self.assigned if job not in returned)
        for job in returned:
            job.run.started = None
            self.sent_updates.pop(message.key, None)
        return returned

    def mark_responsive(self) -> None:
        """Take note that it has said something: it listens."""
        self.has_been_ready = True
        self.ready = self.recycle_reason is None

    def record_job_finished(self, rejections: ByVerdict | None = None) -> None:
        """Take note that one of the jobs that it has begun has ended, and of the writes that it was refused."""
        self._finished_count += 1
        if rejections:
            RECORDED.add(rejections)

    def jobs_until_recycle(self, limits: RecycleLimits) -> int:
        """Return how many more jobs it may be given."""
        return sys.maxsize if limits.tasks is None else limits.tasks - self._finished_count

    def recycle_if_needed(self, limits: RecycleLimits) -> None:
        """Let it leave if it is worn and in no job; another one has its place already then."""
        if not self.ready or self.assigned or self.killed_for:
            return
        self.recycle_reason = limits.get_recycle_reason(memory=self._counters.memory, tasks=self._finished_count)
        if self.recycle_reason is not None:
            self.ready, self._silent_since = False, time.monotonic()
            self.send(ControlMessage.STOP)
            logger.log(
                logging.DEBUG if limits.tasks == self._finished_count else logging.INFO,
                "A child process is replaced: %s",
                self.recycle_reason,
                extra=log_extra("child_replaced"),
            )

    def kill_if_unresponsive(self) -> None:
        """Kill it if it is in no job, and has not answered, started or left for far too long."""
        if self.recycle_reason is not None:
            if time.monotonic() - self._silent_since > EXIT_TIMEOUT_SECONDS:
                self.process.kill()  # threads that its jobs have left hold it up
            return
        limit = RESPONSE_TIMEOUT_SECONDS if self.has_been_ready else STARTUP_TIMEOUT_SECONDS
        if not self.ready and time.monotonic() - self._silent_since > limit and self.process.exitcode is None:
            logger.error(
                "A child process has not answered for %.0f s; killing it",
                limit,
                extra=log_extra("child_unresponsive"),
            )
            self.process.kill()

    def close_channel(self) -> None:
        """End the talk, whatever is still in the line."""
        self._outbox.put(None)
        self.channel.shutdown()
        self.channel.close()

    def kill_after_channel_error(self, error: BaseException) -> None:
        """Kill it: what is said on its line, by either side, cannot be sent or understood."""
        self.channel_error = self.channel_error or error
        self.process.kill()

    def log_exit(self) -> str:
        """Log it, and return it for the record of the job that it was in."""
        code = self.process.exitcode
        if self.killed_for is not None:
            lease = self.killed_for.lease
            reason = "was cancelled" if self.killed_for.trust.cancel_requested else "had run out of time"
            logger.info(
                "A child process was killed for job %s (%s), which %s; another one starts",
                *(lease.job_id, lease.task, reason),
                extra=log_extra("child_killed", lease),
            )
        elif self.channel_error is None and self.recycle_reason is None:
            logger.warning(
                "A child process ended with exit code %s; another one starts",
                code,
                extra=log_extra("child_exited"),
            )
        if self.channel_error is None:
            return f"the process that ran the job ended with exit code {code}"
        detail = f"{type(self.channel_error).__name__}: {first_line(self.channel_error)}"
        logger.error(
            "A child process was killed: what was said on its line is no message; another one starts",
            exc_info=self.channel_error,
            extra=log_extra("child_protocol_error"),
        )
        return f"what was said between the process that ran the job and its worker could not be understood ({detail})"

    def wait_or_kill(self, seconds: float) -> None:
        """Wait for the process to end, at most so many seconds, and kill it if it has not.

        By looking: `join` waits for a pipe, which a process that the job started may have too, and once that
        has ended, which a job can bring about, for the process without limit.
        """
        until = time.monotonic() + seconds
        while self.process.exitcode is None and time.monotonic() < until:
            threading.Event().wait(EXIT_POLL_SECONDS)
        if self.process.exitcode is None:
            self.process.kill()
            self.process.join()

    def _send_loop(self) -> None:
        try:
            while (message := self._outbox.get()) is not None:
                self.channel.send(message)
        except OSError:
            pass  # a child that is gone is found by its line's end
        except BaseException as error:
            self.kill_after_channel_error(error)


class ControlMessage(Enum):
    """What is said without more."""

    STOP = "parent: leave after what you were given"
    READY = "child: started, or through with what it was given"


class RunJobsMessage(NamedTuple):
    """Parent: run these jobs, in order, but begin none after `begin_by`: by then somebody else has them.

    `place` is that of the first among all that this child was ever given; see `Tally.asked_back`.
    """

    leases: list[Lease]
    sent_at: float
    start_deadline: float
    position: int = 1


class LeaseUpdate(NamedTuple):
    """Parent: what is known now of a lease."""

    key: Key
    deadline: float
    lost: bool
    cancel_requested: bool
    stopping: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SendSignalsMessage:
    """Parent: tell receivers of signals that this job has ended."""

    write_result: Settled


@dataclass(frozen=True, slots=True, kw_only=True)
class JobReturnedMessage:
    """Child: it was too late to begin this job; `begin_by` says which `Run` gave it, for there may be a later one."""

    key: Key
    start_deadline: float


@dataclass(frozen=True, slots=True, kw_only=True)
class JobCompletedMessage:
    """Child: the job has ended its own lease, with this result (JSON text), and that is committed."""

    key: Key
    result: str | None = field(repr=False)
    finished_at: datetime | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressMessage:
    """Child: how far this job says that it is."""

    key: Key
    progress: Progress


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskOptionsMessage:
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
class UnknownTaskMessage:
    """Child: it does not know this task, and why."""

    task: str
    reason: str


class OutcomeMessage(NamedTuple):
    """Child: how a job shall end (None: it needs no ending), after so many seconds; of one just done see `Tally`.

    `refused` are writes of the child's that were refused since it said so last.
    """

    key: Key
    outcome: Ending | None
    seconds: float
    rejections: ByVerdict

    @classmethod
    def from_outcome(cls, key: Key, outcome: Ending | None, seconds: float, rejections: ByVerdict) -> OutcomeMessage:
        """Return the message of an ending, without the exception itself, which may not be picklable."""
        if outcome is not None and outcome.cause is not None:
            outcome = outcome._replace(cause=None)
        return cls(key=key, outcome=outcome, seconds=seconds, rejections=rejections)
