"""Decide whether a workflow's `on_failure` step is due. The workflow's `settle` job calls this in its transaction."""

from django.utils.translation import gettext_noop

from ..constants import EventKind, FailureKind
from ..db.sql import LACKS_RESULT, fetch_all

RETRY_REFUSAL = gettext_noop(
    "The on_failure step of its workflow has been enqueued. Enqueue a new workflow instead."
)

_IS_IN_WORKFLOW = "(j.workflow_id = %(workflow)s OR j.id = %(workflow)s)"
# Whether a cancellation may have dropped steps that a done job's task was about to return. Both tables have an index on
# job_id, and OFFSET keeps the planner from reading all their rows instead.
_WAS_CUT_SHORT = f"""EXISTS (SELECT FROM django_pgqueue_event AS e WHERE e.job_id = j.id AND e.generation = j.generation
        AND e.kind = '{EventKind.CANCEL_REQUESTED}' OFFSET 0)
    AND ({LACKS_RESULT} OR EXISTS (SELECT FROM django_pgqueue_failure AS f WHERE f.job_id = j.id
        AND f.generation = j.generation AND f.kind = '{FailureKind.AFTER_COMPLETION}' OFFSET 0))"""

# Whether any other job of the workflow is unfinished, and whether any is unsuccessful or was deleted. Every job
# is a prerequisite of the settling job, until it is deleted as done. Uses pgqueue_job_workflow and primary keys.
READ_WORKFLOW_END = f"""
    SELECT bool_or(j.state NOT IN ('done', 'failed', 'cancelled')),
           bool_or(j.state <> 'done' OR {_WAS_CUT_SHORT}) OR EXISTS (
        SELECT FROM django_pgqueue_prerequisite AS p WHERE p.job_id = %(id)s
            AND (SELECT n.id FROM django_pgqueue_job AS n WHERE n.id = p.depends_on_id) IS NULL)
    FROM django_pgqueue_job AS j WHERE {_IS_IN_WORKFLOW} AND j.id <> %(id)s
"""

# Locks the rows in ID order, and so waits for a retry that is under way. Later retries find the refusal.
REFUSE_RETRIES = f"""
    UPDATE django_pgqueue_job SET payload = payload || jsonb_build_object('retry_refusal', %(refusal)s::text)
    WHERE id = ANY (ARRAY(SELECT j.id FROM django_pgqueue_job AS j WHERE {_IS_IN_WORKFLOW} ORDER BY j.id FOR UPDATE))
    RETURNING id
"""
COUNT_JOBS = f"SELECT count(*) FROM django_pgqueue_job AS j WHERE {_IS_IN_WORKFLOW}"


def close_workflow(workflow_id: int, job_id: int, *, using: str) -> bool | None:
    """Return whether a workflow has failed, and if so, keep its jobs from being retried. `job_id` is the settling job.

    Return None if that cannot be decided yet. The caller must then roll its transaction back.
    """
    params = {"workflow": workflow_id, "id": job_id, "refusal": RETRY_REFUSAL}
    ((is_unfinished, has_failed),) = fetch_all(READ_WORKFLOW_END, params, using)
    if is_unfinished:
        return None
    if not has_failed:
        return False
    locked_ids = fetch_all(REFUSE_RETRIES, params, using)
    # A retry may have committed before the rows were locked. It may even have finished, and added steps.
    ((is_unfinished, has_failed),) = fetch_all(READ_WORKFLOW_END, params, using)
    ((count,),) = fetch_all(COUNT_JOBS, params, using)
    return True if has_failed and not is_unfinished and count == len(locked_ids) else None
