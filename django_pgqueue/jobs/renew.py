"""Renew leases, so that a slow job stays with its worker. `worker.heartbeat` calls this module.

A renewal is fenced like every other write: it matches only the generation that the worker has claimed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from django.db import DatabaseError, transaction

from ..constants import JobWriteKind, Verdict
from ..db.errors import process_batch_isolating_errors
from ..db.sql import CLAIM_ARRAYS, claimed_at_sql, fetch_all, unnest_sql
from ..models import Job
from .lease import Lease, LeaseKey, build_lease_sql_params
from .rejections import RejectedWrite, diagnose_failed_job_updates


@dataclass(frozen=True, slots=True, kw_only=True)
class Renewal:
    """The result of `extend_leases()`. Leases are identified by `Lease.key`.

    Attributes:
        renewed: The leases that were extended.
        cancel_requested: The renewed leases whose jobs have a cancellation request.
        busy: Leases that are still owned, but were not extended because the job's row is locked.
        lost: The renewals that were rejected because the lease is no longer valid.
        errors: The database error for each lease whose row could not be updated. Its ownership is unknown.
    """

    renewed: frozenset[LeaseKey] = frozenset()
    cancel_requested: frozenset[LeaseKey] = frozenset()
    busy: frozenset[LeaseKey] = frozenset()
    lost: tuple[RejectedWrite, ...] = ()
    errors: Mapping[LeaseKey, DatabaseError] = field(default_factory=dict)


def extend_leases(leases: Sequence[Lease], *, using: str) -> Renewal:
    """Extend each lease by its duration, counted from now, and return which were renewed, locked or lost.

    A lease is renewed only if it still owns its job. With strict fencing, it must also be unexpired. The caller
    decides which lost leases to record as a `Rejection`. Call this outside a transaction, because a batch that fails
    is retried in parts.
    """
    ordered = sorted(leases, key=lambda lease: lease.job_id)
    if not ordered:
        return Renewal()
    rows: list[Any] = []
    errors: dict[LeaseKey, DatabaseError] = {}

    def extend_lease_batch(batch: Sequence[Lease]) -> None:
        durations = [lease.duration for lease in batch]
        rows.extend(fetch_all(RENEW, {**build_owned_job_params(batch), "leases": durations}, using))

    process_batch_isolating_errors(
        extend_lease_batch, ordered, lambda lease, error: errors.update({lease.key: error})
    )
    cancel_requests = {(pk, generation, claimed): requested for pk, generation, claimed, requested in rows}
    renewed = frozenset(cancel_requests)
    missing = [lease for lease in ordered if lease.key not in renewed and lease.key not in errors]
    rejections = _ignore_lease_expiry_of_locked_jobs(
        diagnose_failed_job_updates(missing, JobWriteKind.RENEW, using=using), using
    )
    return Renewal(
        renewed=renewed,
        cancel_requested=frozenset(key for key, requested in cancel_requests.items() if requested),
        busy=frozenset(
            lease.key for lease, rejection in zip(missing, rejections, strict=True) if rejection is None
        ),
        lost=tuple(rejection for rejection in rejections if rejection),
        errors=errors,
    )


# Locks the jobs of the claims that are still current, in ID order, and skips locked rows.
# Index: pgqueue_job_running or the primary key.
LOCK_OWNED_JOBS = f"""held AS MATERIALIZED (
        SELECT j.id FROM django_pgqueue_job AS j
        JOIN {unnest_sql(*CLAIM_ARRAYS, "%(stricts)s::bool[]")} AS w (id, generation, claimed, strict)
            ON w.id = j.id AND w.generation = j.generation AND j.last_attempted_at = {claimed_at_sql("w")}
        WHERE j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running'
          AND (NOT w.strict OR j.lease_until > clock_timestamp())
        ORDER BY j.id FOR NO KEY UPDATE OF j SKIP LOCKED
    )"""

# Extends the given leases. It never waits for a row lock, because the job's own fenced transaction may hold
# it. This is a HOT update, because no index contains lease_until.
RENEW = f"""
    WITH {LOCK_OWNED_JOBS}
    UPDATE django_pgqueue_job AS j SET lease_until = clock_timestamp() + w.lease
    FROM {unnest_sql(*CLAIM_ARRAYS, "%(leases)s::interval[]")} AS w (id, generation, claimed, lease)
    WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.state = 'running' AND w.id = j.id
      AND w.generation = j.generation AND j.last_attempted_at = {claimed_at_sql("w")}
    RETURNING w.id, w.generation, w.claimed, j.cancel_requested_at IS NOT NULL
"""


def build_owned_job_params(leases: Sequence[Lease]) -> dict[str, Any]:
    """Return the parameters of LOCK_OWNED_JOBS."""
    return {**build_lease_sql_params(leases), "stricts": [lease.is_strict for lease in leases]}


def _ignore_lease_expiry_of_locked_jobs(
    rejections: list[RejectedWrite | None], using: str
) -> list[RejectedWrite | None]:
    """Discard the "lease expired" entries in `rejections` for jobs whose rows are currently locked.

    The lock may belong to the task's own transaction, which renews the lease before it commits. Return the
    list with None in place of each discarded entry.
    """
    expired = [
        rejection.job_id for rejection in rejections if rejection and rejection.verdict == Verdict.EXPIRED
    ]
    if not expired:
        return rejections
    with transaction.atomic(using=using):
        jobs = Job.objects.using(using).expired().filter(pk__in=expired).order_by("pk")
        unlocked_ids = set(jobs.select_for_update(skip_locked=True, no_key=True).values_list("pk", flat=True))
    return [
        None
        if rejection and rejection.verdict == Verdict.EXPIRED and rejection.job_id not in unlocked_ids
        else rejection
        for rejection in rejections
    ]
