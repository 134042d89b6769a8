"""Finish jobs that can no longer run. Every worker runs this periodically.

`cancel_expired_jobs()` cancels jobs that did not start before their expiry time.
`finalize_exhausted_jobs()` finishes jobs whose lease has expired and that cannot be attempted again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from django.db import DatabaseError, transaction

from ..db.connections import atomic_with_short_lock_timeout
from ..db.errors import RowErrorBackoff, is_transient_error, process_batch_isolating_errors
from ..db.routing import get_queue_database
from ..db.sql import CLAIM_TIME, fetch_all
from ..jobs import reporting
from ..jobs.callbacks import enqueue_failure_callbacks
from ..jobs.claim import FROM_EXPIRED_LEASES, IS_EXHAUSTED, JOB_ID_FILTER, ReclaimGracePeriod
from ..jobs.lease import LeaseKey, build_lease_exclusion_params
from ..jobs.outcomes import JobEndedByQueue
from ..policies.workflows import update_dependents_and_report_cancellations

EXPIRE_BATCH = 500
EXHAUST_BATCH = 500

# One scan of the partial index pgqueue_job_expires, which reads two buffers if no job has expired. Jobs with
# an attempt have already started and do not expire. They stay in the index only if their worker died or an
# operator revoked the lease.
SELECT_EXPIRED_JOBS = """
        SELECT j.id FROM django_pgqueue_job AS j
        WHERE j.expires_at <= statement_timestamp() AND j.state IN ('scheduled', 'blocked', 'ready') AND j.attempts = 0
          AND NOT j.id = ANY (%(skip_ids)s::bigint[])
          AND (%(only_ids)s::bigint[] IS NULL OR j.id = ANY (%(only_ids)s::bigint[]))
        ORDER BY j.expires_at, j.id LIMIT %(limit)s
"""

# Cancels expired jobs and records an event for each. started_at is cleared, because a claim that was released
# unstarted is not a start. SKIP LOCKED lets workers share the work, and leaves a job that is being claimed
# for its worker to check. The rows stay locked until the commit.
EXPIRE = f"""
    WITH late AS MATERIALIZED ({SELECT_EXPIRED_JOBS} FOR UPDATE SKIP LOCKED), ended AS (
        UPDATE django_pgqueue_job AS j SET state = 'cancelled', started_at = NULL, finished_at = clock_timestamp()
        FROM late WHERE j.id = late.id
        RETURNING j.id, j.generation, j.state, j.task, j.queue, j.backend, j.limit_key,
                  j.has_dependents, j.finished_at, j.expires_at
    ), event AS (
        INSERT INTO django_pgqueue_event (job_id, generation, created_at, kind, actor, note)
        SELECT id, generation, finished_at, 'expired', '', 'not started by ' || expires_at FROM ended
    )
    SELECT id, generation, state, task, queue, backend, limit_key, has_dependents FROM ended
"""


def cancel_expired_jobs(*, limit: int = EXPIRE_BATCH, using: str | None = None) -> int:
    """Cancel up to `limit` waiting jobs whose `expires_at` time has passed, and return their number."""
    return JobExpirer(using=get_queue_database(using)).run_once(limit)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobExpirer:
    """Cancel waiting jobs whose expiry time has passed, and send the Django signals for them.

    `on_limits_freed` is called with the keys of the concurrency or rate limits that applied to the cancelled
    jobs, so that other jobs waiting on those limits can be unblocked.
    """

    using: str
    on_limits_freed: Callable[[Sequence[str]], object] = lambda keys: None
    row_errors: RowErrorBackoff[int] = field(
        default_factory=lambda: RowErrorBackoff("Job %s has expired, but marking it as cancelled failed")
    )

    def run_once(self, limit: int = EXPIRE_BATCH) -> int:
        """Cancel up to `limit` expired jobs, skipping rows that cannot be updated. Return the number cancelled."""
        params = {"limit": limit, "skip_ids": self.row_errors.get_skipped_rows(), "only_ids": None}
        cancelled_rows: list[Any] = []

        def cancel_expired_batch(ids: Sequence[int] | None) -> None:
            with atomic_with_short_lock_timeout(self.using):
                rows = fetch_all(EXPIRE, {**params, "only_ids": ids}, self.using)
            cancelled_rows.extend(rows)

        try:
            cancel_expired_batch(None)
        except DatabaseError as error:
            if is_transient_error(error):
                raise
            with atomic_with_short_lock_timeout(self.using):
                expired_ids = [row[0] for row in fetch_all(SELECT_EXPIRED_JOBS, params, self.using)]
            process_batch_isolating_errors(cancel_expired_batch, expired_ids, self.row_errors.record_error)
        if keys := {row[6]: None for row in cancelled_rows if row[6] is not None}:
            self.on_limits_freed(list(keys))
        jobs = [JobEndedByQueue.from_unstarted_job_row(row) for row in cancelled_rows]
        for job in jobs:
            reporting.log_expired_job(job)
            reporting.send_terminated_job_signals(job, using=self.using)
        update_dependents_and_report_cancellations(jobs, using=self.using)
        return len(cancelled_rows)


# Jobs whose lease has expired and that cannot run again. The index and locks are the same as for reclaiming in
# `jobs.claim`.
_FROM_EXHAUSTED = f"{FROM_EXPIRED_LEASES} AND {IS_EXHAUSTED}"
FINALIZE_EXHAUSTED = f"""
    WITH exhausted AS MATERIALIZED (
        SELECT j.id, j.generation, COALESCE(j.worker_ids[cardinality(j.worker_ids)], '') AS worker, j.lease_until,
               j.task, j.last_attempted_at, j.cancel_requested_at IS NOT NULL AS cancelled,
               j.attempts, j.attempts >= j.max_attempts AS tried {_FROM_EXHAUSTED} {JOB_ID_FILTER}
        ORDER BY j.id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
    ), lost AS (
        INSERT INTO django_pgqueue_failure (job_id, generation, claimed_at, kind, task, worker, exception_class,
                                            message, traceback, lease_expired_at)
        SELECT id, generation, last_attempted_at, 'lease_expired', task, worker, '',
               'The lease expired' ||
               CASE WHEN cancelled THEN '; cancellation had been requested.'
                    WHEN NOT tried THEN '; the job has reached the maximum generation and cannot be claimed again.'
                    ELSE '; this was the last of ' || attempts || ' attempts.' END, '', lease_until
        FROM exhausted
    )
    UPDATE django_pgqueue_job AS j
    SET state = CASE WHEN exhausted.cancelled THEN 'cancelled' ELSE 'failed' END,
        lease_until = NULL, finished_at = clock_timestamp()
    FROM exhausted WHERE j.id = exhausted.id
    RETURNING j.id, j.generation, j.state, j.task, j.queue, j.backend, exhausted.worker, j.attempts,
              extract(epoch FROM j.finished_at - exhausted.last_attempted_at)::float8, j.limit_key, j.has_dependents,
              CASE WHEN j.state = 'failed' AND j.payload ? 'on_failure' THEN j.payload::text END
"""


def finalize_exhausted_jobs(
    *,
    held: Collection[LeaseKey] = (),
    job_ids: Sequence[int] | None = None,
    limit: int = EXHAUST_BATCH,
    using: str | None = None,
) -> list[JobEndedByQueue]:
    """Mark jobs as failed or cancelled if their lease has expired and they cannot be retried.

    A job is cancelled if cancellation was requested, and fails otherwise. At most `limit` jobs are updated
    and returned. `held` identifies the caller's own leases, which are skipped because the caller may still
    renew them. If `job_ids` is given, only those jobs are considered.
    """
    params = {
        "limit": limit,
        "only_ids": None if job_ids is None else list(job_ids),
        **build_lease_exclusion_params(held),
    }
    using = get_queue_database(using)
    with transaction.atomic(using=using, savepoint=False):
        rows = fetch_all(FINALIZE_EXHAUSTED, params, using)
        enqueue_failure_callbacks([(job_id, payload) for job_id, *_, payload in rows if payload], using=using)
    return [JobEndedByQueue(*row[:-1]) for row in rows]


# The jobs that FINALIZE_EXHAUSTED would finish. The locks are the same as for finding reclaimable jobs in
# `jobs.claim`.
SELECT_EXHAUSTED = f"""
    SELECT j.id, j.generation, {CLAIM_TIME} {_FROM_EXHAUSTED} ORDER BY j.id LIMIT %(limit)s FOR SHARE OF j SKIP LOCKED
"""


@dataclass(slots=True, kw_only=True)
class ExhaustedJobFinalizer:
    """Fail or cancel jobs whose lease has expired and that cannot run again, and send their signals.

    Each batch uses a short lock timeout, and updates the jobs and records their failures atomically.

    Attributes:
        held: Returns the lease keys of the jobs that this process is running, which are skipped.
        grace: The extra seconds that a worker gets to renew an expired lease.
        on_limits_freed: Called with the keys of the finished jobs' concurrency or rate limits.
        on_finished: Called with the finished jobs.
    """

    using: str
    held: Callable[[], Collection[LeaseKey]] = tuple
    grace: float = 0.0
    on_limits_freed: Callable[[Sequence[str]], object] | None = None
    on_finished: Callable[[Sequence[JobEndedByQueue]], object] | None = None
    row_errors: RowErrorBackoff[LeaseKey] = field(
        default_factory=lambda: RowErrorBackoff(
            "Job %s, whose lease has expired, could not be marked as failed or cancelled"
        )
    )
    _grace: ReclaimGracePeriod = field(init=False)

    def __post_init__(self) -> None:
        self._grace = ReclaimGracePeriod(SELECT_EXHAUSTED, using=self.using, seconds=self.grace)

    def run_once(self) -> int:
        """Fail or cancel one batch of jobs whose lease has expired and that cannot be retried.

        Return the number of jobs updated.
        """
        held = [*self.held(), *self.row_errors.get_skipped_rows()]
        finished: list[JobEndedByQueue] = []

        def finalize_job_batch(part: Sequence[LeaseKey]) -> None:
            with atomic_with_short_lock_timeout(self.using):
                finished.extend(
                    finalize_exhausted_jobs(held=held, job_ids=[key[0] for key in part], using=self.using)
                )

        process_batch_isolating_errors(
            finalize_job_batch,
            self._grace.find_leases_past_grace_period(
                {"limit": EXHAUST_BATCH, **build_lease_exclusion_params(held)}
            ),
            self.row_errors.record_error,
        )
        for job in finished:
            reporting.log_job_ended_by_lease_expiry(job)
            reporting.send_terminated_job_signals(job, using=self.using)
        update_dependents_and_report_cancellations(finished, using=self.using)
        if self.on_finished is not None and finished:
            self.on_finished(finished)
        if self.on_limits_freed is not None and (
            keys := {job.limit_key for job in finished if job.limit_key is not None}
        ):
            self.on_limits_freed(list(keys))
        return len(finished)

    def get_seconds_until_next_run(self) -> float | None:
        """Return the seconds until expired leases should be checked again, or None if no check is pending.

        A worker gets a grace period to renew an expired lease. The next check is due when the earliest grace
        period ends.
        """
        return self._grace.seconds_until_next_scan

    def record_outage(self) -> None:
        """Record a database outage, so that workers get time to reconnect and renew their leases."""
        self._grace.record_outage()
