"""The default pool, which runs the jobs that the worker loop claims on threads of the worker process.

The worker loop appends jobs to a deque, wakes idle threads, and replaces threads whose jobs were abandoned.
Job threads pop from the deque without a lock. They run sync jobs themselves and pass async jobs to
`AsyncJobRunner`. When an async job finishes, the event loop's thread may take the next async job from the
deque directly.

Each job thread owns a `JobThreadState` with its current job and counters. Other threads read it and use it to
wake the thread. `JobThreadState.lock` ensures that a timeout or cancellation interrupts only the job that it was
meant for.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

from ...exceptions import INTERRUPTIONS, JobCancelled, JobTimeout
from ...jobs.lease import ClaimedJob, seconds_since_boot
from ...jobs.outcomes import AttemptOutcome
from ...log import log_extra, logger
from ..executor import JobExecutor
from ..timeouts import (
    interrupt_timed_out_job,
    is_thread_logging,
    raise_in_thread,
    wait_until_thread_is_not_logging,
)
from .base import (
    CancelStatus,
    SyncJobRunner,
    ThreadGuard,
    close_stuck_job_connections,
    run_without_error_handling,
)
from .coroutines import AsyncJobRunner

ASYNC_STOP_TIMEOUT_SECONDS = 0.5
# Jobs that take less than this, on average, run one after the other on one thread.
# Without this and the executor's function cache, empty jobs measured 34 instead of 30 microseconds of worker CPU,
# and the worker has no margin over a plain psycopg loop.
SHORT_JOB_SECONDS = 0.0002

# How long jobs may wait behind a slow job before idle threads are woken.
STALL_CHECK_SECONDS = 0.002


class ThreadPool:
    """Runs jobs on `size` daemon threads, and passes each job and its outcome to `on_finished`.

    Async jobs run on an event loop instead, but also count towards `size`.
    """

    def __init__(
        self,
        size: int,
        *,
        executor: JobExecutor,
        on_finished: Callable[[ClaimedJob, AttemptOutcome | None], object],
        name: str,
        guard: ThreadGuard = run_without_error_handling,
    ) -> None:
        self._size = size
        self._guard = guard
        self._executor = executor
        self._on_finished = on_finished
        self._name = name
        self._coroutines = AsyncJobRunner(
            executor,
            on_finished=self._on_async_job_finished,
            on_postponed=partial(self._on_async_job_finished, start_next=False),
        )
        self._waiting: deque[ClaimedJob] = deque()  # The worker loop appends, and job threads pop.
        self._jobs_are_short = False  # Based on recently finished jobs.
        self._stuck: dict[ClaimedJob, float] = {}  # When each job that still occupies a thread was abandoned.
        self._last_totals = (0, 0.0)
        self._stopping = False  # written by the main thread, read by the job threads
        self._threads = [JobThreadState(number, self._run_job_thread, guard) for number in range(size)]
        self._next_thread_number = size
        self._waker = IdleThreadWaker(
            count_finished=lambda: self._finished_job_count,
            count_runnable=self._count_runnable_jobs,
            wake_threads=self._wake_threads,
        )

    def start(self) -> None:
        """Start the threads."""
        for state in self._threads:
            state.thread.start()
        if self._size > 1:
            self._waker.start()

    @property
    def free_slots(self) -> int:
        """The number of additional jobs that the pool could start now. Negative if jobs are waiting."""
        # Read this first, so that a job that is moving to a thread may be counted twice but is never missed.
        waiting = len(self._waiting)
        return len(self._threads) - waiting - self._busy_slot_count

    @property
    def _busy_slot_count(self) -> int:
        return sum([state.busy for state in self._threads]) + len(self._coroutines)

    def pop_job_duration_stats(self) -> tuple[int, float]:
        """Return the number and total duration in seconds of the jobs finished since the last call.

        As a side effect, retry starting any threads that previously failed to start.
        """
        if len(self._threads) < self._size:
            self._start_missing_threads()
        totals = (
            self._finished_job_count,
            self._coroutines.seconds + sum(state.seconds for state in self._threads),
        )
        before, self._last_totals = self._last_totals, totals
        finished_count, seconds = max(totals[0] - before[0], 0), max(totals[1] - before[1], 0.0)
        if finished_count:
            self._jobs_are_short = seconds < finished_count * SHORT_JOB_SECONDS
        return finished_count, seconds

    @property
    def _finished_job_count(self) -> int:
        return self._coroutines.finished_count + sum([state.finished_count for state in self._threads])

    def get_longest_wait_seconds(self) -> float:
        """Return how many seconds the oldest unstarted job has been waiting for a thread."""
        try:
            return seconds_since_boot() - self._waiting[0].held_since
        except IndexError:
            return 0.0

    @property
    def is_busy(self) -> bool:
        """Whether any job is running, including jobs that were interrupted but have not stopped yet."""
        return self._busy_slot_count + len(self._stuck) + self._coroutines.abandoned_job_count > 0

    def clean_up_stuck_jobs(self) -> list[str]:
        """Close the database connections of jobs that were interrupted but are still running.

        Return the dotted paths of those jobs' tasks.
        """
        return [*close_stuck_job_connections(self._stuck), *self._coroutines.clean_up_stuck_jobs()]

    def interrupt_timed_out_job(self, job: ClaimedJob) -> None:
        """Interrupt a timed-out job by raising JobTimeout in its thread or cancelling its coroutine."""
        interrupt_timed_out_job(job)

    def terminate_job(self, job: ClaimedJob) -> None:
        """Forcibly stop a timed-out job, close its database connections, and replace its thread.

        Python cannot kill a thread, so this raises JobTimeout in it. A thread that is blocked in C code stays
        alive.
        """
        if job.outcome_flags.abandoned:
            return
        state = self._find_job_thread(job)
        if state is not None:
            self._interrupt_job_thread(state, job, JobTimeout)
        elif self._coroutines.terminate_job(job):
            self._wake_threads(1)

    def cancel(self, job: ClaimedJob, *, forced: bool) -> CancelStatus:
        """Cancel a job, and return a `CancelStatus` that says what happened.

        A running synchronous job is only asked to stop, unless `forced` is true, which raises JobCancelled in
        its thread.
        """
        with suppress(ValueError, IndexError):  # A thread has taken the job, or is changing the deque.
            self._waiting.remove(job)
            return CancelStatus.DEQUEUED
        state = self._find_job_thread(job)
        if state is None:
            status = self._coroutines.cancel(job, forced=forced)
            if status in (CancelStatus.DEQUEUED, CancelStatus.INTERRUPTED):
                self._wake_threads(1)
            return status
        if not forced:
            return CancelStatus.REQUESTED
        return (
            CancelStatus.INTERRUPTED
            if self._interrupt_job_thread(state, job, JobCancelled)
            else CancelStatus.DEFERRED
        )

    def _find_job_thread(self, job: ClaimedJob) -> JobThreadState | None:
        return next((state for state in self._threads if state.job is job), None)

    def _interrupt_job_thread(self, state: JobThreadState, job: ClaimedJob, error: type[Exception]) -> bool:
        """Raise `error` in the thread that is running a job, and start a replacement thread.

        Return False if the job is no longer running.
        """
        with state.lock:  # Prevents the thread from moving on to another job.
            if state.job is not job:
                return False
            job.outcome_flags.abandoned = True
            self._stuck[job] = time.monotonic()
            if not is_thread_logging(state.thread):
                raise_in_thread(state.thread, error)
            else:
                with suppress(RuntimeError):  # Without a thread to interrupt it, the job counts as stuck.
                    threading.Thread(
                        target=_raise_after_logging, args=(state, error), name="pgqueue-timeout", daemon=True
                    ).start()
            # The exception cannot interrupt a database call, which would keep the thread and connection busy.
            job.interrupt_connections(permanently=True)
        self._threads = [each for each in self._threads if each is not state]
        if start_error := self._start_missing_threads():
            logger.warning(
                "Could not start a job thread (%s). Will retry.",
                start_error,
                extra=log_extra("thread_start_failed"),
            )
        return True

    def _start_missing_threads(self) -> RuntimeError | None:
        """Start threads until the pool is at full size. Return the error if a thread cannot be started."""
        while len(self._threads) < self._size:
            before, state = (
                self._threads,
                JobThreadState(self._next_thread_number, self._run_job_thread, self._guard),
            )
            self._threads = [*before, state]  # Add it first, because it may take a job immediately.
            try:
                state.thread.start()
            except RuntimeError as error:
                self._threads = before
                return error
            self._next_thread_number += 1
        return None

    def submit(self, jobs: Sequence[ClaimedJob]) -> None:
        """Queue claimed jobs to run as soon as a thread is free."""
        self.pop_job_duration_stats()
        self._waiting.extend(jobs)
        if not (self._jobs_are_short and any(state.busy for state in self._threads)):
            self._wake_threads(1 if self._jobs_are_short else len(jobs))
        if self._count_runnable_jobs():
            self._waker.start_monitoring_waiting_jobs()

    def _count_runnable_jobs(self) -> int:
        """Return the number of jobs waiting to start, or 0 if the pool has no capacity to start any."""
        return len(self._waiting) if self._busy_slot_count < len(self._threads) else 0

    def _wake_threads(self, count: int) -> None:
        """Wake up to `count` idle job threads, preferring those that were used most recently."""
        for state in self._threads:
            if count <= 0:
                break
            if not (state.busy or state.wakeup_pending):
                state.wakeup_pending = True
                state.wakeups.put(None)
                count -= 1

    def take_unstarted_jobs(self) -> list[ClaimedJob]:
        """Remove and return the jobs that no thread has started."""
        unstarted = []
        with suppress(IndexError):
            while True:
                unstarted.append(self._waiting.popleft())
        return unstarted

    def stop(self, timeout: float) -> None:
        """Ask the threads to exit after their current job, and wait up to `timeout` seconds for them."""
        self._stopping = True
        self._waker.stop()
        for state in self._threads:
            state.wakeups.put(None)
        for state in self._threads:
            state.thread.join(timeout / self._size)
        self._coroutines.stop(timeout=max(timeout, ASYNC_STOP_TIMEOUT_SECONDS))

    def _run_job_thread(self, state: JobThreadState) -> None:
        context = SyncJobRunner(self._executor, name=f"{self._name} {state.number}")
        job: ClaimedJob | None = None
        try:
            while (job := self._wait_for_job(state)) is not None:
                job.connections = context.sessions
                state.job = job  # Set this first: is_async() may import the task, which can time out.
                is_async = self._executor.is_async(job)
                if is_async:
                    with state.lock:
                        state.job = job.connections = None
                if job.outcome_flags.abandoned:
                    break
                if is_async:
                    self._coroutines.add(job)
                    state.busy = False  # Before starting, so that the slot is free when the job finishes.
                    self._coroutines.start(job)
                elif not self._run_sync_job(context, state, job):
                    break
        except INTERRUPTIONS:
            pass  # The abandoned job finished just before the interruption arrived.
        except BaseException as error:  # An error outside the job's code stops the worker.
            if job is not None:
                reason = f"the job's worker thread crashed ({type(error).__name__})"
                self._on_finished(job, self._executor.build_crash_outcome(job, reason))
            raise
        finally:
            if job is not None:
                self._stuck.pop(job, None)
            context.close()

    def _wait_for_job(self, state: JobThreadState) -> ClaimedJob | None:
        """Block until a job is available and return it. Return None when the pool is stopping."""
        while not self._stopping:
            state.busy = True  # Before dequeuing, so that `free_slots` always counts the job.
            if (
                not len(self._coroutines) or self._busy_slot_count <= self._size
            ):  # Async jobs may fill all slots.
                try:
                    return self._waiting.popleft()
                except IndexError:
                    pass
            state.busy = False
            if not self._waiting or self._busy_slot_count >= self._size:  # A job may have just arrived.
                state.wakeups.get()
                state.wakeup_pending = False
        return None

    def _on_async_job_finished(
        self, job: ClaimedJob, outcome: AttemptOutcome | None, *, start_next: bool = True
    ) -> None:
        self._on_finished(job, outcome)
        try:
            next_job = self._waiting[0]
        except IndexError:
            return
        if not (start_next and self._executor.is_known_async_job(next_job)):
            self._wake_threads(1)
            return
        self._coroutines.reserve_slot()  # Reserve before dequeuing, so that the job is always counted.
        try:
            if self._busy_slot_count > self._size:
                raise ValueError("A job thread has already taken the free slot.")
            self._waiting.remove(next_job)
        except ValueError:  # A job thread took the slot or the job first.
            self._coroutines.release_slot()
            if self._count_runnable_jobs():  # The reservation may have sent a thread back to sleep.
                self._wake_threads(1)
        else:
            self._coroutines.add(next_job, is_reserved=True)
            self._coroutines.start(next_job)  # This avoids waking a job thread.

    def _run_sync_job(self, context: SyncJobRunner, state: JobThreadState, job: ClaimedJob) -> bool:
        """Run a synchronous job on this thread, and return whether the thread may run more jobs.

        After a timeout or forced cancellation, the pool replaces the thread, so the thread must exit.
        """
        outcome, seconds = context.run(job)
        with state.lock:
            state.job = None  # The job can no longer be interrupted.
            is_abandoned = job.outcome_flags.abandoned
        if is_abandoned:
            return False
        state.finished_count += 1
        state.seconds += seconds
        state.busy = False
        self._on_finished(job, outcome)
        if context.cleanup_error is not None:
            raise context.cleanup_error
        return True


def _raise_after_logging(state: JobThreadState, error: type[Exception]) -> None:
    """Raise `error` in the thread of an abandoned job, as soon as the thread leaves the `logging` module."""
    with state.lock:  # Taken first, because waiting for a lock would let the thread start logging again.
        wait_until_thread_is_not_logging(state.thread)
        if state.job is not None:
            raise_in_thread(state.thread, error)


class JobThreadState:
    """The state of one thread in the pool, including its current job and how many jobs it has finished."""

    __slots__ = (
        "busy",
        "wakeups",
        "job",
        "wakeup_pending",
        "lock",
        "number",
        "finished_count",
        "seconds",
        "thread",
    )

    def __init__(self, number: int, serve: Callable[[JobThreadState], None], guard: ThreadGuard) -> None:
        self.number = number
        # This only synchronizes interruptions. The thread itself updates its job and counters, because a lock
        # shared by all job threads would often be held by one that is waiting for the GIL.
        self.lock = threading.Lock()
        self.busy = False
        self.wakeups: SimpleQueue[None] = SimpleQueue()  # Putting an item here wakes the thread.
        self.wakeup_pending = False
        self.job: ClaimedJob | None = None
        self.finished_count = 0
        self.seconds = 0.0
        body = partial(serve, self)
        self.thread = threading.Thread(
            target=guard, args=("job", body), name=f"pgqueue-job-{number}", daemon=True
        )


class IdleThreadWaker:
    """A background thread that wakes idle job threads when jobs are waiting and none has finished recently.

    Args:
        count_finished: Returns the total number of finished jobs.
        count_runnable: Returns the number of waiting jobs that an idle thread could take.
        wake_threads: Wakes up to the given number of threads.
    """

    def __init__(
        self,
        *,
        count_finished: Callable[[], int],
        count_runnable: Callable[[], int],
        wake_threads: Callable[[int], object],
    ) -> None:
        self._count_finished = count_finished
        self._count_runnable_jobs = count_runnable
        self._wake_threads = wake_threads
        self._check_requested = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._monitor_waiting_jobs, name="pgqueue-waker", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def start_monitoring_waiting_jobs(self) -> None:
        """Start watching the pool's waiting jobs, so that idle threads are woken if a slow job holds them up."""
        if not self._check_requested.is_set():
            self._check_requested.set()

    def stop(self) -> None:
        """Ask the thread to exit."""
        self._stopping.set()
        self._check_requested.set()

    def _monitor_waiting_jobs(self) -> None:
        while self._check_requested.wait() and not self._stopping.is_set():
            before = self._count_finished()
            self._stopping.wait(STALL_CHECK_SECONDS)
            runnable = self._count_runnable_jobs()
            if not runnable:
                self._check_requested.clear()
                runnable = self._count_runnable_jobs()  # clear() may have erased a concurrent request.
            if runnable and self._count_finished() == before:
                self._wake_threads(runnable)
            elif runnable:
                self._check_requested.set()
