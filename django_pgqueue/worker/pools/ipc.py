"""The process pool's handle on a child process, and the messages that parent and child exchange.

`ChildProcess` lives in the parent. The pool's thread and the worker loop update its assigned jobs under the
pool's lock, and only the pool's thread reads its channel. Each handle has a sender thread, so that a child that
stops reading cannot block the pool.

Times in messages are seconds on system-wide clocks, so they are valid in both processes.
"""

from __future__ import annotations

import logging
import os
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

from ...constants import FencingMode
from ...db.errors import first_line_of_error
from ...jobs.lease import ClaimedJob, Lease, LeaseKey
from ...jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from ...jobs.progress import Progress
from ...jobs.rejections import REJECTION_COUNTER, RejectionCounts
from ...log import log_extra, logger
from ...retry import Backoff
from ...tasks.schedules import ScheduleDeclaration
from ..process_exit import EXIT_SIGNAL
from .spawn import ChildProcessCounters, MessageChannel, ProcessRecycleLimits

# A job that its child has not started within this time is reassigned. It may be queued behind a long job, or
# the child may be unresponsive.
JOB_START_TIMEOUT_SECONDS = 0.5
# When a job has run this long and another child is idle, the rest of its batch is recalled.
RECALL_AFTER_SECONDS = 0.003
# The delay between recalling jobs and reassigning them. By then, a child that was about to start a job has
# either recorded the start, or will see the recall and return the job.
RECALL_GRACE_SECONDS = 0.001
RESPONSE_TIMEOUT_SECONDS = 120.0
STARTUP_TIMEOUT_SECONDS = 120.0
EXIT_TIMEOUT_SECONDS = 30.0
EXIT_POLL_SECONDS = 0.01


class ChildProcess:
    """Represents one child process of the pool in the parent process, and tracks the jobs assigned to it.

    The constructor raises RuntimeError, after killing the child, if it cannot start a thread to send
    messages.
    """

    def __init__(self, process: BaseProcess, channel: MessageChannel, counters: ChildProcessCounters) -> None:
        self.process = process
        self.channel = channel
        self.assigned: deque[ClaimedJob] = deque()
        self._done: list[tuple[ClaimedJob, float]] = []  # Drained by pop_successful_jobs().
        self.ready = False  # Whether the child is believed to be responsive.
        self.has_been_ready = False
        self.spawned_at = self._silent_since = time.monotonic()
        self.sent_updates: dict[LeaseKey, LeaseUpdateMessage] = {}
        self._counters = counters
        self._finished_count = 0
        self._assigned_count = 0  # The total over the child's lifetime.
        self._assigned_at = 0.0
        self._start_deadline = 0.0
        self._reassign_at = inf
        self.killed_for: ClaimedJob | None = None
        self.recycle_reason: str | None = None  # Set when the child is asked to exit.
        self.channel_error: BaseException | None = None
        self._outbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        try:
            threading.Thread(
                target=self._send_queued_messages, name="pgqueue-child-line", daemon=True
            ).start()
        except BaseException:
            self.wait_or_kill(0.0)
            self.channel.close()
            raise

    def send(self, message: Any) -> None:
        """Queue a message to be sent to the child process, without blocking."""
        self._outbox.put(message)

    @property
    def is_idle(self) -> bool:
        """Whether the child is ready and has no assigned jobs."""
        return self.ready and not (self.assigned or self.killed_for)

    def send_lease_updates(self) -> None:
        """Send the child a `LeaseUpdateMessage` for each assigned job whose lease state has changed."""
        for job in self.assigned:
            update = LeaseUpdateMessage(
                key=job.lease.key,
                deadline=job.lease_state.deadline,
                lost=job.lease_state.lost,
                cancel_requested=job.lease_state.cancel_requested,
                stopping=job.stopping.is_set(),
                timed_out=job.outcome_flags.timed_out_at is not None,
            )
            if update != self.sent_updates.get(update.key):
                self.sent_updates[update.key] = update
                self.send(update)

    def collect_successful_jobs(self) -> None:
        """Read from shared memory which jobs the child process has completed successfully.

        Those jobs are removed from `assigned` and kept until `pop_successful_jobs()` is called.
        """
        while (
            self.assigned
            and (seconds := self._counters.get_job_duration(self._finished_count + 1)) is not None
        ):
            job = self.assigned.popleft()
            self.sent_updates.pop(job.lease.key, None)
            self._done.append((job, seconds))
            self._finished_count += 1

    def pop_successful_jobs(self) -> list[tuple[ClaimedJob, float]]:
        """Return `(job, duration in seconds)` for the jobs that the child has newly marked as successful.

        The child process marks them in shared memory. Each job is returned only once.
        """
        self.collect_successful_jobs()
        done, self._done = self._done, []
        return done

    def get_started_jobs(self) -> list[ClaimedJob]:
        """Return the unfinished jobs that the child process has started, and record their start times."""
        self.collect_successful_jobs()
        started = list(islice(self.assigned, max(self._counters.started_job_count - self._finished_count, 0)))
        for job in started:
            if job.run.started is None:
                job.run.started = self._counters.last_started_at
        return started

    def assign_jobs(self, jobs: list[ClaimedJob]) -> None:
        """Send the child a batch of jobs to run in order."""
        self.assigned.extend(jobs)
        self._assigned_at = time.monotonic()
        self._reassign_at = self._start_deadline = self._assigned_at + JOB_START_TIMEOUT_SECONDS
        sent_at = min(job.held_since for job in jobs)
        leases = [job.get_lease_with_adjusted_start_deadline(sent_at) for job in jobs]
        for lease in leases:  # The child derives this initial state itself, so it needs no update.
            until = sent_at + lease.duration.total_seconds()
            self.sent_updates[lease.key] = LeaseUpdateMessage(
                lease.key, until, lost=False, cancel_requested=False, stopping=False
            )
        self.send(
            RunJobsMessage(
                leases=leases,
                sent_at=sent_at,
                start_deadline=self._start_deadline,
                position=self._assigned_count + 1,
            )
        )
        self._assigned_count += len(jobs)

    def take_back_waiting_jobs(self, *, has_idle_child: bool) -> float:
        """Take back jobs that are queued behind a slow job in this child process, if another child is idle.

        Return the seconds until the pool should check this child again.
        """
        self.collect_successful_jobs()
        if len(self.assigned) < 2:
            return inf
        now = time.monotonic()
        remaining = max(self._assigned_at, self._counters.last_started_at) + RECALL_AFTER_SECONDS - now
        if remaining > 0 or not has_idle_child:
            return remaining if remaining > 0 else inf
        if self._counters.last_recalled_job_number != self._assigned_count:
            self._counters.last_recalled_job_number = self._assigned_count
            self._reassign_at = now + RECALL_GRACE_SECONDS
        return max(self._reassign_at - now, 0.0)

    def unassign_jobs_not_started_in_time(self) -> list[ClaimedJob]:
        """Take back and return the jobs that this child process did not start in time.

        If the child missed the deadline although it was idle, mark it as unresponsive.
        """
        if not self.assigned or time.monotonic() <= self._reassign_at:
            return []
        started = self.get_started_jobs()
        late = list(islice(self.assigned, len(started), None))
        if late:
            self.assigned = deque(started)
            for job in late:
                self.sent_updates.pop(job.lease.key, None)
            if not started and time.monotonic() > self._start_deadline:
                self.ready, self._silent_since = False, time.monotonic()
        return late

    def unassign_declined_job(self, message: JobNotStartedMessage) -> list[ClaimedJob]:
        """Take back a job that the child process has reported it will not start.

        Return a list containing the job, or an empty list if the job has already been reassigned.
        """
        if message.start_deadline != self._start_deadline:
            return []
        returned = [job for job in self.assigned if job.lease.key == message.key]
        self.assigned = deque(job for job in self.assigned if job not in returned)
        for job in returned:
            job.run.started = None
            self.sent_updates.pop(message.key, None)
        return returned

    def mark_responsive(self) -> None:
        """Mark the child as responsive after receiving a message from it."""
        self.has_been_ready = True
        self.ready = self.recycle_reason is None

    def record_job_finished(self, rejections: RejectionCounts | None = None) -> None:
        """Count a job that the child process has finished.

        `rejections` counts the child's writes that were rejected because a lease was lost. Those counts are
        added to the worker's statistics.
        """
        self._finished_count += 1
        if rejections:
            REJECTION_COUNTER.add(rejections)

    def count_jobs_left_before_restart(self, limits: ProcessRecycleLimits) -> int:
        """Return how many more jobs the child may run before it is replaced."""
        return sys.maxsize if limits.tasks is None else limits.tasks - self._finished_count

    def recycle_if_needed(self, limits: ProcessRecycleLimits) -> None:
        """Ask an idle child to exit if it has reached its memory or job limit.

        The pool starts a replacement without waiting for the exit.
        """
        if not self.ready or self.assigned or self.killed_for:
            return
        self.recycle_reason = limits.get_recycle_reason(
            memory=self._counters.memory_mb, tasks=self._finished_count
        )
        if self.recycle_reason is not None:
            self.ready, self._silent_since = False, time.monotonic()
            self.send(ChildControlMessage.RECYCLE)
            logger.log(
                logging.DEBUG if limits.tasks == self._finished_count else logging.INFO,
                "Replacing a child process: %s",
                self.recycle_reason,
                extra=log_extra("child_replaced"),
            )

    def kill_if_unresponsive(self) -> None:
        """Kill the child if it has exceeded the timeout for starting up, responding or exiting."""
        if self.recycle_reason is not None:
            if time.monotonic() - self._silent_since > EXIT_TIMEOUT_SECONDS:
                self.process.kill()  # Threads that jobs left running are preventing the exit.
            return
        limit = RESPONSE_TIMEOUT_SECONDS if self.has_been_ready else STARTUP_TIMEOUT_SECONDS
        if not self.ready and time.monotonic() - self._silent_since > limit and self.process.exitcode is None:
            logger.error(
                "A child process has not responded for %.0f s. Killing it.",
                limit,
                extra=log_extra("child_unresponsive"),
            )
            self.process.kill()

    def close_channel(self) -> None:
        """Close the socket to the child process, and discard any unsent messages."""
        self._outbox.put(None)
        self.channel.shutdown()
        self.channel.close()

    def kill_after_channel_error(self, error: BaseException) -> None:
        """Kill the child because a message could not be sent or decoded."""
        self.channel_error = self.channel_error or error
        self.process.kill()

    def log_exit(self) -> str:
        """Log why the child process exited, and return an error message for the job that it was running."""
        code = self.process.exitcode
        if self.killed_for is not None:
            lease = self.killed_for.lease
            reason = "was cancelled" if self.killed_for.lease_state.cancel_requested else "timed out"
            logger.info(
                "Killed a child process because job %s (%s) %s. Starting a replacement.",
                lease.job_id,
                lease.task,
                reason,
                extra=log_extra("child_killed", lease),
            )
        elif self.channel_error is None and self.recycle_reason is None:
            logger.warning(
                "A child process ended with exit code %s. Starting a replacement.",
                code,
                extra=log_extra("child_exited"),
            )
        if self.channel_error is None:
            return f"the process that ran the job ended with exit code {code}"
        detail = f"{type(self.channel_error).__name__}: {first_line_of_error(self.channel_error)}"
        logger.error(
            "Killed a child process after a communication error. Starting a replacement.",
            exc_info=self.channel_error,
            extra=log_extra("child_protocol_error"),
        )
        return f"the process that ran the job was killed after a communication error ({detail})"

    def interrupt(self) -> None:
        """Make the child process abandon its job, run its `atexit` handlers and exit, unless it has exited."""
        if self.process.exitcode is None and self.process.pid is not None:
            os.kill(self.process.pid, EXIT_SIGNAL)

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for the child process to exit."""
        # Poll, because join(timeout) relies on a pipe. A job's subprocess can keep that pipe open, and if a job
        # closes it, join() waits for the process without a timeout.
        until = time.monotonic() + seconds
        while self.process.exitcode is None and time.monotonic() < until:
            threading.Event().wait(EXIT_POLL_SECONDS)

    def wait_or_kill(self, seconds: float) -> None:
        """Wait up to `seconds` for the child process to exit, then kill it and any subprocesses that remain."""
        self.wait(seconds)
        self.process.kill()
        if self.process.exitcode is None:
            self.process.join()

    def _send_queued_messages(self) -> None:
        try:
            while (message := self._outbox.get()) is not None:
                self.channel.send(message)
        except OSError:
            pass  # The pool detects the child's exit when it reads EOF from the channel.
        except BaseException as error:
            self.kill_after_channel_error(error)


class ChildControlMessage(Enum):
    """The messages without data that the parent and its child processes exchange."""

    STOP = "parent: exit after the assigned jobs, because the worker is shutting down"
    RECYCLE = "parent: exit, because a new child is replacing this one"
    READY = "child: started up, or finished the assigned jobs"


class RunJobsMessage(NamedTuple):
    """A message that asks a child process to run a batch of jobs in order.

    Jobs that have not started by `start_deadline` are reassigned.
    """

    leases: list[Lease]
    sent_at: float
    start_deadline: float
    position: int = 1  # The first job's sequence number among all jobs sent to this child.


class LeaseUpdateMessage(NamedTuple):
    """A message from the parent to a child with the current state of a job's lease."""

    key: LeaseKey
    deadline: float
    lost: bool
    cancel_requested: bool
    stopping: bool
    timed_out: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SendDjangoSignalsMessage:
    """A request from the parent to a child to send the Django signals for a job's saved outcome."""

    write_result: OutcomeSaveResult


@dataclass(frozen=True, slots=True, kw_only=True)
class JobNotStartedMessage:
    """A message from a child process saying that it will not start a job that was assigned to it.

    Either the parent took the job back, or the deadline for starting it passed.
    """

    key: LeaseKey
    start_deadline: float  # Identifies the assignment, because the job may have been assigned again.


@dataclass(frozen=True, slots=True, kw_only=True)
class JobCompletedMessage:
    """A message from a child process saying that a job's own code has marked it as done in the database.

    `result` is the job's result as JSON text.
    """

    key: LeaseKey
    result: str | None = field(repr=False)
    finished_at: datetime | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressMessage:
    """A message in which a child process tells the parent a running job's progress."""

    key: LeaseKey
    progress: Progress


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskOptionsMessage:
    """A message in which a child process tells the parent a job's timeout, lease and retry options.

    User-defined backoff functions and exception classes are left out, because the parent must not run project
    code.
    """

    key: LeaseKey
    since: float  # When the options took effect.
    duration: timedelta
    fencing: FencingMode
    timeout: float | None
    timeout_grace: float
    backoff: Backoff | dict[type[BaseException], Backoff | None] | None
    no_retry_on: tuple[type[BaseException], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class UnknownTaskMessage:
    """A message in which a child process tells the parent that it could not import a task, and why."""

    task: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredSchedulesMessage:
    """A message in which a child process tells the parent the schedules of its periodic tasks."""

    declarations: list[ScheduleDeclaration]


class OutcomeMessage(NamedTuple):
    """A message in which a child process tells the parent a job's outcome and duration."""

    key: LeaseKey
    outcome: AttemptOutcome | None  # None if there is nothing to save.
    seconds: float
    rejections: RejectionCounts  # Writes rejected because of a lost lease, since the previous message.

    @classmethod
    def from_outcome(
        cls, key: LeaseKey, outcome: AttemptOutcome | None, seconds: float, rejections: RejectionCounts
    ) -> OutcomeMessage:
        """Build the message, leaving out the outcome's exception object, which may not be picklable."""
        if outcome is not None and outcome.cause is not None:
            outcome = outcome._replace(cause=None)
        return cls(key=key, outcome=outcome, seconds=seconds, rejections=rejections)
