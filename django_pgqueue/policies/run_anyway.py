"""Make a `run_anyway` step wait for the steps that it depends on only indirectly.

A step that has run has waited for all its own prerequisites, but a *skipped* step has not: it was cancelled or deleted
while it still waited. So before `policies.dependents` unblocks a job that follows a skipped step, it has this module
search behind that step. If a job there is unfinished, it becomes a further prerequisite, without a result. One such
row is enough, because the search is repeated when that job finishes.
"""

from collections.abc import Collection
from graphlib import TopologicalSorter

from django.db import connections

from ..db.connections import atomic_without_jit
from ..db.sql import PREREQUISITE_STATE, fetch_all
from ..models.prerequisite import ADDED_POSITIONS

# Describes the job `p.depends_on_id`. A deleted job counts as skipped.
_PROGRESS = f"""COALESCE((
    SELECT CASE WHEN {PREREQUISITE_STATE} NOT IN ('done', 'failed', 'cancelled') THEN 'unfinished'
                WHEN n.awaits_prerequisites THEN 'skipped' ELSE 'started' END
    FROM django_pgqueue_job AS n WHERE n.id = p.depends_on_id), 'skipped')"""

FOLLOWS_SKIPPED_STEP = f"""EXISTS (
    SELECT FROM django_pgqueue_prerequisite AS p
    WHERE p.job_id = j.id AND p.allow_failure AND {_PROGRESS} = 'skipped' OFFSET 0)"""

_JOIN_PREREQUISITES = f"""CROSS JOIN LATERAL (
    SELECT p.depends_on_id, {_PROGRESS} FROM django_pgqueue_prerequisite AS p WHERE p.job_id = j.id OFFSET 0
) AS need (id, progress)"""
# The skipped and unfinished prerequisites of the jobs, and recursively of the skipped ones. Uses primary keys, without
# locks.
SEARCH_SKIPPED_STEPS = f"""
    WITH RECURSIVE step (id) AS (
        SELECT id FROM unnest(%(ids)s::bigint[]) AS j (id) WHERE {FOLLOWS_SKIPPED_STEP}
        UNION SELECT need.id FROM step AS j {_JOIN_PREREQUISITES} WHERE need.progress = 'skipped'
    )
    SELECT j.id, need.id, need.progress FROM step AS j {_JOIN_PREREQUISITES} WHERE need.progress <> 'started'
"""

# Inserts the rows of the CTE `pair`. The position is computed as in `policies.growth`. Another worker may insert the
# same rows, so they are sorted.
_ADD_PREREQUISITES = f"""
    INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position, allow_failure)
    SELECT job_id, depends_on_id, {ADDED_POSITIONS.start} + (depends_on_id - job_id & {len(ADDED_POSITIONS) - 1}), true
    FROM pair ORDER BY 1, 2 ON CONFLICT DO NOTHING
"""
AWAIT_JOBS = f"""
    WITH pair (job_id, depends_on_id) AS (SELECT * FROM unnest(%(jobs)s::bigint[], %(needs)s::bigint[]))
    {_ADD_PREREQUISITES} RETURNING job_id
"""


def await_indirect_prerequisites(job_ids: set[int], *, using: str) -> dict[int, bool]:
    """Make each job wait for an unfinished job behind its skipped prerequisites.

    Return the IDs of the jobs that must wait, each with whether this call has added the prerequisite.
    """
    with atomic_without_jit(using):
        rows = fetch_all(SEARCH_SKIPPED_STEPS, {"ids": list(job_ids)}, using)
    skipped: dict[int, list[int]] = {}
    unfinished: dict[int, list[int]] = {}
    for job_id, need_id, progress in rows:
        (skipped if progress == "skipped" else unfinished).setdefault(job_id, []).append(need_id)
    awaited: dict[int, int] = {}
    for job_id in TopologicalSorter(skipped).static_order():
        own_ids = [] if job_id in job_ids else unfinished.get(job_id, [])
        if ids := own_ids + [awaited[pk] for pk in skipped.get(job_id, ()) if pk in awaited]:
            # Choosing at random takes about log(n) searches, in whatever order the n jobs finish.
            awaited[job_id] = max(ids, key=lambda pk: hash((pk, pk)))
    pairs = {job_id: awaited[job_id] for job_id in job_ids if job_id in awaited}
    added = (
        fetch_all(AWAIT_JOBS, {"jobs": list(pairs), "needs": list(pairs.values())}, using) if pairs else []
    )
    return dict.fromkeys(pairs, False) | {job_id: True for (job_id,) in added}


# Link the remaining dependents of the deleted jobs `ids` to those jobs' own prerequisites, unless these have run. Uses
# pgqueue_prereq_depends_on and primary keys, and locks no job.
BYPASS_DELETED_STEPS = f"""
    WITH RECURSIVE path (job_id, depends_on_id) AS (
        SELECT job_id, depends_on_id FROM django_pgqueue_prerequisite
        WHERE depends_on_id = ANY (%(ids)s::bigint[]) AND job_id <> ALL (%(ids)s::bigint[])
        UNION
        SELECT path.job_id, unnest(ARRAY(
            SELECT depends_on_id FROM django_pgqueue_prerequisite AS p
            WHERE p.job_id = path.depends_on_id AND {_PROGRESS} <> 'started'))
        FROM path WHERE path.depends_on_id = ANY (%(ids)s::bigint[])
    ), pair AS (SELECT * FROM path WHERE depends_on_id <> ALL (%(ids)s::bigint[]) LIMIT %(limit)s)
    {_ADD_PREREQUISITES}
"""


def bypass_deleted_steps(job_ids: Collection[int], *, limit: int, using: str) -> None:
    """Keep the way to the jobs behind skipped steps, with up to `limit` rows, before those steps lose their own."""
    if job_ids:
        with atomic_without_jit(using), connections[using].cursor() as cursor:
            cursor.execute(BYPASS_DELETED_STEPS, {"ids": list(job_ids), "limit": limit})
