"""Let the limit keys of a task take turns in a claim. `worker.loop.turns` decides which claims do.

A claim takes jobs by priority and ID. The next job of a key with a large backlog is always among the oldest, so that
key would keep its slots until the backlog is gone. With turns, the same order decides only which *places* each task
gets. A task fills them with its limited jobs that have been ready longest, and unblocking sets `run_after`.

An old job can give its place to any number of newer ones, which would all overtake other tasks. In some claims, it
therefore lets the next job in the queue go first instead, whatever its task.
"""

from collections.abc import Sequence

from ..constants import MAX_GENERATION
from ..db.sql import compact_sql

# The further columns that the query for the places must select.
PLACE_COLUMNS = ("task", "priority", "limit_key")
# How many jobs at the head of a queue can stand aside in one claim.
MAX_STANDING_ASIDE = 100

# Lock the next jobs of the task and priority in `places`. {conditions} restrict the jobs that may take a place.
# Index: pgqueue_job_turns. Its predicate is written so that no other index applies. With stale statistics, the planner
# would otherwise read the whole queue and sort it. The last two conditions repeat `claimable()`.
_NEXT_IN_TURN = f"""
    SELECT {{columns}} FROM django_pgqueue_job
    WHERE CASE WHEN state = 'ready' THEN limit_key ELSE NULL END IS NOT NULL
      AND (task, queue, priority) = (places.task, wanted.queue, places.priority) {{conditions}}
      AND run_after <= statement_timestamp() AND generation < {MAX_GENERATION}
    ORDER BY run_after, id FOR UPDATE SKIP LOCKED"""

# Give the places of the jobs that {query} locks to those whose turn it is. Both stay locked until the claim commits.
TAKE_TURNS = compact_sql(f"""
    WITH place AS MATERIALIZED ({{query}} LIMIT %(limit)s)
    SELECT {{columns}} FROM (
        SELECT id AS place_id, priority, {{columns}} FROM place WHERE limit_key IS NULL
        UNION ALL
        SELECT ids[row_number], priority, {{columns}}
        FROM (SELECT task, priority, array_agg(id ORDER BY id) AS ids FROM place
              WHERE limit_key IS NOT NULL GROUP BY 1, 2) AS places
        CROSS JOIN LATERAL (SELECT *, row_number() OVER () FROM ({_NEXT_IN_TURN} LIMIT cardinality(ids)) AS t) AS turn
    ) AS filled ORDER BY priority DESC, place_id
""")

# A condition that skips the first limited jobs of {query}, unless it is their turn. The jobs whose turn it is are
# locked, so the claim finds as many jobs as it would without the condition, and of the same priority.
STAND_ASIDE = compact_sql(f"""
    COALESCE(id <> ALL (ARRAY(WITH head AS (
        SELECT * FROM ({{query}} LIMIT (SELECT {MAX_STANDING_ASIDE})) AS t WHERE limit_key IS NOT NULL)
        SELECT id FROM head EXCEPT SELECT id FROM (SELECT DISTINCT task, priority FROM head) AS places
        CROSS JOIN LATERAL ({_NEXT_IN_TURN} LIMIT %(limit)s) AS turn)), true)
""")


def format_turn_sql(template: str, query: str, columns: Sequence[str], conditions: Sequence[str]) -> str:
    """Complete TAKE_TURNS or STAND_ASIDE for a query that selects a queue's next jobs under these conditions."""
    sql = template.format(
        query=query, columns=", ".join(columns), conditions="".join(f"AND {each} " for each in conditions)
    )
    # The qualified column names would make the claim too large for psycopg's cache. See `compact_sql()`.
    return sql.replace('"django_pgqueue_job".', "").replace("django_pgqueue_job.", "")
