"""The three moments of a job, enqueued, started and ended, told to receivers of signals, who can change nothing."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from typing import Any

from .compat import Task, TaskResult, TaskResultStatus, task_enqueued, task_finished, task_started
from .lease import Lease
from .log import about, logger
from .models import Job
from .outcomes import Settled, Spent
from .paths import imported_task_at, task_at
from .payloads import get_loggable_exception
from .results import JobError, result_of, result_of_lease, sender_of
from .signals import has_receivers, is_heard, job_failed, tell
from .states import Kind, State


def tell_enqueued(sender: type, results: Iterable[TaskResult]) -> None:
    """Tell of new jobs; their results are read only if somebody hears it."""
    if is_heard(task_enqueued, logging.DEBUG):
        for result in results:
            tell(task_enqueued, sender, task_result=result)


def is_start_received() -> bool:
    """Return whether anybody hears that an attempt begins, beside the log of `django.tasks`: its one receiver."""
    return len(task_started.receivers) > 1


def is_start_heard() -> bool:
    """Return whether `task_started` would reach a receiver or a log handler."""
    return is_heard(task_started, logging.INFO)


def tell_started(lease: Lease, task: Task) -> None:
    """Send `task_started` for an attempt."""
    if is_start_heard():
        result = result_of_lease(lease, status=TaskResultStatus.RUNNING, task=task)
        tell(task_started, sender_of(lease.backend), task_result=result)


def is_end_heard(state: str | None) -> bool:
    """Return whether signals need to be sent for a job that has reached `state`."""
    return _needs_task_finished(state) or (state == State.FAILED and job_failed.has_listeners(Job))


def _needs_task_finished(state: str | None) -> bool:
    if state == State.DONE:
        return is_heard(task_finished, logging.INFO)
    if state == State.FAILED:
        return is_heard(task_finished, logging.ERROR)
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
            tell(task_finished, sender, task_result=result)
        else:
            tell(task_finished, sender, task_result=result)
        if settled.state == State.FAILED:
            _tell_failed(lease, settled.ending.kind)
    except BaseException:  # whatever a task's module or its backend's settings do: the worker goes on
        _log_untold(lease)


def tell_spent(spent: Spent, *, using: str) -> None:
    """Send the signals for a job that maintenance has finished. The job may since have been pruned or retried."""
    if spent.state == State.FAILED:
        _tell_failed(spent, Kind.LEASE_EXPIRED)
    if not _needs_task_finished(spent.state):
        return
    try:
        job = Job.objects.using(using).filter(pk=spent.job_id, state=spent.state).first()
        if job is not None:
            # Importing the task may be what killed its worker, and Django's log record needs only the path.
            result = result_of(job, job.failures.order_by("pk"), import_task=has_receivers(task_finished))
            tell(task_finished, sender_of(spent.backend), task_result=result)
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
        task=(imported_task_at if ending.kind in (Kind.TIMEOUT, Kind.CRASHED) else task_at)(
            ending.lease.task
        ),
    )


def _tell_failed(job: Lease | Spent, kind: Kind | None) -> None:
    named: dict[str, Any] = {
        "job_id": job.job_id,
        "generation": job.generation,
        "task": job.task,
        "queue": job.queue,
    }
    tell(job_failed, Job, **named, kind=kind)


def _log_untold(job: Lease | Spent) -> None:
    logger.exception(
        "Job %s (%s): receivers of signals could not be told of its end",
        *(job.job_id, job.task),
        extra=about("announcement_failed", job),
    )
