"""The operation that deletes jobs, for `operations.jobs`, the admin and `pgqueue jobs`.

It uses the ORM, so that `on_delete` applies to the project's foreign keys.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial

from django.db import DatabaseError, connections, transaction
from django.db.models import ProtectedError, RestrictedError
from django.utils.translation import gettext_noop
from psycopg.errors import ForeignKeyViolation, RestrictViolation

from ..constants import FINISHED_STATES, WAITING_STATES, State
from ..db.errors import process_batch_isolating_errors
from ..db.sql import OWN_STATEMENT
from ..log import log_extra, logger
from ..models import Event, Job, Rejection
from ..models.prerequisite import RETURNED_BY_POSITION
from ..models.querysets import UNDONE_WORKFLOW_SQL
from ..monitoring.job_story.workflows import LOST_STEPS
from ..policies.dependents import find_waiting_later_steps, unblock_or_cancel_dependents_on_commit
from ..policies.run_anyway import bypass_deleted_steps
from ..policies.workflows import MAX_DEPENDENCIES
from .base import OperationResult, attach_later_steps, build_job_unchanged_result
from .selection import SelectedJob
from .transitions import LOCK_JOBS, JobFacts, RemovalOperation

DELETED = OperationResult(message=gettext_noop("deleted"), outcomes={"deleted": 1})
JOB_PROTECTED = build_job_unchanged_result(gettext_noop("a foreign key protects the job from deletion"))
JOB_RUNNING = build_job_unchanged_result(
    gettext_noop("the job is running: cancel it, and delete it after it has finished"), State.RUNNING
)

_IS_ON_FAILURE_STEP = f"j.has_dependents AND {UNDONE_WORKFLOW_SQL.format('j')} IS NOT NULL"
# Only an on_failure step links its returned steps to the workflow that they undo. Uses pgqueue_job_workflow.
_IS_UNDOING = f"""CASE WHEN {_IS_ON_FAILURE_STEP} THEN EXISTS (
    SELECT FROM django_pgqueue_job WHERE workflow_id = j.id AND finished_at IS NULL
        AND (state = 'running' OR id <> ALL (%(ids)s::bigint[])) OFFSET 0) ELSE false END"""
_DELETABLE = f"""j.state IN ('done', 'failed', 'cancelled') AND NOT {_IS_UNDOING}
    OR j.state IN ('scheduled', 'blocked', 'ready') AND j.id <> ALL (%(finished_ids)s::bigint[])"""
LOCK_DELETABLE = f"WITH held AS {LOCK_JOBS.format(may=_DELETABLE)} SELECT id FROM held"


@dataclass(frozen=True, kw_only=True)
class DeleteOperation(RemovalOperation):
    """Deletes jobs that are not running, unless they have been retried since they were selected.

    `keep_history` keeps the jobs' `Event` and `Rejection` rows. `on_delete` is called with the deleted jobs at the
    end of each transaction. Only their IDs and tasks are available.
    """

    statement: str = LOCK_DELETABLE
    states: tuple[State, ...] = (*WAITING_STATES, *FINISHED_STATES)
    reaches_settling: bool = True
    details_sql = _IS_UNDOING
    keep_history: bool = False
    on_delete: Callable[[list[Job]], object] = lambda jobs: None

    def change_jobs(
        self, jobs: Collection[SelectedJob], by: str, using: str, wait: bool
    ) -> dict[int, OperationResult]:
        """Delete the jobs that no foreign key protects, and cancel the steps that need them."""
        finished_ids = [job.id for job in jobs if job.was_finished]
        ids = [pk for (pk,) in self.execute(self.statement, jobs, using, wait, finished_ids=finished_ids)]
        columns = ("task", "state", "workflow_id", "has_dependents", "awaits_prerequisites")
        rows = list(Job.objects.using(using).filter(pk__in=ids).order_by("pk").only(*columns))
        results = dict.fromkeys(ids, DELETED)
        process_batch_isolating_errors(
            partial(_delete_jobs, using=using),
            ids,
            lambda job_id, error: results.update({job_id: JOB_PROTECTED}),
            split_on=_is_foreign_key_error,
        )
        if deleted := [job for job in rows if results[job.pk]]:
            awaited_ids = [job.pk for job in deleted if job.has_dependents]
            self._delete_related_rows(deleted, awaited_ids, using)
            attach_later_steps(results, find_waiting_later_steps(awaited_ids, using=using))
            unblock_or_cancel_dependents_on_commit(awaited_ids, using=using)
            # A deletion has no event, so the log may be its only record.
            log = partial(logger.info, "%s jobs deleted by %s", extra=log_extra("jobs_deleted"))
            transaction.on_commit(partial(log, len(deleted), by or "?"), using=using)
            self.on_delete(deleted)  # Last, because a rollback would not undo its writes to another database.
        return results

    def _delete_related_rows(self, deleted: list[Job], awaited_ids: list[int], using: str) -> None:
        ids = [job.pk for job in deleted]
        skipped_ids = [job.pk for job in deleted if job.has_dependents and job.awaits_prerequisites]
        bypass_deleted_steps(skipped_ids, limit=MAX_DEPENDENCIES, using=using)
        with connections[using].cursor() as cursor:
            cursor.execute(DELETE_DEPENDENCIES, {"ids": ids, "awaited_ids": awaited_ids})
            if workflow_ids := {job.workflow_id for job in deleted if job.state != State.DONE} - {None}:
                cursor.execute(RECORD_LOST_STEPS, {"ids": list(workflow_ids), "refusal": LOST_STEPS})
        if not self.keep_history:
            for records in (Event, Rejection):
                records.objects.using(using).filter(job_id__in=ids).delete()

    def explain_refusal(self, job: JobFacts) -> OperationResult | None:
        """Refuse a job that has been retried, is running, or whose returned steps are still undoing a workflow."""
        if job.was_finished and job.state not in FINISHED_STATES:
            message = gettext_noop("the job has been retried since it was selected")
            return build_job_unchanged_result(message, job.state)
        if job.details[0]:
            message = gettext_noop("the steps that the job has returned are still undoing a workflow")
            return build_job_unchanged_result(message, job.state)
        return JOB_RUNNING if job.state == State.RUNNING else None


# The link between a job and a step that it has returned stays until both are gone, because it prevents a repetition.
# Uses the primary keys and pgqueue_prereq_depends_on.
DELETE_DEPENDENCIES = f"""
    DELETE FROM django_pgqueue_prerequisite AS p
    WHERE (job_id = ANY (%(ids)s::bigint[]) OR depends_on_id = ANY (%(awaited_ids)s::bigint[]))
      AND CASE WHEN position <> {RETURNED_BY_POSITION} THEN job_id = ANY (%(ids)s::bigint[])
               ELSE NOT EXISTS (SELECT FROM django_pgqueue_job WHERE id IN (p.job_id, p.depends_on_id)) END
"""

# Locks the on_failure steps among the workflows' first jobs, found by primary key.
RECORD_LOST_STEPS = f"""
    UPDATE django_pgqueue_job AS j SET payload = payload || jsonb_build_object('retry_refusal', %(refusal)s::text)
    WHERE id = ANY (%(ids)s::bigint[]) AND {_IS_ON_FAILURE_STEP}
"""

# SET CONSTRAINTS cannot name a constraint in a schema that the user may not use.
DEFERRED_FOREIGN_KEYS = """
    SELECT string_agg(connamespace::regnamespace || '.' || quote_ident(conname), ', ') FROM pg_constraint
    WHERE confrelid = 'django_pgqueue_job'::regclass AND condeferred AND has_schema_privilege(connamespace, 'USAGE')
"""


def _delete_jobs(ids: Sequence[int], *, using: str) -> None:
    """Delete jobs in a savepoint, and check the deferred foreign keys to jobs, because the commit would be too late.

    The caller's other constraints may not hold yet, for example in the middle of a cascade.
    """
    with transaction.atomic(using=using), connections[using].cursor() as cursor:
        Job.objects.using(using).filter(pk__in=ids).only("pk", "task").delete()
        cursor.execute(DEFERRED_FOREIGN_KEYS)
        if names := cursor.fetchone()[0]:
            cursor.execute(f"SET CONSTRAINTS {names} IMMEDIATE {OWN_STATEMENT}")
            cursor.execute(f"SET CONSTRAINTS {names} DEFERRED {OWN_STATEMENT}")


def _is_foreign_key_error(error: DatabaseError) -> bool:
    return isinstance(error, ProtectedError | RestrictedError) or isinstance(
        error.__cause__, ForeignKeyViolation | RestrictViolation
    )
