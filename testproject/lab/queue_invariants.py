"""The invariants of the queue's tables, which the lab and the tests check.

Each query selects the IDs of the jobs that violate one invariant. It reads a single snapshot and locks no rows, so it
can run while workers are active.
"""

from dataclasses import dataclass

from django_pgqueue.constants import MAX_WORKER_IDS, ORDERED, RETRIED_AS_NEW_JOB
from django_pgqueue.db.sql import HOLDS_UNIQUE_KEY, fetch_all
from django_pgqueue.policies.limits import LIMIT_CAPACITY
from django_pgqueue.policies.prerequisites import UNMET_PREREQUISITES
from django_pgqueue.policies.queues import IS_PAUSED


@dataclass(frozen=True, slots=True, kw_only=True)
class Invariant:
    """A consistency rule, with its description and a query that selects the IDs of jobs that violate it."""

    name: str
    text: str
    statement: str


def find_violations() -> dict[str, list[int]]:
    """Return the sorted job IDs for the name of each invariant that is violated in the default database."""
    return {
        invariant.name: sorted({row[0] for row in rows})
        for invariant in INVARIANTS
        if (rows := fetch_all(invariant.statement, None, "default"))
    }


_SELECT_JOBS_WHERE = "SELECT j.id FROM django_pgqueue_job AS j WHERE"
_NOT_PAUSED = f"""NOT EXISTS (
                SELECT FROM django_pgqueue_queue AS q WHERE q.name IN (j.queue, '*') AND {IS_PAUSED})"""

# A job stops being active (ready or running) only by finishing or being blocked again. So when a key's most
# recent job was unblocked, all of the key's other active jobs were counted. Active jobs can therefore exceed
# the limit only if the limit was lowered afterwards. A job was certainly unblocked after the change if it was
# enqueued, or first became due, after the change. The run_after of a released job is ignored, because
# releasing resets it while the job stays active. Unblocking also sets run_after, so one second is allowed for a
# change that was waiting for the limit's row lock at that moment.
OVER_LIMIT = f"""
            SELECT max(j.id) AS id FROM django_pgqueue_job AS j
            JOIN django_pgqueue_limitstate AS l ON l.key = j.limit_key
            WHERE j.state IN ('ready', 'running')
            GROUP BY l.key
            HAVING count(*) > CASE l.concurrency WHEN {ORDERED} THEN LEAST(l.concurrency_override, 1)
                                                 ELSE COALESCE(l.concurrency_override, l.concurrency) END
                AND max(GREATEST(j.enqueued_at, CASE WHEN j.run_after > j.started_at THEN NULL
                                                    ELSE j.run_after - interval '1 second' END))
                    > GREATEST(l.rule_changed_at, l.set_at)"""


def _build_active_worker_exists_sql(timestamp_sql: str) -> str:
    """Return a SQL condition that checks whether any worker has been running since `timestamp_sql`.

    Workers that are shutting down, or have sent no heartbeat in the last minute, do not count.
    """
    return f"""EXISTS (SELECT FROM django_pgqueue_worker
                          WHERE started_at < {timestamp_sql} AND seen_at > statement_timestamp() - interval '1 minute'
                                AND NOT draining)"""


# A scan of the blocked jobs takes seconds, or about a minute with very many keys. A limit is stalled if it
# has had free capacity for longer than two scans. Throughout that time, a worker was running, rate limit
# tokens were available, the rule did not change, and no job with the key was claimed or finished. A workflow
# job counts only if its prerequisites finished before that time.
_LIMIT_STALL_CUTOFF = "(statement_timestamp() - interval '5 minutes')"
_KEYS_WITH_CAPACITY = f"""
    WITH {LIMIT_CAPACITY}
    SELECT key FROM capacity WHERE unblock_count > 0 OR rate IS NOT NULL AND reserved_tokens > ready"""
_KEYS_WITH_CAPACITY_AT_CUTOFF = _KEYS_WITH_CAPACITY.replace(
    "%(keys)s::text[]", "ARRAY(SELECT limit_key::text FROM django_pgqueue_job WHERE state = 'blocked')"
).replace("statement_timestamp()", _LIMIT_STALL_CUTOFF)
STALLED_LIMITS = f"""
            SELECT min(j.id) AS id
            FROM django_pgqueue_job AS j LEFT JOIN django_pgqueue_limitstate AS l ON l.key = j.limit_key
            WHERE j.state = 'blocked' AND j.awaits_prerequisites IS NULL
              AND GREATEST(j.enqueued_at, j.run_after, l.rule_changed_at, l.set_at) < {_LIMIT_STALL_CUTOFF}
              AND NOT EXISTS (SELECT FROM django_pgqueue_prerequisite AS p
                              JOIN django_pgqueue_job AS n ON n.id = p.depends_on_id
                              WHERE p.job_id = j.id AND n.finished_at >= {_LIMIT_STALL_CUTOFF})
              AND (l.key IS NULL OR l.key IN ({_KEYS_WITH_CAPACITY_AT_CUTOFF}))
              AND j.limit_key NOT IN (
                  SELECT o.limit_key FROM django_pgqueue_job AS o
                  WHERE o.limit_key IS NOT NULL AND (
                      GREATEST(o.last_attempted_at, o.finished_at) >= {_LIMIT_STALL_CUTOFF}
                      OR o.id IN (SELECT job_id FROM django_pgqueue_failure WHERE created_at >= {_LIMIT_STALL_CUTOFF}
                                  UNION SELECT job_id FROM django_pgqueue_event
                                      WHERE created_at >= {_LIMIT_STALL_CUTOFF})))
              AND {_build_active_worker_exists_sql(_LIMIT_STALL_CUTOFF)}
            GROUP BY j.limit_key"""

# Select jobs that are still blocked although none of their prerequisites is unfinished. Normally, the process
# that finishes the last prerequisite unblocks or cancels them. After a crash, the periodic scan does. It
# reads at most 2,500 jobs per second, so two full scans take 0.8 ms per blocked job. The scan skips a job
# while any prerequisite is unfinished, even if another has failed. Deleting a prerequisite leaves no
# timestamp, so its dependents can be reported falsely for a few seconds.
_WORKFLOW_STALL_CUTOFF = """(SELECT statement_timestamp() - interval '5 minutes' - count(*) * interval '1 millisecond'
                 FROM django_pgqueue_job WHERE state = 'blocked' AND awaits_prerequisites IS NOT NULL)"""
_NO_UNFINISHED_PREREQUISITES = f"""
            SELECT j.id FROM django_pgqueue_job AS j
            WHERE j.state = 'blocked' AND j.awaits_prerequisites IS NOT NULL
              AND GREATEST(j.enqueued_at, j.run_after) < {_WORKFLOW_STALL_CUTOFF}
              AND NOT EXISTS (SELECT FROM django_pgqueue_prerequisite AS p
                              JOIN django_pgqueue_job AS n ON n.id = p.depends_on_id
                              WHERE p.job_id = j.id AND (n.finished_at IS NULL
                                  OR GREATEST(n.finished_at, n.result_pending_until) >= {_WORKFLOW_STALL_CUTOFF}))
              AND {_build_active_worker_exists_sql(_WORKFLOW_STALL_CUTOFF)}"""
STALLED_DEPENDENTS = f"{_NO_UNFINISHED_PREREQUISITES} AND NOT EXISTS ({UNMET_PREREQUISITES})"
ORPHANED_DEPENDENTS = f"{_NO_UNFINISHED_PREREQUISITES} AND EXISTS ({UNMET_PREREQUISITES})"

# Match on the schedule's task, because a periodic job can pass its headers on to the jobs it enqueues. A manual
# run may repeat an occurrence.
DUPLICATE_OCCURRENCES = """
            SELECT unnest(array_agg(j.id)) AS id
            FROM django_pgqueue_job AS j JOIN django_pgqueue_schedule AS s
                ON s.name = j.headers ->> 'schedule' AND s.task = j.task
            WHERE j.headers ? 'scheduled_for' AND NOT j.headers ? 'manual_run'
            GROUP BY s.id, j.headers -> 'scheduled_for' HAVING count(*) > 1"""

INVARIANTS = (
    Invariant(
        name="running-has-lease",
        text="A job has a lease if and only if it is running",
        statement=f"{_SELECT_JOBS_WHERE} (j.state = 'running') <> (j.lease_until IS NOT NULL)",
    ),
    Invariant(
        name="generation-counts-claims",
        text="A job records one worker ID per claim, for up to 100 claims",
        statement=f"{_SELECT_JOBS_WHERE} LEAST(j.generation, {MAX_WORKER_IDS}) <> cardinality(j.worker_ids)",
    ),
    Invariant(
        name="attempts-within-generation",
        text="No job has been attempted more often than it was claimed",
        statement=f"{_SELECT_JOBS_WHERE} j.attempts > j.generation",
    ),
    Invariant(
        name="waiting-has-attempts-left",
        text="Every waiting job has attempts remaining",
        statement=f"{_SELECT_JOBS_WHERE} j.state IN ('ready', 'blocked', 'scheduled') AND j.attempts >= j.max_attempts",
    ),
    Invariant(
        name="finished-was-claimed",
        text="Every done or failed job was claimed at least once",
        statement=f"{_SELECT_JOBS_WHERE} j.state IN ('done', 'failed') AND (j.generation = 0 OR j.started_at IS NULL)",
    ),
    Invariant(
        name="finished-has-timestamp",
        text="A job has a finish time if and only if it is done, failed or cancelled",
        statement=f"{_SELECT_JOBS_WHERE} (j.state IN ('done', 'failed', 'cancelled')) <> (j.finished_at IS NOT NULL)",
    ),
    Invariant(
        name="expired-is-recovered",
        text="No lease has been expired for more than an hour, except in paused queues",
        statement=f"""{_SELECT_JOBS_WHERE} j.state = 'running'
            AND j.lease_until < statement_timestamp() - interval '1 hour'
            AND {_NOT_PAUSED}""",
    ),
    Invariant(
        name="past-expiry-is-cancelled",
        text="No unstarted job is still waiting more than an hour after its expiry time",
        statement=f"""{_SELECT_JOBS_WHERE} j.state IN ('ready', 'blocked', 'scheduled') AND j.attempts = 0
            AND j.expires_at < statement_timestamp() - interval '1 hour'""",
    ),
    Invariant(
        name="blocked-has-reason",
        text="Every blocked job is waiting for a limit or a prerequisite",
        statement=(
            f"{_SELECT_JOBS_WHERE} j.state = 'blocked' AND j.limit_key IS NULL "
            f"AND j.awaits_prerequisites IS NULL"
        ),
    ),
    Invariant(
        name="within-limit",
        text="No concurrency limit is exceeded, except by jobs that were active before it was lowered",
        statement=OVER_LIMIT,
    ),
    Invariant(
        name="no-stalled-limit",
        text="While a worker is running, no limit with free capacity keeps jobs blocked for minutes",
        statement=STALLED_LIMITS,
    ),
    Invariant(
        name="no-stalled-workflow",
        text="While a worker is running, no job stays blocked for minutes after its prerequisites are met",
        statement=STALLED_DEPENDENTS,
    ),
    Invariant(
        name="no-orphaned-dependent",
        text="While a worker is running, no job stays blocked for minutes by failed or deleted prerequisites",
        statement=ORPHANED_DEPENDENTS,
    ),
    Invariant(
        name="one-job-per-occurrence",
        text="No occurrence of a schedule has two jobs",
        statement=DUPLICATE_OCCURRENCES,
    ),
    Invariant(
        name="unique-keys",
        text="No two unfinished jobs of a task hold the same unique key",
        statement=f"""SELECT unnest(array_agg(id)) AS id FROM django_pgqueue_job WHERE {HOLDS_UNIQUE_KEY}
            GROUP BY task, unique_key HAVING count(*) > 1""",
    ),
    Invariant(
        name="one-outcome-per-generation",
        # A `prerequisite` failure cancels a job without a claim, so it is not an attempt's outcome. A job that
        # is retried as a new job is done, and keeps the error that caused the retry. A done job also keeps an error
        # that followed its completion.
        text="No claim of a job has more than one outcome",
        statement=f"""
            SELECT f.job_id AS id FROM django_pgqueue_failure AS f
            JOIN django_pgqueue_job AS j ON j.id = f.job_id
            WHERE j.state = 'done' AND f.generation = j.generation
              AND f.kind NOT IN ('prerequisite', 'after_completion')
              AND (f.will_retry AND j.result = '"{RETRIED_AS_NEW_JOB}"') IS NOT TRUE
            UNION
            SELECT job_id FROM django_pgqueue_failure WHERE kind NOT IN ('prerequisite', 'after_completion')
            GROUP BY job_id, generation HAVING count(*) > 1""",
    ),
    Invariant(
        name="failure-has-claim",
        text="Every recorded failure refers to an attempt that took place",
        statement="""
            SELECT f.job_id AS id FROM django_pgqueue_failure AS f
            LEFT JOIN django_pgqueue_job AS j ON j.id = f.job_id
            WHERE j.id IS NULL OR f.generation > j.generation
               OR f.generation < (f.kind <> 'prerequisite')::int""",
    ),
    Invariant(
        name="effect-has-claim",
        text="Every result saved by once() refers to an attempt that took place",
        statement="""
            SELECT e.job_id AS id FROM django_pgqueue_effect AS e
            LEFT JOIN django_pgqueue_job AS j ON j.id = e.job_id
            WHERE j.id IS NULL OR e.generation > j.generation
               OR e.generation < (NOT j.payload ? 'idempotency_key')::int  -- a Celery retry inherits results""",
    ),
    Invariant(
        name="event-has-claim",
        text="No event has a higher generation than its job",
        statement="""
            SELECT e.job_id AS id FROM django_pgqueue_event AS e JOIN django_pgqueue_job AS j ON j.id = e.job_id
            WHERE e.created_at >= j.enqueued_at  -- ignore an earlier job with the same ID
              AND (e.generation > j.generation
                   OR e.generation < (e.kind IN ('released', 'snoozed', 'conflict'))::int)""",
    ),
    Invariant(
        name="superseded-by-newer",
        text="Every write rejected as superseded came from an earlier claim of the job",
        statement="""
            SELECT r.job_id AS id FROM django_pgqueue_rejection AS r
            LEFT JOIN django_pgqueue_job AS j ON j.id = r.job_id
            WHERE (r.verdict = 'superseded' AND (r.current_generation < r.generation
                   OR r.current_generation = r.generation AND r.claimed_at IS NOT DISTINCT FROM r.seen_claimed_at))
               OR r.verdict IN ('accepted', 'already_accepted')
               OR (j.generation < r.current_generation AND j.enqueued_at <= r.created_at)""",
    ),
)
