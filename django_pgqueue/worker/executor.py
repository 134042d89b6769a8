"""Run one attempt of a job: find the task, call it, and turn its result or exception into an outcome.

The pools and the test helpers use `JobExecutor`, which catches everything that a task raises. A job can be
released without using an attempt after a transaction conflict, when no connection is available, or when its
task is unknown or does not accept its arguments. During a deployment, another worker may have matching code.

A pool's threads share one `JobExecutor`. The state of an attempt is on its `ClaimedJob`. The task caches need
no lock, because a race only repeats a lookup. `UnimportableTaskTracker`, which the worker loop reads, has its own lock.
"""

from __future__ import annotations

import random
import sys
import threading
import time
from asyncio import CancelledError, current_task
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, nullcontext, suppress
from contextvars import Context, copy_context
from datetime import timedelta
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.db import Error
from django.db.models import Exists, ExpressionWrapper, F, OuterRef
from django.db.models.fields import DurationField

from ..compat import Task, TaskResultStatus
from ..conf import Options, get_middleware_by_backend
from ..constants import EventKind, FailureKind, FencingMode, State
from ..db.errors import first_line_of_error, is_connect_failure
from ..db.routing import SELECTED_DATABASE
from ..db.sessions import CURRENT_TRACKER
from ..exceptions import (
    INTERRUPTIONS,
    InvalidPayload,
    JobCancelled,
    JobCrashed,
    JobTimeout,
    LeaseLost,
    Retry,
    Snooze,
    unwrap_control_exception,
)
from ..jobs.context import JobContext
from ..jobs.fence import SyncOrAsyncTransaction, atomic_with_job_completion
from ..jobs.lease import ClaimedJob, Lease
from ..jobs.outcomes import AttemptOutcome
from ..jobs.reporting import has_task_started_receivers, log_permanent_failure, log_retry, send_task_started
from ..jobs.results import copy_task_unvalidated, task_result_from_lease
from ..log import escape_unprintable, log_extra, logger
from ..models import Event, Failure, Job
from ..models.querysets import ClockTimestamp
from ..retry import get_next_retry_delay
from ..serialization import (
    decode_payload,
    decode_result,
    encode_result,
    format_exception_as_text,
    get_loggable_exception,
    get_raw_exception_attribute,
)
from ..tasks.arguments import allows_extended_types, check_task_arguments
from ..tasks.base import PgTask, decode_execution_option_overrides, may_have_option_overrides
from ..tasks.middleware import Middleware, RunningAttempt, get_middleware, has_middleware, process_middleware
from ..tasks.registry import describe_import_error, find_task, is_dotted_path
from .cleanup import clear_traceback_locals
from .event_loops import call_and_clear_leaked_loop
from .timeouts import JobTimeoutScope, cancel_current_task_on_timeout

# Import failures are cached, so that a broken module is not executed again for every job.
IMPORT_RETRY_SECONDS = 5.0
MAX_CACHED_IMPORT_FAILURES = 1000

# Bounds on how long this worker stops claiming the jobs of an unknown task.
UNKNOWN_TASK_MIN_SKIP_SECONDS = 1.0
UNKNOWN_TASK_MAX_SKIP_SECONDS = 10.0
MAX_UNKNOWN_TASKS = 1000
# A claimed job is postponed by a quarter of the time that its task has been unknown, within these bounds.
UNKNOWN_TASK_MIN_DELAY = timedelta(seconds=1)
UNKNOWN_TASK_MAX_DELAY = timedelta(minutes=1)

# These events show that a worker was able to import the job's task.
_STARTED_EVENT_KINDS = (EventKind.RELEASED, EventKind.SNOOZED, EventKind.CONFLICT, EventKind.LEASE_REVOKED)

# A job that cannot open its first connection is postponed by a delay in this range, without using an attempt.
# This applies only until the job has been released MAX_NO_CONNECTION_RELEASES times, for any reason.
NO_CONNECTION_DELAY_SECONDS = (1.0, 5.0)
MAX_NO_CONNECTION_RELEASES = 20
# A random delay keeps the job from conflicting with the same transaction again.
CONFLICT_DELAY_SECONDS = (0.5, 1.0)

_NO_TIMEOUT_SCOPE = nullcontext()


class JobExecutor:
    """Runs jobs and returns their outcomes. It keeps no per-job state, so a pool's threads can share it.

    Args:
        options: The backend's options.
        on_options: Called with the job after a timeout or other task options have been applied to it.
        on_unknown: Called with the task path and the reason when a task cannot be imported.
        retry_tracebacks: Whether to log the traceback of a failure that will be retried.
    """

    def __init__(
        self,
        options: Options,
        *,
        on_options: Callable[[ClaimedJob], object],
        on_unknown: Callable[[str, str], object] | None = None,
        retry_tracebacks: bool = False,
    ) -> None:
        self._retry_tracebacks = retry_tracebacks
        self.unknown_tasks = UnimportableTaskTracker()
        self._on_unknown = on_unknown or self.unknown_tasks.record
        self._options = options
        self._on_options = on_options
        self._loader = TaskLoader(options, on_options=on_options)
        # A worker also runs the jobs that other backends put in its queues, and they need their own middleware.
        self._middleware_by_backend = get_middleware_by_backend()
        self._is_async_by_path: dict[str, bool] = {}
        # The functions of tasks whose jobs need nothing but a call, by path. Without this cache, empty jobs
        # measured 34 instead of 30 microseconds of worker CPU, and the worker has no margin over plain psycopg.
        self._functions: dict[str, Callable[..., Any]] = {}
        # Whether the start of an attempt has to be reported. The loop sets this once per batch. If it is
        # None, the check is made for each job.
        self.should_report_start: bool | None = None

    def run(self, job: ClaimedJob) -> AttemptOutcome | None:
        """Run a claimed job and return its outcome. Never raises.

        Return None if there is no outcome to save, for example because the worker has lost the job's lease
        and that is already recorded.

        The job runs in a new `contextvars` context, so its language, time zone and context variables do not
        affect later jobs.
        """
        return Context().run(call_and_clear_leaked_loop, self._run, job)

    def _run(self, job: ClaimedJob) -> AttemptOutcome | None:
        if job.lease_state.cancel_requested or not job.may_start:
            return AttemptOutcome.released(job.lease)
        if job.has_missed_start_deadline:
            return AttemptOutcome.expired(job.lease)
        lease = job.lease
        try:
            function = None if self.should_report_start is not False else self._functions.get(lease.task)
            if function is not None and not (process_middleware or may_have_option_overrides(lease.payload)):
                CURRENT_TRACKER.set(job.connections)
                SELECTED_DATABASE.set(job.using)
                run = job.run
                run.started = time.monotonic()
                args, kwargs = decode_payload(lease.payload)
                try:
                    value = call_and_clear_leaked_loop(function, *args, **kwargs)
                except TypeError:  # Bind the arguments only now, so that successful jobs do not pay for it.
                    _check_job_arguments(self._loader.load_task(job), lease)
                    raise
                if value is None and not run.completed:
                    return AttemptOutcome(lease, time.monotonic() - run.started)
                run.extended_types = allows_extended_types(self._loader.load_task(job))
                return _build_success_outcome(job, value)
            task = self._start_attempt(job)
            if runner := self._get_middleware_runner(task, job):
                return async_to_sync(runner.arun)() if iscoroutinefunction(task.func) else runner.run()
            return _build_success_outcome(job, _call_task(task, job))
        except BaseException as error:  # SystemExit and CancelledError must not stop the worker.
            outcome = self._handle_exception(error, job)
            clear_traceback_locals(error)
            return outcome

    def is_known_async_job(self, job: ClaimedJob) -> bool:
        """Return whether the job's task is already known to be async, without importing the task."""
        return self._is_async_by_path.get(job.lease.task, False)

    def is_async(self, job: ClaimedJob) -> bool:
        """Return whether the job's task is a coroutine function. Return False if it cannot be imported."""
        cached = self._is_async_by_path.get(job.lease.task)
        if cached is not None:
            return cached
        try:
            is_coroutine = iscoroutinefunction(self._loader.load_task(job).func)
        except BaseException:  # run() encounters the same import error and records it.
            return False
        self._is_async_by_path[job.lease.task] = is_coroutine
        return is_coroutine

    async def arun(self, job: ClaimedJob) -> AttemptOutcome | None:
        """Run an async job on the current event loop and return its outcome. See `JobExecutor.run()`."""
        if not job.may_start:
            return AttemptOutcome.released(job.lease)
        if job.has_missed_start_deadline:
            return AttemptOutcome.expired(job.lease)
        try:
            # A signal receiver may query the database, which Django forbids on an event loop.
            try:
                if has_task_started_receivers():
                    task = await sync_to_async(self._start_attempt)(job)
                else:
                    task = self._start_attempt(job)
            except ArgumentMismatch as mismatch:  # Postponing the job also queries the database.
                return await sync_to_async(self._handle_exception)(mismatch, job)
            if runner := self._get_middleware_runner(task, job):
                return await runner.arun()
            return _build_success_outcome(job, await _acall_task(task, job))
        except BaseException as error:
            return self._handle_exception(error, job)

    def _start_attempt(self, job: ClaimedJob) -> Task:
        CURRENT_TRACKER.set(job.connections)
        SELECTED_DATABASE.set(job.using)
        task = self._loader.load_task(job)
        _check_job_arguments(task, job.lease)
        self._apply_task_options(job, task)
        if self.should_report_start is not False:
            send_task_started(job.lease, task)
        if not (task.takes_context or _is_transactional_task(task) or self._functions.get(job.lease.task)):
            self._cache_task_function(job, task)
        job.run.started = time.monotonic()
        return task

    def _get_middleware_runner(self, task: Task, job: ClaimedJob) -> MiddlewareRunner | None:
        """Return an object that runs the job inside its middleware, or None if the job has no middleware."""
        paths = self._middleware_by_backend.get(job.lease.backend, self._options.middleware)
        if not has_middleware(paths, task):
            return None
        return MiddlewareRunner(
            get_middleware(paths, task), task, job, self._get_exception_outcome, self._log_failure_early
        )

    def _cache_task_function(self, job: ClaimedJob, task: Task) -> None:
        """Cache the task's function so that later jobs can call it directly, which is faster.

        This applies only to synchronous tasks without middleware or options such as a timeout.
        """
        if has_middleware(self._options.middleware, task) or any(self._middleware_by_backend.values()):
            return
        run, lease = job.run, job.lease
        has_options = run.timeout or run.backoff or run.no_retry_on or lease.is_strict
        is_direct_call = type(task).call in (Task.call, PgTask.call) and not iscoroutinefunction(task.func)
        if is_direct_call and not has_options and getattr(task, "lease", None) is None:
            self._functions[lease.task] = task.func

    def _handle_exception(self, error: BaseException, job: ClaimedJob) -> AttemptOutcome | None:
        """Return the outcome of an attempt that raised `error`, and log its traceback if necessary."""
        return self._log_failure_early(self._get_exception_outcome(error, job), job)

    def _log_failure_early(self, outcome: AttemptOutcome | None, job: ClaimedJob) -> AttemptOutcome | None:
        """Log the job's failure if the log record includes a traceback, and return the outcome.

        Such a record is written here, where the exception object exists in both pools, and where the context that
        the job gave to a tool like Sentry still applies. The returned outcome records whether it was logged, so
        that it is not logged twice.
        """
        if outcome is None or job.is_lease_possibly_lost or job.outcome_flags.decided:
            return outcome  # Logged after the outcome is saved.
        if job.outcome_flags.timed_out_at is not None:
            return outcome  # Also logged later, because a child process is killed before it flushes its log.
        if outcome.state == State.FAILED:
            log_permanent_failure(outcome)
        elif outcome.is_retry and self._retry_tracebacks:
            log_retry(outcome, with_traceback=True)
        else:
            return outcome
        return outcome._replace(is_logged=True)

    def _get_exception_outcome(self, error: BaseException, job: ClaimedJob) -> AttemptOutcome | None:
        """Return the outcome of an attempt that raised `error`. Never raises."""
        lease = job.lease
        if job.run.completed:  # The job has already committed its completion.
            text = format_exception_as_text(error)
            logger.warning(
                "Job %s (%s): was already saved as done, but then raised %s: %s",
                lease.job_id,
                lease.task,
                text.exception_class.rpartition(".")[2],
                first_line_of_error(error),
                exc_info=get_loggable_exception(error, text),
                extra=log_extra("raised_after_completion", lease),
            )
            return AttemptOutcome.from_completed_job(job)
        try:
            outcome = self._classify_exception(unwrap_control_exception(error), job)
        # Any attribute access on the exception, even isinstance(), can run the job's code.
        except BaseException:
            outcome = (
                None
                if job.outcome_flags.abandoned
                else self._build_failure_outcome(error, job, FailureKind.ERROR)
            )
        return outcome

    def _classify_exception(self, error: BaseException, job: ClaimedJob) -> AttemptOutcome | None:
        """Return the outcome, such as a retry or a permanent failure, for a job that raised `error`.

        Return None if nothing needs saving, because the lease was lost or the worker has terminated the job.
        """
        lease = job.lease
        if isinstance(error, LeaseLost) and error.verdict and error.job_id == lease.job_id:
            return None  # The rejection is already recorded.
        if job.outcome_flags.abandoned:
            return None  # The worker has already submitted an outcome, such as a timeout.
        if should_wait_for_connection(error, job):
            return postpone_after_connect_failure(error, lease)
        if isinstance(error, NoMatchingTask):
            if isinstance(error, ArgumentMismatch):  # The worker keeps claiming the task's other jobs.
                reason = f"TypeError: {first_line_of_error(error.cause)}"
            else:
                reason = describe_import_error(error.cause)
                self._on_unknown(lease.task, reason)
            grace = self._options.unknown_task_grace
            if outcome := postpone_job_with_unknown_task(lease, reason, grace=grace, using=job.using):
                if isinstance(error, ArgumentMismatch) and outcome.event is not None:
                    logger.warning(
                        "Job %s (%s): postponed, because this worker's version of the task rejects its arguments: %s",
                        lease.job_id,
                        lease.task,
                        reason,
                        extra=log_extra("argument_mismatch", lease),
                    )
                return outcome
            error, job.run.no_retry_on = error.cause, (BaseException,)
        return self._build_error_outcome(error, job)

    def build_timeout_outcome(self, job: ClaimedJob) -> AttemptOutcome:
        """Return the outcome of a job that exceeded its timeout.

        The attempt fails, unless the job had already marked itself as done in the database.
        """
        if job.run.completed:
            logger.warning(
                "Job %s (%s): terminated; it was already saved as done but kept running past its timeout of %g s",
                job.lease.job_id,
                job.lease.task,
                job.run.timeout,
                extra=log_extra("timed_out_after_completion", job.lease),
            )
            return AttemptOutcome.from_completed_job(job)
        return self._build_error_outcome(job.build_timeout_error(), job)

    def build_crash_outcome(self, job: ClaimedJob, reason: str) -> AttemptOutcome:
        """Return a failed outcome for a job whose process died, with `reason` as the error message."""
        return self._build_error_outcome(JobCrashed(reason), job)

    def _apply_task_options(self, job: ClaimedJob, task: Task) -> None:
        """Apply the task's own options, such as its lease duration, timeout and retry policy, to the job.

        If the lease duration changes, the next heartbeat applies it in the database.
        """
        lease, run = job.lease, job.run
        duration, fencing, timeout = lease.duration, self._options.fencing, self._options.timeout
        grace = self._options.timeout_grace
        if isinstance(task, PgTask):
            overrides = decode_execution_option_overrides(lease.payload)  # Empty for almost every job.
            options: Any = copy_task_unvalidated(task, **overrides) if overrides else task
            duration = options.lease or duration
            if options.fencing is not None and options.fencing in FencingMode.values:
                fencing = FencingMode(options.fencing)
            timeout = options.timeout or timeout
            grace = grace if options.timeout_grace is None else options.timeout_grace
            run.extended_types = task.extended_types
            run.backoff, run.no_retry_on = options.backoff, options.no_retry_on
        run.timeout = timeout.total_seconds() if timeout else None
        if timeout:
            run.timeout_grace = grace.total_seconds()
        if (duration, fencing) != (lease.duration, lease.fencing):
            job.lease = lease._replace(duration=duration, fencing=fencing)
        elif not (run.timeout or run.backoff or run.no_retry_on):
            return
        self._on_options(job)

    def _build_error_outcome(self, error: BaseException, job: ClaimedJob) -> AttemptOutcome:
        lease = job.lease
        if isinstance(error, Snooze) and isinstance(getattr(error, "delay", None), timedelta):
            return AttemptOutcome.snoozed(lease, error.delay)
        if error is job.run.conflict:
            return postpone_after_transaction_conflict(lease, error)
        kind = FailureKind.ERROR
        if isinstance(error, JobCancelled) or (
            isinstance(error, CancelledError) and job.lease_state.cancel_requested
        ):
            kind = FailureKind.CANCELLED
        elif isinstance(error, JobTimeout):
            kind = FailureKind.TIMEOUT
        elif (
            isinstance(error, Retry)
            and job.run.timeout_grace
            and (job.outcome_flags.timed_out_at or job.has_timed_out)
        ):
            # Retry sets the delay, and its cause is recorded as the failure.
            kind = FailureKind.TIMEOUT
            if not isinstance(error.__cause__, JobTimeout):
                error.__cause__ = job.build_timeout_error()
        elif isinstance(error, JobCrashed):
            kind = FailureKind.CRASHED
        return self._build_failure_outcome(error, job, kind)

    def _build_failure_outcome(
        self, error: BaseException, job: ClaimedJob, kind: FailureKind
    ) -> AttemptOutcome:
        """Build the outcome of a failed attempt, including the delay before the job is retried.

        This never raises, even if the exception's class has broken methods or attributes.
        """
        lease = job.lease
        delay = get_next_retry_delay(
            attempt=lease.attempt,
            max_attempts=lease.max_attempts,
            exception=error,
            policies=(job.run.backoff, self._options.backoff),
            no_retry_on=job.run.no_retry_on,
            # These failures are handled on the worker's own threads, which a slow backoff function would
            # block.
            may_call=kind not in (FailureKind.TIMEOUT, FailureKind.CRASHED),
        )
        cause = get_raw_exception_attribute(error, "__cause__")
        if issubclass(type(error), Retry) and cause is not None:
            error = cause
        outcome = AttemptOutcome.failed(lease, format_exception_as_text(error), delay, kind, error)
        return outcome._replace(seconds=job.run.elapsed_seconds)


class MiddlewareRunner:
    """Runs one attempt of a job inside its middleware, and returns the attempt's outcome.

    A failure is logged only after all middleware has exited, because middleware can suppress the exception.
    """

    def __init__(
        self,
        middleware: Sequence[Middleware],
        task: Task,
        job: ClaimedJob,
        get_exception_outcome: Callable[[BaseException, ClaimedJob], AttemptOutcome | None],
        log_failure_early: Callable[[AttemptOutcome | None, ClaimedJob], AttemptOutcome | None],
    ) -> None:
        self._middleware = middleware
        self._task = task
        self._job = job
        self._get_exception_outcome = get_exception_outcome
        self._log_failure_early = log_failure_early
        # Failures are logged with the task's context variables, such as a request ID that middleware has set.
        self._variables = copy_context()
        self._success: AttemptOutcome | None = None
        self._last_error: tuple[BaseException, AttemptOutcome | None] | None = None

    def run(self) -> AttemptOutcome | None:
        """Run the attempt on this thread, inside each middleware's `wrap_attempt()`."""
        attempt = self._create_attempt()
        try:
            with ExitStack() as stack:
                try:
                    for middleware in self._middleware:
                        stack.enter_context(middleware.wrap_attempt(attempt))
                    self._record_result(attempt, _call_task(self._task, self._job))
                finally:
                    self._variables = copy_context()
        except BaseException as error:
            outcome = self._variables.run(self._handle_exception, error)
            clear_traceback_locals(error)
            return outcome
        return self._success or _build_success_outcome(self._job, None)

    async def arun(self) -> AttemptOutcome | None:
        """Run the attempt on the current event loop, inside each middleware's `awrap_attempt()`."""
        attempt = self._create_attempt()
        try:
            async with AsyncExitStack() as stack:
                try:
                    for middleware in self._middleware:
                        await stack.enter_async_context(middleware.awrap_attempt(attempt))
                    self._record_result(attempt, await _acall_task(self._task, self._job))
                finally:
                    self._variables = copy_context()
        except BaseException as error:
            return self._variables.run(self._handle_exception, error)
        return self._success or _build_success_outcome(self._job, None)

    def _create_attempt(self) -> RunningAttempt:
        return RunningAttempt(
            self._task, _create_job_context(self._task, self._job), self._get_cached_outcome
        )

    def _record_result(self, attempt: RunningAttempt, value: Any) -> None:
        self._success = _build_success_outcome(self._job, value)
        attempt.result = decode_result(self._success.result) if self._job.run.completed else value

    def _get_cached_outcome(self, error: BaseException) -> AttemptOutcome | None:
        """Return the job's outcome for an exception, cached so that the retry policy is evaluated only once."""
        if self._last_error is None or self._last_error[0] is not error:
            self._last_error = error, self._get_exception_outcome(error, self._job)
        return self._last_error[1]

    def _handle_exception(self, error: BaseException) -> AttemptOutcome | None:
        return self._log_failure_early(self._get_cached_outcome(error), self._job)


def _build_success_outcome(job: ClaimedJob, value: Any) -> AttemptOutcome:
    if job.run.completed:
        return AttemptOutcome.from_completed_job(job)
    return AttemptOutcome.done(
        job.lease, encode_result(value, extended_types=job.run.extended_types), job.run.elapsed_seconds
    )


def _prepare_arguments(task: Task, job: ClaimedJob) -> tuple[list[Any], dict[str, Any]]:
    args, kwargs = job.lease.arguments()
    if task.takes_context:
        args = [_create_job_context(task, job), *args]
    return args, kwargs


def _create_job_context(task: Task, job: ClaimedJob) -> JobContext:
    result = partial(
        task_result_from_lease, job.lease, status=TaskResultStatus.RUNNING, task=task, using=job.using
    )
    return JobContext(task_result=result, claimed_job=job)


def _is_transactional_task(task: Task) -> bool:
    return isinstance(task, PgTask) and task.transactional


def _call_task(task: Task, job: ClaimedJob) -> Any:
    args, kwargs = _prepare_arguments(task, job)
    with JobTimeoutScope(job) if job.run.timeout_grace else _NO_TIMEOUT_SCOPE:
        if not _is_transactional_task(task):
            return _call_task_synchronously(task, args, kwargs)
        # The task and its fenced completion share one transaction, which locks the job's row throughout.
        with atomic_with_job_completion(job) as completion:
            completion.result = _call_task_synchronously(task, args, kwargs)
    return None


def _call_task_synchronously(task: Task, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Call a sync or async task from synchronous code."""
    if not iscoroutinefunction(task.func):
        return call_and_clear_leaked_loop(task.call, *args, **kwargs)

    # Task.call() passes the exception through a Future, which tests its truth value. A falsy exception,
    # such as one whose __len__() returns 0, would be dropped and the job recorded as done.
    async def capture_result_or_exception() -> tuple[Any, Exception | None]:
        cancel_current_task_on_timeout()
        try:
            return await task.func(*args, **kwargs), None
        except Exception as error:
            return None, error

    value, error = async_to_sync(capture_result_or_exception)()
    if error is not None:
        raise error
    return value


async def _acall_task(task: Task, job: ClaimedJob) -> Any:
    args, kwargs = _prepare_arguments(task, job)
    with JobTimeoutScope(job, current_task()) if job.run.timeout_grace else _NO_TIMEOUT_SCOPE:
        if not _is_transactional_task(task):
            return await task.func(*args, **kwargs)
        async with SyncOrAsyncTransaction(lambda: atomic_with_job_completion(job)) as completion:
            completion.result = await task.func(*args, **kwargs)
    return None


class NoMatchingTask(Exception):
    """This process has no task that can run the job, but a worker with different code may have one."""

    def __init__(self, cause: BaseException) -> None:
        super().__init__()
        self.__cause__ = self.cause = cause


class TaskNotFound(NoMatchingTask):
    """Raised when this worker cannot import a job's task. `cause` is the import error."""


class ArgumentMismatch(NoMatchingTask):
    """Raised when this worker's version of a task does not accept the job's arguments."""


def _check_job_arguments(task: Task, lease: Lease) -> None:
    """Raise ArgumentMismatch if the job's arguments cannot be bound to the task's parameters."""
    with suppress(InvalidPayload):  # Raised again when the task is called, as an ordinary failure.
        args, kwargs = lease.arguments()
        try:
            check_task_arguments(task, args, kwargs)
        except TypeError as error:
            raise ArgumentMismatch(error) from error


class TaskLoader:
    """Imports tasks by their dotted path and caches them.

    The TIMEOUT setting limits how long an import may take.
    """

    def __init__(self, options: Options, *, on_options: Callable[[ClaimedJob], object]) -> None:
        self._options = options
        self._on_options = on_options
        self._tasks: dict[str, Task] = {}
        self._import_failures: dict[str, tuple[BaseException, float]] = {}  # The error and its time.

    def load_task(self, job: ClaimedJob) -> Task:
        """Import and return the job's task. Raise TaskNotFound if this worker cannot import it."""
        path = job.lease.task
        task = self._tasks.get(path)
        if task is None:
            task = self._tasks[path] = self._import_task(path, job)
        return task

    def _import_task(self, path: str, job: ClaimedJob) -> Task:
        """Import the task at the dotted `path`, within the time limit of the TIMEOUT setting."""
        if not is_dotted_path(
            path
        ):  # The column can contain any text, and no worker can import an invalid path.
            raise ImportError(f"{path!r} is not a valid task path")
        error, failed_at = self._import_failures.get(path, (None, 0.0))
        if error is not None and time.monotonic() < failed_at + IMPORT_RETRY_SECONDS:
            raise TaskNotFound(error)
        run = job.run
        if self._options.timeout is not None:
            run.timeout, run.started = self._options.timeout.total_seconds(), time.monotonic()
            self._on_options(job)
        try:
            task = find_task(path)
        except BaseException as error:
            with suppress(BaseException):  # A frozen dataclass, for example, rejects notes.
                error.add_note(f"This error occurred while importing the task {path}.")
            if issubclass(type(error), INTERRUPTIONS) or is_connect_failure(error):
                raise
            self._cache_import_failure(path, error)
            raise TaskNotFound(error) from error
        finally:
            run.started = None  # The import does not count towards the task's timeout.
        if is_threading_patched_by_gevent() and iscoroutinefunction(task.func):
            raise RuntimeError(f"{path} is async and cannot run under gevent. Start a worker without gevent.")
        return task

    def _cache_import_failure(self, path: str, error: BaseException) -> None:
        self._import_failures[path] = (error, time.monotonic())
        if len(self._import_failures) > MAX_CACHED_IMPORT_FAILURES:
            self._import_failures.pop(next(iter(self._import_failures)), None)


class UnimportableTaskTracker:
    """Tracks the tasks that this worker cannot import, so that it temporarily stops claiming their jobs.

    Otherwise a backlog of such jobs would delay all other jobs, and would be kept from workers that can run
    them. This class is thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pauses: dict[str, tuple[float, float]] = {}  # (end time, duration), oldest first.

    def record(self, task: str, reason: str) -> None:
        """Record that a task could not be imported, and stop claiming its jobs for a while.

        The pause grows exponentially with repeated failures. The first failure logs a warning.
        """
        with self._lock:
            now, previous = time.monotonic(), self._pauses.get(task)
            until, pause = previous or (0.0, 0.0)
            if until > now:
                return
            self._pauses.pop(task, None)
            pause = min(max(2 * pause, UNKNOWN_TASK_MIN_SKIP_SECONDS), UNKNOWN_TASK_MAX_SKIP_SECONDS)
            self._pauses[task] = now + pause * random.uniform(0.8, 1.2), pause
            if len(self._pauses) > MAX_UNKNOWN_TASKS:
                del self._pauses[next(iter(self._pauses))]
        if previous is None:
            logger.warning(
                "The task %s is unknown to this worker, so its jobs are left for other workers: %s",
                task,
                reason,
                extra={**log_extra("unknown_task"), "task": escape_unprintable(task)},
            )

    def get_skipped_tasks(self) -> list[str]:
        """Return the dotted paths of tasks that recently failed to import, whose jobs the worker should skip."""
        if not self._pauses:
            return []
        with self._lock:
            now = time.monotonic()
            return [task for task, (until, _) in self._pauses.items() if until > now]


def postpone_job_with_unknown_task(
    lease: Lease, reason: str, *, grace: timedelta, using: str
) -> AttemptOutcome | None:
    """Return an outcome that postpones a job whose task is missing or incompatible on this worker.

    Postponing does not use up an attempt. If the problem has lasted for the duration `grace`, return None so
    that the job fails instead.
    """
    if not grace:
        return None
    try:
        since = _get_time_since_task_became_unknown(lease, using)
    except Error:  # The check is repeated when the job is next claimed.
        since = timedelta(0)
    elapsed = since or timedelta(0)
    if elapsed >= grace:
        return None
    delay = min(max(elapsed / 4, UNKNOWN_TASK_MIN_DELAY), UNKNOWN_TASK_MAX_DELAY) * random.uniform(1, 1.5)
    outcome = AttemptOutcome.postponed(lease, delay, reason, EventKind.UNKNOWN_TASK)
    return outcome if since is None else outcome._replace(event=None, note="")


def _get_time_since_task_became_unknown(lease: Lease, using: str) -> timedelta | None:
    """Return how long workers have been unable to import the job's task.

    Return None if no import failure has been recorded since the job last ran or was retried.
    """
    failed_since = Failure.objects.filter(job_id=OuterRef("job_id"), generation__gt=OuterRef("generation"))
    age = ExpressionWrapper(ClockTimestamp() - F("created_at"), output_field=DurationField())
    events = Event.objects.using(using).filter(
        job_id=lease.job_id,
        kind__in=[EventKind.UNKNOWN_TASK, EventKind.RETRIED, *_STARTED_EVENT_KINDS],
        created_at__gte=Job.objects.filter(pk=lease.job_id).values(
            "enqueued_at"
        ),  # Ignore the events of an earlier job with the same ID.
    )
    newest = events.order_by("-id").values_list("kind", age, Exists(failed_since)).first()
    if newest is None or newest[0] != EventKind.UNKNOWN_TASK or newest[2]:
        return None
    since: timedelta = newest[1]
    return since


def postpone_after_transaction_conflict(lease: Lease, error: BaseException) -> AttemptOutcome:
    """Log that a transaction conflict rolled the job back, and return an outcome that postpones the job."""
    reason = first_line_of_error(error)
    logger.info(
        "Job %s (%s): rolled back in a conflict with another transaction (%s); retrying shortly",
        lease.job_id,
        lease.task,
        reason,
        extra=log_extra("conflict", lease),
    )
    delay = timedelta(seconds=random.uniform(*CONFLICT_DELAY_SECONDS))
    return AttemptOutcome.postponed(lease, delay, reason, EventKind.CONFLICT)


def should_wait_for_connection(error: BaseException, job: ClaimedJob) -> bool:
    """Return whether to postpone the job because it could not open its first database connection.

    A job is postponed only a limited number of times, so that a permanent problem is eventually reported as a failure.
    """
    lease, sessions = job.lease, job.connections
    return (
        is_connect_failure(error)
        and sessions is not None
        and sessions.never_connected
        and lease.generation - lease.attempt < MAX_NO_CONNECTION_RELEASES
    )


def postpone_after_connect_failure(error: BaseException, lease: Lease) -> AttemptOutcome:
    """Log that no database connection was available, and return an outcome that postpones the job."""
    delay = timedelta(seconds=random.uniform(*NO_CONNECTION_DELAY_SECONDS))
    reason = f"no database connection available: {first_line_of_error(error)}"
    logger.warning(
        "Job %s (%s): %s; released to run again in %.1f s",
        lease.job_id,
        lease.task,
        reason,
        delay.total_seconds(),
        extra=log_extra("connection_unavailable", lease),
    )
    return AttemptOutcome.postponed(lease, delay, reason)


def is_threading_patched_by_gevent() -> bool:
    """Return whether gevent has monkey-patched `threading`, in which case async tasks cannot run."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
