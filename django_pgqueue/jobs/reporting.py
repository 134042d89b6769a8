"""Send signals and write log records when jobs are enqueued, started and finished.

The backend, the worker and maintenance call these functions. Signal receivers cannot change a job's outcome.
Each finished attempt has one log record, at level ERROR if the job has failed permanently.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

from ..compat import Task, TaskResult, TaskResultStatus, task_enqueued, task_finished, task_started
from ..constants import EventKind, FailureKind, State
from ..log import log_extra, would_be_logged, jobs_logger, logger
from ..models import Job
from ..serialization import get_loggable_exception
from ..signals import has_receivers, should_send_signal, job_failed, send_signal
from ..tasks.registry import find_imported_task, find_task_or_none
from .lease import Lease
from .outcomes import Ending, Settled, Spent
from .results import JobError, result_of, result_of_lease, sender_of


def tell_enqueued(sender: type, results: Iterable[TaskResult]) -> None:
    """Tell of new jobs; their results are read only if somebody hears it."""
    if should_send_signal(task_enqueued, logging.DEBUG):
        for result in results:
            send_signal(task_enqueued, sender, task_result=result)


def is_start_received() -> bool:
    """Return whether `task_started` has a receiver other than Django's own, which only logs."""
    return has_receivers(task_started)


def is_start_heard() -> bool:
    """Return whether `task_started` would reach a receiver or a log handler."""
    return should_send_signal(task_started, logging.INFO)


def tell_started(lease: Lease, task: Task) -> None:
    """Send `task_started` for an attempt."""
    if is_start_heard():
        result = result_of_lease(lease, status=TaskResultStatus.RUNNING, task=task)
        send_signal(task_started, sender_of(lease.backend), task_result=result)


def is_end_heard(state: str | None) -> bool:
    """Return whether signals need to be sent for a job that has reached `state`."""
    return _needs_task_finished(state) or (state == State.FAILED and job_failed.has_listeners(Job))


def _needs_task_finished(state: str | None) -> bool:
    if state == State.DONE:
        return should_send_signal(task_finished, logging.INFO)
    if state == State.FAILED:
        return should_send_signal(task_finished, logging.ERROR)
    # Django has no cancelled status and would log an error, so only the project's receivers count.
    return state == State.CANCELLED and has_receivers(task_finished)


def tell_settled(settled: Settled) -> None:
    """Send `task_finished`, and `job_failed` if applicable, for an outcome that a worker has saved."""
    lease = settled.ending.lease
    try:
        result, sender = _result(settled), sender_of(lease.backend)
        error = get_loggable_exception(settled.ending.cause, settled.ending.error)
        try:
            if error is not None:
                raise error
        except BaseException:  # django.tasks sends its signal where sys.exc_info() is the job's exception
            send_signal(task_finished, sender, task_result=result)
        else:
            send_signal(task_finished, sender, task_result=result)
        if settled.state == State.FAILED:
            _tell_failed(lease, settled.ending.kind)
    except BaseException:  # whatever a task's module or its backend's settings do: the worker goes on
        _log_untold(lease)


def tell_spent(spent: Spent, *, using: str) -> None:
    """Send the signals for a job that maintenance has finished. The job may since have been pruned or retried."""
    if spent.state == State.FAILED:
        _tell_failed(spent, FailureKind.LEASE_EXPIRED)
    if not _needs_task_finished(spent.state):
        return
    try:
        job = Job.objects.using(using).filter(pk=spent.job_id, state=spent.state).first()
        if job is not None:
            # Importing the task may be what killed its worker, and Django's log record needs only the path.
            result = result_of(job, job.failures.order_by("pk"), import_task=has_receivers(task_finished))
            send_signal(task_finished, sender_of(spent.backend), task_result=result)
    except BaseException:  # a row that cannot be read, a module that raises: upkeep goes on
        _log_untold(spent)


def _result(settled: Settled) -> TaskResult:
    ending = settled.ending
    error = ending.error
    return result_of_lease(
        ending.lease,
        status=TaskResultStatus.SUCCESSFUL if settled.state == State.DONE else TaskResultStatus.FAILED,
        value=json.loads(ending.result) if ending.result is not None else None,
        errors=[JobError(exception_class_path=error.exception_class, traceback=error.traceback)]
        if error
        else [],
        finished_at=settled.finished_at,
        # One that has held up its thread or ended its process may do so by its import.
        task=(find_imported_task if ending.kind in (FailureKind.TIMEOUT, FailureKind.CRASHED) else find_task_or_none)(
            ending.lease.task
        ),
    )


def _tell_failed(job: Lease | Spent, kind: FailureKind | None) -> None:
    named: dict[str, Any] = {
        "job_id": job.job_id,
        "generation": job.generation,
        "task": job.task,
        "queue": job.queue,
    }
    send_signal(job_failed, Job, **named, kind=kind)


def _log_untold(job: Lease | Spent) -> None:
    logger.exception(
        "Job %s (%s): receivers of signals could not be told of its end",
        *(job.job_id, job.task),
        extra=log_extra("signal_send_failed", job),
    )


def has_line(settled: Settled) -> bool:
    """Return whether the end has a line, and somebody reads it. Cheap for a job that is done."""
    if settled.state == State.DONE:
        return is_done_written()
    return not settled.ending.is_told


def is_done_written() -> bool:
    """Return whether anybody reads the lines of jobs that are done."""
    return would_be_logged(jobs_logger.logger, logging.INFO)


def tell_end(settled: Settled) -> None:
    """Write the line of an ending that was accepted. What a worker or a job gave back has none here."""
    ending, lease = settled.ending, settled.ending.lease
    if settled.state == State.DONE:
        jobs_logger.info(
            "Job %s (%s): done in %.3f s",
            *(lease.job_id, lease.task, ending.seconds),
            extra=_facts("done", lease, ending.seconds),
        )
    elif settled.state == State.FAILED:
        tell_failed(ending)
    elif ending.event == EventKind.EXPIRED:
        tell_expired(lease)
    elif settled.state == State.CANCELLED:
        logger.info(
            "Job %s (%s): cancelled on request",
            *(lease.job_id, lease.task),
            extra=_facts("cancelled", lease, ending.seconds),
        )
    elif ending.kind is not None:
        delay = ending.delay or timedelta(0)
        logger.warning(
            "Job %s (%s): attempt %s of %s failed: %s; again in %.1f s",
            *(lease.job_id, lease.task, lease.attempt, lease.max_attempts),
            *(_summarize_error(ending), delay.total_seconds()),
            extra=_facts("attempt_failed", lease, ending.seconds, kind=ending.kind),
        )


def tell_failed(ending: Ending) -> None:
    """Log a permanent failure, with its traceback if there is one."""
    lease = ending.lease
    logger.error(
        "Job %s (%s): attempt %s of %s failed, for good: %s",
        *(lease.job_id, lease.task, lease.attempt, lease.max_attempts, _summarize_error(ending)),
        exc_info=get_loggable_exception(ending.cause, ending.error),
        exc_text=ending.error and ending.error.traceback,
        extra=_facts("failed", lease, ending.seconds, kind=ending.kind or FailureKind.ERROR),
    )


def log_exhausted_job(spent: Spent) -> None:
    """Write the line of a job that has ended because its last lease expired."""
    told = (spent.job_id, spent.task, spent.worker or "?", spent.attempt)
    if spent.state == State.CANCELLED:
        logger.warning(
            "Job %s (%s): cancelled on request, once the lease of worker %s for attempt %s had expired",
            *told,
            extra=_facts("cancelled", spent, spent.seconds),
        )
        return
    logger.error(
        "Job %s (%s): failed for good: the lease of worker %s for attempt %s expired, and no attempt is left",
        *told,
        extra=_facts("failed", spent, spent.seconds, kind=FailureKind.LEASE_EXPIRED),
    )


def tell_expired(job: Lease | Spent) -> None:
    """Write the line of a job that has ended because it had not begun in time."""
    logger.info(
        "Job %s (%s): cancelled, for it had not begun before it expired",
        *(job.job_id, job.task),
        extra=log_extra("expired", job),
    )


def tell_doomed(job: Spent) -> None:
    """Write the line of a job that was cancelled because one that it needs is not done."""
    logger.warning(
        "Job %s (%s): cancelled, for a job that it needs has failed, or was cancelled or deleted",
        *(job.job_id, job.task),
        extra=log_extra("prerequisite_failed", job),
    )


MAX_ERROR_SUMMARY_CHARS = 200


def _summarize_error(ending: Ending) -> str:
    if ending.error is None:
        return "its outcome could not be stored"
    name = ending.error.exception_class.removeprefix("builtins.")
    first_line = ending.error.message.strip().partition("\n")[0][:MAX_ERROR_SUMMARY_CHARS]
    return f"{name}: {first_line}" if first_line else name


def _facts(event: str, job: Lease | Spent, seconds: float, kind: FailureKind | None = None) -> dict[str, Any]:
    """Return the fields of a line: `duration` is the seconds for which the attempt ran."""
    facts = log_extra(event, job)
    facts["attempt"] = job.attempt
    facts["duration"] = round(seconds, 6)
    if kind is not None:
        facts["kind"] = str(kind)
    return facts
