"""Run the thread pool's async jobs on a shared event loop, each in its own context.

`AsyncJobRunner` tracks the jobs that occupy a slot. Job threads add jobs, the worker loop cancels or abandons
them, and the event loop's thread starts and finishes them. `AsyncJobRunner._lock` protects that shared state.

`EventLoopThread` owns an asyncio loop and its thread. Only that thread touches asyncio tasks; other threads
go through `EventLoopThread.call_soon()`. An abandoned job may block its loop permanently, so that loop is
retired and unstarted jobs move to a new one.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async

from ...db.connections import close_all_connections, discard_all_connections
from ...db.sessions import CURRENT_TRACKER, ConnectionTracker
from ...jobs.lease import ClaimedJob
from ...jobs.outcomes import AttemptOutcome
from ...log import log_extra, logger
from ..cleanup import (
    clear_traceback_locals,
    close_leaked_atomic_blocks,
    configure_async_job_connections,
    release_connections,
    should_configure_async_job_connections,
)
from ..event_loops import call_and_clear_leaked_loop, clear_running_loop
from ..executor import JobExecutor
from .base import STUCK_AFTER_SECONDS, CancelStatus, close_stuck_job_connections

NO_LOOP_DELAY = timedelta(seconds=1)

CANCEL_GRACE_SECONDS = 0.1
_LOOP_NUMBERS = count()
_EAGER_START: dict[str, Any] = {"eager_start": True} if sys.version_info >= (3, 12) else {}


class AsyncJobRunner:
    """Runs async jobs on a shared event loop, and passes each job's outcome to `on_finished`.

    If a job has to be terminated, later jobs get a new event loop, because the old one may be blocked. If no
    event loop can be created, the job is passed to `on_postponed`.
    """

    def __init__(
        self,
        executor: JobExecutor,
        *,
        on_finished: Callable[[ClaimedJob, AttemptOutcome | None], object],
        on_postponed: Callable[[ClaimedJob, AttemptOutcome], object] | None = None,
    ) -> None:
        self._executor = executor
        self._on_finished = on_finished
        self._on_postponed = on_postponed or on_finished
        self._lock = threading.Lock()  # Protects the attributes below.
        self._loop: EventLoopThread | None = None  # The loop that starts new jobs.
        self._loops: list[EventLoopThread] = []  # Includes retired loops that still have threads.
        self.attempts: dict[ClaimedJob, _AsyncJobState] = {}  # Jobs with a slot. Job threads read this.
        self._reserved = 0  # Slots reserved for jobs that are not in `attempts` yet.
        self._abandoned_at: dict[ClaimedJob, float] = {}
        # Reusing a connection costs a job a thread, so it is skipped for tasks whose jobs have never connected.
        self._uses_database: dict[str, bool] = {}
        self.finished_count = 0
        self.seconds = 0.0

    def __len__(self) -> int:
        """Return the number of async jobs that are running or about to start."""
        # Read reservations first, so that one that concurrently becomes an attempt is not missed.
        return self._reserved + len(self.attempts)

    @property
    def abandoned_job_count(self) -> int:
        """The number of async jobs that are still running after a timeout or forced cancellation."""
        return len(self._abandoned_at)

    def clean_up_stuck_jobs(self) -> list[str]:
        """Close the database connections of async jobs that were interrupted but are still running.

        Return the dotted paths of those jobs' tasks.
        """
        with self._lock:
            abandoned_at, loops = dict(self._abandoned_at), list(self._loops)
        return close_stuck_job_connections(abandoned_at) + [
            task for loop in loops for task in loop.get_stuck_tasks(STUCK_AFTER_SECONDS)
        ]

    def reserve_slot(self) -> None:
        """Reserve capacity in the pool for one async job. `release_slot()` cancels the reservation."""
        with self._lock:
            self._reserved += 1

    def release_slot(self) -> None:
        """Release the capacity that `reserve_slot()` reserved for an async job that was not added."""
        with self._lock:
            self._reserved -= 1

    def add(self, job: ClaimedJob, *, is_reserved: bool = False) -> None:
        """Register an async job, so that it counts against the worker's concurrency.

        Pass `is_reserved=True` if `reserve_slot()` has already been called for the job.
        """
        with self._lock:
            self.attempts[job] = _AsyncJobState()
            self._reserved -= is_reserved

    def start(self, job: ClaimedJob) -> None:
        """Schedule an async job to run on the event loop, and start measuring its duration."""
        self.attempts[job].submitted_at = time.monotonic()
        self._submit_jobs_to_event_loop([job])

    def terminate_job(self, job: ClaimedJob) -> bool:
        """Cancel a job's coroutine without waiting for it to exit. Return False if the job is not running.

        The job stops counting against the worker's concurrency immediately, because a coroutine may ignore
        cancellation.
        """
        with self._lock:
            job.outcome_flags.abandoned = True
            attempt = self.attempts.get(job)
            if attempt is None or attempt.loop is None or attempt.task is None:
                return False
            del self.attempts[job]
            self._abandoned_at[job] = time.monotonic()
            if attempt.loop is self._loop:
                self._loop = None
            unstarted = [
                each for each, other in self.attempts.items() if other.submitted_at and not other.has_started
            ]
            for each in unstarted:  # Includes jobs that the old loop has accepted but may never start.
                self.attempts[each].is_finished = True
                self.attempts[each] = _AsyncJobState(self.attempts[each].submitted_at)
        attempt.loop.abandoned_tasks.append(job.lease.task)
        attempt.loop.call_soon(attempt.task.cancel)
        attempt.loop.stop_after_running_jobs()
        if unstarted:
            self._submit_jobs_to_event_loop(unstarted)
        # Cancellation does not interrupt sync code that is waiting for the database.
        job.interrupt_connections(permanently=True)
        return True

    def cancel(self, job: ClaimedJob, *, forced: bool) -> CancelStatus:
        """Cancel an async job's coroutine, and return a `CancelStatus` that says what happened.

        If `forced` is true, the pool makes room for another job without waiting for the coroutine to exit.
        """
        with self._lock:
            attempt = self.attempts.get(job)
            if attempt is None or not attempt.submitted_at:
                return CancelStatus.DEFERRED  # The job has finished or has not been submitted yet.
            if not attempt.has_started:
                attempt.is_finished = True
                del self.attempts[job]
                return CancelStatus.DEQUEUED
            loop = attempt.loop
        if forced:
            return CancelStatus.INTERRUPTED if self.terminate_job(job) else CancelStatus.DEFERRED
        if loop is None:
            return CancelStatus.DEFERRED
        loop.call_soon(_cancel_asyncio_task, attempt)
        return CancelStatus.COROUTINE_CANCELLED

    def stop(self, timeout: float) -> None:
        """Stop every event loop, and wait up to `timeout` seconds for their threads."""
        deadline = time.monotonic() + timeout
        with self._lock:
            loops = list(self._loops)
        for loop in loops:  # The worker has already released any jobs that are still running.
            loop.stop()
        for loop in loops:
            loop.join(max(deadline - time.monotonic(), 0.0))

    def _submit_jobs_to_event_loop(self, jobs: Iterable[ClaimedJob]) -> None:
        """Schedule the jobs on the current event loop, or postpone them if no loop can be created."""
        try:
            loop = self._get_or_create_event_loop()
        except (RuntimeError, OSError) as error:
            for job in jobs:
                self._postpone_job(job, error)
            return
        for job in jobs:
            loop.call_soon(self._start_job_on_event_loop, loop, job)

    def _get_or_create_event_loop(self) -> EventLoopThread:
        with self._lock:
            if self._loop is None:
                self._loop = EventLoopThread()
                self._loops = [*(each for each in self._loops if each.has_running_threads), self._loop]
            return self._loop

    def _postpone_job(self, job: ClaimedJob, error: Exception) -> None:
        with self._lock:
            attempt = self.attempts.get(job)
            if attempt is None or attempt.loop is not None:
                return  # Another thread has submitted the job successfully.
            del self.attempts[job]
        lease = job.lease
        logger.warning(
            "Job %s (%s): could not create an event loop (%s). Retrying in %g s.",
            lease.job_id,
            lease.task,
            error,
            NO_LOOP_DELAY.total_seconds(),
            extra=log_extra("job_postponed", lease),
        )
        self._on_postponed(job, AttemptOutcome.snoozed(lease, NO_LOOP_DELAY))

    def _start_job_on_event_loop(self, loop: EventLoopThread, job: ClaimedJob) -> None:
        """Create the job's asyncio task on `loop`, unless the job has been reassigned to another event loop."""
        with self._lock:
            attempt = self.attempts.get(job)
            if loop is not self._loop or attempt is None or attempt.loop is not None:
                return
            attempt.loop = loop
        attempt.task = loop.create_task(
            self._run_job(job, attempt), on_done=partial(self._release_job_if_unstarted, job, attempt)
        )

    async def _run_job(self, job: ClaimedJob, attempt: _AsyncJobState) -> None:
        """Run one async job, clean up its database connections, and report its outcome.

        Synchronous code that the job calls, such as ORM queries, runs on a thread that no other job shares.
        """
        task, sessions = job.lease.task, ConnectionTracker()
        outcome: AttemptOutcome | None = None
        try:
            async with ThreadSensitiveContext() as context:
                # The job counts as started only after this await. Until then, it moves to a new event loop if
                # another job blocks this one and times out.
                if self._uses_database.get(task, True) and should_configure_async_job_connections():
                    with suppress(RuntimeError):  # No thread can be started, but the job may not need one.
                        await sync_to_async(configure_async_job_connections)(sessions)
                with self._lock:
                    if attempt.is_finished or job.lease_state.cancel_requested:
                        return  # The job has moved to another loop, or _release_job_if_unstarted() releases it.
                    attempt.has_started = True
                    # An eager task gets here before _start_job_on_event_loop() has stored it.
                    attempt.task = asyncio.current_task()
                job.connections = sessions
                outcome = await self._executor.arun(job)
                attempt.is_cleaning_up = True
                self._uses_database[task] = self._uses_database.get(task) or not sessions.never_connected
                if _may_have_run_sync_code(context):
                    await sync_to_async(_clean_up_sync_thread, thread_sensitive=True)(outcome)
        finally:  # Not in a callback, because another job could block the loop first.
            if attempt.has_started:
                self._finish_job(job, attempt, outcome)

    def _release_job_if_unstarted(self, job: ClaimedJob, attempt: _AsyncJobState) -> None:
        """Return a job to the queue if its coroutine was cancelled before the job could start."""
        if not attempt.is_finished:
            self._finish_job(job, attempt, AttemptOutcome.released(job.lease))

    def _finish_job(self, job: ClaimedJob, attempt: _AsyncJobState, outcome: AttemptOutcome | None) -> None:
        attempt.is_finished = True
        with self._lock:
            if job in self._abandoned_at:
                del self._abandoned_at[job]
                return
            self.attempts.pop(job, None)
            self.finished_count += 1
            self.seconds += time.monotonic() - attempt.submitted_at
        self._on_finished(job, outcome)


class _AsyncJobState:
    """The state of an async job in the pool, including its submission time, event loop and asyncio task."""

    __slots__ = ("has_started", "is_cleaning_up", "is_finished", "loop", "submitted_at", "task")

    def __init__(self, submitted_at: float = 0.0) -> None:
        self.submitted_at = submitted_at
        self.has_started = False  # Once started, a job cannot move to another loop.
        self.is_cleaning_up = False  # The task function has exited. Used only on the loop's thread.
        self.loop: EventLoopThread | None = None
        self.task: asyncio.Task[None] | None = None
        self.is_finished = False


class EventLoopThread:
    """An asyncio event loop that runs async jobs on a dedicated thread.

    A job cannot terminate the loop, even by calling `loop.stop()` or raising SystemExit. The constructor
    raises RuntimeError or OSError if the system is out of threads or file descriptors.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._executor_prefix = f"pgqueue-calls-{next(_LOOP_NUMBERS)}"
        self._loop.set_default_executor(
            _ConnectionReleasingExecutor(thread_name_prefix=self._executor_prefix)
        )
        self.abandoned_tasks: list[str] = []  # Task paths, appended by the worker loop.
        self._closed_at: float | None = None
        # Only the event loop's thread uses the next three attributes.
        self._job_count = 0
        self._is_retired = False
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run_event_loop, name="pgqueue-coroutines", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._loop.close()
            raise

    @property
    def has_running_threads(self) -> bool:
        """Whether the event loop's thread, or a helper thread left by a terminated job, is still running."""
        return self._thread.is_alive() or bool(self._count_executor_threads() and self.abandoned_tasks)

    def get_stuck_tasks(self, seconds: float) -> list[str]:
        """Return the dotted task paths of jobs that were terminated but still occupy a thread.

        Jobs count as stuck only once the event loop has been closed for `seconds`.
        """
        if (
            not self.abandoned_tasks
            or self._closed_at is None
            or time.monotonic() - self._closed_at <= seconds
        ):
            return []
        return self.abandoned_tasks[: self._count_executor_threads()]

    def call_soon(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule a call on the loop's thread, from any thread. Do nothing if the loop is closed."""
        with suppress(RuntimeError):
            # A copy of the current context would keep the variables of a finished job alive.
            self._loop.call_soon_threadsafe(function, *args, context=Context())

    def create_task(
        self, job: Coroutine[Any, Any, None], *, on_done: Callable[[], object]
    ) -> asyncio.Task[None]:
        """Run a coroutine as an asyncio task in an empty context. Call this on the loop's thread.

        On Python 3.12 and later, the task starts eagerly. `on_done` is always called, even if the task is
        cancelled before any of its code runs.
        """
        task = asyncio.Task(job, loop=self._loop, context=Context(), **_EAGER_START)
        self._job_count += 1
        task.add_done_callback(partial(self._on_task_done, on_done))
        return task

    def stop_after_running_jobs(self) -> None:
        """Stop the loop after its running jobs finish. Thread-safe. The caller must not submit more jobs."""
        self.call_soon(self._stop_loop_when_idle)

    def stop(self) -> None:
        """Cancel all asyncio tasks and stop the loop shortly afterwards. Thread-safe."""
        self.call_soon(self._cancel_tasks_and_stop_loop)

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the event loop's thread to exit."""
        self._thread.join(timeout)

    def _count_executor_threads(self) -> int:
        return sum(thread.name.startswith(f"{self._executor_prefix}_") for thread in threading.enumerate())

    def _run_event_loop(self) -> None:
        while not self._is_stopped:  # Restart the loop if a job has stopped it.
            try:
                self._loop.run_forever()
            except BaseException as error:  # For example, SystemExit in a task that a job created.
                logger.warning(
                    "A coroutine raised %s on the event loop. The loop continues to run.",
                    type(error).__name__,
                    extra=log_extra("event_loop_error"),
                )
        self._loop.close()
        self._closed_at = time.monotonic()

    def _on_task_done(self, on_done: Callable[[], object], task: asyncio.Task[None]) -> None:
        self._job_count -= 1
        if self._is_retired and not self._job_count:
            self._cancel_tasks_and_stop_loop()
        on_done()

    def _stop_loop_when_idle(self) -> None:
        self._is_retired = True
        if not self._job_count:
            self._cancel_tasks_and_stop_loop()

    def _cancel_tasks_and_stop_loop(self) -> None:
        pending = asyncio.all_tasks(self._loop)
        for task in pending:
            task.cancel()
        self._loop.call_later(CANCEL_GRACE_SECONDS if pending else 0, self._stop_loop)

    def _stop_loop(self) -> None:
        self._is_stopped = True
        self._loop.stop()


def _cancel_asyncio_task(attempt: _AsyncJobState) -> None:
    """Cancel a job's asyncio task, unless the job's own code has finished. Call this on the event loop."""
    if attempt.task is not None and not attempt.is_cleaning_up:
        attempt.task.cancel()


def _may_have_run_sync_code(context: ThreadSensitiveContext) -> bool:
    """Return whether an async job may have called `sync_to_async()`, and so may have connections to clean up.

    This relies on an undocumented attribute of asgiref, and returns True if that attribute is missing.
    """
    executors = getattr(SyncToAsync, "context_to_thread_executor", None)
    return executors is None or context in executors


def _clean_up_sync_thread(outcome: AttemptOutcome | None) -> None:
    """Release or close the connections of the thread that ran an async job's sync code."""
    clear_running_loop()
    if outcome is not None and outcome.cause is not None:
        clear_traceback_locals(outcome.cause)
    close_leaked_atomic_blocks()
    release_connections()
    close_all_connections()


class _ConnectionReleasingExecutor(ThreadPoolExecutor):
    """The event loop's default executor, which releases database connections after each call.

    Its threads are shared by many jobs, and one job must not inherit another's connection state.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run `function` on an executor thread, and release its database connections afterwards."""
        return super().submit(_call_and_release_connections, CURRENT_TRACKER.get(), function, *args, **kwargs)


def _call_and_release_connections(
    sessions: ConnectionTracker | None, function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    try:
        configure_async_job_connections(sessions)
        return call_and_clear_leaked_loop(function, *args, **kwargs)
    finally:
        release_connections()
        discard_all_connections()
