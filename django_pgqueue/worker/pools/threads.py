"""The default pool, which runs the jobs that the worker loop claims on threads of the worker process.

The worker loop appends jobs to a deque, wakes idle threads, and replaces threads whose jobs were abandoned. Job
threads pop from the deque without a lock. They run sync jobs themselves and pass async jobs to `Coroutines`.
When an async job finishes, the event loop's thread may take the next async job from the deque directly.

Each job thread owns a `Post` with its current job and counters. Other threads read it and use it to wake the
thread. `Post.lock` ensures that a timeout or cancellation interrupts only the job that it was meant for.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

from ...exceptions import INTERRUPTIONS, JobCancelled, JobTimeout
from ...jobs.lease import Holding, uptime
from ...jobs.outcomes import Ending
from ...log import log_extra, logger
from ..executor import JobExecutor
from .base import ThreadContext, ThreadGuard, CancelStatus, close_stuck_job_connections, run_unguarded
from .coroutines import AsyncJobRunner

ASYNC_STOP_TIMEOUT_SECONDS = 0.5
# Jobs that take less than this, on average, run one after the other on one thread.
# Without this and the executor's function cache, empty jobs measured 34 instead of 30 microseconds of worker CPU,
# and the worker has no margin over a plain psycopg loop.
SHORT_JOB_SECONDS = 0.0002

# How long jobs may wait behind one that does not end, while there are threads without a job.
STALL_CHECK_SECONDS = 0.002


class ThreadPool:
    """`size` daemon threads; each job's ending goes to `ended`.

    Jobs that take microseconds run on one of them: to wake another costs more than such a job. The usher wakes more if
    one takes longer. A coroutine is handed over to the event loop, and has a slot there until it ends.
    """

    def __init__(
        self,
        size: int,
        *,
        executor: JobExecutor,
        on_finished: Callable[[Holding, Ending | None], object],
        name: str,
        guard: ThreadGuard = run_unguarded,
    ) -> None:
        self._size = size
        self._guard = guard
        self._executor = executor
        self._on_finished = on_finished
        self._name = name
        self._coroutines = AsyncJobRunner(
            executor, on_finished=self._on_async_job_finished, on_postponed=partial(self._on_async_job_finished, start_next=False)
        )
        self._waiting: deque[Holding] = deque()  # written by the loop, taken from by the job threads
        self._jobs_are_short = False  # the last jobs were
        self._stuck: dict[Holding, float] = {}  # given up, and still on a thread: since when
        self._last_totals = (0, 0.0)
        self._stopping = False  # written by the main thread, read by the job threads
        self._threads = [ThreadState(number, self._run_job_thread, guard) for number in range(size)]
        self._next_thread_number = size
        self._waker = IdleThreadWaker(count_finished=lambda: self._finished_count, count_runnable=self._count_runnable, wake_threads=self._wake_threads)

    def start(self) -> None:
        """Start the threads."""
        for state in self._threads:
            state.thread.start()
        if self._size > 1:
            self._waker.start()

    @property
    def free_slots(self) -> int:
        """How many more jobs there is a slot for; negative while jobs wait for one."""
        # Read first: a job on its way to a thread counts twice then, and never not at all.
        waiting = len(self._waiting)
        return len(self._threads) - waiting - self._busy_slots

    @property
    def _busy_slots(self) -> int:
        return sum([state.busy for state in self._threads]) + len(self._coroutines)

    def take_duration_stats(self) -> tuple[int, float]:
        """Return how many jobs have ended since the last call, and for how many seconds they ran in all.

        The loop asks in each cycle: the moment to make up for a thread that could not be started.
        """
        if len(self._threads) < self._size:
            self._start_missing_threads()
        totals = self._finished_count, self._coroutines.seconds + sum(state.seconds for state in self._threads)
        before, self._last_totals = self._last_totals, totals
        finished_count, seconds = max(totals[0] - before[0], 0), max(totals[1] - before[1], 0.0)
        if finished_count:
            self._jobs_are_short = seconds < finished_count * SHORT_JOB_SECONDS
        return finished_count, seconds

    @property
    def _finished_count(self) -> int:
        return self._coroutines.finished_count + sum([state.finished_count for state in self._threads])

    def longest_wait(self) -> float:
        """Return for how many seconds the first waiting job has waited for a slot."""
        try:
            return uptime() - self._waiting[0].held_since
        except IndexError:
            return 0.0

    @property
    def is_busy(self) -> bool:
        """Whether a thread is in a job, abandoned or not."""
        return self._busy_slots + len(self._stuck) + self._coroutines.abandoned_count > 0

    def clean_up_stuck_jobs(self) -> list[str]:
        """Free what jobs still hold that were given up long ago, and return their tasks: each has a thread for good."""
        return [*close_stuck_job_connections(self._stuck), *self._coroutines.clean_up_stuck_jobs()]

    def abandon(self, job: Holding) -> None:
        """Give up on a job that has run for too long, and put a new thread in the place of the one it holds.

        JobTimeout is raised in the old thread, which ends it at its next step in Python; one that never
        comes back from a call stays as it is, and can no longer write anything fenced.
        """
        if job.fate.abandoned:
            return
        state = self._find_job_thread(job)
        if state is not None:
            self._interrupt(state, job, JobTimeout)
        elif self._coroutines.abandon(job):
            self._wake_threads(1)

    def cancel(self, job: Holding, *, forced: bool) -> CancelStatus:
        """Tell a job, or interrupt it as after a timeout, by JobCancelled; a coroutine is cancelled in any case."""
        with suppress(ValueError, IndexError):  # a thread has taken it, or takes another one just now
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
        return CancelStatus.INTERRUPTED if self._interrupt(state, job, JobCancelled) else CancelStatus.DEFERRED

    def _find_job_thread(self, job: Holding) -> ThreadState | None:
        return next((state for state in self._threads if state.job is job), None)

    def _interrupt(self, state: ThreadState, job: Holding, error: type[Exception]) -> bool:
        """Raise `error` in the thread of a job, and put a new one in its place; False if it is not in the job now."""
        with state.lock:  # so that it reaches a thread that is still in this job
            if state.job is not job:
                return False
            job.fate.abandoned = True
            self._stuck[job] = time.monotonic()
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(state.thread.ident or 0), ctypes.py_object(error)
            )
            # Else a wait for the server would hold thread and session as long as it lasts.
            job.cut_sessions(for_good=True)
        self._threads = [each for each in self._threads if each is not state]
        if start_error := self._start_missing_threads():
            logger.warning(
                "No thread for the next jobs (%s); trying again", start_error, extra=log_extra("thread_start_failed")
            )
        return True

    def _start_missing_threads(self) -> RuntimeError | None:
        """Start threads in the places of those that were given up; return why the system refuses one now."""
        while len(self._threads) < self._size:
            before, state = self._threads, ThreadState(self._next_thread_number, self._run_job_thread, self._guard)
            self._threads = [*before, state]  # first: it may be busy at once
            try:
                state.thread.start()
            except RuntimeError as error:
                self._threads = before
                return error
            self._next_thread_number += 1
        return None

    def submit(self, jobs: Sequence[Holding]) -> None:
        """Run these jobs as threads become free."""
        self._waiting.extend(jobs)
        if not (self._jobs_are_short and any(state.busy for state in self._threads)):
            self._wake_threads(1 if self._jobs_are_short else len(jobs))
        if self._count_runnable():
            self._waker.request_check()

    def _count_runnable(self) -> int:
        """Return how many jobs wait although there is a slot for one."""
        return len(self._waiting) if self._busy_slots < len(self._threads) else 0

    def _wake_threads(self, count: int) -> None:
        """Wake a thread for each of so many jobs, as far as there are idle ones; always the first, which are warm."""
        for state in self._threads:
            if count <= 0:
                break
            if not (state.busy or state.wakeup_pending):
                state.wakeup_pending = True
                state.wakeups.put(None)
                count -= 1

    def take_unstarted(self) -> list[Holding]:
        """Return the jobs that no thread has begun, which then will not run."""
        unstarted = []
        with suppress(IndexError):
            while True:
                unstarted.append(self._waiting.popleft())
        return unstarted

    def stop(self, timeout: float) -> None:
        """Let the threads end after the job they are in, and wait up to `timeout` seconds for them."""
        self._stopping = True
        self._waker.stop()
        for state in self._threads:
            state.wakeups.put(None)
        for state in self._threads:
            state.thread.join(timeout / self._size)
        self._coroutines.stop(timeout=max(timeout, ASYNC_STOP_TIMEOUT_SECONDS))

    def _run_job_thread(self, state: ThreadState) -> None:
        context = ThreadContext(self._executor, name=f"{self._name} {state.number}")
        job: Holding | None = None
        try:
            while (job := self._wait_for_job(state)) is not None:
                job.sessions = context.sessions
                state.job = job  # already: to ask may import the task, and that may take too long
                is_async = self._executor.is_async(job)
                if is_async:
                    with state.lock:
                        state.job = job.sessions = None
                if job.fate.abandoned:
                    break
                if is_async:
                    self._coroutines.add(job)
                    state.busy = False  # before it starts: its end finds the slot free
                    self._coroutines.start(job)
                elif not self._run_sync_job(context, state, job):
                    break
        except INTERRUPTIONS:
            pass  # raised for a job that was given up, and that ended by itself just before
        except BaseException as error:  # outside a job: the thread is the worker's, which ends
            if job is not None:
                reason = f"the thread that was to run the job broke ({type(error).__name__})"
                self._on_finished(job, self._executor.build_crash_outcome(job, reason))
            raise
        finally:
            if job is not None:
                self._stuck.pop(job, None)
            context.close()

    def _wait_for_job(self, state: ThreadState) -> Holding | None:
        """Return the next job once there is one, None at the stop; `post` is busy from before the job waits no more."""
        while not self._stopping:
            state.busy = True
            if not len(self._coroutines) or self._busy_slots <= self._size:  # else they have all the slots
                try:
                    return self._waiting.popleft()
                except IndexError:
                    pass
            state.busy = False
            if not self._waiting or self._busy_slots >= self._size:  # else one has come in between
                state.wakeups.get()
                state.wakeup_pending = False
        return None

    def _on_async_job_finished(self, job: Holding, outcome: Ending | None, *, start_next: bool = True) -> None:
        self._on_finished(job, outcome)
        try:
            next_job = self._waiting[0]
        except IndexError:
            return
        if not (start_next and self._executor.is_known_as_async(next_job)):
            self._wake_threads(1)
            return
        self._coroutines.reserve_slot()  # before it waits no more: it counts all the while
        try:
            if self._busy_slots > self._size:
                raise ValueError("a thread has taken the slot")
            self._waiting.remove(next_job)
        except ValueError:  # or the job, which is then that thread's alone
            self._coroutines.release_slot()
            if self._count_runnable():  # a thread that has looked meanwhile saw no slot
                self._wake_threads(1)
        else:
            self._coroutines.add(next_job, is_reserved=True)
            self._coroutines.start(next_job)  # without a thread in between

    def _run_sync_job(self, context: ThreadContext, state: ThreadState, job: Holding) -> bool:
        """Run a job on this thread; False if it was given up, and with it the thread."""
        outcome, seconds = context.run(job)
        with state.lock:
            state.job = None  # from here on there is nothing to interrupt
            is_abandoned = job.fate.abandoned
        if is_abandoned:
            return False
        state.finished_count += 1
        state.seconds += seconds
        state.busy = False
        self._on_finished(job, outcome)
        if context.cleanup_error is not None:
            raise context.cleanup_error
        return True


class ThreadState:
    """What one thread is at. Written by that thread alone, so that no lock stands between the jobs of two threads.

    A lock that every job takes would be held by a thread that waits for the interpreter, again and again.
    `lock` is for `abandon` only. `calls` ends its wait for a job, `is_called` is set from then until it has woken.
    """

    __slots__ = ("busy", "wakeups", "job", "wakeup_pending", "lock", "number", "finished_count", "seconds", "thread")

    def __init__(self, number: int, serve: Callable[[ThreadState], None], guard: ThreadGuard) -> None:
        self.number = number
        self.lock = threading.Lock()
        self.busy = False
        self.wakeups: SimpleQueue[None] = SimpleQueue()
        self.wakeup_pending = False
        self.job: Holding | None = None
        self.finished_count = 0
        self.seconds = 0.0
        body = partial(serve, self)
        self.thread = threading.Thread(
            target=guard, args=("job", body), name=f"pgqueue-job-{number}", daemon=True
        )


class IdleThreadWaker:
    """A thread that looks only while jobs wait and others could take them.

    `ended` returns how many jobs have ended, `left` how many wait that an idle thread could take, `call` wakes threads
    for so many jobs.
    """

    def __init__(
        self, *, count_finished: Callable[[], int], count_runnable: Callable[[], int], wake_threads: Callable[[int], object]
    ) -> None:
        self._count_finished = count_finished
        self._count_runnable = count_runnable
        self._wake_threads = wake_threads
        self._check_requested = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="pgqueue-usher", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def request_check(self) -> None:
        """Look after the jobs that wait now."""
        if not self._check_requested.is_set():
            self._check_requested.set()

    def stop(self) -> None:
        """Let the thread end."""
        self._stopping.set()
        self._check_requested.set()

    def _run(self) -> None:
        while self._check_requested.wait() and not self._stopping.is_set():
            before = self._count_finished()
            self._stopping.wait(STALL_CHECK_SECONDS)
            runnable = self._count_runnable()
            if not runnable:
                self._check_requested.clear()
                runnable = self._count_runnable()  # whoever came in between found it set
            if runnable and self._count_finished() == before:
                self._wake_threads(runnable)
            elif runnable:
                self._check_requested.set()
