"""Database access for a running job's context: the job's own row and its `context.once()` results.

This is the SQL behind `context.complete()` and `context.fence()`, whose transactions are in `jobs.fence`. The
`UPDATE` that the worker runs after a task returns is in `jobs.finish`.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import DurationField, FilteredRelation, Func, JSONField, Q, Value
from django.db.models.functions import Cast
from psycopg.rows import tuple_row

from ..constants import JobWriteKind, State, Verdict
from ..db.connections import bypass_current_transaction, get_backend_pid
from ..db.sql import OWN_STATEMENT
from ..models import Effect, Job, Prerequisite
from ..models.querysets import ClockTimestamp
from .claimed_job import ClaimedJob
from .finish import AcceptedWrites, save_outcomes
from .lease import Lease, from_epoch_microseconds
from .outcomes import AttemptOutcome
from .progress import save_progress
from .rejections import diagnose_failed_job_updates, record_rejections


def get_job_store(claimed_job: ClaimedJob) -> JobStore:
    """Return the JobStore that reads and writes this job's data. By default, it uses the database."""
    return claimed_job.store or _DATABASE_STORE


class JobStore:
    """Performs the database operations of a running job, such as locking its row and marking it as done.

    The in-memory test backend replaces it with a subclass.
    """

    def lock_job(self, claimed_job: ClaimedJob, connection: BaseDatabaseWrapper) -> JobRowLock | None:
        """Lock the job's row and return the lock, or return None if this worker no longer owns the job."""
        return lock_job(claimed_job.lease, connection)

    def complete_job(
        self, outcome: AttemptOutcome, connection: BaseDatabaseWrapper, transaction_id: int
    ) -> AcceptedWrites:
        """Mark the job as done, provided that the connection is still in transaction `transaction_id`."""
        return complete_job(outcome, connection, transaction_id)

    def record_rejection(self, claimed_job: ClaimedJob, action: JobWriteKind) -> Verdict | None:
        """Look up why a write for this job was rejected, record the rejection, and return the reason.

        The record is saved outside the caller's transaction, so that it survives a rollback. Return None if
        the worker still owns the job.
        """
        with bypass_current_transaction(claimed_job.using):
            (rejection,) = diagnose_failed_job_updates([claimed_job.lease], action, using=claimed_job.using)
            if rejection is None:
                return None
            if rejection.verdict.is_rejection:
                record_rejections([rejection], using=claimed_job.using)
            return rejection.verdict

    def get_backend_pid(self, claimed_job: ClaimedJob) -> int:
        """Return the process ID of the PostgreSQL backend that serves the job's connection.

        The ID is needed to check whether a commit succeeded after the connection is lost. Subclasses that
        cannot make that check return 0.
        """
        return get_backend_pid(claimed_job.using)

    def get_side_effect_result(self, claimed_job: ClaimedJob, key: str) -> tuple[bool, Any, bool]:
        """Look up the result that `JobContext.once()` saved for this job under `key`.

        Return a tuple of three values: whether a result was saved, the result, and whether this worker still
        owns the job.
        """
        known = FilteredRelation("effects", condition=Q(effects__key=key))
        job = Job.objects.using(claimed_job.using).last_claimed_by(claimed_job.lease).annotate(known=known)
        found = job.values_list("known__pk", "known__result", "state").first()
        effect, result, state = found or (None, None, None)
        return effect is not None, result, state == State.RUNNING

    def get_prerequisite_results(self, claimed_job: ClaimedJob) -> list[Any]:
        """Return the results of the job's workflow prerequisites, in order.

        The result is None for an unsuccessful prerequisite that was allowed to fail. Raise LookupError if any
        other prerequisite was deleted or is no longer done.
        """
        prerequisites = Prerequisite.objects.using(claimed_job.using).filter(
            job_id=claimed_job.lease.job_id, position__gte=0
        )
        dependencies = list(prerequisites.order_by("position").values_list("depends_on_id", "allow_failure"))
        jobs = Job.objects.using(claimed_job.using).filter(pk__in={job_id for job_id, _ in dependencies})
        found = {
            job_id: (state, result) for job_id, state, result in jobs.values_list("pk", "state", "result")
        }
        for job_id, allow_failure in dependencies:
            state, _ = found.get(job_id, (None, None))
            if not allow_failure and state != State.DONE:
                reason = "was deleted" if state is None else f"was retried and is now {state}"
                raise LookupError(
                    f"Cannot load the result of prerequisite job {job_id}, because it {reason}."
                )
        return [found[job_id][1] if job_id in found else None for job_id, _ in dependencies]

    def insert_side_effect_result(self, claimed_job: ClaimedJob, key: str, result_json: str | None) -> None:
        """Save the result of a `JobContext.once()` call in the current transaction."""
        lease = claimed_job.lease
        Effect.objects.using(claimed_job.using).create(
            job_id=lease.job_id,
            key=key,
            generation=lease.generation,
            result=Cast(Value(result_json), JSONField()),
        )


_DATABASE_STORE = JobStore()


@dataclass(frozen=True, slots=True)
class JobRowLock:
    """Information about the lock that a transaction holds on a job's row.

    `lease_remaining` is the time that was left on the lease when the row was locked, or negative if it had
    expired.
    """

    lease_remaining: timedelta
    transaction_id: int


# Each statement below is planned on every call, so it uses no joins. Times are returned as numbers, because the
# task may have changed DateStyle or IntervalStyle.

# Locks the row of one claim until the caller commits. Returns the seconds left on the lease and the transaction
# ID. The CTE makes PostgreSQL read the clock after waiting for the lock, because the lease can expire during that
# wait. Index: primary key.
LOCK_JOB = """
    WITH held AS MATERIALIZED (
        SELECT lease_until FROM django_pgqueue_job
        WHERE id = %(id)s AND generation = %(generation)s AND state = 'running'
          AND last_attempted_at = 'epoch'::timestamptz + %(claimed)s * interval '1 microsecond'
        FOR NO KEY UPDATE
    )
    SELECT date_part('epoch', lease_until - clock_timestamp()), pg_current_xact_id()::text FROM held
"""


def lock_job(lease: Lease, connection: BaseDatabaseWrapper) -> JobRowLock | None:
    """Lock the job's row until the transaction ends, waiting for any other lock on the row.

    Return None if this worker no longer owns the job.
    """
    params = {"id": lease.job_id, "generation": lease.generation, "claimed": lease.claimed}
    with connection.cursor() as cursor:
        cursor.execute(LOCK_JOB, params)
        row = cursor.fetchone()
    return None if row is None else JobRowLock(timedelta(seconds=row[0]), int(row[1]))


# Marks one job as done and returns the finish time in microseconds since 1970. Matches no row unless it runs
# in the transaction in which LOCK_JOB locked the row. `finish.SAVE_OUTCOMES`, which handles batches, takes
# several times as long. Index: primary key.
COMPLETE_LOCKED_JOB = """
    UPDATE django_pgqueue_job
    SET state = 'done', finished_at = clock_timestamp(), lease_until = NULL, result = %(result)s::jsonb
    WHERE id = %(id)s AND generation = %(generation)s AND state = 'running'
      AND last_attempted_at = 'epoch'::timestamptz + %(claimed)s * interval '1 microsecond'
      AND pg_current_xact_id() = %(transaction_id)s::xid8
    RETURNING (extract(epoch FROM finished_at) * 1000000)::bigint
"""


def complete_job(
    outcome: AttemptOutcome, connection: BaseDatabaseWrapper, transaction_id: int
) -> AcceptedWrites:
    """Mark a job as done, or save its failure, in the transaction that locked its row.

    Return an empty result if the worker no longer owns the job, or if the transaction `transaction_id` has
    ended. The caller must then roll back.
    """
    if outcome.state != State.DONE or outcome.is_retried_as_new_job:
        if get_transaction_id(connection) != transaction_id:
            return {}
        return save_outcomes([outcome], using=connection.alias, wait=True)
    lease = outcome.lease
    if outcome.progress is not None:  # Progress can be saved only while the job is running.
        save_progress([(lease, outcome.progress)], using=connection.alias)
    params = {
        "id": lease.job_id,
        "generation": lease.generation,
        "claimed": lease.claimed,
        "result": outcome.result,
        "transaction_id": str(transaction_id),
    }
    with connection.cursor() as cursor:
        cursor.execute(COMPLETE_LOCKED_JOB, params)
        row = cursor.fetchone()
    return {} if row is None else {lease.key: (State.DONE, from_epoch_microseconds(row[0]))}


def renew_lease_of_locked_job(lease: Lease, *, using: str) -> None:
    """Renew a job's lease while, or just after, the caller holds a lock on the job's row.

    Even an expired lease is renewed, because the lock kept the heartbeat from renewing it. Do nothing if this
    worker no longer owns the job.
    """
    duration = Value(lease.duration, DurationField())
    Job.objects.using(using).held_by_lease(lease).update(lease_until=ClockTimestamp() + duration)


def reset_attempts(lease: Lease, max_attempts: int, *, using: str) -> None:
    """Give a claimed job a new `max_attempts`, and count this attempt as its first, if the worker still owns it."""
    Job.objects.using(using).held_by_lease(lease).update(max_attempts=max_attempts, attempts=1)


def replace_headers(lease: Lease, headers: dict[str, Any], *, using: str) -> None:
    """Replace the headers that a claimed job's later attempts receive, if the worker still owns the job."""
    Job.objects.using(using).held_by_lease(lease).update(headers=headers)


def refuse_retries(lease: Lease, reason: str, *, using: str) -> None:
    """Keep operators from retrying a claimed job, if the worker still owns it. `reason` is a sentence."""
    refusal = Value({"retry_refusal": reason}, JSONField())
    payload = Func(
        "payload", refusal, template="%(expressions)s", arg_joiner=" || ", output_field=JSONField()
    )
    Job.objects.using(using).held_by_lease(lease).update(payload=payload)


def get_transaction_id(connection: BaseDatabaseWrapper) -> int:
    """Return the ID of the current top-level transaction, or 0 if the database is not PostgreSQL."""
    if connection.vendor != "postgresql":  # The immediate backend runs on any database.
        return 0
    # Like BEGIN and COMMIT, this bypasses execute wrappers. Fault injection would mistake it for a read by the task.
    with connection.wrap_database_errors, connection.connection.cursor(row_factory=tuple_row) as cursor:
        return int(cursor.execute(f"SELECT pg_current_xact_id()::text {OWN_STATEMENT}").fetchone()[0])
