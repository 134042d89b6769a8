"""The public API for custom consumers: claim jobs, renew their leases, and finish them.

`complete()`, `fail()` and `release()` return a `Verdict`, which says whether the write was accepted. A write
is rejected if the caller no longer owns the job.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any

from django.db import transaction

from .constants import ALL_QUEUES, LEASE, State, Verdict
from .db.notify import notify_workers_after_commit
from .db.routing import get_queue_database
from .jobs.claim import ClaimSize, JobSelection
from .jobs.finish import check_which_outcomes_were_saved, save_outcomes
from .jobs.lease import Lease, LeaseKey
from .jobs.outcomes import AttemptOutcome
from .jobs.reclaim import reclaim as reclaim_expired
from .jobs.renew import Renewal, renew
from .policies.limits import get_rate_limit_keys
from .policies.queues import claim_within_limits, load_queue_settings
from .policies.workflows import unblock_or_cancel_dependents_on_commit
from .serialization import encode_result
from .tracebacks import format_exception_as_text

__all__ = ["Lease", "Renewal", "Verdict", "claim", "complete", "fail", "reclaim", "release", "renew"]

# How many times to try a write that updates no row although the lease still owns the job.
_MAX_SAVE_TRIES = 50


def claim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim ready jobs, respecting queue pauses and queue concurrency limits.

    Each job is leased to the calling worker. Call `renew()` before the lease expires. Locked rows are
    skipped, so jobs are not claimed in strict FIFO order. Queue concurrency limits require READ COMMITTED,
    PostgreSQL's default isolation level.

    Args:
        worker: The ID of the claiming worker.
        queues: The queue names, in the order to take jobs from them. Defaults to all queues.
        limit: The maximum number of jobs.
        lease: The lease duration, counted on the database clock.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The new leases. Within each queue, they are ordered by highest priority and then by job ID.

    Raises:
        DatabaseError: If the claim fails.

    Example::

        for lease in consumer.claim(worker="exporter-1", queues=["exports"]):
            args, kwargs = lease.arguments()
            consumer.complete(lease, export(*args, **kwargs))
    """
    using = get_queue_database(using)
    queue_settings = load_queue_settings(check_ready=None if queues is None else [], using=using)
    names = queue_settings.exclude_paused(sorted(queue_settings.ready) if queues is None else queues)
    if not names or limit < 1:
        return []
    selection, size = JobSelection(queues=names), ClaimSize(limit=limit, free_slots=limit)
    leases = claim_within_limits(
        selection, size, queue_settings, worker=worker, lease=lease, using=using
    ).leases
    for key in get_rate_limit_keys(leases):
        notify_workers_after_commit(State.BLOCKED, using=using, key=key)
    return leases


def reclaim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    held: Collection[LeaseKey] = (),
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim jobs whose lease has expired and that have attempts left. Paused queues are skipped.

    Each lost attempt is recorded as a failure of kind `lease_expired`. A rate-limited job is not returned. It is
    blocked until its limit allows another start, and `claim()` then returns it.

    Args:
        worker: The ID of the claiming worker.
        queues: The queue names. Defaults to all queues.
        held: The `Lease.key` of each job that the caller is running and may still renew. These are skipped.
        limit: The maximum number of jobs.
        lease: The lease duration, counted on the database clock.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The new leases, highest priority first and then by job ID.

    Raises:
        DatabaseError: If the statement fails.
    """
    using = get_queue_database(using)
    queue_settings = load_queue_settings(check_ready=[], using=using)
    if ALL_QUEUES in queue_settings.paused:
        return []
    leases: list[Lease] = []
    while True:
        batch = reclaim_expired(
            worker=worker,
            queues=queues,
            excluded_queues=sorted(queue_settings.paused),
            held=held,
            limit=limit - len(leases),
            lease=lease,
            using=using,
        )
        for reclaimed in batch:
            if reclaimed.has_rate_limit:
                release(reclaimed, using=using)
            else:
                leases.append(reclaimed)
        if not any(reclaimed.has_rate_limit for reclaimed in batch):
            return leases


def complete(lease: Lease, result: Any = None, *, using: str | None = None) -> Verdict:
    """Mark a job as done if the caller still holds its lease. If the job's row is locked, wait for it.

    If you call this inside a transaction and the completion is rejected, roll the transaction back.

    Args:
        lease: The lease that `claim()` or `reclaim()` returned.
        result: The job's result. It must be JSON-serializable.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The `Verdict`. Its `is_rejection` is true if the lease was no longer valid.

    Raises:
        InvalidPayload: If `result` is not JSON-serializable.
        DatabaseError: If the update fails.
        RuntimeError: If concurrent changes to the job repeatedly prevent the update.

    Example::

        with transaction.atomic():
            Receipt.objects.create(order_id=order_id)
            if consumer.complete(lease).is_rejection:
                transaction.set_rollback(True)
    """
    return _save_outcome(AttemptOutcome.done(lease, encode_result(result, extended_types=True)), using)


def fail(
    lease: Lease, error: BaseException, *, delay: timedelta | None = None, using: str | None = None
) -> Verdict:
    """Record a job's failed attempt if the caller still holds its lease, and optionally schedule a retry.

    Args:
        lease: The lease that `claim()` or `reclaim()` returned.
        error: The exception to record.
        delay: The time until the retry, if attempts remain. By default, the job fails permanently.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A `Verdict` that says whether the failure was saved, or why it was rejected.

    Raises:
        DatabaseError: If the update fails.
        RuntimeError: If concurrent changes to the job repeatedly prevent the update.
    """
    return _save_outcome(AttemptOutcome.failed(lease, format_exception_as_text(error), delay), using)


def release(
    lease: Lease, *, delay: timedelta | None = None, started: bool = False, using: str | None = None
) -> Verdict:
    """Return a claimed job to its queue without using up one of its attempts.

    Args:
        lease: The lease that `claim()` or `reclaim()` returned.
        delay: How long to snooze the job. By default, it is ready immediately.
        started: Whether the task may have started. If true, record a release event, or fail the job if it has
            `max_attempts=1`. Ignored with `delay`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A `Verdict` that says whether the job was released, or why the release was rejected.

    Raises:
        DatabaseError: If the update fails.
        RuntimeError: If concurrent changes to the job repeatedly prevent the update.
    """
    outcome = (
        AttemptOutcome.released(lease, started=started)
        if delay is None
        else AttemptOutcome.snoozed(lease, delay)
    )
    return _save_outcome(outcome, using)


def _save_outcome(outcome: AttemptOutcome, using: str | None) -> Verdict:
    using = get_queue_database(using)
    for _ in range(_MAX_SAVE_TRIES):
        with transaction.atomic(using=using):
            accepted = save_outcomes([outcome], using=using, wait=True)
            if outcome.lease.limit_key is not None:
                notify_workers_after_commit(State.BLOCKED, using=using, key=outcome.lease.limit_key)
            if outcome.lease.has_dependents:
                unblock_or_cancel_dependents_on_commit([outcome.lease.job_id], using=using)
        (write_result,) = check_which_outcomes_were_saved([outcome], accepted, using=using)
        if write_result.verdict is not None:
            return write_result.verdict
        # The row changed between the two statements, but the lease still owns it.
        threading.Event().wait(0.01)
    raise RuntimeError(
        f"Could not save the outcome of job {outcome.lease.job_id}: its row was repeatedly locked."
    )
