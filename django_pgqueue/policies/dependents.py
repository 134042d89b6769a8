"""Unblock or cancel the workflow jobs that wait for finished jobs. Workers and operations call this."""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import batched
from typing import NamedTuple

from django.db import DatabaseError, transaction

from ..constants import State
from ..db.connections import atomic_without_jit, log_callback_errors
from ..db.notify import notify_workers_after_commit, request_scans
from ..db.sql import compact_sql, fetch_all
from ..jobs import reporting
from ..jobs.callbacks import DUE_CALLBACK, end_jobs
from ..jobs.lease import QueuePosition
from ..jobs.outcomes import JobEndedByQueue
from .prerequisites import (
    AWAITS_PREREQUISITES,
    FIRST_UNMET_PREREQUISITE,
    JOIN_DEPENDENTS,
    STEP_DELAY,
    UNSUCCESSFUL_STATES,
    Bookmarks,
)
from .run_anyway import FOLLOWS_SKIPPED_STEP, await_indirect_prerequisites

# Caps on the jobs that one statement unblocks or cancels, to keep the statement short.
UNBLOCK_BATCH_SIZE = 500
CANCEL_BATCH_SIZE = 5000


class DependentUnblockResult(NamedTuple):
    """The result of checking whether dependent jobs can be unblocked.

    Attributes:
        ready: The queue and position of each job that became ready.
        keys: The limit keys of jobs that now wait only for a limit.
        recheck_ids: Jobs to check again after the commit, because a prerequisite may have finished
            concurrently or the batch was full.
        is_scheduled: Whether any job now waits only for its scheduled time.
        is_final: Whether every job that was checked is now unblocked.
    """

    ready: list[tuple[str, QueuePosition]]
    keys: list[str]
    recheck_ids: list[int]
    is_scheduled: bool = False
    is_final: bool = True

    def notify_workers(self, *, using: str) -> None:
        """Notify listening workers of the unblocked jobs after the transaction commits."""
        for queue in {queue for queue, _ in self.ready}:
            notify_workers_after_commit(State.READY, using=using, queue=queue)
        if self.is_scheduled:
            notify_workers_after_commit(State.SCHEDULED, using=using)
        for key in self.keys:
            notify_workers_after_commit(State.BLOCKED, using=using, key=key)


# Unblock jobs whose prerequisites are met. The candidates are `children` and the dependents of `ids`, and the
# first `limit` are checked. A job with a delay becomes scheduled, and a job with a limit key stays blocked on
# that limit. Raw SQL, to add only one round trip to the worker's transaction. The subquery hides the number of
# `ids`, because PostgreSQL 15 would scan thousands of dependencies rather than search the index for 20 of them.
#
# For each candidate, returns whether it was checked, why it is still waiting, its bookmark, its new state and whether
# it was locked. A job that follows a skipped step is unblocked only with `searched`. Only changed rows are locked. Rows
# that are already locked are left to StuckWorkflowScanner. A prerequisite that another transaction is finishing is not
# visible, so callers must check again after committing.
UNBLOCK_DEPENDENTS = compact_sql(f"""
    WITH touched AS MATERIALIZED (
        SELECT unnest(%(children)s::bigint[]) AS id
        UNION SELECT unnest(ARRAY(
            SELECT job_id FROM django_pgqueue_prerequisite
            WHERE depends_on_id = ANY (ARRAY(SELECT unnest(%(ids)s::bigint[])))))
    ), looked AS MATERIALIZED (
        SELECT id FROM touched ORDER BY id LIMIT %(limit)s
    ), waits AS MATERIALIZED (
        SELECT j.id, unmet.bookmark, CASE WHEN unmet.depends_on_id IS NOT NULL THEN 'unmet'
            WHEN NOT %(searched)s AND {FOLLOWS_SKIPPED_STEP} THEN 'skipped' END AS reason
        FROM django_pgqueue_job AS j LEFT JOIN LATERAL ({FIRST_UNMET_PREREQUISITE}) AS unmet ON true
        WHERE j.id = ANY (ARRAY(SELECT id FROM looked)) AND {AWAITS_PREREQUISITES}
    ), held AS MATERIALIZED (
        SELECT j.id, {STEP_DELAY} AS delay FROM django_pgqueue_job AS j
        WHERE j.id = ANY (ARRAY(SELECT id FROM waits WHERE reason IS NULL)) AND {AWAITS_PREREQUISITES}
        ORDER BY j.id FOR UPDATE SKIP LOCKED
    ), freed AS (
        UPDATE django_pgqueue_job AS j
        SET awaits_prerequisites = NULL,
            state = CASE WHEN j.state = 'scheduled' OR held.delay > interval '0' THEN 'scheduled'
                         WHEN j.limit_key IS NULL THEN 'ready' ELSE 'blocked' END,
            run_after = GREATEST(j.run_after, statement_timestamp(), clock_timestamp() + held.delay)
        FROM held WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.id = held.id
        RETURNING j.id, j.state, j.queue, j.priority, j.limit_key
    )
    SELECT id, looked.id IS NOT NULL, reason, bookmark, freed.state, freed.queue, -freed.priority, freed.limit_key,
           waits.id IS NOT NULL AND reason IS NULL AND freed.id IS NULL
    FROM touched LEFT JOIN looked USING (id) LEFT JOIN waits USING (id) LEFT JOIN freed USING (id)
""")


def unblock_dependents(
    finished: Iterable[int] = (),
    *,
    children: Iterable[int] = (),
    limit: int = UNBLOCK_BATCH_SIZE,
    bookmarks: Bookmarks | None = None,
    using: str,
) -> DependentUnblockResult:
    """Unblock waiting workflow jobs whose prerequisites have all been met.

    Up to `limit` jobs are checked. The candidates are the job IDs in `children`, and the jobs that depend on
    a job ID in `finished`. Other workers' uncommitted completions are not visible, so a caller that has just
    finished a job must check again after committing.
    """
    ready: list[tuple[str, QueuePosition]] = []
    keys: dict[str, None] = {}
    recheck_ids: list[int] = []
    is_scheduled, is_final = False, True
    child_ids, bookmarks = set(children), bookmarks or Bookmarks()
    params = {"limit": limit, "searched": False, **bookmarks.get_params()}
    rows = fetch_all(UNBLOCK_DEPENDENTS, params | {"ids": list(finished), "children": list(child_ids)}, using)
    if skipped_ids := {child for child, _, reason, *_ in rows if reason == "skipped"}:
        waiting = await_indirect_prerequisites(skipped_ids, using=using)
        recheck_ids += [child for child, has_new_prerequisite in waiting.items() if has_new_prerequisite]
        params |= {"ids": [], "children": list(skipped_ids.difference(waiting)), "searched": True}
        rows += fetch_all(UNBLOCK_DEPENDENTS, params, using)
    if any(was_locked for *_, was_locked in rows):
        request_scans(using=using)
    for child, was_checked, reason, bookmark, state, queue, priority, key, _ in rows:
        if not was_checked or (reason == "unmet" and child not in child_ids):
            recheck_ids.append(child)
        elif state == State.READY:
            ready.append((queue, (priority, child)))
        elif state == State.BLOCKED:
            keys[key] = None
        if was_checked:
            bookmarks.update(child, bookmark, is_waiting=reason == "unmet")
            is_final = is_final and state is not None
        is_scheduled = is_scheduled or state == State.SCHEDULED
    return DependentUnblockResult(ready, list(keys), recheck_ids, is_scheduled, is_final)


# Whether the job `given.id` has failed, or was cancelled or deleted. `{}` is an optional locking clause, with which a
# locked job does not count.
_IS_LOST = f"""COALESCE(
    (SELECT n.state IN {UNSUCCESSFUL_STATES} FROM django_pgqueue_job AS n WHERE n.id = given.id {{}}),
    (SELECT n.id FROM django_pgqueue_job AS n WHERE n.id = given.id) IS NULL)"""
_GIVEN_JOBS = "SELECT id FROM unnest(%(ids)s::bigint[]) AS given (id)"

# The jobs that `{}` selects, and recursively the waiting jobs that need their success. Takes no locks.
_AFFECTED = f"""
    WITH RECURSIVE affected (id) AS (
        {{}}
        UNION
        SELECT j.id FROM affected {JOIN_DEPENDENTS.format("affected")} CROSS JOIN LATERAL (
            SELECT j.id FROM django_pgqueue_job AS j WHERE j.id = p.job_id AND ({AWAITS_PREREQUISITES}) IS TRUE OFFSET 0
        ) AS j WHERE p.allow_failure IS NOT TRUE
    )"""
WAITING_LATER_STEPS = f"{_AFFECTED.format(_GIVEN_JOBS)} SELECT id FROM affected"
# Each affected job, with the jobs that need its success.
STEPS_TO_CANCEL = f"""{_AFFECTED.format(f"{_GIVEN_JOBS} WHERE {_IS_LOST.format('')}")}
    SELECT id, ARRAY(SELECT job_id FROM django_pgqueue_prerequisite
                     WHERE depends_on_id = affected.id AND allow_failure IS NOT TRUE ORDER BY job_id)
    FROM affected
"""


def find_waiting_later_steps(ids: Collection[int], *, using: str) -> set[int]:
    """Return the IDs of the other jobs that cancelling or deleting these jobs will cancel."""
    if not ids:
        return set()
    with atomic_without_jit(using):
        return {job_id for (job_id,) in fetch_all(WAITING_LATER_STEPS, {"ids": list(ids)}, using)} - set(ids)


def _find_steps_to_cancel(finished: Collection[int], using: str) -> dict[int, int]:
    """Map each step that can no longer run to the prerequisite that prevents it. No step precedes that prerequisite."""
    with atomic_without_jit(using):
        dependents = dict(fetch_all(STEPS_TO_CANCEL, {"ids": list(finished)}, using))
    causes: dict[int, int] = {}
    pending = deque(sorted(dependents.keys() & finished))
    while pending:
        cause_id = pending.popleft()
        for job_id in dependents.pop(cause_id, ()):
            if job_id in dependents and job_id not in causes:
                causes[job_id] = cause_id
                pending.append(job_id)
    return causes


# FOR SHARE serializes a cancellation with a retry of its cause: either the retry comes first and nothing is cancelled,
# or it comes second and sees the cancellations.
LOCK_CAUSES = f"{_GIVEN_JOBS} WHERE {_IS_LOST.format('FOR SHARE SKIP LOCKED')}"

# Cancel waiting steps, and record a Failure that names each one's cause. Locks by primary key, and leaves rows that are
# already locked to StuckWorkflowScanner. Returns the columns of JobEndedByQueue, and the callback. The message omits
# the cause's task, because a project's admin may show the step and hide its cause.
CANCEL_STEPS = f"""
    WITH held AS MATERIALIZED (
        SELECT step.* FROM unnest(%(ids)s::bigint[], %(causes)s::bigint[]) AS step (id, cause_id) CROSS JOIN LATERAL (
            SELECT FROM django_pgqueue_job AS j WHERE j.id = step.id AND ({AWAITS_PREREQUISITES}) IS TRUE
            FOR UPDATE SKIP LOCKED) AS j
    ), why AS (
        INSERT INTO django_pgqueue_failure (job_id, generation, kind, task, worker, exception_class, message, traceback)
        SELECT held.id, j.generation, 'prerequisite', j.task, '', 'django_pgqueue.exceptions.PrerequisiteFailed',
               'Job ' || cause_id || ', a prerequisite of this job, ' || COALESCE((
                   SELECT CASE n.state WHEN 'failed' THEN 'has failed.' ELSE 'was cancelled.' END
                   FROM django_pgqueue_job AS n WHERE n.id = cause_id
               ), 'was deleted.'), ''
        FROM held CROSS JOIN LATERAL (SELECT generation, task FROM django_pgqueue_job WHERE id = held.id OFFSET 0) AS j
    ), ended AS (
        UPDATE django_pgqueue_job AS j SET state = 'cancelled', finished_at = clock_timestamp()
        WHERE j.id = ANY (ARRAY(SELECT id FROM held))
        RETURNING j.id AS job_id, j.generation, j.state, j.task, j.queue, j.backend, j.limit_key, j.has_dependents,
                  {DUE_CALLBACK} AS callback
    )
    SELECT * FROM ended ORDER BY job_id
"""


def _cancel_steps(causes: Mapping[int, int], using: str) -> list[JobEndedByQueue]:
    """Cancel a batch from `_find_steps_to_cancel()`, except the steps whose cause has been retried since."""
    with transaction.atomic(using=using, savepoint=False):
        earlier_ids = sorted(set(causes.values()) - causes.keys())
        lost_ids = {job_id for (job_id,) in fetch_all(LOCK_CAUSES, {"ids": earlier_ids}, using)}
        steps: dict[int, int] = {}
        for job_id, cause_id in causes.items():
            if cause_id in lost_ids or cause_id in steps:
                steps[job_id] = cause_id
        cancelled = end_jobs(CANCEL_STEPS, {"ids": list(steps), "causes": list(steps.values())}, using=using)
        if len(cancelled) < len(causes):  # A row may have been locked.
            request_scans(using=using)
        return cancelled


def iter_dependent_updates(
    finished: Collection[int], *, bookmarks: Bookmarks | None = None, using: str
) -> Iterator[list[JobEndedByQueue]]:
    """Cancel or unblock the jobs that wait for these finished jobs, in batches. Yield the jobs that each has cancelled.

    Call this after the final states of the finished jobs have been committed. If the caller stops early,
    `StuckWorkflowScanner` updates the remaining jobs.
    """
    ids = list(finished)
    for batch in batched(_find_steps_to_cancel(finished, using).items(), CANCEL_BATCH_SIZE, strict=False):
        cancelled = _cancel_steps(dict(batch), using)
        ids += [job.job_id for job in cancelled if job.has_dependents]
        yield cancelled
    recheck_ids: deque[int] = deque()
    while ids or recheck_ids:
        children = [recheck_ids.popleft() for _ in range(min(len(recheck_ids), UNBLOCK_BATCH_SIZE))]
        result = unblock_dependents(ids, children=children, bookmarks=bookmarks, using=using)
        result.notify_workers(using=using)
        ids = []
        recheck_ids += sorted(result.recheck_ids)
        yield []


def unblock_or_cancel_dependents(finished: Collection[int], *, using: str) -> list[JobEndedByQueue]:
    """Run all of `iter_dependent_updates()`. Log and signal each cancellation, and return the cancelled jobs."""
    cancelled: list[JobEndedByQueue] = []
    for batch in iter_dependent_updates(finished, using=using):
        report_cancelled_dependents(batch, using=using)
        cancelled += batch
    return cancelled


def unblock_or_cancel_dependents_on_commit(finished: Collection[int], *, using: str) -> None:
    """After the transaction commits, unblock or cancel the jobs that wait for these finished jobs.

    If that fails, the periodic scan by `StuckWorkflowScanner` handles the waiting jobs later.
    """

    def update_dependents() -> None:
        try:
            unblock_or_cancel_dependents(job_ids, using=using)
        except DatabaseError:
            request_scans(using=using)
            raise

    if job_ids := list(finished):
        transaction.on_commit(log_callback_errors(update_dependents), using=using)


def update_dependents_and_report_cancellations(finished: Collection[JobEndedByQueue], *, using: str) -> None:
    """Unblock or cancel the workflow jobs that wait for these finished jobs.

    Log each cancellation and send its signals.
    """
    if ids := [job.job_id for job in finished if job.has_dependents]:
        unblock_or_cancel_dependents(ids, using=using)


def report_cancelled_dependents(cancelled: Collection[JobEndedByQueue], *, using: str) -> None:
    """Log and send signals for jobs that were cancelled because a prerequisite did not succeed."""
    for job in cancelled:
        reporting.log_prerequisite_failure(job)
        reporting.send_terminated_job_signals(job, using=using)
