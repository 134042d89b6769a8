"""Count the work that needs a worker, for autoscalers.

Workers are what make delayed jobs ready, unblock jobs and enqueue the jobs of schedules. That work is counted
too, so that a fleet that was scaled to zero starts again. `MetricsView` exports the counts, and
`docs/generate.py` publishes the query for autoscalers that connect to PostgreSQL.
"""

from ..conf import are_schedules_enabled
from ..db.sql import fetch_all
from ..jobs.claim import READY_QUEUES
from ..models.querysets import IS_HELD_SQL
from ..policies.limit_scans import BLOCKED_KEYS
from ..policies.limits import BLOCKED_JOB_KEY, LIMIT_CAPACITY
from ..policies.prerequisites import ADDED_PREREQUISITES, DECLARED_PREREQUISITES
from ..policies.queues import IS_PAUSED
from .queues import MAX_LISTED_QUEUES

# The queue name under which work is counted if any worker can do it.
ANY_QUEUE = ""
# Autoscalers poll often, and reach their largest fleet long before the cap of `monitoring.counts`.
MAX_COUNTED_JOBS = 10_000
MAX_CHECKED_LIMITS = 500
MAX_CHECKED_DEPENDENTS = 500
MAX_CHECKED_PREREQUISITES = 20

_BLOCKED_KEYS = BLOCKED_KEYS % {"after": "''", "limit": MAX_CHECKED_LIMITS}
_LIMIT_CAPACITY = LIMIT_CAPACITY % {"keys": "ARRAY(SELECT key FROM blocked_keys)"}

# Each kind of job is read from its own partial index, up to a cap. Takes no row locks. The comments are inside
# the statement because users copy it.
DEMAND = f"""
    WITH paused AS MATERIALIZED (
        SELECT name FROM django_pgqueue_queue AS q
        WHERE {IS_PAUSED}
    ), due AS MATERIALIZED (
        SELECT queue FROM django_pgqueue_job WHERE state = 'scheduled' AND run_after <= statement_timestamp()
        ORDER BY run_after, id LIMIT {MAX_COUNTED_JOBS}
    ), running AS MATERIALIZED (
        SELECT queue, {IS_HELD_SQL} AS has_worker
        FROM django_pgqueue_job WHERE state = 'running' ORDER BY id LIMIT {MAX_COUNTED_JOBS}
    ), blocked_keys AS MATERIALIZED ({_BLOCKED_KEYS}), {_LIMIT_CAPACITY}, waiting AS (
        -- Ready jobs.
        SELECT names.queue FROM ({READY_QUEUES} LIMIT {MAX_LISTED_QUEUES}) AS names CROSS JOIN LATERAL (
            SELECT FROM django_pgqueue_job AS j WHERE j.state = 'ready' AND j.queue = names.queue
            ORDER BY (-j.priority), j.id LIMIT {MAX_COUNTED_JOBS}) AS ready
        UNION ALL
        -- Jobs whose lease has expired.
        SELECT queue FROM running WHERE NOT has_worker
        UNION ALL
        -- Delayed jobs and retries that are due. Beyond the cap their queues are unknown, so ask for any worker.
        SELECT queue FROM due
        UNION ALL
        SELECT '{ANY_QUEUE}' FROM due HAVING count(*) = {MAX_COUNTED_JOBS}
        UNION ALL
        -- Jobs whose answer has arrived.
        SELECT j.queue FROM (
            SELECT DISTINCT unnest(ARRAY(
                SELECT job_id FROM django_pgqueue_answer WHERE sent_at IS NOT NULL AND deadline IS NOT NULL
                ORDER BY id LIMIT {MAX_COUNTED_JOBS})) AS id) AS answered CROSS JOIN LATERAL (
            SELECT queue, state, run_after FROM django_pgqueue_job WHERE id = answered.id OFFSET 0) AS j
        WHERE j.state = 'scheduled' AND j.run_after > statement_timestamp()
        UNION ALL
        -- Jobs for which a limit has capacity. A worker must also store a new limit, and release tokens that are
        -- reserved for jobs that are no longer ready.
        (SELECT allowed.queue FROM blocked_keys LEFT JOIN capacity USING (key) CROSS JOIN LATERAL (
            SELECT j.queue FROM django_pgqueue_job AS j
            WHERE {BLOCKED_JOB_KEY} = blocked_keys.key
            ORDER BY (-j.priority), j.id
            LIMIT GREATEST(COALESCE(capacity.unblock_count, 1),
                           (capacity.rate IS NOT NULL AND capacity.reserved_tokens > capacity.ready)::int)) AS allowed
         LIMIT {MAX_COUNTED_JOBS})
        UNION ALL
        -- Workflow jobs whose last prerequisites have finished. This is a lower bound, from the first waiting jobs.
        SELECT j.queue FROM (
            SELECT id, queue FROM django_pgqueue_job WHERE state = 'blocked' AND awaits_prerequisites IS NOT NULL
            ORDER BY id LIMIT {MAX_CHECKED_DEPENDENTS}) AS j
        WHERE NOT EXISTS (
            SELECT FROM (
                ({DECLARED_PREREQUISITES}
                 LIMIT {MAX_CHECKED_PREREQUISITES})
                UNION ALL
                ({ADDED_PREREQUISITES}
                 LIMIT {MAX_CHECKED_PREREQUISITES})) AS p
            WHERE (SELECT state FROM django_pgqueue_job WHERE id = p.depends_on_id)
                IN ('scheduled', 'blocked', 'ready', 'running'))
        UNION ALL
        -- Schedules that are due or need their first run time. Any worker can handle them.
        (SELECT '{ANY_QUEUE}' FROM django_pgqueue_schedule
         WHERE %(schedules_enabled)s -- The value of the SCHEDULES_ENABLED option.
           AND enabled AND (next_run_at IS NULL OR next_run_at <= statement_timestamp())
           AND queue NOT IN (SELECT name FROM paused)
         LIMIT {MAX_COUNTED_JOBS})
    ), work AS (
        SELECT queue, count(*) AS jobs FROM waiting
        GROUP BY queue HAVING NOT EXISTS (SELECT FROM paused WHERE name IN (waiting.queue, '*'))
        UNION ALL
        -- Running jobs must keep their worker, even if their queue is paused.
        SELECT queue, count(*) FROM running WHERE has_worker GROUP BY queue
    )
    SELECT queue,
           LEAST(sum(jobs)::bigint, (SELECT concurrency FROM django_pgqueue_queue WHERE name = work.queue)) AS jobs
    FROM work GROUP BY queue
"""


def fetch_worker_demand_by_queue(*, using: str) -> dict[str, int]:
    """Count each queue's jobs that are running or waiting for a worker, for use in autoscaling.

    Each count is capped at the queue's concurrency limit. In a paused queue, only the jobs that a worker is
    still running count. Queues without work are omitted. Periodic tasks that are due but not yet enqueued are
    counted under the special key `ANY_QUEUE`.
    """
    return dict(fetch_all(DEMAND, {"schedules_enabled": are_schedules_enabled()}, using))
