"""Count waiting jobs by task and by limit key, at a cost that does not depend on the number of jobs.

The first entries of the partial indexes give exact counts unless the backlog is large. A large backlog can hide
any task or key behind the others, so a sample of the table's pages is then read as well.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from ..db.sql import fetch_all
from ..jobs.claim import READY_QUEUES

MAX_JOBS_PER_INDEX = 1_500
MAX_QUEUES, MAX_JOBS_PER_QUEUE = 20, 100
MAX_JOBS_FOR_RANKING = 5_000
# A table of up to this many pages, which hold roughly 150,000 jobs, is read completely.
MAX_SAMPLED_PAGES = 4_000

_SAMPLED_FRACTION = """LEAST(1, %(pages)s * current_setting('block_size')::float8
                                / GREATEST(pg_relation_size('django_pgqueue_job'), 1))"""
# REPEATABLE chooses the same pages each time, so that a list keeps its order when it is reloaded.
_SAMPLED_JOBS = f"django_pgqueue_job TABLESAMPLE SYSTEM (100 * {_SAMPLED_FRACTION}) REPEATABLE (0)"
_IS_BLOCKED_BY_LIMIT = "state = 'blocked' AND awaits_prerequisites IS NULL AND limit_key IS NOT NULL"
# The planner underestimates the number of blocked jobs, and would sort them all if it knew the limit.
_LIMIT = "LIMIT (SELECT %(most)s::int)"

# Reads the start of pgqueue_job_ready, pgqueue_job_blocked and pgqueue_job_awaits_prereqs. The last column is
# whether an index has further entries. Takes no row locks, like the other statements in this module.
FIRST_WAITING_JOBS = f"""
    WITH found AS MATERIALIZED (
        (SELECT 1 AS source, task, state, id FROM django_pgqueue_job WHERE state = 'ready'
         ORDER BY queue, (-priority), id {_LIMIT})
        UNION ALL
        (SELECT 2, task, state, id FROM django_pgqueue_job WHERE {_IS_BLOCKED_BY_LIMIT}
         ORDER BY limit_key, (-priority), id {_LIMIT})
        UNION ALL
        (SELECT 3, task, state, id FROM django_pgqueue_job
         WHERE state = 'blocked' AND awaits_prerequisites IS NOT NULL ORDER BY id {_LIMIT})
    )
    SELECT task, state, count(*), max(id), EXISTS (SELECT FROM found GROUP BY source HAVING count(*) = %(most)s)
    FROM found GROUP BY task, state
"""
# Reads the sample, and the start of each queue in pgqueue_job_ready, because a sample can miss a short queue.
# The last column is whether jobs may have been missed.
SAMPLED_WAITING_JOBS = f"""
    SELECT task, state, count(*), max(id), {_SAMPLED_FRACTION} < 1 FROM (
        SELECT task, state, id FROM {_SAMPLED_JOBS} WHERE state IN ('ready', 'blocked')
        UNION
        SELECT first.* FROM ({READY_QUEUES} LIMIT %(queues)s) AS names CROSS JOIN LATERAL (
            SELECT task, state, id FROM django_pgqueue_job AS j WHERE j.state = 'ready' AND j.queue = names.queue
            ORDER BY (-j.priority), j.id LIMIT %(per_queue)s) AS first
    ) AS found GROUP BY task, state
"""


@dataclass(frozen=True, slots=True, order=True)
class WaitingJobs:
    """The number of a task's jobs that were found in one state, and the highest ID among them."""

    count: int = 0
    newest_id: int = 0


def count_waiting_jobs(*, using: str) -> tuple[dict[tuple[str, str], WaitingJobs], bool]:
    """Return the ready and the blocked jobs by task and state, and whether the counts are lower bounds."""
    params = {
        "most": MAX_JOBS_PER_INDEX,
        "pages": MAX_SAMPLED_PAGES,
        "queues": MAX_QUEUES,
        "per_queue": MAX_JOBS_PER_QUEUE,
    }
    rows = fetch_all(FIRST_WAITING_JOBS, params, using)
    if rows and rows[0][-1]:
        rows += fetch_all(SAMPLED_WAITING_JOBS, params, using)
    found: dict[tuple[str, str], WaitingJobs] = {}
    for task, state, count, newest_id, _is_partial in rows:
        found[task, state] = max(found.get((task, state), WaitingJobs()), WaitingJobs(count, newest_id))
    return found, bool(rows and rows[-1][-1])


# Reads the start of pgqueue_job_blocked.
FIRST_BLOCKED_JOBS = f"""
    SELECT limit_key, count(*) FROM (
        SELECT limit_key FROM django_pgqueue_job WHERE {_IS_BLOCKED_BY_LIMIT} ORDER BY limit_key {_LIMIT}
    ) AS found GROUP BY limit_key ORDER BY limit_key
"""
ESTIMATED_BLOCKED_JOBS = f"""
    SELECT limit_key, round(count(*) / {_SAMPLED_FRACTION})::bigint FROM {_SAMPLED_JOBS}
    WHERE {_IS_BLOCKED_BY_LIMIT} GROUP BY limit_key ORDER BY limit_key
"""


def rank_limit_keys_by_blocked_jobs(*, limit: int, using: str) -> list[str]:
    """Return up to `limit` keys of limits that block jobs, starting with the key that blocks the most.

    If many jobs are blocked in a large table, the order is an estimate, and keys with few jobs may be missing.
    """
    params = {"most": MAX_JOBS_FOR_RANKING, "pages": MAX_SAMPLED_PAGES}
    rows = fetch_all(FIRST_BLOCKED_JOBS, params, using)
    counts = Counter(dict(rows))
    if counts.total() == MAX_JOBS_FOR_RANKING:
        exact_keys = {key for key, _count in rows[:-1]}
        for key, estimate in fetch_all(ESTIMATED_BLOCKED_JOBS, params, using):
            if key not in exact_keys:
                counts[key] = max(counts[key], estimate)
    return [key for key, _count in counts.most_common(limit)]
