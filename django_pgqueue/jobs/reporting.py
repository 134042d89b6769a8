"""Send signals and write log records when jobs are enqueued, started and finished.

The backend, the worker and maintenance call these functions. Signal receivers cannot change a job's outcome.
Each finished attempt has one log record, at level ERROR if the job has failed permanently.
"""

import logging
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

from django.tasks import TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started

from ..compat import Task, TaskResult
from ..constants import PENDING_RESULT, EventKind, FailureKind, State
from ..current_job import reraise_interruption
from ..exceptions import JobCancelled, JobCrashed, JobInterrupted, JobTimeout
from ..log import has_handler_for_log_level, jobs_logger, log_extra, logger
from ..models import Job
from ..models.failure import OLDEST_FIRST
from ..serialization import decode_result
from ..signals import (
    has_async_receivers,
    has_receivers,
    job_failed,
    mute_builtin_receivers,
    send_signal,
    should_send_signal,
)
from ..tasks.backends import get_signal_sender, is_queue_backend
from ..tasks.registry import find_imported_task
from ..tracebacks import FormattedException, get_loggable_exception
from .lease import Lease
from .outcomes import AttemptOutcome, JobEndedByQueue, OutcomeSaveResult
from .results import (
    LOST_RESULT,
    FailureStore,
    JobError,
    add_earlier_errors,
    task_result_from_job,
    task_result_from_lease,
)


def send_task_enqueued(sender: type, results: Iterable[TaskResult]) -> None:
    """Send the `task_enqueued` signal for each task result, unless nothing would receive or log it."""
    if should_send_signal(task_enqueued, logging.DEBUG):
        for result in results:
            send_signal(task_enqueued, sender, task_result=result)


def send_task_enqueued_for_jobs(backend: BaseTaskBackend, job_ids: Iterable[int], *, using: str) -> None:
    """Send `task_enqueued` for new jobs in the database `using`, except those that have already been deleted."""

    def iter_results() -> Iterator[TaskResult]:
        assert is_queue_backend(backend)
        for job_id in job_ids:
            with suppress(TaskResultDoesNotExist):
                yield backend.get_result(str(job_id), using=using)

    send_task_enqueued(type(backend), iter_results())


def send_task_started(lease: Lease, task: Task, store: FailureStore) -> None:
    """Send Django's `task_started` signal for a job that is about to run, unless nothing would receive or log it."""
    if should_send_signal(task_started, logging.INFO):
        result = task_result_from_lease(lease, status=TaskResultStatus.RUNNING, task=task)
        result = add_earlier_errors(result, lease, store, is_lazy=not has_async_receivers(task_started))
        send_signal(task_started, get_signal_sender(lease.backend), task_result=result)


def needs_job_finished_signals(state: str | None) -> bool:
    """Return whether the `task_finished` or `job_failed` signal must be sent for a job in `state`."""
    return _needs_task_finished_signal(state) or (state == State.FAILED and job_failed.has_listeners(Job))


def _needs_task_finished_signal(state: str | None) -> bool:
    if state == State.DONE:
        return should_send_signal(task_finished, logging.INFO)
    if state == State.FAILED:
        return should_send_signal(task_finished, logging.ERROR)
    # Django has no cancelled status and would log an error, so only the project's receivers count.
    return state == State.CANCELLED and has_receivers(task_finished)


def send_job_finished_signals(write_result: OutcomeSaveResult, store: FailureStore) -> None:
    """Send the `task_finished` and `job_failed` signals, as applicable, after a job's attempt has ended."""
    if write_result.outcome.is_retried_as_new_job:
        return
    lease = write_result.outcome.lease
    try:
        result, sender = _build_task_result(write_result), get_signal_sender(lease.backend)
        result = add_earlier_errors(result, lease, store, is_lazy=not has_async_receivers(task_finished))
        error = _get_exception_for_receivers(write_result.outcome)
        try:
            if error is not None:
                raise error
        # Like django.tasks, send the signal while sys.exc_info() is the job's exception.
        except BaseException:
            send_signal(task_finished, sender, task_result=result)
        else:
            send_signal(task_finished, sender, task_result=result)
        if write_result.state == State.FAILED:
            _send_job_failed_signal(lease, write_result.outcome.kind)
    except BaseException:  # Errors from importing the task or loading its backend must not stop the worker.
        _log_signal_error(lease)


def send_terminated_job_signals(terminated: JobEndedByQueue, *, using: str) -> None:
    """Send `task_finished` and `job_failed`, as applicable, for a job that the queue itself ended.

    An example is a job whose last lease expired. `task_finished` is skipped if the job has since been deleted
    or retried.
    """
    if terminated.state == State.FAILED:
        _send_job_failed_signal(terminated, FailureKind.LEASE_EXPIRED)
    if _needs_task_finished_signal(terminated.state):
        # Importing the task may be what killed its worker, and Django's log record needs only the path.
        _send_task_finished_from_row(terminated, import_task=has_receivers(task_finished), using=using)


def send_batch_failure_signals(
    jobs: Iterable[JobEndedByQueue], error: FormattedException, *, using: str
) -> None:
    """Send `task_finished` and `job_failed` for jobs that have failed together with one import error.

    The caller logs the batch, so Django's own receiver logs nothing.
    """
    for job in jobs:
        if has_receivers(task_finished):
            try:
                raise _build_substitute_exception(error)
            except RuntimeError:
                with mute_builtin_receivers():
                    _send_task_finished_from_row(job, import_task=False, using=using)
        _send_job_failed_signal(job, FailureKind.ERROR)


def _send_task_finished_from_row(terminated: JobEndedByQueue, *, import_task: bool, using: str) -> None:
    try:
        job = Job.objects.using(using).filter(pk=terminated.job_id, state=terminated.state).first()
        if job is not None:
            failures = job.failures.using(using).defer("log").order_by(OLDEST_FIRST)
            result = task_result_from_job(job, failures, import_task=import_task)
            send_signal(task_finished, get_signal_sender(terminated.backend), task_result=result)
    except BaseException as error:  # An unreadable row or a failing import must not stop maintenance.
        reraise_interruption(error, only_in_task=True)
        _log_signal_error(terminated)


def _build_task_result(write_result: OutcomeSaveResult) -> TaskResult:
    outcome = write_result.outcome
    error = outcome.error or outcome.late_error
    return task_result_from_lease(
        outcome.lease,
        status=TaskResultStatus.SUCCESSFUL if write_result.state == State.DONE else TaskResultStatus.FAILED,
        value=LOST_RESULT if outcome.result == PENDING_RESULT else decode_result(outcome.result),
        errors=[JobError(exception_class_path=error.exception_class, traceback=error.traceback)]
        if error
        else [],
        finished_at=write_result.finished_at,
        # Only a slot imports a task, because the import itself can hang or crash the process.
        task=find_imported_task(outcome.lease.task),
    )


def _get_exception_for_receivers(outcome: AttemptOutcome) -> BaseException | None:
    """Return the attempt's exception, or a substitute if the child process that had the exception is gone."""
    if outcome.cause is not None or outcome.error is None:
        return get_loggable_exception(outcome.cause, outcome.error)
    if outcome.kind == FailureKind.TIMEOUT:
        return JobTimeout(outcome.error.message)
    if outcome.kind == FailureKind.CRASHED:
        return JobCrashed(outcome.error.message)
    if outcome.kind == FailureKind.INTERRUPTED:
        return JobInterrupted(outcome.error.message)
    if outcome.kind == FailureKind.CANCELLED:
        return JobCancelled(outcome.lease.job_id)
    return _build_substitute_exception(outcome.error)


def _build_substitute_exception(error: FormattedException) -> RuntimeError:
    return RuntimeError(f"{error.exception_class}: {error.message}")


def _send_job_failed_signal(job: Lease | JobEndedByQueue, kind: FailureKind | None) -> None:
    fields: dict[str, Any] = {
        "job_id": job.job_id,
        "generation": job.generation,
        "task": job.task,
        "queue": job.queue,
    }
    send_signal(job_failed, Job, **fields, kind=kind)


def _log_signal_error(job: Lease | JobEndedByQueue) -> None:
    logger.exception(
        "Job %s (%s): could not send the task_finished or job_failed signal",
        job.job_id,
        job.task,
        extra=log_extra("signal_send_failed", job),
    )


def should_log_outcome(write_result: OutcomeSaveResult) -> bool:
    """Return whether the end of a job's attempt should be logged.

    Return False if it was already logged, or if the job succeeded and INFO logging is disabled.
    """
    if write_result.state == State.DONE:
        return is_success_logging_enabled()
    outcome = write_result.outcome
    # A cancellation request can override a retry that was already logged.
    return not outcome.is_logged or (write_result.state == State.CANCELLED and outcome.is_retry)


def is_success_logging_enabled() -> bool:
    """Return whether a log handler would receive the INFO records of successful jobs."""
    return has_handler_for_log_level(jobs_logger.enable(), logging.INFO)


def log_outcome(write_result: OutcomeSaveResult, *, retry_tracebacks: bool = False) -> None:
    """Log how a job's attempt ended. Snoozed, postponed and unstarted jobs are not logged here.

    If `retry_tracebacks` is true, a failure that will be retried includes its traceback.
    """
    outcome, lease = write_result.outcome, write_result.outcome.lease
    if outcome.is_retried_as_new_job:
        return  # The integration logs its own retries.
    if write_result.state == State.DONE:
        jobs_logger.info(
            "Job %s (%s): done in %.3f s",
            lease.job_id,
            lease.task,
            outcome.seconds,
            extra=_build_log_fields("done", lease, outcome.seconds),
        )
    elif write_result.state == State.FAILED:
        log_permanent_failure(outcome)
    elif outcome.event == EventKind.EXPIRED:
        log_expired_job(lease)
    elif write_result.state == State.CANCELLED:
        logger.info(
            "Job %s (%s): cancelled on request",
            lease.job_id,
            lease.task,
            extra=_build_log_fields("cancelled", lease, outcome.seconds),
        )
    elif outcome.kind is not None:
        log_retry(outcome, with_traceback=retry_tracebacks)
    elif outcome.event == EventKind.RELEASED and outcome.state == State.READY:
        logger.warning(
            "Job %s (%s): %s; released to run again from the beginning. "
            "To split a long job, see docs/recipes/backfill.md.",
            lease.job_id,
            lease.task,
            outcome.note,
            extra=log_extra("job_released", lease),
        )


def log_retry(outcome: AttemptOutcome, *, with_traceback: bool) -> None:
    """Log a failed attempt that will be retried, with the file and line that raised the exception."""
    lease, error = outcome.lease, outcome.error
    logger.warning(
        "Job %s (%s): attempt %s of %s failed: %s; retrying in %.1f s%s",
        lease.job_id,
        lease.task,
        lease.attempt,
        lease.max_attempts,
        _summarize_error(outcome),
        (outcome.delay or timedelta(0)).total_seconds(),
        f" (raised in {error.location})" if error and error.location else "",
        exc_info=get_loggable_exception(outcome.cause, error) if with_traceback else None,
        exc_text=error.traceback if error and with_traceback else None,
        extra=_build_log_fields("attempt_failed", lease, outcome.seconds, kind=outcome.kind),
    )


def log_permanent_failure(outcome: AttemptOutcome) -> None:
    """Log a permanent failure, with its traceback if there is one."""
    lease, error = outcome.lease, outcome.error
    # Error trackers ignore `exc_text`. A killed child's exception is gone, and a timeout may be raised at a later line.
    needs_location = outcome.cause is None or outcome.kind is FailureKind.TIMEOUT
    logger.error(
        "Job %s (%s): attempt %s of %s failed permanently: %s%s",
        lease.job_id,
        lease.task,
        lease.attempt,
        lease.max_attempts,
        _summarize_error(outcome),
        f" (raised in {error.location})" if needs_location and error and error.location else "",
        exc_info=get_loggable_exception(outcome.cause, error),
        exc_text=error and error.traceback,
        extra=_build_log_fields("failed", lease, outcome.seconds, kind=outcome.kind or FailureKind.ERROR),
    )


def log_job_ended_by_lease_expiry(terminated: JobEndedByQueue) -> None:
    """Log a job that failed or was cancelled because its last lease expired."""
    log_args = (terminated.job_id, terminated.task, terminated.worker or "?")
    if terminated.state == State.CANCELLED:
        logger.warning(
            "Job %s (%s): cancelled on request after the lease of worker %s expired %s",
            *log_args,
            f"during attempt {terminated.attempt}" if terminated.attempt else "before the job started",
            extra=_build_log_fields("cancelled", terminated, terminated.seconds),
        )
        return
    logger.error(
        "Job %s (%s): failed permanently: the lease of worker %s expired during attempt %s, and no attempts remain",
        *log_args,
        terminated.attempt,
        extra=_build_log_fields("failed", terminated, terminated.seconds, kind=FailureKind.LEASE_EXPIRED),
    )


def log_expired_job(job: Lease | JobEndedByQueue) -> None:
    """Log a job that was cancelled because it expired before it started."""
    logger.info(
        "Job %s (%s): cancelled because it expired before it started",
        job.job_id,
        job.task,
        extra=log_extra("expired", job),
    )


def log_prerequisite_failure(job: JobEndedByQueue) -> None:
    """Log a job that was cancelled because one of its prerequisites did not succeed."""
    logger.warning(
        "Job %s (%s): cancelled because a prerequisite job failed, was cancelled or was deleted",
        job.job_id,
        job.task,
        extra=log_extra("prerequisite_failed", job),
    )


MAX_ERROR_SUMMARY_CHARS = 200


def _summarize_error(outcome: AttemptOutcome) -> str:
    if outcome.error is None:
        return "its outcome could not be stored"
    name = outcome.error.exception_class.removeprefix("builtins.")
    first_line = outcome.error.message.strip().partition("\n")[0][:MAX_ERROR_SUMMARY_CHARS]
    return f"{name}: {first_line}" if first_line else name


def _build_log_fields(
    event: str, job: Lease | JobEndedByQueue, seconds: float, kind: FailureKind | None = None
) -> dict[str, Any]:
    """Return the `extra` fields for an attempt's log record. `duration` is in seconds."""
    fields = log_extra(event, job)
    fields["attempt"] = job.attempt
    fields["duration"] = round(seconds, 6)
    if kind is not None:
        fields["kind"] = str(kind)
    return fields
