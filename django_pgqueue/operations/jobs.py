"""Public operations that cancel, retry, reschedule, move or delete jobs, or revoke their leases.

Each operation takes a single job, an iterable of jobs or a queryset. `by` names the actor in the jobs' events,
and `using` is the alias of the queue's database.

If the queue has several databases, results and model instances refer to their own database. An ID, or a queryset
without `using()`, raises `ValueError` unless `using` is given or `use_database()` or a worker has selected one.

An operation on a single job waits for the job's row lock. An iterable or a queryset is processed in ID order,
with one transaction per batch unless the caller has opened one. Committed batches remain if a later batch fails.
A batch must not wait while it holds other jobs' locks, so locked rows are skipped, then retried for up to ten
seconds. If a row stays locked, the result says so.

Deletion includes a job's failures, effects, events and rejections. It uses the ORM, so `on_delete` applies to
the project's foreign keys.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from django.db import IntegrityError, connections, transaction
from django.db.models import Model, ProtectedError, QuerySet, RestrictedError
from django.utils.translation import gettext_noop

from .. import conf
from ..constants import ALL_QUEUES, PRIORITY, State
from ..db.routing import get_queue_database, iter_queue_databases
from ..log import log_extra, logger
from ..models import Event, Job, Prerequisite, Rejection
from ..policies.workflows import unblock_or_cancel_dependents_on_commit
from .base import (
    JOB_LOCKED,
    JOB_NOT_FOUND,
    JobReference,
    OperationResult,
    build_job_unchanged_result,
    choose_job_database,
    get_job_id_and_database,
    is_single_job,
    summarize_operation_results,
    validate_datetime_or_delay,
)
from .queues import validate_queue_name
from .transitions import (
    ANY_GENERATION,
    FETCH_SIZE,
    RETRY_OPERATION,
    REVOKE_LEASE_OPERATION,
    RUN_NOW_OPERATION,
    JobOperation,
    apply_operation_in_batches,
    apply_operation_to_job,
    build_cancel_operation,
    build_move_operation,
    build_reschedule_operation,
    iter_job_generations,
)

if TYPE_CHECKING:
    Jobs = JobReference | Iterable[JobReference] | QuerySet[Job, Any]


def cancel(jobs: Jobs, /, *, force: bool = False, by: str = "", using: str | None = None) -> OperationResult:
    """Cancel waiting jobs, and request that running jobs stop.

    Args:
        jobs: A job ID, `TaskResult` or `Job` instance, an iterable of them, or a queryset.
        force: Whether to interrupt a running job, as a timeout does. By default, the job stops at its next
            `context.check()`.
        by: The name to record in `Event.actor`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A result that counts the changed jobs, as `"cancelled"` or `"cancellation requested"`, and says why others
        were skipped. It is false if none changed.

    Raises:
        TypeError: If `jobs` has the wrong type.
        ValueError: If the jobs' database is ambiguous.

    Example:
        `operations.cancel(42, by="alice")`
    """
    return _apply_operation_to_jobs(build_cancel_operation(force=force), jobs, by, using)


def retry(jobs: Jobs, /, *, by: str = "", using: str | None = None) -> OperationResult:
    """Run done, failed or cancelled jobs again, with their attempt counts reset.

    Dependent jobs that were cancelled because of a job are retried with it. A job is not changed if another
    unfinished job has its unique key, if a prerequisite must be retried first or was deleted, or if the integration
    that enqueued the job refuses retries. If several of the jobs share a unique key, only the oldest is retried.

    Args:
        jobs: A job ID, `TaskResult` or `Job` instance, an iterable of them, or a queryset.
        by: The name to record in `Event.actor`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A result that counts the changed jobs and says why others were skipped. It is false if none changed.

    Raises:
        TypeError: If `jobs` has the wrong type.
        ValueError: If the jobs' database is ambiguous.

    Example:
        `operations.retry(Job.objects.filter(state="failed", queue="emails"), by="alice")`
    """
    return _apply_operation_to_jobs(RETRY_OPERATION, jobs, by, using)


def run_now(jobs: Jobs, /, *, by: str = "", using: str | None = None) -> OperationResult:
    """Make scheduled jobs due immediately, skipping their delay or retry backoff.

    A job still waits for any concurrency limit, rate limit or prerequisite jobs.

    Args:
        jobs: A job ID, `TaskResult` or `Job` instance, an iterable of them, or a queryset.
        by: The name to record in `Event.actor`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A result that counts the changed jobs and says why others were skipped. It is false if none changed.

    Raises:
        TypeError: If `jobs` has the wrong type.
        ValueError: If the jobs' database is ambiguous.
    """
    return _apply_operation_to_jobs(RUN_NOW_OPERATION, jobs, by, using)


def reschedule(
    jobs: Jobs, /, run_after: datetime | timedelta, *, by: str = "", using: str | None = None
) -> OperationResult:
    """Change when scheduled, blocked or ready jobs are due.

    Args:
        jobs: A job ID, `TaskResult` or `Job` instance, an iterable of them, or a queryset.
        run_after: A datetime, or a timedelta from now. A past datetime means immediately. A naive datetime
            uses the current time zone.
        by: The name to record in `Event.actor`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A result that counts the changed jobs and says why others were skipped. It is false if none changed.

    Raises:
        TypeError: If `jobs` or `run_after` has the wrong type.
        ValueError: If `run_after` is negative or out of range, or the jobs' database is ambiguous.

    Example:
        `operations.reschedule(42, timedelta(hours=1))`
    """
    return _apply_operation_to_jobs(
        build_reschedule_operation(validate_datetime_or_delay(run_after)), jobs, by, using
    )


def move(
    jobs: Jobs,
    /,
    *,
    queue: str | None = None,
    priority: int | None = None,
    by: str = "",
    using: str | None = None,
) -> OperationResult:
    """Change the queue or priority of scheduled, blocked or ready jobs.

    Args:
        jobs: A job ID, `TaskResult` or `Job` instance, an iterable of them, or a queryset.
        queue: The new queue name. `None` keeps the current queue.
        priority: The new priority, from -100 to 100. Higher runs first. `None` keeps the current priority.
        by: The name to record in `Event.actor`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A result that counts the changed jobs and says why others were skipped. It is false if none changed.

    Raises:
        TypeError: If an argument has the wrong type, or both `queue` and `priority` are `None`.
        ValueError: If `priority` is out of range, `queue` is invalid or not allowed by the `TASKS`
            setting, or the jobs' database is ambiguous.

    Example:
        `operations.move([42, 43], queue="urgent", priority=10)`
    """
    return _apply_operation_to_jobs(validate_and_build_move_operation(queue, priority), jobs, by, using)


def revoke_lease(
    jobs: Jobs, /, *, generation: int | None = None, by: str = "", using: str | None = None
) -> OperationResult:
    """Revoke the leases of running jobs and make the jobs ready immediately.

    The worker is not stopped, but its later writes for the job are rejected. The attempt still counts, so a job on
    its last attempt is left unchanged. A job whose cancellation was requested is cancelled instead. A
    rate-limited job is blocked until its limit allows another start.

    Args:
        jobs: A job ID, `TaskResult` or `Job` instance, an iterable of them, or a queryset.
        generation: The job's generation (its claim counter) when you read the job. If the job has been
            claimed again since then, it is left unchanged. Required for a single job, and not allowed for an
            iterable or a queryset. There, each `Job` instance supplies its own generation. For IDs, results and
            querysets, this function reads the generations first, and skips the jobs that are claimed again.
        by: The name to record in `Event.actor`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A result that counts the changed jobs and says why others were skipped. It is false if none changed.

    Raises:
        TypeError: If `jobs` has the wrong type, or `generation` is missing or not allowed.
        ValueError: If the jobs' database is ambiguous.

    Example:
        `operations.revoke_lease(job, generation=job.generation)`
    """
    if generation is None:
        if is_single_job(jobs):
            raise TypeError(
                f"generation is required for a single job, got only {jobs!r:.100}. Pass the Job.generation"
                " that you read, so that a newer claim keeps its lease."
            )
        generation = ANY_GENERATION
    elif not is_single_job(jobs):
        raise TypeError(
            f"generation={generation!r} applies to a single job, got {type(jobs).__name__}."
            " Omit generation, or make one call for each job."
        )
    return _apply_operation_to_jobs(REVOKE_LEASE_OPERATION, jobs, by, using, generation)


def _apply_operation_to_jobs(
    operation: JobOperation, jobs: Jobs, by: str, using: str | None, generation: int = ANY_GENERATION
) -> OperationResult:
    if is_single_job(jobs):
        job_id, using = get_job_id_and_database(jobs, using, iter_queue_databases())
        if job_id is None:
            return JOB_NOT_FOUND
        return apply_operation_to_job(operation, job_id, generation=generation, by=str(by), using=using)
    generations, using = _get_job_generations_and_database(
        jobs, using, trust_instances=operation is REVOKE_LEASE_OPERATION
    )
    batches = apply_operation_in_batches(operation, generations, by=str(by), using=using)
    return summarize_operation_results(result for batch in batches for result in batch.values())


def _get_job_generations_and_database(
    jobs: Jobs, using: str | None, *, trust_instances: bool = False
) -> tuple[Iterable[tuple[int, int]], str]:
    """Convert a queryset or iterable of jobs to sorted `(job ID, claim counter)` pairs and a database alias.

    IDs that match no job are kept, so that the operation can report them as skipped. Malformed IDs are
    replaced with 0, which matches no job. With `trust_instances`, a `Job` instance keeps the counter that it was
    loaded with.
    """
    databases = iter_queue_databases()
    if isinstance(jobs, QuerySet) and issubclass(jobs.model, Job):
        loaded_from = getattr(jobs, "_db", None)  # `jobs.db` could be a read replica.
        using = choose_job_database("The queryset", loaded_from, using, databases)
        return iter_job_generations(jobs, using), using
    if isinstance(jobs, QuerySet) and not any(isinstance(row, Model) for row in jobs[:1]):
        jobs = [job_id for job_id in jobs if job_id is not None]  # Another model's column of job IDs.
    if isinstance(jobs, (QuerySet, bytes, bytearray, memoryview)) or not isinstance(jobs, Iterable):
        raise TypeError(
            f"Expected a job ID, TaskResult or Job instance, got {jobs!r:.100}. For several jobs, pass an"
            " iterable of them, or a queryset of jobs such as Job.objects.filter(...)."
        )
    jobs = list(jobs)
    references = [get_job_id_and_database(job, using, databases) for job in jobs]
    aliases = sorted({alias for _, alias in references}) or [get_queue_database(using)]
    if len(aliases) > 1:
        raise ValueError(f"The jobs are in different databases, {aliases}. Make one call for each database.")
    ids = sorted({job_id or 0 for job_id, _ in references})
    generations = dict.fromkeys(ids, 0)
    for start in range(0, len(ids), FETCH_SIZE):
        batch = Job.objects.using(aliases[0]).filter(pk__in=ids[start : start + FETCH_SIZE])
        generations.update(batch.values_list("pk", "generation"))
    if trust_instances:
        generations.update((job.pk, job.generation) for job in jobs if isinstance(job, Job) and job.pk)
    return generations.items(), aliases[0]


DELETE_BATCH_SIZE = 500
# Seconds to wait before each deletion pass. Later passes retry the rows that were locked.
LOCK_RETRY_DELAYS = (0.0, 0.05, 0.2, 0.5, 1.0, 2.0)
DELETED = OperationResult(message=gettext_noop("deleted"), outcomes={"deleted": 1})
JOB_PROTECTED = build_job_unchanged_result(gettext_noop("a foreign key protects the job from deletion"))
JOB_RUNNING = build_job_unchanged_result(
    gettext_noop("the job is running: cancel it, and delete it after it has finished"), State.RUNNING
)


def delete(jobs: Jobs, /, *, by: str = "", using: str | None = None) -> OperationResult:
    """Delete jobs and their related records. Running jobs are not deleted.

    The related records are a job's failures, events, rejected writes and results saved by `once()`. Jobs that
    wait for a deleted job are cancelled, unless they allow it to fail.

    Args:
        jobs: A job ID, `TaskResult` or `Job` instance, an iterable of them, or a queryset.
        by: The name to include in the log message.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A result that counts the deleted jobs and says why others were skipped. It is false if none was deleted.

    Raises:
        TypeError: If `jobs` has the wrong type.
        ValueError: If the jobs' database is ambiguous.
    """
    if is_single_job(jobs):
        job_id, using = get_job_id_and_database(jobs, using, iter_queue_databases())
        if job_id is None:
            return JOB_NOT_FOUND
        *_, last_batch = delete_in_batches([job_id], by=by, using=using)
        return last_batch[job_id]
    generations, using = _get_job_generations_and_database(jobs, using)
    batches = delete_in_batches(array("q", (job_id for job_id, _ in generations)), by=by, using=using)
    return summarize_operation_results(result for batch in batches for result in batch.values())


def delete_in_batches(
    ids: Sequence[int],
    *,
    by: str,
    using: str,
    keep_history: bool = False,
    on_delete: Callable[[list[Job]], object] = lambda jobs: None,
) -> Generator[Mapping[int, OperationResult]]:
    """Delete jobs for `delete()` and the admin, and yield each committed batch's results.

    `keep_history` keeps the jobs' `Event` and `Rejection` rows. `on_delete` is called with the deleted jobs at the
    end of each batch's transaction. Only their IDs and tasks are available.
    """
    count = 0
    try:
        for pause in LOCK_RETRY_DELAYS:
            time.sleep(pause)
            locked: list[int] = []
            for start in range(0, len(ids), DELETE_BATCH_SIZE):
                batch = ids[start : start + DELETE_BATCH_SIZE]
                results = _delete_batch(batch, using, keep_history, on_delete)
                locked += (job_id for job_id in batch if job_id not in results)
                count += sum(result.changed for result in results.values())
                yield results
            if not locked:
                return
            ids = locked
        yield dict.fromkeys(ids, JOB_LOCKED)
    finally:
        if count:  # A deletion has no event, so the log may be its only record.
            logger.info("%s jobs deleted by %s", count, by or "?", extra=log_extra("jobs_deleted"))


def _delete_batch(
    ids: Iterable[int], using: str, keep_history: bool, on_delete: Callable[[list[Job]], object]
) -> dict[int, OperationResult]:
    """Delete jobs in one transaction and return a result for each job ID.

    Rows are locked in ID order. Jobs that another transaction has locked are skipped and get no result.
    """
    batch, jobs = list(ids), Job.objects.using(using)
    try:
        with transaction.atomic(using=using):
            rows = jobs.filter(pk__in=batch).order_by("pk").select_for_update(skip_locked=True)
            found = list(rows.only("task", "state", "has_dependents"))
            deletable = [job for job in found if job.state != State.RUNNING]
            deletable_ids = [job.pk for job in deletable]
            jobs.filter(pk__in=deletable_ids).only("pk", "task").delete()
            Prerequisite.objects.using(using).filter(job_id__in=deletable_ids).delete()
            unblock_or_cancel_dependents_on_commit(
                [job.pk for job in deletable if job.has_dependents], using=using
            )
            if not keep_history:
                for records in (Event, Rejection):
                    records.objects.using(using).filter(job_id__in=deletable_ids).delete()
            # Check deferred constraints now. At the commit of an outer transaction, the error could not be
            # handled here.
            connections[using].check_constraints()
            on_delete(deletable)  # Last, because a rollback would not undo its writes to another database.
    except (ProtectedError, RestrictedError, IntegrityError):
        if len(batch) == 1:
            return {batch[0]: JOB_PROTECTED}
        return {
            pk: result
            for job_id in batch
            for pk, result in _delete_batch([job_id], using, keep_history, on_delete).items()
        }
    results = {job.pk: JOB_RUNNING for job in found} | dict.fromkeys(deletable_ids, DELETED)
    if rest := set(batch) - results.keys():
        results |= dict.fromkeys(
            rest.difference(jobs.filter(pk__in=rest).values_list("pk", flat=True)), JOB_NOT_FOUND
        )
    return results


def validate_and_build_move_operation(queue: str | None, priority: int | None) -> JobOperation:
    """Validate a target queue and priority, and return the operation that moves jobs there.

    `None` keeps the current value. Raises `TypeError` or `ValueError` as described in `move()`.
    """
    if queue is None and priority is None:
        raise TypeError("Specify a queue, a priority, or both.")
    if queue is not None:
        _check_target_queue(queue)
    if isinstance(priority, bool) or not isinstance(priority, int | None):
        raise TypeError(f"priority must be an integer, not {priority!r:.100}")
    if priority is not None and not PRIORITY.contains(priority):
        raise ValueError(
            f"priority must be between {PRIORITY.minimum} and {PRIORITY.maximum}, not {priority}"
        )
    return build_move_operation(queue=queue, priority=priority)


def _check_target_queue(queue: str) -> None:
    validate_queue_name(queue)
    if queue == ALL_QUEUES:
        raise ValueError("Jobs cannot be moved to *. Specify a single queue.")
    listed = [conf.get_backend_queues(alias) for alias in conf.backend_aliases()]
    if listed and not any(not names or queue in names for names in listed):
        known = ", ".join(sorted(set().union(*listed)))
        raise ValueError(
            f"Queue {queue!r} is not listed under QUEUES in the TASKS setting. Choices are: {known}."
        )
