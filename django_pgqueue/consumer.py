"""The public API for custom consumers: claim jobs, renew their leases, and finish them.

`complete()`, `fail()` and `release()` return a `Verdict`, which says whether the write passed the fencing
check.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any

from django.db import transaction

from .constants import ALL_QUEUES, LEASE, State, Verdict
from .db.notify import notify_after_commit
from .db.routing import queue_database
from .jobs.claim import Renewal, renew
from .jobs.claim import reclaim as reclaim_expired
from .jobs.finish import save_outcomes, resolve_write_results
from .jobs.lease import LeaseKey, Lease
from .jobs.outcomes import AttemptOutcome
from .policies.queues import claim_as_told, look_up
from .policies.workflows import follow_after_commit
from .serialization import encode_result, render_exception

__all__ = ["Lease", "Renewal", "Verdict", "claim", "complete", "fail", "reclaim", "release", "renew"]

# How often the blocking form looks again at a row that changed nothing and yet is still owned.
_MAX_SAVE_TRIES = 50


def claim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim up to `limit` ready jobs of `queues` (None: of every queue), as far as these are told to run any.

    Each claimed job gets the next generation and a lease of `lease` from the database's clock. Returned in the order of
    the queues, best priority first, then by id; rows that another session has locked are skipped, so this is no global
    FIFO. A queue's concurrency holds under READ COMMITTED, PostgreSQL's default.
    """
    using = queue_database(using)
    queue_settings = look_up(ready=queues is None, using=using)
    names = queue_settings.open(sorted(queue_settings.ready) if queues is None else queues)
    if not names or limit < 1:
        return []
    return claim_as_told(
        names, queue_settings, limit=limit, free_slots=limit, worker=worker, lease=lease, using=using
    ).leases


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

    Each lost attempt is recorded as a failure of kind `lease_expired`.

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
    using = queue_database(using)
    queue_settings = look_up(ready=False, using=using)
    if ALL_QUEUES in queue_settings.paused:
        return []
    return reclaim_expired(
        worker=worker,
        queues=queues,
        excluded=sorted(queue_settings.paused),
        held=held,
        limit=limit,
        lease=lease,
        using=using,
    )


def complete(lease: Lease, result: Any = None, *, using: str | None = None) -> Verdict:
    """End the job as done. Inside a transaction, a rejection means that it must be rolled back.

    Waits for a session that holds the row, then decides on what the row says. Raises InvalidPayload if
    JSON cannot hold `result`.
    """
    return _save_outcome(AttemptOutcome.done(lease, encode_result(result)), using)


def fail(
    lease: Lease, error: BaseException, *, delay: timedelta | None = None, using: str | None = None
) -> Verdict:
    """Record a failed attempt; the job runs again after `delay`, or has failed for good if that is None."""
    return _save_outcome(AttemptOutcome.failed(lease, render_exception(error), delay), using)


def release(
    lease: Lease, *, delay: timedelta | None = None, started: bool = False, using: str | None = None
) -> Verdict:
    """Give the job back with its attempt, at the same generation: ready at once, or scheduled after `delay`.

    Say whether it may have `started`: then an event is kept, which explains the second start.
    """
    outcome = AttemptOutcome.released(lease, started=started) if delay is None else AttemptOutcome.snoozed(lease, delay)
    return _save_outcome(outcome, using)


def _save_outcome(outcome: AttemptOutcome, using: str | None) -> Verdict:
    using = queue_database(using)
    for _ in range(_MAX_SAVE_TRIES):
        with transaction.atomic(using=using):
            accepted = save_outcomes([outcome], using=using, wait=True)
            if outcome.lease.limit_key is not None:
                notify_after_commit(State.BLOCKED, using=using, key=outcome.lease.limit_key)
            if outcome.lease.has_dependents:
                follow_after_commit([outcome.lease.job_id], using=using)
        (write_result,) = resolve_write_results([outcome], accepted, using=using)
        if write_result.verdict is not None:
            return write_result.verdict
        threading.Event().wait(0.01)  # the row changed between the two statements, and is ours again
    raise RuntimeError(f"job {outcome.lease.job_id} was locked again and again")
