"""Let the limit keys of a task take turns in a claim. `worker.loop.turns` decides which claims do.

A claim takes jobs by priority and ID. The next job of a key with a large backlog is always among the oldest, so that
key would keep its slots until the backlog is gone. With turns, the same order decides only which *places* each task
gets. A task fills them with its limited jobs that have been ready longest, and unblocking sets `run_after`.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..constants import MAX_GENERATION
from ..db.sql import compact_sql

# The further columns that {locking_query} must select.
PLACE_COLUMNS = ("task", "priority", "limit_key")

# {conditions} restrict the jobs that may take a place. The jobs that give up their places stay locked until the claim
# commits. Index: pgqueue_job_turns, scanned once for each task and priority. Its predicate is written so that no other
# index applies. With stale statistics, the planner would otherwise read the whole queue and sort it.
TAKE_TURNS = compact_sql("""
    WITH place AS MATERIALIZED ({locking_query} LIMIT %(limit)s)
    SELECT {columns} FROM (
        SELECT id AS place_id, priority, {columns} FROM place WHERE limit_key IS NULL
        UNION ALL
        SELECT ids[row_number], priority, {columns}
        FROM (SELECT task, priority, array_agg(id ORDER BY id) AS ids FROM place
              WHERE limit_key IS NOT NULL GROUP BY 1, 2) AS places
        CROSS JOIN LATERAL (
            SELECT *, row_number() OVER () FROM (
                SELECT {columns} FROM django_pgqueue_job
                WHERE CASE WHEN state = 'ready' THEN limit_key ELSE NULL END IS NOT NULL
                  AND (task, queue, priority) = (places.task, wanted.queue, places.priority) AND {conditions}
                ORDER BY run_after, id LIMIT cardinality(ids) FOR UPDATE SKIP LOCKED) AS t) AS turn
    ) AS filled ORDER BY priority DESC, place_id
""")


def build_turn_query(locking_query: str, columns: Sequence[str], conditions: Sequence[str]) -> str:
    """Return a query that gives the places of the jobs in `locking_query` to those whose turn it is."""
    # The last two repeat `claimable()`, whose condition on the state would let the planner choose another index.
    conditions = [*conditions, "run_after <= statement_timestamp()", f"generation < {MAX_GENERATION}"]
    query = TAKE_TURNS.format(
        locking_query=locking_query, columns=", ".join(columns), conditions=" AND ".join(conditions)
    )
    # The qualified column names would make the claim too large for psycopg's cache. See `compact_sql()`.
    return query.replace('"django_pgqueue_job".', "").replace("django_pgqueue_job.", "")
