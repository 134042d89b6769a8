"""Read the dependencies between a workflow's jobs, for the statements that unblock, cancel and retry them.

A blocked or scheduled job waits for other jobs while `awaits_prerequisites` is set. There is no counter of
remaining prerequisites, because every worker that finished one would contend for the same row.
"""

from collections.abc import Iterable
from graphlib import TopologicalSorter

from ..db.connections import atomic_without_jit
from ..db.sql import PREREQUISITE_STATE, fetch_all
from ..models.prerequisite import RETURNED_BY_POSITION

AWAITS_PREREQUISITES = "j.awaits_prerequisites IS NOT NULL AND j.state IN ('blocked', 'scheduled')"
STEP_DELAY = """CASE WHEN jsonb_typeof(j.payload -> 'delay') = 'number'
                     THEN LEAST((j.payload ->> 'delay')::float8, 3e9) * interval '1 second' END"""

_PREREQUISITES = "SELECT * FROM django_pgqueue_prerequisite WHERE job_id = j.id AND position {}"
ADDED_PREREQUISITES = _PREREQUISITES.format(f"< {RETURNED_BY_POSITION} ORDER BY position DESC")
DECLARED_PREREQUISITES = _PREREQUISITES.format(f">= {RETURNED_BY_POSITION} ORDER BY position DESC")
# PostgreSQL assumes that an unknown LIMIT is small, and so reads the index in order instead of sorting all the rows.
_ASCENDING = "ORDER BY position LIMIT (SELECT NULL::int)"

# The unmet prerequisites of job `j`, found by primary key, possibly twice. Callers stop at the first match. Jobs tend
# to finish in order, so the last declared prerequisite and the last added one come first. All the rest follow, from
# the position {start}, and they alone have a `bookmark`. With a single prerequisite, the index is searched only once. A
# deleted prerequisite has a NULL state.
_UNMET_PREREQUISITES = f"""
    SELECT need.depends_on_id, need.state, need.bookmark FROM (
        SELECT p.*, (SELECT {PREREQUISITE_STATE} FROM django_pgqueue_job AS n WHERE n.id = p.depends_on_id) FROM (
            SELECT *, row_number() OVER () AS number FROM (
                SELECT * FROM django_pgqueue_prerequisite WHERE job_id = j.id ORDER BY position DESC LIMIT (SELECT 2)
            ) AS p
        ) AS head CROSS JOIN LATERAL (
            SELECT head.depends_on_id, head.allow_failure, NULL::int WHERE number = 1
            UNION ALL
            SELECT depends_on_id, allow_failure, NULL FROM ({ADDED_PREREQUISITES} LIMIT 1) AS p WHERE number = 2
            UNION ALL
            SELECT depends_on_id, allow_failure, position FROM (
                ({_PREREQUISITES.format(">= {start}")} {_ASCENDING})
                UNION ALL ({_PREREQUISITES.format("< {start}")} {_ASCENDING})
            ) AS p WHERE number = 2
        ) AS p OFFSET 0
    ) AS need (depends_on_id, allow_failure, bookmark, state)
    WHERE CASE WHEN need.allow_failure THEN need.state IN ('scheduled', 'blocked', 'ready', 'running')
               ELSE need.state IS DISTINCT FROM 'done' END
"""
UNMET_PREREQUISITES = _UNMET_PREREQUISITES.format(start=0)
FIRST_UNMET_PREREQUISITE = (
    _UNMET_PREREQUISITES.format(
        start="COALESCE((%(bookmarks)s::int[])[array_position(%(bookmarked_ids)s::bigint[], j.id)], 0)"
    )
    + "LIMIT 1"
)

MAX_BOOKMARKS = 100
MIN_BOOKMARK_DISTANCE = 10


class Bookmarks:
    """Remembers where the last check of a waiting job found an unmet prerequisite, so that the next begins there.

    Otherwise, each check could read all the finished members of a large group again. A check wraps around, so a lost
    or outdated bookmark costs only time.
    """

    def __init__(self) -> None:
        self._positions: dict[int, int] = {}

    def get_params(self) -> dict[str, list[int]]:
        """Return the parameters for a statement that checks waiting jobs."""
        return {"bookmarked_ids": list(self._positions), "bookmarks": list(self._positions.values())}

    def update(self, job_id: int, position: int | None, *, is_waiting: bool) -> None:
        """Record the result of a check, and forget the least recent bookmark if there are too many."""
        previous = self._positions.pop(job_id, 0)
        position = previous if position is None else position
        if is_waiting and abs(position) >= MIN_BOOKMARK_DISTANCE:
            self._positions[job_id] = position
        if len(self._positions) > MAX_BOOKMARKS:
            del self._positions[next(iter(self._positions))]


# Join the dependents of each preceding row. OFFSET 0 forces one lookup per row. Without statistics for a new
# workflow, the planner might otherwise compare every waiting job with every row.
JOIN_DEPENDENTS = """CROSS JOIN LATERAL (
            SELECT p.job_id, p.allow_failure FROM django_pgqueue_prerequisite AS p
            WHERE p.depends_on_id = {}.id OFFSET 0) AS p"""

UNSUCCESSFUL_STATES = "('failed', 'cancelled')"

ANY_PREREQUISITE = "SELECT 1 FROM django_pgqueue_prerequisite WHERE job_id = ANY (%(ids)s::bigint[]) LIMIT 1"
_JOIN_FAILED_PREREQUISITES = f"""CROSS JOIN LATERAL (
    {UNMET_PREREQUISITES} AND (need.state IS NULL OR need.state IN {UNSUCCESSFUL_STATES}) OFFSET 0) AS need"""
# Follow the failed, cancelled and deleted prerequisites of finished jobs recursively. Uses primary keys, without locks.
FAILED_PREREQUISITES = f"""
    WITH RECURSIVE step (id) AS (
        SELECT id FROM django_pgqueue_job
        WHERE id = ANY (%(ids)s::bigint[]) AND (state IN ('done', 'failed', 'cancelled')) IS TRUE
        UNION SELECT need.depends_on_id FROM step AS j {_JOIN_FAILED_PREREQUISITES}
    )
    SELECT j.id, need.depends_on_id, COALESCE(need.state, '') FROM step AS j {_JOIN_FAILED_PREREQUISITES}
"""


def find_failed_prerequisites(ids: Iterable[int], *, using: str) -> dict[int, tuple[str, int]]:
    """Find the finished jobs among `ids` that could not run even if all of `ids` were retried.

    Map each job's ID to the state and ID of the earliest step that prevents it. A deleted step has an empty state.
    """
    retried_ids = set(ids)
    params = {"ids": list(retried_ids)}
    if not fetch_all(ANY_PREREQUISITE, params, using):
        return {}
    needs: dict[int, dict[int, str]] = {}
    with atomic_without_jit(using):
        rows = fetch_all(FAILED_PREREQUISITES, params, using)
    for job_id, need_id, state in rows:
        needs.setdefault(job_id, {})[need_id] = state
    causes: dict[int, tuple[str, int]] = {}
    for job_id in TopologicalSorter(needs).static_order():
        if candidates := [
            causes.get(need_id, (state, need_id))
            for need_id, state in needs.get(job_id, {}).items()
            if need_id in causes or need_id not in retried_ids or not state
        ]:
            causes[job_id] = min(candidates)  # A deleted step sorts first, and no retry can replace it.
    return {job_id: cause for job_id, cause in causes.items() if job_id in retried_ids}
