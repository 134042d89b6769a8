"""To take jobs, and to keep them."""

from __future__ import annotations

from ..states import KEPT_CLAIMS, LAST_GENERATION
from .claims import CLAIMED, CLAIMS, claimed_at, rows_of

# In microseconds, and as Python can hold it: one row that plain SQL gave an infinite time must not stop every claim.
_TIMES = ", ".join(
    f"(date_part('epoch', GREATEST(LEAST({column}, '9999-12-30 00:00Z'), '0001-01-02 00:00Z'::timestamptz))"
    " * 1000000)::bigint"
    for column in ("j.enqueued_at", "j.started_at")
)
# The fields of a Lease, in their order. Only a job that was claimed before has other workers than this one.
LEASE_COLUMNS = f"""j.id, j.generation, {CLAIMED}, j.attempts, j.max_attempts, j.task, j.queue, j.priority, j.backend,
              j.payload::text, CASE WHEN cardinality(j.worker_ids) > 1 THEN j.worker_ids END, {_TIMES},
              j.limit_key, j.headers::text,
              date_part('epoch', j.expires_at - statement_timestamp()), j.has_dependents"""
# For how many seconds a job that is being claimed was due; NULL where its row does not tell, because it has run since.
SECONDS_WAITED = """CASE WHEN j.generation = 1 OR j.run_after > j.started_at
                   THEN extract(epoch FROM statement_timestamp() - j.run_after)::float8 END"""
# The assignments that count an attempt and record its worker. Only the last KEPT_CLAIMS workers are kept: entry i
# belongs to generation `generation - cardinality(worker_ids) + i`.
RECORD_ATTEMPT = f"""attempts = LEAST(j.attempts, 2147483646) + 1,
        worker_ids = (j.worker_ids || %(worker)s::text)[GREATEST(cardinality(j.worker_ids) - {KEPT_CLAIMS - 2}, 1):],
        started_at = COALESCE(j.started_at, statement_timestamp()), last_attempted_at = statement_timestamp()"""

NOT_HELD = f"""
          AND (j.id, j.generation, {CLAIMED}) NOT IN (
              SELECT * FROM unnest(%(held_ids)s::bigint[], %(held_generations)s::bigint[], %(held_claims)s::bigint[]))
"""

# Of given jobs, if any are named; and of given jobs instead of all.
AMONG = "AND (%(among)s::bigint[] IS NULL OR j.id = ANY (%(among)s::bigint[]))"
THESE = "AND j.id = ANY (%(these)s::bigint[])"

# Reads the running set by pgqueue_job_running; at a low rate, because lease_until must stay out of every index
# to keep heartbeats HOT. The lost attempt becomes a failure in the same statement. SKIP LOCKED: a row that its
# owner is just renewing or ending is not expired. What the caller holds itself is left to its own heartbeat: after a
# pause of the whole process its next renewal still finds the generation unchanged.
_RECLAIMABLE = f"""
        FROM django_pgqueue_job AS j
        WHERE j.state = 'running' AND j.lease_until < statement_timestamp() AND j.attempts < j.max_attempts
          AND j.cancel_requested_at IS NULL AND j.generation < {LAST_GENERATION}
          AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
          AND NOT j.queue = ANY (%(excluded)s::text[]) {NOT_HELD}
"""
RECLAIM = f"""
    WITH candidate AS MATERIALIZED (
        SELECT j.id, j.generation, COALESCE(j.worker_ids[cardinality(j.worker_ids)], '') AS worker, j.lease_until,
               j.task, j.last_attempted_at {_RECLAIMABLE} {AMONG}
        ORDER BY j.priority DESC, j.id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
    ), lost AS (
        INSERT INTO django_pgqueue_failure (job_id, generation, claimed_at, kind, task, worker, exception_class,
                                            message, traceback)
        SELECT id, generation, last_attempted_at, 'lease_expired', task, worker, '',
               'The lease expired at ' || lease_until || '; the job was claimed again.', '' FROM candidate
    )
    UPDATE django_pgqueue_job AS j
    SET state = 'running', generation = j.generation + 1,
        lease_until = clock_timestamp() + %(lease)s::interval, {RECORD_ATTEMPT}
    WHERE j.id = ANY (ARRAY(SELECT id FROM candidate))
    RETURNING {LEASE_COLUMNS}, NULL::float8
"""

# What RECLAIM would take now. SHARE, which a lock of any writer excludes, SKIP LOCKED: what is locked is not free.
RECLAIMABLE = f"""
    SELECT j.id, j.generation, {CLAIMED} {_RECLAIMABLE} ORDER BY j.id FOR SHARE OF j SKIP LOCKED
"""

_DUE = f"""
            SELECT FROM django_pgqueue_job AS j
            WHERE j.state = '{{state}}' AND j.run_after <= statement_timestamp() AND j.generation < {LAST_GENERATION}
              AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
              AND NOT j.queue = ANY (%(excluded)s::text[]) AND NOT j.id = ANY (%(passed_over)s::bigint[])
              AND NOT j.task = ANY (%(unknown)s::text[])
"""
# Whether a job is due, locked by others or not. For a worker that has found none, so partial indexes of few rows.
IS_DUE = f"SELECT EXISTS ({_DUE.format(state='ready')}) OR EXISTS ({_DUE.format(state='scheduled')})"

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

# The claims given, as far as they own their jobs and nobody has the row. Walks and lock order as END.
OWNED = f"""held AS MATERIALIZED (
        SELECT j.id FROM django_pgqueue_job AS j
        JOIN {rows_of(*CLAIMS, "%(stricts)s::bool[]")} AS w (id, generation, claimed, strict)
            ON w.id = j.id AND w.generation = j.generation AND j.last_attempted_at = {claimed_at("w")}
        WHERE j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running'
          AND (NOT w.strict OR j.lease_until > clock_timestamp())
        ORDER BY j.id FOR NO KEY UPDATE OF j SKIP LOCKED
    )"""

# Pushes leases ahead: exactly the claims given. Never waits: the job's own fence may hold its row.
# A HOT update, because no index contains lease_until.
RENEW = f"""
    WITH {OWNED}
    UPDATE django_pgqueue_job AS j SET lease_until = clock_timestamp() + w.lease
    FROM {rows_of(*CLAIMS, "%(leases)s::interval[]")} AS w (id, generation, claimed, lease)
    WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.state = 'running' AND w.id = j.id
      AND w.generation = j.generation AND j.last_attempted_at = {claimed_at("w")}
    RETURNING w.id, w.generation, w.claimed, j.cancel_requested_at IS NOT NULL
"""

# Locks the row of one claim until the caller commits. Returns the remaining lease time and the transaction ID. The CTE
# makes PostgreSQL read the clock after waiting for the lock, because the lease can expire during that wait.
# Index: primary key.
HOLD = f"""
    WITH held AS MATERIALIZED (
        SELECT j.lease_until
        FROM (SELECT %(id)s::bigint, %(generation)s::bigint, %(claimed)s::bigint) AS w (id, generation, claimed)
        JOIN django_pgqueue_job AS j
            ON j.id = w.id AND j.generation = w.generation AND j.last_attempted_at = {claimed_at("w")}
        WHERE j.state = 'running' FOR NO KEY UPDATE OF j
    )
    SELECT lease_until - clock_timestamp(), pg_current_xact_id()::text::bigint FROM held
"""

# Running jobs whose present generation belongs to this worker: among them claims whose reply was lost. Index:
# pgqueue_job_running; only after a failed claim. No lock: nobody else may touch a live lease.
ORPHANS = f"""
    SELECT {LEASE_COLUMNS}, NULL::float8
    FROM django_pgqueue_job AS j
    WHERE j.state = 'running' AND j.worker_ids[cardinality(j.worker_ids)] = %(worker)s
    ORDER BY j.id
"""
