"""Claim ready jobs. `jobs.renew` extends their leases, and `jobs.reclaim` takes over those that have expired.

The worker and the test helpers both claim through `claim()`. Its caller, `policies.queues`,
applies queue pauses and queue concurrency. A claim locks rows with `FOR UPDATE SKIP LOCKED` and increments
each job's generation, so that later writes from a previous owner are rejected (`jobs.fence`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from django.db import transaction
from django.db.models import BooleanField, QuerySet
from django.db.models.expressions import RawSQL
from psycopg.sql import Literal

from ..constants import LEASE, MAX_WORKER_IDS
from ..db.routing import get_queue_database
from ..db.sql import CLAIM_TIME, fetch_all
from ..models import Job
from .lease import (
    QUEUE_START,
    Lease,
    LeaseKey,
    QueuePosition,
    leases_from_rows,
    sort_by_priority,
)

# A worker stops prefetching while the payloads of its jobs take this many bytes.
MAX_PREFETCH_BYTES = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSelection:
    """Which ready jobs a claim may take.

    Attributes:
        queues: The queue names, in the order to take jobs from them. Defaults to all queues.
        after: The claim cursor: for each queue, the index position after which the scan starts.
        only_ids: Consider only these job IDs.
        skip_tasks: Task paths whose jobs to skip.
    """

    queues: Sequence[str] | None = None
    after: Mapping[str, QueuePosition] = field(default_factory=dict)
    only_ids: Sequence[int] | None = None
    skip_tasks: Sequence[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimSize:
    """How many jobs a claim may take.

    Attributes:
        limit: The maximum number of jobs.
        free_slots: How many jobs can start immediately. Defaults to `limit`. Beyond this number, the claim stops
            before the first job on its last attempt, because a crash would fail that job without running it.
            It also stops before a rate-limited job, because such jobs could accumulate and then start together,
            before a job that can expire, because a crash would let it start late, and before a job that needs
            isolation.
        may_reserve: Whether a claim that goes beyond `free_slots` reserves the new jobs that have a single attempt
            or can expire, instead of stopping before them. See `jobs.start`.
        prefetch_bytes: The maximum total size of the payloads of the jobs beyond `free_slots`, in bytes of JSON.
        max_isolated: The maximum number of jobs that need isolation, because they may be crashing their workers.
            By default, they are claimed like other jobs.
    """

    limit: int = 1
    free_slots: int | None = None
    may_reserve: bool = False
    prefetch_bytes: int = MAX_PREFETCH_BYTES
    max_isolated: int | None = None


ANY_JOB = JobSelection()
ONE_JOB = ClaimSize()


def claim(
    *,
    worker: str,
    selection: JobSelection = ANY_JOB,
    size: ClaimSize = ONE_JOB,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Lease ready jobs to a worker and increment each job's generation.

    Args:
        worker: The ID of the claiming worker.
        selection: Which jobs to consider.
        size: How many jobs to take.
        lease: The lease duration, counted on the database clock.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The new leases, highest priority first and then by job ID. Locked rows are skipped.

    Raises:
        DatabaseError: If the statement or the commit fails.
    """
    using = get_queue_database(using)
    queues = get_queues_with_ready_jobs(using=using) if selection.queues is None else selection.queues
    if not queues or size.limit < 1:
        return []
    params = {"worker": worker, "lease": lease, **_build_params(queues, selection, size)}
    conditions = _get_conditions(selection, size)
    cache_key = (using, *(condition.sql for condition in conditions))

    with transaction.atomic(using=using, savepoint=False):
        # Every claim runs this locking query, but it is compiled only once.
        if cache_key not in _candidates_sql:
            jobs = Job.objects.using(using).claimable().filter(*conditions)
            _candidates_sql[cache_key] = _compile_candidates(jobs.select_for_update(skip_locked=True))
        sql = f"""
            WITH candidate AS MATERIALIZED ({_candidates_sql[cache_key]}), cutoff AS ({_PREFETCH_CUTOFF})
            UPDATE django_pgqueue_job AS j
            SET state = 'running', generation = j.generation + 1,
                lease_until = clock_timestamp() + %(lease)s::interval, {RECORD_CLAIM}, {_RESERVE_OR_COUNT_ATTEMPT}
            WHERE {_IS_CANDIDATE_BEFORE_CUTOFF}
            RETURNING {LEASE_COLUMNS}, {SECONDS_WAITED}
        """
        return sort_by_priority(fetch_leases(sql, params, worker, lease, using))


# The results of _compile_candidates(). Compiling the query takes longer than running it.
_candidates_sql: dict[tuple[str, ...], str] = {}

# The first candidate without a free slot that needs one, or whose payload exceeds the budget. The LIMIT keeps
# PostgreSQL from reading the payloads of the remaining candidates, which may be large.
_PREFETCH_CUTOFF = """
    SELECT number
    FROM (
        SELECT number, needs_slot,
               sum(octet_length(payload::text)) OVER (ROWS UNBOUNDED PRECEDING) AS total_bytes
        FROM candidate WHERE number > %(free_slots)s
    ) AS prefetched
    WHERE needs_slot OR total_bytes > %(prefetch_bytes)s LIMIT 1
"""
# This also applies `max_isolated`. ARRAY() makes the UPDATE use the primary key.
_IS_CANDIDATE_BEFORE_CUTOFF = """j.id = ANY (ARRAY(
    SELECT id FROM candidate WHERE COALESCE(number < (SELECT number FROM cutoff), true)
      AND (needs_isolation IS NOT TRUE OR id = ANY (ARRAY(
          SELECT id FROM candidate WHERE needs_isolation LIMIT %(max_isolated)s::int)))
))"""

# Timestamps in epoch microseconds, clamped to Python's datetime range. Otherwise a single row with an
# infinite timestamp, written by raw SQL, would break every claim.
_TIMESTAMP_COLUMNS = ", ".join(
    f"(date_part('epoch', GREATEST(LEAST({column}, '9999-12-30 00:00Z'), '0001-01-02 00:00Z'::timestamptz))"
    " * 1000000)::bigint"
    for column in ("j.enqueued_at", "j.started_at")
)
# The fields of Lease, in order. worker_ids is returned only if the job was claimed before. A reserved job's lease is
# for attempt 1, although its row has none yet.
LEASE_COLUMNS = f"""j.id, j.generation, {CLAIM_TIME}, GREATEST(j.attempts, 1), j.max_attempts, j.task, j.queue,
    j.priority, j.backend,
              j.payload::text, CASE WHEN cardinality(j.worker_ids) > 1 THEN j.worker_ids END, {_TIMESTAMP_COLUMNS},
              j.limit_key, j.has_rate_limit, j.headers::text,
              date_part('epoch', j.expires_at - statement_timestamp()), j.has_dependents, j.needs_isolation,
              j.attempts = 0"""
# The seconds between the job's due time and this claim. NULL if the job may already have run since
# `run_after`.
SECONDS_WAITED = """CASE WHEN j.generation = 1 OR j.run_after > j.started_at
                   THEN date_part('epoch', statement_timestamp() - GREATEST(j.run_after, j.enqueued_at)) END"""
# 2147483646 is one less than PostgreSQL's largest integer, so adding 1 cannot overflow and fail the whole batch.
NEXT_ATTEMPT = "LEAST(j.attempts, 2147483646) + 1"
_IS_RESERVED = "(%(reserves)s AND attempts = 0 AND (max_attempts = 1 OR expires_at IS NOT NULL))"
_RESERVE_OR_COUNT_ATTEMPT = f"attempts = CASE WHEN {_IS_RESERVED} THEN 0 ELSE {NEXT_ATTEMPT} END"
# The assignments that record a claim's worker and time. Only the last MAX_WORKER_IDS workers are kept: entry i
# belongs to generation `generation - cardinality(worker_ids) + i`.
RECORD_CLAIM = f"""
        worker_ids = (j.worker_ids || %(worker)s::text)[GREATEST(cardinality(j.worker_ids) - {MAX_WORKER_IDS - 2}, 1):],
        started_at = COALESCE(j.started_at, statement_timestamp()), last_attempted_at = statement_timestamp()"""


def _build_params(queues: Sequence[str], selection: JobSelection, size: ClaimSize) -> dict[str, Any]:
    positions = [selection.after.get(queue, QUEUE_START) for queue in queues]
    free_slots = size.limit if size.free_slots is None else size.free_slots
    return {
        "queues": list(queues),
        "after_priorities": [priority for priority, _ in positions],
        "after_ids": [job_id for _, job_id in positions],
        "only_ids": list(selection.only_ids or ()),
        "skip_tasks": list(selection.skip_tasks),
        "limit": size.limit,
        "free_slots": free_slots,
        "reserves": size.may_reserve and free_slots < size.limit,
        "prefetch_bytes": size.prefetch_bytes,
        "max_isolated": size.max_isolated,
    }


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


def _get_conditions(selection: JobSelection, size: ClaimSize) -> list[RawSQL]:
    conditions = [_IN_QUEUE_AFTER_CURSOR]
    if selection.skip_tasks:
        conditions.append(_NOT_SKIPPED)
    if size.max_isolated == 0:
        conditions.append(_NEEDS_NO_ISOLATION)
    if selection.only_ids is not None:
        conditions.append(_IN_ONLY_IDS)
    return conditions


def _compile_candidates(jobs: QuerySet[Job]) -> str:
    """Return SQL that runs the locking query `jobs` for each queue in turn, and numbers the rows up to the limit.

    LATERAL scans the index pgqueue_job_ready once per queue. The caller must use the result as a MATERIALIZED query.
    Otherwise, a plan based on stale statistics can repeat the scan and exceed the limit.
    """
    rows = jobs.values(
        "id", "attempts", "max_attempts", "has_rate_limit", "needs_isolation", "expires_at", "payload"
    )
    return f"""
        SELECT id, payload, has_rate_limit OR needs_isolation
                   OR ((attempts >= max_attempts - 1 OR expires_at IS NOT NULL) AND NOT {_IS_RESERVED}) AS needs_slot,
               needs_isolation, row_number() OVER () AS number
        FROM (
            SELECT job.*
            FROM unnest(%(queues)s::text[], %(after_priorities)s::smallint[], %(after_ids)s::bigint[])
                AS wanted (queue, negated_priority, id)
            CROSS JOIN LATERAL ({_queryset_to_inline_sql(rows)} LIMIT %(limit)s) AS job
            LIMIT %(limit)s
        ) AS locked
    """


def _queryset_to_inline_sql(queryset: QuerySet[Job, Any]) -> str:
    """Return the SQL of a queryset with its parameter values written inline.

    PostgreSQL needs the literal values to choose a partial index for a prepared statement.
    """
    sql, params = queryset.query.get_compiler(using=queryset.db).as_sql()
    return str(sql % tuple(Literal(value).as_string() for value in params))


def fetch_leases(
    statement: str, params: Mapping[str, Any], worker: str, duration: timedelta, using: str
) -> list[Lease]:
    """Run a statement that returns LEASE_COLUMNS and the seconds that each job has waited."""
    return leases_from_rows(fetch_all(statement, params, using), worker, duration)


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
    return [name for (name,) in fetch_all(READY_QUEUES, None, using)]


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
    held = fetch_leases(SELECT_WORKER_LEASES, {"worker": worker}, worker, lease, using)
    return [item for item in held if item.key not in known]
