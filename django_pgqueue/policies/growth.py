"""Insert the workflow that a job has returned, in the transaction that completes the job.

The job's dependents then wait for the returned steps, as if these had been written in the job's place. The dependents'
own rows are not locked. Every check reads the dependencies and their jobs in one statement, so it sees either the old
job running or the new jobs waiting.

A cancellation cannot change the row of a job that is inside its own transaction. It then records only its event, which
`prepare_growth()` reads under an advisory lock. Either the job finds the event, or `wait_for_growth()` lets the
cancellation find the new jobs.
"""

import time
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import NamedTuple

from django.db import connections
from django.tasks.exceptions import InvalidTask

from ..constants import SETTLE_TASK, EventKind
from ..db.sql import AWAITED_STATE, fetch_all
from ..exceptions import JobCancelled
from ..models.prerequisite import ADDED_POSITIONS, RETURNED_BY_POSITION
from ..tasks.workflows import StepDependencies
from .workflows import MAX_DEPENDENCIES, StepRequest, enqueue_workflow, insert_prerequisites


class Dependent(NamedTuple):
    """A job that waits for the job that has returned a workflow."""

    job_id: int
    allow_failure: bool
    task: str

    def get_added_prerequisites(self, end: StepDependencies, step_count: int) -> Sequence[int]:
        """Return the positions of the returned steps that this job must wait for as well as the returning job.

        If there are none, the last returned step takes the returning job's place, and so provides its result.
        """
        if self.task == SETTLE_TASK:  # The settling job must notice if any step is deleted.
            return range(step_count)
        return () if end.has_results else end.prerequisites


# A job's advisory lock lasts until the end of the transaction. The server has room for only some thousands.
_GROWTH_KEY = "hashtext('django_pgqueue_growth'), mod(id, 2147483648)::int"
LOCK_GROWTH = f"SELECT pg_advisory_xact_lock({_GROWTH_KEY}) FROM (SELECT %(id)s::bigint AS id) AS job"
# Locks only the running jobs, found by primary key, and returns those that are inserting steps.
TRY_LOCK_GROWTH = f"""
    WITH job (id, state) AS MATERIALIZED (
        SELECT id, {AWAITED_STATE} FROM django_pgqueue_job WHERE id = ANY (%(ids)s::bigint[]))
    SELECT id FROM job WHERE CASE WHEN state = 'running' THEN NOT pg_try_advisory_xact_lock({_GROWTH_KEY}) END
"""
GROWTH_POLL_SECONDS = 0.02


def wait_for_growth(job_ids: Collection[int], *, within: timedelta, using: str) -> None:
    """Wait for those of the jobs that are inserting steps. The others cannot begin to until this transaction ends."""
    deadline = time.monotonic() + within.total_seconds()
    while job_ids := [pk for (pk,) in fetch_all(TRY_LOCK_GROWTH, {"ids": list(job_ids)}, using)]:
        if time.monotonic() >= deadline:
            return
        time.sleep(GROWTH_POLL_SECONDS)


# For the next three statements, the ORM takes several times as long as PostgreSQL.
# Takes no lock. Ordering by `id + 0` makes PostgreSQL use pgqueue_event_job instead of the primary key. The time
# excludes the events of an earlier job with the same ID.
IS_CANCEL_REQUESTED = f"""
    SELECT j.id FROM django_pgqueue_job AS j
    WHERE j.id = %(id)s AND (j.cancel_requested_at IS NOT NULL OR '{EventKind.CANCEL_REQUESTED}' = (
        SELECT e.kind FROM django_pgqueue_event AS e
        WHERE e.job_id = %(id)s AND e.kind IN ('{EventKind.CANCEL_REQUESTED}', '{EventKind.RETRIED}')
          AND e.created_at >= j.enqueued_at
        ORDER BY e.id + 0 DESC LIMIT 1))
"""
# The dependencies on a job, except those of the steps that it has returned itself. Index: pgqueue_prereq_depends_on.
_DEPENDS_ON_JOB = f"depends_on_id = %(id)s AND position <> {RETURNED_BY_POSITION}"
# Takes no lock. A deleted dependent has no task.
SELECT_DEPENDENTS = f"""
    SELECT job_id, allow_failure, (SELECT task FROM django_pgqueue_job WHERE id = job_id)
    FROM django_pgqueue_prerequisite WHERE {_DEPENDS_ON_JOB}
"""
# Put the last returned step in the job's place for some of its dependents, and note that the job now has dependents of
# its own: the first returned steps. Locks the moved dependencies. The caller has locked the job's row.
HAND_OVER_DEPENDENTS = f"""
    WITH moved AS (
        UPDATE django_pgqueue_prerequisite SET depends_on_id = %(last_id)s
        WHERE {_DEPENDS_ON_JOB} AND job_id = ANY (%(moved_ids)s::bigint[])
    )
    UPDATE django_pgqueue_job SET has_dependents = true WHERE id = %(id)s AND has_dependents IS NULL
"""


def prepare_growth(job_id: int, *, using: str) -> list[Dependent]:
    """Return the jobs that must wait for the steps that a job has returned.

    Raise JobCancelled if the job's cancellation was requested, because the new jobs would escape it.
    """
    fetch_all(LOCK_GROWTH, {"id": job_id}, using)
    if fetch_all(IS_CANCEL_REQUESTED, {"id": job_id}, using):
        raise JobCancelled(job_id)
    dependents: dict[int, Dependent] = {}
    for pk, allow_failure, path in fetch_all(SELECT_DEPENDENTS, {"id": job_id}, using):
        if path is not None and not (allow_failure and pk in dependents):  # A step can name a job twice.
            dependents[pk] = Dependent(pk, bool(allow_failure), path)
    return list(dependents.values())


def enqueue_returned_steps(
    job_id: int, steps: Sequence[StepRequest], end: StepDependencies, *, notify: bool, using: str
) -> list[int]:
    """Insert the steps that a job has returned, make its dependents wait for their `end`, and return their IDs.

    Raise JobCancelled like `prepare_growth()`, and InvalidTask if the steps cannot be enqueued.
    """
    added = {
        dependent: dependent.get_added_prerequisites(end, len(steps))
        for dependent in prepare_growth(job_id, using=using)
    }
    if (count := sum(map(len, added.values()))) > MAX_DEPENDENCIES:
        raise InvalidTask(
            f"The job's later steps would get {count} dependencies on the returned group, but the maximum is"
            f" {MAX_DEPENDENCIES}. Put a single step after the group."
        )
    moved_ids = [dependent.job_id for dependent, indexes in added.items() if not indexes]
    awaited = set(end.prerequisites if added else ()).union(*added.values())
    steps = [
        (request._replace(has_dependents=True if index in awaited else None), needs)
        for index, (request, needs) in enumerate(steps)
    ]
    ids = enqueue_workflow(steps, notify=notify, using=using)
    rows = [
        (dependent.job_id, ids[index], _choose_position(dependent.job_id, ids[index]), allow_failure or None)
        for dependent, indexes in added.items()
        for allow_failure in [dependent.allow_failure or end.allow_failure]
        for index in indexes
    ]
    first_ids = [pk for pk, (_, needs) in zip(ids, steps, strict=True) if not needs.awaited]
    insert_prerequisites(rows + [(pk, job_id, RETURNED_BY_POSITION, True) for pk in first_ids], using=using)
    with connections[using].cursor() as cursor:
        cursor.execute(HAND_OVER_DEPENDENTS, {"id": job_id, "last_id": ids[-1], "moved_ids": moved_ids})
    return ids


def _choose_position(dependent_id: int, step_id: int) -> int:
    """Derive the position from the IDs, because several jobs can add prerequisites to one dependent concurrently."""
    return ADDED_POSITIONS[(step_id - dependent_id) % len(ADDED_POSITIONS)]
