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

from ...jobs.lease import ClaimedJob, seconds_since_boot
from ...jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from ...log import log_extra, logger
from ...tasks.schedules import register_schedules_from_child_process
from ..executor import JobExecutor
from ..process_exit import EXIT_TIMEOUT_SECONDS
from .base import CancelStatus, ThreadGuard, run_without_error_handling
from .ipc import (
    ChildControlMessage,
    ChildProcess,
    DeclaredSchedulesMessage,
    JobCompletedMessage,
    JobNotStartedMessage,
    OutcomeMessage,
    ProgressMessage,
    SendDjangoSignalsMessage,
    TaskOptionsMessage,
    UnknownTaskMessage,
)
from .spawn import ChildSettings, ProcessRecycleLimits, spawn_child_process

TICK_SECONDS = 0.25

# A child receives short jobs in batches and reports plain successes through shared memory. With one job and one
# result message at a time, jobs that insert a row measured 22% fewer jobs/s and 24% more worker CPU per job.
MAX_BATCH_SIZE = 50
# The maximum expected duration of a batch.
MAX_BATCH_SECONDS = 0.002

MIN_LIFETIME_SECONDS = 2.0
MAX_RESPAWN_DELAY_SECONDS = 30.0
NO_CHILD_TIMEOUT_SECONDS = 180.0

IDLE_EXIT_TIMEOUT_SECONDS = 5.0


class ProcessPool:
    """Runs jobs in `size` child processes, and passes each job and its outcome to `on_finished`.

    If a child process dies, its running job is recorded as crashed and its other jobs are reassigned.
    """

    def __init__(
        self,
        size: int,
        *,
        child: ChildSettings,
        executor: JobExecutor,
        on_finished: Callable[[ClaimedJob, AttemptOutcome | None], object],
        on_options: Callable[[ClaimedJob], object],
        wake: Callable[[], object],
        recycle_limits: ProcessRecycleLimits = ProcessRecycleLimits(),  # noqa: B008 - immutable
        guard: ThreadGuard = run_without_error_handling,
    ) -> None:
        self._size = size
        self._child_settings = child
        self._executor = executor
        self._on_finished = on_finished
        self._on_options = on_options
        self._wake = wake
        self._recycle_limits = recycle_limits
        self._lock = threading.RLock()  # Protects the state shared by the worker loop and the pool's thread.
        self._waiting: deque[ClaimedJob] = deque()
        self._children: list[ChildProcess] = []
        self._pending_signals: deque[OutcomeSaveResult] = deque()
        self._finished_jobs = 0  # Reset by pop_job_duration_stats(), as is the next attribute.
        self._finished_seconds = 0.0
        self._mean_seconds: float | None = None  # A moving average of job durations.
        self._respawn_backoff = RespawnBackoff()
        self._stopping = False
        self._stop_timeout = 0.0
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        self._thread = threading.Thread(
            target=guard, args=("children", self._supervise_children), name="pgqueue-children", daemon=True
        )

    def start(self) -> None:
        """Start the pool's thread, which spawns the child processes."""
        self._thread.start()

    @property
    def free_slots(self) -> int:
        """The number of additional jobs that the pool could start now. Negative if jobs are waiting."""
        with self._lock:
            free = sum(child.ready - len(child.assigned) for child in self._children if not child.killed_for)
            return free - len(self._waiting)

    @property
    def is_busy(self) -> bool:
        """Whether a job could delay the worker's exit. Always False, as shutdown kills child processes."""
        return False

    def pop_job_duration_stats(self) -> tuple[int, float]:
        """Return the number and total duration in seconds of the jobs finished since the last call."""
        with self._lock:
            totals = self._finished_jobs, self._finished_seconds
            self._finished_jobs, self._finished_seconds = 0, 0.0
            return totals

    def get_longest_wait_seconds(self) -> float:
        """Return how many seconds the oldest unstarted job has been waiting for a child process."""
        with self._lock:
            since = [job.held_since for job in self._waiting]
            since += [job.held_since for child in self._children for job in list(child.assigned)[1:]]
            return seconds_since_boot() - min(since) if since else 0.0

    def submit(self, jobs: Sequence[ClaimedJob]) -> None:
        """Queue claimed jobs to run as soon as a child process is free."""
        with self._lock:
            self._waiting.extend(jobs)
        self._wake_pool_thread()

    def take_unstarted_jobs(self) -> list[ClaimedJob]:
        """Remove and return the jobs that have not been assigned to a child."""
        with self._lock:
            for child in self._children:
                child.get_started_jobs()
            unstarted = list(self._waiting)
            self._waiting.clear()
            return unstarted

    def send_django_signals(self, write_result: OutcomeSaveResult) -> None:
        """Ask an idle child process to send the Django signals for a job whose outcome has been saved."""
        with self._lock:
            self._pending_signals.append(write_result)
        self._wake_pool_thread()

    def clean_up_stuck_jobs(self) -> list[str]:
        """Return an empty list, because the process pool has no stuck jobs to clean up.

        A job that times out is stopped by killing its process.
        """
        return []

    def interrupt_timed_out_job(self, job: ClaimedJob) -> None:
        """Mark a job as timed out, and have its child process interrupt it."""
        job.outcome_flags.timed_out_at = time.monotonic()
        self._wake_pool_thread()

    def terminate_job(self, job: ClaimedJob) -> None:
        """Stop a job by killing its child process. The caller is responsible for recording the job's outcome."""
        with self._lock:
            for child in self._children:
                child.collect_successful_jobs()
                if child.assigned and child.assigned[0] is job:
                    job.outcome_flags.abandoned = True
                    child.killed_for = job
                    child.process.kill()

    def cancel(self, job: ClaimedJob, *, forced: bool) -> CancelStatus:
        """Cancel a job by removing it from the pool's queue, or by killing its child process.

        If that process also has other jobs, do nothing and return DEFERRED. `forced` is ignored.
        """
        with self._lock:
            if job in self._waiting:
                self._waiting.remove(job)
                return CancelStatus.DEQUEUED
            for child in self._children:
                if list(child.assigned) == [job] == child.get_started_jobs():
                    self.terminate_job(job)
                    return CancelStatus.INTERRUPTED
            return CancelStatus.DEFERRED

    def stop(self, timeout: float) -> None:
        """Ask the children to exit, wait up to `timeout` seconds for their jobs, and interrupt any that remain."""
        with self._lock:
            self._stopping, self._stop_timeout = True, timeout
        self._wake_pool_thread()
        self._thread.join(TICK_SECONDS + IDLE_EXIT_TIMEOUT_SECONDS + EXIT_TIMEOUT_SECONDS + timeout)
        for child in self._children:  # Needed only if the pool's thread is stuck or has crashed.
            child.wait_or_kill(0.0)

    def _wake_pool_thread(self) -> None:
        with suppress(OSError):  # If the pipe is full, a wake-up is already pending.
            os.write(self._writer, b"!")

    def _supervise_children(self) -> None:
        while True:
            with self._lock:
                self._spawn_missing_children()
                self._check_children()
                self._assign_work_to_idle_children()
                for child in self._children:
                    child.send_lease_updates()
                timeout, stopping = self._take_back_waiting_jobs(), self._stopping
            self._report_successful_jobs()
            if stopping:
                return self._stop_children()
            self._wait_for_messages(timeout)

    def _wait_for_messages(self, timeout: float) -> None:
        channels = {child.channel.fileno(): child for child in self._children}
        for ready in wait([self._reader, *channels], timeout):
            if ready == self._reader:
                os.read(self._reader, 4096)
            else:
                self._read_messages(channels[ready])  # type: ignore[index]
        for child in [one for one in self._children if one.process.exitcode is not None]:
            self._read_messages(child)  # No EOF arrives while a job's subprocess keeps the socket open.

    def _spawn_missing_children(self) -> None:
        self._respawn_backoff.check_startup_timeout(self._children)
        active = sum(child.recycle_reason is None for child in self._children)
        while active < self._size and self._respawn_backoff.can_spawn and not self._stopping:
            try:
                self._children.append(ChildProcess(*spawn_child_process(self._child_settings)))
                active += 1
            except (OSError, RuntimeError, MemoryError) as error:  # The system is out of resources.
                logger.error(
                    "Could not start a child process (%s)", error, extra=log_extra("child_start_failed")
                )
                self._respawn_backoff.postpone_respawn(MIN_LIFETIME_SECONDS)

    def _check_children(self) -> None:
        """Requeue jobs that did not start in time, and stop child processes that need replacing."""
        for child in self._children:
            self._waiting.extendleft(reversed(child.unassign_jobs_not_started_in_time()))
            child.recycle_if_needed(self._recycle_limits)
            child.kill_if_unresponsive()

    def _take_back_waiting_jobs(self) -> float:
        """Take back jobs that are waiting behind a slow job, so that an idle child process can run them.

        Return the seconds until the children should be checked again.
        """
        has_idle_child = any(child.is_idle for child in self._children)
        return min(
            [
                TICK_SECONDS,
                *[child.take_back_waiting_jobs(has_idle_child=has_idle_child) for child in self._children],
            ]
        )

    def _assign_work_to_idle_children(self) -> None:
        idle = [child for child in self._children if child.is_idle]
        while self._pending_signals and idle:
            idle[-1].send(SendDjangoSignalsMessage(write_result=self._pending_signals.popleft()))
        for child in idle:
            if not self._waiting:
                return
            count = min(
                self._get_batch_size(len(idle)),
                len(self._waiting),
                child.count_jobs_left_before_restart(self._recycle_limits),
            )
            child.assign_jobs([self._waiting.popleft() for _ in range(count)])

    def _get_batch_size(self, idle: int) -> int:
        """Return how many jobs to send to a child process per batch, based on recent job durations.

        `idle` is the number of idle children that share the waiting jobs.
        """
        if self._mean_seconds is None:
            return 1
        max_size = min(MAX_BATCH_SIZE, int(MAX_BATCH_SECONDS / max(self._mean_seconds, 1e-6)))
        return max(1, min(max_size, len(self._waiting) // idle))

    def _read_messages(self, child: ChildProcess) -> None:
        """Read and handle the messages from a child process, and remove it from the pool if it has exited."""
        has_exited = child.process.exitcode is not None  # Check first, so that no final message is missed.
        try:
            for message in child.channel.receive_all() if has_exited else child.channel.receive():
                self._handle_message(child, message)
        except EOFError:
            has_exited = True
        except Exception as error:
            child.kill_after_channel_error(error)
            has_exited = True
        if has_exited:
            self._handle_child_exit(child)

    def _handle_message(self, child: ChildProcess, message: Any) -> None:
        with self._lock:
            child.collect_successful_jobs()  # Successes in shared memory precede this message.
            head = child.assigned[0] if child.assigned else None
            if not child.ready:
                child.mark_responsive()
                self._wake()
        match message:
            case OutcomeMessage():
                self._handle_outcome(child, message)
            case DeclaredSchedulesMessage():
                register_schedules_from_child_process(message.declarations)
            case UnknownTaskMessage():
                self._executor.unknown_tasks.record(message.task, message.reason)
            case JobNotStartedMessage():
                with self._lock:  # Requeue the job, unless it has already been reassigned.
                    self._waiting.extendleft(child.unassign_declined_job(message))
            case JobCompletedMessage() | ProgressMessage() | TaskOptionsMessage():
                if head is not None and head.lease.key == message.key:
                    self._update_running_job(head, message)
            case ChildControlMessage.READY:
                pass  # The child was marked as responsive above.
            case _:
                raise TypeError(f"Unexpected message from a child process: {message!r:.200}")

    def _update_running_job(
        self, job: ClaimedJob, message: JobCompletedMessage | ProgressMessage | TaskOptionsMessage
    ) -> None:
        """Record the progress, options or completion that a child process has reported for a running job."""
        run = job.run
        match message:
            case JobCompletedMessage():
                run.result, run.finished_at = message.result, message.finished_at
                run.completed = True
            case ProgressMessage():
                run.progress = message.progress
            case TaskOptionsMessage():
                job.lease = job.lease._replace(duration=message.duration, fencing=message.fencing)
                run.timeout_grace = message.timeout_grace
                run.started, run.timeout = message.since, message.timeout
                run.backoff, run.no_retry_on = message.backoff, message.no_retry_on
                self._on_options(job)

    def _report_successful_jobs(self) -> None:
        """Call `on_finished` for each job that a child process has marked as successful in shared memory."""
        for child in self._children:
            with self._lock:
                done = child.pop_successful_jobs()
                for _, seconds in done:
                    self._record_job_duration(seconds)
            for job, seconds in done:
                self._on_finished(job, AttemptOutcome.done(job.lease, seconds=seconds))

    def _handle_outcome(self, child: ChildProcess, message: OutcomeMessage) -> None:
        with self._lock:
            child.record_job_finished(message.rejections)
            if not child.assigned or child.assigned[0].lease.key != message.key:
                return
            job = child.assigned.popleft()
            child.sent_updates.pop(message.key, None)
            self._record_job_duration(message.seconds)
            if job.outcome_flags.timed_out_at is not None:
                # Kill the job's subprocesses before its outcome allows a retry.
                child.killed_for = job
                child.process.kill()
        outcome = message.outcome
        if outcome is not None:
            outcome = outcome._replace(lease=job.lease)
        self._on_finished(job, outcome)

    def _handle_child_exit(self, child: ChildProcess) -> None:
        """Remove a dead child, report the outcomes of its started jobs, and requeue the others."""
        child.wait_or_kill(TICK_SECONDS)
        child.close_channel()
        self._report_successful_jobs()
        with self._lock:
            self._children.remove(child)
            started = child.get_started_jobs()
            self._waiting.extendleft(reversed([one for one in child.assigned if one not in started]))
            self._respawn_backoff.record_child_exit(
                child, in_a_job=bool(started or child.killed_for or child.recycle_reason)
            )
        reason = child.log_exit()
        for index, job in enumerate(started):
            outcome = self._get_job_outcome_after_child_exit(child, job, reason, is_first=index == 0)
            if outcome is not None:
                self._on_finished(job, outcome)
        self._wake()

    def _get_job_outcome_after_child_exit(
        self, child: ChildProcess, job: ClaimedJob, reason: str, *, is_first: bool
    ) -> AttemptOutcome | None:
        """Return the outcome of a job whose child process exited after starting it.

        The job is recorded as crashed if it may have caused the exit, and is otherwise requeued. Return None
        if a timeout or cancellation is already recorded.
        """
        if job.run.completed:
            return AttemptOutcome.from_completed_job(job)
        if child.killed_for not in (None, job):
            note = "its process was killed to stop the previous job"
            return AttemptOutcome.released(job.lease, started=True, note=note)
        if not is_first:  # The first job's message was unreadable, so this job is not at fault.
            return AttemptOutcome.released(job.lease, started=True, note=reason)
        return None if job.outcome_flags.abandoned else self._executor.build_crash_outcome(job, reason)

    def _record_job_duration(self, seconds: float) -> None:
        """Add a finished job's duration to the pool's statistics. The caller must hold the pool's lock."""
        self._finished_jobs += 1
        self._finished_seconds += seconds
        mean = self._mean_seconds
        self._mean_seconds = seconds if mean is None else mean + (seconds - mean) * 0.1

    def _stop_children(self) -> None:
        """Ask the children to exit, and kill those that do not exit in time.

        This runs on the pool's thread, because Linux kills the children as soon as that thread exits.
        """
        for child in self._children:
            child.send(ChildControlMessage.STOP)
        now = time.monotonic()
        idle = [
            child for child in self._children if (child.ready or child.recycle_reason) and not child.assigned
        ]
        _end_children([child for child in self._children if child not in idle], now + self._stop_timeout)
        # An idle child may still be running signal receivers.
        _end_children(idle, now + IDLE_EXIT_TIMEOUT_SECONDS)


def _end_children(children: Sequence[ChildProcess], interrupt_at: float) -> None:
    """Interrupt the children that are alive at the monotonic time `interrupt_at`, and kill them if they stay alive."""
    for child in children:
        child.wait(interrupt_at - time.monotonic())
        child.interrupt()
    kill_at = time.monotonic() + EXIT_TIMEOUT_SECONDS
    for child in children:
        child.wait_or_kill(kill_at - time.monotonic())


class RespawnBackoff:
    """Delays starting new child processes, with exponential backoff, if they keep exiting at startup."""

    def __init__(self) -> None:
        self._early_exits = 0
        self._next_at = 0.0
        self._last_ready_at = time.monotonic()

    @property
    def can_spawn(self) -> bool:
        """Whether the backoff delay has passed, so that a new child may be started."""
        return time.monotonic() >= self._next_at

    def check_startup_timeout(self, children: Sequence[ChildProcess]) -> None:
        """Raise RuntimeError if the pool has been without a working child process for too long."""
        if any(child.has_been_ready for child in children):
            self._last_ready_at = time.monotonic()
        elif time.monotonic() - self._last_ready_at > NO_CHILD_TIMEOUT_SECONDS:
            raise RuntimeError(f"no child process has started for {NO_CHILD_TIMEOUT_SECONDS:.0f} s")

    def postpone_respawn(self, seconds: float) -> None:
        """Prevent new children from being started for `seconds`."""
        self._next_at = time.monotonic() + seconds

    def record_child_exit(self, child: ChildProcess, *, in_a_job: bool) -> None:
        """Increase the restart delay if the child process exited during startup, and otherwise reset it."""
        lifetime = time.monotonic() - child.spawned_at
        is_early = not in_a_job and (lifetime < MIN_LIFETIME_SECONDS or not child.has_been_ready)
        self._early_exits = self._early_exits + 1 if is_early else 0
        self.postpone_respawn(
            min(0.1 * 2**self._early_exits, MAX_RESPAWN_DELAY_SECONDS) if self._early_exits > 1 else 0.0
        )
