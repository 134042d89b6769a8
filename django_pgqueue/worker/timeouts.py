"""Interrupt a job that has reached its timeout, and leave its database connections usable for cleanup.

The worker loop decides when a job has timed out, and the pool calls `interrupt_timed_out_job()` in the process that
runs the job. If the job is still running after the grace period, the pool abandons or kills it instead.

The executor calls the task inside a `JobTimeoutScope`. A short-lived thread interrupts the job and cancels its
queries while holding the scope's lock. The job takes the same lock before it sees the exception and before it
leaves the scope, so the cancellation cannot hit a cleanup query or a later job.
"""

from __future__ import annotations

import asyncio
import ctypes
import signal
import threading
import time
from contextlib import suppress
from contextvars import ContextVar
from types import FrameType, TracebackType
from typing import Any

from django.db import connections

from ..db.driver import discard_running_query
from ..exceptions import JobTimeout, Retry
from ..jobs.lease import ClaimedJob

COMMIT_POLL_SECONDS = 0.02

_current_scope: ContextVar[JobTimeoutScope | None] = ContextVar("django_pgqueue_timeout_scope", default=None)


def interrupt_timed_out_job(job: ClaimedJob) -> None:
    """Mark a job that runs in this process as timed out, and interrupt it without blocking the caller."""
    job.outcome_flags.timed_out_at = time.monotonic()
    with suppress(RuntimeError):  # Without a thread, the job is still terminated after the grace period.
        threading.Thread(target=job.run.interrupt, name="pgqueue-timeout", daemon=True).start()


def cancel_current_task_on_timeout() -> None:
    """Arrange for the current asyncio task to be cancelled if the running job times out."""
    if (scope := _current_scope.get()) is not None:
        scope.asyncio_task = asyncio.current_task()


def raise_in_thread(thread: threading.Thread, error: type[BaseException]) -> None:
    """Raise an exception in another thread when that thread next runs Python code."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(error))


class JobTimeoutScope:
    """A context manager around the code that a job's timeout may interrupt.

    After a timeout, the block raises JobTimeout even if the task returned or raised a different exception.
    Only `Retry` passes through, so that the task can choose when its next attempt starts.
    """

    def __init__(self, job: ClaimedJob, asyncio_task: asyncio.Task[Any] | None = None) -> None:
        self.asyncio_task = asyncio_task
        self._job = job
        self._lock = threading.RLock()
        self._is_open = True
        self._thread = threading.current_thread()
        # A child process runs jobs on its main thread, where a signal can also interrupt system calls. The test
        # helpers, which track no connections, never interrupt a job.
        self._uses_signal = self._thread is threading.main_thread() and job.connections is not None

    def __enter__(self) -> None:
        _current_scope.set(self)  # Each job has its own context, so this needs no reset.
        if self._uses_signal:
            self._previous_handler = signal.signal(signal.SIGUSR1, self._handle_signal)
        self._job.run.interrupt = self._interrupt_job
        if self._job.outcome_flags.timed_out_at is not None:
            # The job timed out before it could be interrupted. __exit__() undoes the setup and raises JobTimeout.
            self.__exit__(None, None, None)

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._lock:
            self._is_open = False
        self._job.run.interrupt = self.asyncio_task = None
        if self._uses_signal:
            signal.signal(signal.SIGUSR1, self._previous_handler or signal.SIG_DFL)
        if exc_type not in (JobTimeout, Retry) and not self._job.run.completed:
            self._job.raise_if_timed_out()

    def _interrupt_job(self) -> None:
        job = self._job
        while job.run.committing_since is not None:  # An interrupted commit would have an unknown result.
            time.sleep(COMMIT_POLL_SECONDS)  # noqa: TID251 (a daemon thread cannot delay shutdown)
        with self._lock:
            if not self._is_open:
                return
            if self.asyncio_task is not None:
                with suppress(RuntimeError):  # The event loop is closed.
                    self.asyncio_task.get_loop().call_soon_threadsafe(self._cancel_asyncio_task)
            elif self._uses_signal:
                signal.pthread_kill(self._thread.ident or 0, signal.SIGUSR1)
            else:
                raise_in_thread(self._thread, self._build_timeout_exception_class())
            # The interruption is already pending, so the job does not see the cancelled query's error.
            if job.connections is not None:
                job.connections.cancel_queries()

    def _cancel_asyncio_task(self) -> None:
        with self._lock:
            if self._is_open and self.asyncio_task is not None:
                self.asyncio_task.cancel()

    def _handle_signal(self, signum: int, frame: FrameType | None) -> None:
        if self._is_open and self._job.outcome_flags.timed_out_at is not None:
            raise self._prepare_timeout_error()

    def _build_timeout_exception_class(self) -> type[JobTimeout]:
        """Return a JobTimeout subclass to raise in the job's thread from another thread.

        Its constructor discards the job's interrupted queries, so that the job's `except` and `finally`
        blocks can use the database.
        """
        prepare_for_cleanup = self._prepare_timeout_error

        class InjectedTimeout(JobTimeout):
            def __new__(cls, *args: object) -> Any:
                return prepare_for_cleanup()

        return InjectedTimeout

    def _prepare_timeout_error(self) -> JobTimeout:
        """Discard this thread's interrupted database queries, and return the JobTimeout to raise in the job."""
        with self._lock:
            for connection in connections.all(initialized_only=True):
                if connection.vendor == "postgresql" and connection.connection is not None:
                    discard_running_query(connection.connection)
        return self._job.build_timeout_error()
