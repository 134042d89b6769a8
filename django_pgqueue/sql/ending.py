"""Endings of leases, and what the row says of one that was refused."""

from __future__ import annotations

from .claims import CLAIMED, CLAIMS, claimed_at, rows_of

_ENDS_AS = """CASE WHEN e.state NOT IN ('ready', 'scheduled') THEN e.state
                     WHEN j.cancel_requested_at IS NOT NULL THEN 'cancelled'
                     WHEN j.attempts - e.gives_back::int >= j.max_attempts THEN 'failed'
                     WHEN e.state = 'ready' AND NOT e.gives_back AND j.limit_key IS NOT NULL THEN 'blocked'
                     ELSE e.state END"""

# Ends each claim (id, generation, its time) as asked, if it still owns its job. Locks in id order, then changes what is
# locked: `j.id = ANY` in both parts, so that each is one walk down an index for the whole batch (pgqueue_job_running or
# the primary key). {wait} is '' (wait for a locked row, as a fence must) or 'SKIP LOCKED' (a batch of a worker must not
# stand behind one row). Strict fencing is asked again after the wait: the lease may have run out in it. A job whose
# cancellation was requested ends as cancelled instead of waiting again, and one without attempts left as failed.
# With a delay, be it nothing, a job is due that long after now; without one, since it was before.
# One with a limit that shall run again at once needs another admission; given back, it keeps its place. One that is
# cancelled with its attempt given back had expired when it was claimed: it has never started.
# {endings} is one of the two below: what most batches consist of, jobs that are done, needs fewer parameters, and the
# planner strikes out the rest. There an array of results that is too short, or empty, goes on with NULL.
END = f"""
    WITH ending (id, generation, claimed, state, strict, gives_back, delay, result) AS {{endings}},
    held AS MATERIALIZED (
        SELECT j.id
        FROM django_pgqueue_job AS j JOIN ending AS e
            ON e.id = j.id AND e.generation = j.generation AND j.last_attempted_at = {claimed_at("e")}
        WHERE j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running'
          AND (NOT e.strict OR j.lease_until > clock_timestamp())
        ORDER BY j.id FOR UPDATE OF j {{wait}}
    )
    UPDATE django_pgqueue_job AS j
    SET state = {_ENDS_AS}, lease_until = NULL,
        attempts = GREATEST(j.attempts - e.gives_back::int, 0),
        started_at = CASE WHEN e.state = 'cancelled' AND e.gives_back THEN NULL ELSE j.started_at END,
        run_after = CASE WHEN {_ENDS_AS} IN ('ready', 'blocked', 'scheduled')
                         THEN COALESCE(clock_timestamp() + e.delay, j.run_after) ELSE j.run_after END,
        finished_at = CASE WHEN {_ENDS_AS} IN ('ready', 'blocked', 'scheduled') THEN NULL ELSE clock_timestamp() END,
        result = e.result::jsonb
    FROM ending AS e
    WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.state = 'running' AND e.id = j.id
      AND e.generation = j.generation AND j.last_attempted_at = {claimed_at("e")}
      AND (NOT e.strict OR j.lease_until > clock_timestamp())
    RETURNING e.id, e.generation, e.claimed, j.state, j.finished_at
"""

_HOW = "%(states)s::text[]", "%(stricts)s::bool[]", "%(gives_back)s::bool[]", "%(delays)s::interval[]"
ENDINGS = f"MATERIALIZED (SELECT * FROM {rows_of(*CLAIMS, *_HOW, '%(results)s::text[]')})"
ENDINGS_DONE = f"""NOT MATERIALIZED (
        SELECT id, generation, claimed, 'done'::text, false, false, NULL::interval, result
        FROM {rows_of(*CLAIMS, "%(results)s::text[]")} AS e (id, generation, claimed, result)
        )"""

# Marks one job as done and returns the finish time in microseconds since 1970. Matches no row unless it runs in the
# transaction in which HOLD locked the row. END, which handles batches, takes several times as long. Index: primary key.
END_HELD = f"""
    WITH ending (id, generation, claimed, result) AS NOT MATERIALIZED (
        SELECT %(id)s::bigint, %(generation)s::bigint, %(claimed)s::bigint, %(result)s::jsonb
    )
    UPDATE django_pgqueue_job AS j
    SET state = 'done', lease_until = NULL, finished_at = clock_timestamp(), result = e.result
    FROM ending AS e
    WHERE j.id = e.id AND j.generation = e.generation AND j.last_attempted_at = {claimed_at("e")}
      AND j.state = 'running' AND pg_current_xact_id()::text::bigint = %(transaction_id)s::bigint
    RETURNING (extract(epoch FROM j.finished_at) * 1000000)::bigint
"""

# Keeps the records of failed attempts. Raw, because the ORM takes longer for them than their jobs have run: it asks
# each field of each row for its value. One text for all: as arrays of texts they take psycopg five times as long. Locks
# no more than the foreign key does: the jobs' rows, which END has changed.
RECORD_FAILURES = f"""
    INSERT INTO django_pgqueue_failure
        (job_id, generation, claimed_at, kind, task, worker, exception_class, message, traceback)
    SELECT job_id, generation, {claimed_at("f")}, kind, task, worker, exception_class, message, traceback
    FROM json_to_recordset(%s::json) AS f
        (job_id bigint, generation bigint, claimed bigint, kind text, task text, worker text,
         exception_class text, message text, traceback text)
"""

# What the rows of refused writes say now; how long ago the lease ran out, the last claim was made and the job ended, by
# this clock alone (in Python naive times repeat themselves in the hour that a clock is set back); as what the writer's
# own claim is known to have failed; to whom its generation was given: NULL where the row no longer tells, '' if even
# its first claim is a later one; and whether an operator retried a job that was done under it (of the newest events: a
# job that snoozes for weeks has many). No lock. Primary key of the jobs, foreign key of the failures, index of the
# events.
OBSERVE = f"""
    SELECT asked.id, asked.generation, asked.claimed, j.generation, {CLAIMED}, j.state, j.lease_until,
           j.finished_at, clock_timestamp() - j.lease_until, clock_timestamp() - j.last_attempted_at,
           clock_timestamp() - j.finished_at,
           (SELECT f.kind FROM django_pgqueue_failure AS f
            WHERE f.job_id = j.id AND f.generation = asked.generation
              AND f.claimed_at = {claimed_at("asked")} ORDER BY f.id DESC LIMIT 1),
           CASE WHEN j.started_at > {claimed_at("asked")} THEN ''
                WHEN j.generation - asked.generation BETWEEN 0 AND cardinality(j.worker_ids) - 1
                THEN j.worker_ids[cardinality(j.worker_ids) - (j.generation - asked.generation)::int] END,
           EXISTS (SELECT FROM (SELECT e.note, e.what, e.generation FROM django_pgqueue_event AS e WHERE e.job_id = j.id
                                ORDER BY e.id DESC LIMIT 100) AS newest
                   WHERE newest.what = 'retried' AND newest.generation = asked.generation
                     AND newest.note = 'it was done')
    FROM unnest(%(ids)s::bigint[], %(generations)s::bigint[], %(claims)s::bigint[]) AS asked (id, generation, claimed)
    JOIN django_pgqueue_job AS j ON j.id = asked.id
    WHERE j.id = ANY (%(ids)s::bigint[])
"""
