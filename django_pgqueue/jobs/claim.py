"""Claim ready jobs, reclaim jobs whose lease has expired, and renew leases.

The worker, the consumer API and the test helpers all claim through `claim()`. Its caller, `policies.queues`,
applies queue pauses and queue concurrency. A claim locks rows with `FOR UPDATE SKIP LOCKED` and increments
each job's generation (its claim counter), so that later writes from a previous owner are rejected.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from django.db import DatabaseError, OperationalError, connections, transaction
from django.db.models import BooleanField, QuerySet
from django.db.models.expressions import RawSQL
from psycopg.sql import Literal

from ..constants import LEASE, MAX_GENERATION, MAX_WORKER_IDS, JobWriteKind, Verdict
from ..db.connections import atomic_with_short_lock_timeout
from ..db.errors import is_lock_timeout, process_batch_isolating_errors
from ..db.routing import get_queue_database
from ..db.sql import CLAIM_ARRAYS, CLAIM_TIME, claimed_at_sql, fetch_all, unnest_sql
from ..models import Job
from .lease import (
    EMPTY_CURSOR,
    QUEUE_START,
    Lease,
    LeaseKey,
    QueuePosition,
    build_lease_exclusion_params,
    build_lease_sql_params,
    leases_from_rows,
    sort_by_priority,
)
from .rejections import RejectedWrite, diagnose_failed_job_updates, record_rejections

# A worker stops prefetching while the payloads of its jobs take this many bytes.
MAX_PREFETCH_BYTES = 16 * 1024 * 1024

# Conditions on the claim's candidates. They refer to the "wanted" row and the parameters of the outer statement.
_IN_QUEUE_AFTER_CURSOR = RawSQL(
    "django_pgqueue_job.queue = wanted.queue"
    " AND ((-django_pgqueue_job.priority), django_pgqueue_job.id) > (wanted.negated_priority, wanted.id)",
    (),
    output_field=BooleanField(),
)
# COALESCE hides this condition from the planner, which would otherwise expect no rows and sort the whole
# queue. The `%%` here and in _IN_ONLY_IDS is doubled because the SQL is formatted twice: _queryset_to_inline_sql()
# reduces `%%(name)s` to `%(name)s`, which psycopg fills in when the claim runs.
_NOT_SKIPPED = RawSQL(
    "COALESCE(django_pgqueue_job.task <> ALL (%%(skip_tasks)s::text[]), true)",
    (),
    output_field=BooleanField(),
)
_IN_ONLY_IDS = RawSQL(
    "django_pgqueue_job.id = ANY (%%(only_ids)s::bigint[])", (), output_field=BooleanField()
)
_NEEDS_NO_ISOLATION = RawSQL(
    "COALESCE(NOT django_pgqueue_job.needs_isolation, true)", (), output_field=BooleanField()
)
# The compiled candidates queries. Compiling one takes longer than running it.
_candidates_sql: dict[tuple[str, ...], str] = {}

# Timestamps in epoch microseconds, clamped to Python's datetime range. Otherwise a single row with an
# infinite timestamp, written by raw SQL, would break every claim.
_TIMESTAMP_COLUMNS = ", ".join(
    f"(date_part('epoch', GREATEST(LEAST({column}, '9999-12-30 00:00Z'), '0001-01-02 00:00Z'::timestamptz))"
    " * 1000000)::bigint"
    for column in ("j.enqueued_at", "j.started_at")
)
# The fields of Lease, in order. worker_ids is returned only if the job was claimed before.
LEASE_COLUMNS = f"""j.id, j.generation, {CLAIM_TIME}, j.attempts, j.max_attempts, j.task, j.queue,
    j.priority, j.backend,
              j.payload::text, CASE WHEN cardinality(j.worker_ids) > 1 THEN j.worker_ids END, {_TIMESTAMP_COLUMNS},
              j.limit_key, j.has_rate_limit, j.headers::text,
              date_part('epoch', j.expires_at - statement_timestamp()), j.has_dependents, j.needs_isolation"""
# The seconds between the job's due time and this claim. NULL if the job may already have run since
# `run_after`.
SECONDS_WAITED = """CASE WHEN j.generation = 1 OR j.run_after > j.started_at
                   THEN date_part('epoch', statement_timestamp() - GREATEST(j.run_after, j.enqueued_at)) END"""
# The assignments that count an attempt and record its worker. 2147483646 is one less than PostgreSQL's
# largest integer, so adding 1 cannot overflow and fail the claim for the whole batch. Only the last
# MAX_WORKER_IDS workers are kept: entry i belongs to generation `generation - cardinality(worker_ids) + i`.
RECORD_ATTEMPT = f"""attempts = LEAST(j.attempts, 2147483646) + 1,
        worker_ids = (j.worker_ids || %(worker)s::text)[GREATEST(cardinality(j.worker_ids) - {MAX_WORKER_IDS - 2}, 1):],
        started_at = COALESCE(j.started_at, statement_timestamp()), last_attempted_at = statement_timestamp()"""


def claim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    limit: int = 1,
    free_slots: int | None = None,
    prefetch_bytes: int = MAX_PREFETCH_BYTES,
    lease: timedelta = LEASE.default,
    after: Mapping[str, QueuePosition] = EMPTY_CURSOR,
    only_ids: Sequence[int] | None = None,
    skip_tasks: Sequence[str] = (),
    max_isolated: int | None = None,
    using: str | None = None,
) -> list[Lease]:
    """Lease ready jobs to a worker and increment each job's generation (its claim counter).

    Args:
        worker: The ID of the claiming worker.
        queues: The queue names, in the order to take jobs from them. Defaults to all queues.
        limit: The maximum number of jobs.
        free_slots: How many jobs can start immediately. Defaults to `limit`. Beyond this number, the claim stops
            before the first job on its last attempt, because a crash would fail that job without running it.
            It also stops before a rate-limited job, because such jobs could accumulate and then start together,
            and before a job that needs isolation.
        prefetch_bytes: The maximum total size of the payloads of the jobs beyond `free_slots`, in bytes of JSON.
        lease: The lease duration, counted on the database clock.
        after: The claim cursor: for each queue, the index position after which the scan starts.
        only_ids: Consider only these job IDs.
        skip_tasks: Task paths whose jobs to skip.
        max_isolated: The maximum number of jobs that need isolation. By default, they are claimed like other jobs.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The new leases, highest priority first and then by job ID. Locked rows are skipped.

    Raises:
        DatabaseError: If the statement or the commit fails.
    """
    using = get_queue_database(using)
    if queues is None:
        queues = get_queues_with_ready_jobs(using=using)
    if not queues or limit < 1:
        return []
    params = {
        "worker": worker,
        "queues": list(queues),
        "limit": limit,
        "free_slots": limit if free_slots is None else free_slots,
        "prefetch_bytes": prefetch_bytes,
        "lease": lease,
        "after_priorities": [after.get(queue, QUEUE_START)[0] for queue in queues],
        "after_ids": [after.get(queue, QUEUE_START)[1] for queue in queues],
        "only_ids": list(only_ids or ()),
        "skip_tasks": list(skip_tasks),
        "max_isolated": max_isolated,
    }
    conditions = [_IN_QUEUE_AFTER_CURSOR]
    if skip_tasks:
        conditions.append(_NOT_SKIPPED)
    if max_isolated == 0:
        conditions.append(_NEEDS_NO_ISOLATION)
    if only_ids is not None:
        conditions.append(_IN_ONLY_IDS)
    cache_key = (using, *(condition.sql for condition in conditions))

    with transaction.atomic(using=using, savepoint=False):
        if cache_key not in _candidates_sql:
            jobs = Job.objects.using(using).claimable().filter(*conditions)
            jobs = jobs.select_for_update(skip_locked=True)
            _candidates_sql[cache_key] = _queryset_to_inline_sql(
                jobs.values("id", "attempts", "max_attempts", "has_rate_limit", "needs_isolation", "payload")
            )
        # LATERAL scans the index pgqueue_job_ready once per queue. Without MATERIALIZED, a plan based on stale
        # statistics can repeat the scan and exceed the limit. ARRAY() makes the UPDATE use the primary key.
        # The cutoff is the first job without a free slot that needs one, or whose payload exceeds the budget. Its
        # LIMIT keeps PostgreSQL from reading the payloads of the remaining candidates, which may be large.
        sql = f"""
            WITH candidate AS MATERIALIZED (
                SELECT id, payload, attempts >= max_attempts - 1 OR has_rate_limit OR needs_isolation AS needs_slot,
                       needs_isolation, row_number() OVER () AS number
                FROM (
                    SELECT job.*
                    FROM unnest(%(queues)s::text[], %(after_priorities)s::smallint[], %(after_ids)s::bigint[])
                        AS wanted (queue, negated_priority, id)
                    CROSS JOIN LATERAL ({_candidates_sql[cache_key]} LIMIT %(limit)s) AS job
                    LIMIT %(limit)s
                ) AS locked
            ), cutoff AS (
                SELECT number
                FROM (
                    SELECT number, needs_slot,
                           sum(octet_length(payload::text)) OVER (ROWS UNBOUNDED PRECEDING) AS total_bytes
                    FROM candidate WHERE number > %(free_slots)s
                ) AS prefetched
                WHERE needs_slot OR total_bytes > %(prefetch_bytes)s LIMIT 1
            )
            UPDATE django_pgqueue_job AS j
            SET state = 'running', generation = j.generation + 1,
                lease_until = clock_timestamp() + %(lease)s::interval, {RECORD_ATTEMPT}
            WHERE j.id = ANY (ARRAY(
                SELECT id FROM candidate WHERE COALESCE(number < (SELECT number FROM cutoff), true)
                  AND (needs_isolation IS NOT TRUE OR id = ANY (ARRAY(
                      SELECT id FROM candidate WHERE needs_isolation LIMIT %(max_isolated)s::int)))
            ))
            RETURNING {LEASE_COLUMNS}, {SECONDS_WAITED}
        """
        return sort_by_priority(_execute_claim_query(sql, params, worker, lease, using))


def _queryset_to_inline_sql(queryset: QuerySet[Job, Any]) -> str:
    """Return the SQL of a queryset with its parameter values written inline.

    PostgreSQL needs the literal values to choose a partial index for a prepared statement.
    """
    sql, params = queryset.query.get_compiler(using=queryset.db).as_sql()
    return str(sql % tuple(Literal(value).as_string() for value in params))


def _execute_claim_query(
    statement: str, params: Mapping[str, Any], worker: str, duration: timedelta, using: str
) -> list[Lease]:
    with connections[using].cursor() as cursor:
        cursor.execute(statement, params)
        rows = cursor.fetchall()
    return leases_from_rows(rows, worker, duration)


# A loose index scan: one probe of pgqueue_job_ready per queue, instead of DISTINCT over every ready row.
READY_QUEUES = """
    WITH RECURSIVE names AS (
        (SELECT queue FROM django_pgqueue_job WHERE state = 'ready' ORDER BY queue LIMIT 1)
        UNION ALL
        SELECT (SELECT j.queue FROM django_pgqueue_job AS j
                WHERE j.state = 'ready' AND j.queue > names.queue ORDER BY j.queue LIMIT 1)
        FROM names WHERE names.queue IS NOT NULL
    )
    SELECT queue FROM names WHERE queue IS NOT NULL
"""


def get_queues_with_ready_jobs(*, using: str) -> list[str]:
    """Return the names of the queues that have ready jobs; the cost is per queue, not per job."""
    with connections[using].cursor() as cursor:
        cursor.execute(READY_QUEUES)
        return [row[0] for row in cursor.fetchall()]


# Selects the running jobs that this worker claimed last. Runs only after a failed claim. No lock is needed,
# because other workers cannot reclaim an unexpired lease. Index: pgqueue_job_running.
SELECT_WORKER_LEASES = f"""
    SELECT {LEASE_COLUMNS}, NULL::float8
    FROM django_pgqueue_job AS j
    WHERE j.state = 'running' AND j.worker_ids[cardinality(j.worker_ids)] = %(worker)s
    ORDER BY j.id
"""


def find_orphaned_leases(
    *, worker: str, known: Collection[LeaseKey], lease: timedelta, using: str
) -> list[Lease]:
    """Return the leases that this worker owns in the database but is unaware of.

    This happens if a claim commits and the connection fails before the reply arrives. `known` lists the
    leases that the worker is aware of. Call this only from the worker's main loop, between claims.
    """
    held = _execute_claim_query(SELECT_WORKER_LEASES, {"worker": worker}, worker, lease, using)
    return [item for item in held if item.key not in known]


# Restricts a statement to the job IDs in `only_ids`, unless that parameter is NULL.
JOB_ID_FILTER = "AND (%(only_ids)s::bigint[] IS NULL OR j.id = ANY (%(only_ids)s::bigint[]))"

# Excludes the caller's own leases.
EXCLUDE_OWN_LEASES = f"""
          AND (j.id, j.generation, {CLAIM_TIME}) NOT IN (
              SELECT * FROM unnest(%(held_ids)s::bigint[], %(held_generations)s::bigint[], %(held_claims)s::bigint[]))
"""

# Scans all running jobs through pgqueue_job_running, so it runs infrequently. lease_until is not indexed, so
# that heartbeats remain HOT updates. RECLAIM also records the lost attempt as a failure. SKIP LOCKED skips
# jobs that their owner is renewing or finishing. The caller's own leases are excluded, so that its heartbeat
# can still renew them after the whole process was paused.
FROM_EXPIRED_LEASES = f"""
        FROM django_pgqueue_job AS j
        WHERE j.state = 'running' AND j.lease_until < statement_timestamp() {EXCLUDE_OWN_LEASES}
"""
# The job cannot run again: it is out of attempts or generations, or cancellation was requested.
IS_EXHAUSTED = (
    f"(j.attempts >= j.max_attempts OR j.cancel_requested_at IS NOT NULL OR j.generation >= {MAX_GENERATION})"
)
# The job had already lost a lease before the one that has now expired. Index: the job ID of failures.
NEEDS_ISOLATION = """(j.attempts > 1 AND (SELECT count(*) > 0 FROM django_pgqueue_failure AS f
                                          WHERE f.job_id = j.id AND f.kind = 'lease_expired'))"""
_IS_RECLAIMABLE = f"""NOT {IS_EXHAUSTED}
          AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
          AND NOT j.queue = ANY (%(excluded)s::text[])
"""
_FROM_RECLAIMABLE = f"{FROM_EXPIRED_LEASES} AND {_IS_RECLAIMABLE}"
RECLAIM = f"""
    WITH candidate AS MATERIALIZED (
        SELECT j.id, j.generation, COALESCE(j.worker_ids[cardinality(j.worker_ids)], '') AS worker, j.lease_until,
               j.task, j.last_attempted_at {_FROM_RECLAIMABLE} {JOB_ID_FILTER}
        ORDER BY j.priority DESC, j.id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
    ), lost AS (
        INSERT INTO django_pgqueue_failure (job_id, generation, claimed_at, kind, task, worker, exception_class,
                                            message, traceback, will_retry, lease_expired_at)
        SELECT id, generation, last_attempted_at, 'lease_expired', task, worker, '',
               'The lease expired; the job was claimed again.', '', true, lease_until FROM candidate
    )
    UPDATE django_pgqueue_job AS j
    SET state = 'running', generation = j.generation + 1,
        lease_until = clock_timestamp() + %(lease)s::interval, {RECORD_ATTEMPT},
        needs_isolation = NULLIF({NEEDS_ISOLATION}, false)
    WHERE j.id = ANY (ARRAY(SELECT id FROM candidate))
    RETURNING {LEASE_COLUMNS}, NULL::float8
"""


def reclaim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    excluded_queues: Sequence[str] = (),
    held: Collection[LeaseKey] = (),
    only_ids: Sequence[int] | None = None,
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim up to `limit` jobs whose lease has expired and that have attempts left, highest priority first.

    Each job's interrupted attempt is recorded as a failure. Jobs in `excluded_queues` are skipped. So are the
    caller's own leases, listed in `held`, because the caller may still renew them. For the other arguments,
    see `claim()`.
    """
    if limit < 1:
        return []
    using = get_queue_database(using)
    params = {
        "queues": None if queues is None else list(queues),
        "excluded": list(excluded_queues),
        **build_lease_exclusion_params(held),
        "only_ids": None if only_ids is None else list(only_ids),
        "limit": limit,
        "lease": lease,
        "worker": worker,
    }
    return sort_by_priority(_execute_claim_query(RECLAIM, params, worker, lease, using))


# The expired leases that a worker deals with: the jobs that it can reclaim, and the jobs that cannot run again. Any
# worker can finish the latter, even if their queue is paused or is not one of its own.
_FROM_RECOVERABLE = f"{FROM_EXPIRED_LEASES} AND ({IS_EXHAUSTED} OR {_IS_RECLAIMABLE})"
# The only scan of the running jobs while no lease has expired. Reads pgqueue_job_running without locks.
HAS_EXPIRED_LEASES = f"SELECT count(*) > 0 {_FROM_RECOVERABLE}"


def has_expired_leases(
    *, queues: Sequence[str] | None, excluded_queues: Collection[str], held: Collection[LeaseKey], using: str
) -> bool:
    """Return whether a job with an expired lease can be reclaimed, or cannot run again and must be finished.

    For the arguments, see `reclaim()`. Jobs that cannot run again count in all queues.
    """
    params = {
        "queues": None if queues is None else list(queues),
        "excluded": list(excluded_queues),
        **build_lease_exclusion_params(held),
    }
    return bool(fetch_all(HAS_EXPIRED_LEASES, params, using)[0][0])


# FOR SHARE conflicts with every write lock, so rows that are being written are skipped.
SELECT_EXPIRED_LEASES = f"""
    SELECT j.id, j.generation, {CLAIM_TIME} {_FROM_RECOVERABLE} ORDER BY j.id FOR SHARE OF j SKIP LOCKED
"""

# A lease owner retries a locked row every 50 ms, and reconnects within 2 seconds after an outage.
GRACE_AFTER_LOCK_SECONDS = 0.5
GRACE_AFTER_OUTAGE_SECONDS = 3.0
# Limit restarts of the grace period, so that jobs of dead workers are reclaimed even if every statement is
# slow.
MAX_GRACE_RESTARTS = 3


class ReclaimGracePeriod:
    """Gives workers a short time to renew an expired lease before another worker reclaims or fails the job.

    A lease can expire while its worker is healthy, if a lock or a database outage delays the heartbeat.
    """

    def __init__(self, *, using: str) -> None:
        self._using = using
        self._grace_started_at: dict[LeaseKey, float] = {}
        self._keys_past_grace: set[LeaseKey] = set()
        self._in_outage = False
        self._needs_rescan = False  # Expired leases were being tracked when the outage began.
        self._outage_count = 0  # Reset when a scan finds no leases, or one past its grace period.
        self._outage_grace_until = 0.0  # No grace period ends before this monotonic time.

    def record_outage(self) -> None:
        """Record a database outage or a table lock, during which workers could not renew leases.

        The delay before expired leases are reclaimed starts again, to give their owners time to renew them.
        This happens at most MAX_GRACE_RESTARTS times in a row.
        """
        if not self._in_outage and self._outage_count < MAX_GRACE_RESTARTS:
            self._outage_count += 1
            self._needs_rescan = bool(self._grace_started_at or self._keys_past_grace)
            self._grace_started_at, self._keys_past_grace = {}, set()
            self._in_outage = True

    def scan_expired_leases(self, params: dict[str, Any]) -> list[LeaseKey]:
        """Start the grace period of newly expired leases, and return the keys of those whose period has ended.

        An expired lease first gets a short grace period in which its owner can still renew it. If the job
        table is locked, owners cannot renew, so this records an outage and raises OperationalError.
        """
        try:
            with atomic_with_short_lock_timeout(self._using), connections[self._using].cursor() as cursor:
                # Same lock as a renewal.
                cursor.execute("LOCK TABLE django_pgqueue_job IN ROW EXCLUSIVE MODE")
                cursor.execute(SELECT_EXPIRED_LEASES, params)
                keys = cursor.fetchall()
        except OperationalError as error:
            if is_lock_timeout(error):
                self.record_outage()
            raise
        return self.record_expired_leases(keys)

    def record_expired_leases(self, keys: Sequence[LeaseKey]) -> list[LeaseKey]:
        """Record all the leases that a scan found expired, and return those whose grace period has ended."""
        now = time.monotonic()
        self._needs_rescan = False
        if self._in_outage:
            self._outage_grace_until = now + GRACE_AFTER_OUTAGE_SECONDS
            self._in_outage = False
        grace_starts_at = max(now, self._outage_grace_until - GRACE_AFTER_LOCK_SECONDS)
        found = {
            key: self._grace_started_at.get(key, grace_starts_at)
            for key in keys
            if key not in self._keys_past_grace
        }
        self._grace_started_at = {
            key: since for key, since in found.items() if now - since < GRACE_AFTER_LOCK_SECONDS
        }
        past_grace = [key for key in keys if key not in self._grace_started_at]
        self._keys_past_grace = set(past_grace)
        if past_grace or not keys:
            self._outage_count = 0
        return past_grace

    @property
    def seconds_until_next_scan(self) -> float | None:
        """The seconds until expired leases should be checked again, or None if none awaits reclaiming."""
        if not self._grace_started_at:
            return GRACE_AFTER_LOCK_SECONDS if self._needs_rescan else None
        return max(min(self._grace_started_at.values()) + GRACE_AFTER_LOCK_SECONDS - time.monotonic(), 0.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Renewal:
    """The result of `renew()`. Leases are identified by `Lease.key`.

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


def renew(leases: Sequence[Lease], *, using: str | None = None) -> Renewal:
    """Extend each lease by its duration, counted from now, without waiting for locked rows.

    A lease is renewed only if it still owns its job. With strict fencing, it must also be unexpired. Each
    lost lease is recorded as a `Rejection`.

    Args:
        leases: The leases to renew.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A `Renewal` that lists the renewed, busy and lost leases.

    Raises:
        DatabaseError: If the database is unavailable, or the update fails inside the caller's transaction.
    """
    using = get_queue_database(using)
    renewal = extend_leases(leases, using=using)
    record_rejections(renewal.lost, using=using)
    return renewal


def extend_leases(leases: Sequence[Lease], *, using: str) -> Renewal:
    """Extend leases in the database, and return which were renewed, locked or lost.

    Unlike `renew()`, this saves no `Rejection` rows for the lost leases. The caller decides which to save.
    """
    ordered = sorted(leases, key=lambda lease: lease.job_id)
    if not ordered:
        return Renewal()
    rows: list[Any] = []
    errors: dict[LeaseKey, DatabaseError] = {}

    def extend_lease_batch(batch: Sequence[Lease]) -> None:
        rows.extend(_execute_lease_renewal(batch, using))

    if connections[using].in_atomic_block:  # An error aborts the caller's transaction, so do not retry.
        extend_lease_batch(ordered)
    else:
        process_batch_isolating_errors(
            extend_lease_batch, ordered, lambda lease, error: errors.update({lease.key: error})
        )
    renewed = frozenset((row[0], row[1], row[2]) for row in rows)
    missing = [lease for lease in ordered if lease.key not in renewed and lease.key not in errors]
    rejections = _ignore_lease_expiry_of_locked_jobs(
        diagnose_failed_job_updates(missing, JobWriteKind.RENEW, using=using), using
    )
    return Renewal(
        renewed=renewed,
        cancel_requested=frozenset((row[0], row[1], row[2]) for row in rows if row[3]),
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


def _execute_lease_renewal(leases: Sequence[Lease], using: str) -> list[Any]:
    params = {
        **build_lease_sql_params(leases),
        "leases": [lease.duration for lease in leases],
        "stricts": [lease.is_strict for lease in leases],
    }
    return fetch_all(RENEW, params, using)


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
