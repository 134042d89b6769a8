"""The state changes behind `operations.jobs` and the admin's job actions.

Each transition is a compare-and-set on the job's state. One statement makes the change and records its event,
so both are atomic in autocommit mode too. The event has the time at which the row lock was acquired.

Each statement takes `ids` and locks the eligible rows by primary key, in id order. For each changed job it
returns the id, the new state, the limit key, whether the job has dependents, and the callback that its
cancellation calls for, if any. `{wait}` is empty or `SKIP LOCKED`.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, connections, transaction
from django.utils.translation import gettext_noop

from ..constants import FINISHED_STATES, MAX_ACTOR, UNFINISHED_STATES, WAITING_STATES, State
from ..db.errors import is_lock_timeout, process_batch_isolating_errors, retry_on_conflict
from ..db.notify import notify_cancellation, notify_workers_after_commit
from ..db.routing import get_queue_database
from ..db.sql import HOLDS_UNIQUE_KEY, OWN_STATEMENT, fetch_all, ready_or_blocked_state_sql
from ..jobs.callbacks import DUE_CALLBACK, enqueue_failure_callbacks
from ..policies.workflows import (
    AWAITS_PREREQUISITES,
    JOIN_DEPENDENTS,
    UNMET_PREREQUISITES,
    find_failed_prerequisites,
    unblock_or_cancel_dependents_on_commit,
)
from ..serialization import sanitize_text
from .base import (
    JOB_LOCKED,
    JOB_NOT_FOUND,
    OperationResult,
    build_job_changed_result,
    build_job_unchanged_result,
    build_wrong_job_state_result,
)

if TYPE_CHECKING:
    from django.db.models import QuerySet

ANY_GENERATION = -1
# The lock timeout for an operation on one job. A running job may hold its row lock for a long time.
LOCK_WAIT = timedelta(seconds=2)
# How often to retry an eligible job that was missed because its row changed between two statements.
_MAX_TRIES = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOperation:
    """A change that an operator can make to jobs, such as cancelling or retrying them.

    Holds the SQL statement, its parameters, and the job states in which the change is allowed.
    """

    statement: str
    states: tuple[State, ...]
    params: Mapping[str, Any] = field(default_factory=dict)


# IS TRUE keeps the planner on the primary key. With stale statistics, it might read the whole index of a state.
_LOCK_JOBS = """MATERIALIZED (
        SELECT j.id, j.state AS was, j.task, j.unique_key, j.queue, j.priority,
               (j.unique_until_start IS NULL OR j.started_at IS NULL) AS counts
        FROM django_pgqueue_job AS j
        WHERE j.id = ANY (%(ids)s::bigint[]) AND ({may}) IS TRUE
        ORDER BY j.id FOR UPDATE {{wait}}
    )"""
_INSERT_EVENTS = """INSERT INTO django_pgqueue_event
            (job_id, generation, previous_state, created_at, kind, actor, note)
        SELECT id, generation, was,"""

CANCEL = f"""
    WITH held AS {_LOCK_JOBS.format(may="j.state IN ('scheduled', 'blocked', 'ready', 'running')")}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = CASE WHEN j.state = 'running' THEN j.state ELSE 'cancelled' END,
            cancel_requested_at = COALESCE(j.cancel_requested_at, clock_timestamp()),
            cancel_forced = CASE WHEN j.state = 'running' AND %(force)s THEN true ELSE j.cancel_forced END,
            finished_at = CASE WHEN j.state = 'running' THEN NULL ELSE clock_timestamp() END
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, held.was,
                  GREATEST(j.finished_at, j.cancel_requested_at) AS ended_at, {DUE_CALLBACK} AS callback
    ), event AS (
        {_INSERT_EVENTS} CASE WHEN state = 'running'
            THEN clock_timestamp() ELSE ended_at END, 'cancel_requested', %(by)s,
               CASE WHEN state <> 'running' THEN 'cancelled immediately' WHEN %(force)s THEN 'by force' ELSE '' END
        FROM changed
    )
    SELECT id, state, limit_key, has_dependents, callback FROM changed
"""


def build_cancel_operation(*, force: bool = False) -> JobOperation:
    """Build the operation that cancels waiting jobs and asks running jobs to stop.

    With `force`, running jobs are interrupted instead of stopping when they next check for cancellation.
    """
    return JobOperation(statement=CANCEL, states=UNFINISHED_STATES, params={"force": force})


def _build_rescheduled_expiry_sql(at: str) -> str:
    """Return a SQL expression for the expiry time of a job that is rescheduled to `at`.

    The expiry time is kept if it is later than `at`. Otherwise it becomes NULL, so that the job can still
    run.
    """
    return f"CASE WHEN j.expires_at > {at} THEN j.expires_at END"


# The new time is either `at`, or `delay` from now by the database clock.
RESCHEDULE = f"""
    WITH due AS MATERIALIZED (
        SELECT COALESCE(%(at)s::timestamptz, statement_timestamp() + %(delay)s::interval) AS time
    ), held AS {_LOCK_JOBS.format(may="j.state IN ('scheduled', 'blocked', 'ready')")}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = CASE WHEN due.time > statement_timestamp()
            THEN 'scheduled' ELSE {ready_or_blocked_state_sql("j")} END,
            run_after = due.time,
            expires_at = {_build_rescheduled_expiry_sql("GREATEST(due.time, statement_timestamp())")}
        FROM held, due WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, held.was, j.run_after
    ), event AS (
        {_INSERT_EVENTS} clock_timestamp(), 'rescheduled', %(by)s, 'to ' || run_after FROM changed
    )
    SELECT id, state, limit_key, has_dependents, NULL FROM changed
"""


def build_reschedule_operation(run_after: datetime | timedelta) -> JobOperation:
    """Return the operation that reschedules waiting jobs to an aware datetime, or to a timedelta from now."""
    at, delay = (None, run_after) if isinstance(run_after, timedelta) else (run_after, None)
    return JobOperation(statement=RESCHEDULE, states=WAITING_STATES, params={"at": at, "delay": delay})


# A NULL parameter keeps the current value. The limit key is unchanged, and a ready job still counts against
# it. An integration's callback moves with its job, because the old queue may have no worker.
MOVE = f"""
    WITH held AS {_LOCK_JOBS.format(may="j.state IN ('scheduled', 'blocked', 'ready')")}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET queue = COALESCE(%(queue)s::text, j.queue), priority = COALESCE(%(priority)s::smallint, j.priority),
            payload = CASE WHEN %(queue)s::text <> j.queue AND j.payload -> 'on_failure' -> 'on_cancel' = 'true'
                THEN jsonb_set(j.payload, ARRAY['on_failure', 'queue'], to_jsonb(%(queue)s::text)) ELSE j.payload END
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, held.was,
                  CASE WHEN j.queue <> held.queue THEN 'queue ' || held.queue || ' -> ' || j.queue END AS queues,
                  CASE WHEN j.priority <> held.priority THEN 'priority ' || held.priority || ' -> ' || j.priority END
                      AS priorities
    ), event AS (
        {_INSERT_EVENTS} clock_timestamp(), 'changed', %(by)s,
               COALESCE(NULLIF(concat_ws(', ', queues, priorities), ''), 'no change') FROM changed
    )
    SELECT id, state, limit_key, has_dependents, NULL FROM changed
"""


def build_move_operation(*, queue: str | None = None, priority: int | None = None) -> JobOperation:
    """Build the operation that changes the queue or priority of waiting jobs.

    An argument that is `None` leaves the corresponding field unchanged.
    """
    params = {"queue": queue, "priority": priority}
    return JobOperation(statement=MOVE, states=WAITING_STATES, params=params)


_GENERATION_MATCHES = (
    "(j.id, j.generation) IN (SELECT * FROM unnest(%(ids)s::bigint[], %(generations)s::bigint[]))"
)
# Match only jobs that have not run again since they were selected. Otherwise, two operators retrying the same
# failed jobs could run the fast ones twice. -1 is ANY_GENERATION.
_RETRYABLE = (
    f"j.state IN ('done', 'failed', 'cancelled') "
    f"AND (-1 = ANY (%(generations)s::bigint[]) OR {_GENERATION_MATCHES}) "
    f"AND j.payload ->> 'retry_refusal' IS NULL"
)

HAS_UNMET_PREREQUISITES = f"CASE WHEN EXISTS ({UNMET_PREREQUISITES}) THEN true END"

# `placeholder_ids` are the placeholder rows from RESERVE_UNIQUE_KEYS. A job that needs its unique key but has no
# placeholder is not changed. A dependent job waits again for its unmet prerequisites.
RETRY = f"""
    WITH held AS {_LOCK_JOBS.format(may=_RETRYABLE)}, taken AS (
        DELETE FROM django_pgqueue_job WHERE id = ANY (%(placeholder_ids)s::bigint[]) RETURNING task, unique_key
    ), free AS (
        SELECT j.id, j.was, {HAS_UNMET_PREREQUISITES} AS waits
        FROM (SELECT held.*, row_number() OVER (PARTITION BY task, unique_key, counts ORDER BY id) AS place
              FROM held) AS j
        WHERE unique_key IS NULL OR NOT counts
           OR place = 1 AND (task, unique_key) IN (SELECT task, unique_key FROM taken)
    ), changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = {ready_or_blocked_state_sql("j", "free.waits")}, awaits_prerequisites = free.waits, attempts = 0,
            run_after = statement_timestamp(), finished_at = NULL, needs_isolation = NULL,
            cancel_requested_at = NULL, cancel_forced = NULL, result = NULL, expires_at = NULL, progress = NULL
        FROM free WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = free.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, free.was
    ), event AS (
        {_INSERT_EVENTS} clock_timestamp(), 'retried', %(by)s, 'it was ' || was FROM changed
    )
    SELECT id, state, limit_key, has_dependents, NULL FROM changed
"""

RETRY_OPERATION = JobOperation(statement=RETRY, states=FINISHED_STATES)

_IS_DEFERRED = "(j.state = 'scheduled' OR j.state = 'ready' AND j.run_after > statement_timestamp())"
RUN_NOW = f"""
    WITH held AS {_LOCK_JOBS.format(may=_IS_DEFERRED)}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = {ready_or_blocked_state_sql("j")}, run_after = statement_timestamp(),
            expires_at = {_build_rescheduled_expiry_sql("statement_timestamp()")}
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, held.was
    ), event AS (
        {_INSERT_EVENTS} clock_timestamp(), 'run_now', %(by)s, '' FROM changed
    )
    SELECT id, state, limit_key, has_dependents, NULL FROM changed
"""

RUN_NOW_OPERATION = JobOperation(statement=RUN_NOW, states=(State.SCHEDULED,))

# Revoke only the given generation. The attempt still counts, so a job on its last attempt is not changed,
# because it could not run again. A job whose cancellation was requested is cancelled.
_REVOCABLE = (
    f"j.state = 'running' AND (j.attempts < j.max_attempts "
    f"OR j.cancel_requested_at IS NOT NULL) AND {_GENERATION_MATCHES}"
)
REVOKE_LEASE = f"""
    WITH held AS {_LOCK_JOBS.format(may=_REVOCABLE)}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = CASE WHEN j.cancel_requested_at IS NOT NULL THEN 'cancelled'
                         WHEN j.has_rate_limit THEN 'blocked' ELSE 'ready' END,
            lease_until = NULL, run_after = statement_timestamp(),
            finished_at = CASE WHEN j.cancel_requested_at IS NULL THEN NULL ELSE clock_timestamp() END
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, held.was,
                  j.worker_ids[cardinality(j.worker_ids)] AS worker, {DUE_CALLBACK} AS callback
    ), event AS (
        {_INSERT_EVENTS} clock_timestamp(), 'lease_revoked', %(by)s, COALESCE('from ' || worker, '') FROM changed
    )
    SELECT id, state, limit_key, has_dependents, callback FROM changed
"""

REVOKE_LEASE_OPERATION = JobOperation(statement=REVOKE_LEASE, states=(State.RUNNING,))


def apply_operation_to_job(
    operation: JobOperation,
    job_id: int,
    *,
    generation: int = ANY_GENERATION,
    by: str = "",
    using: str | None = None,
) -> OperationResult:
    """Apply an operation, such as cancel or retry, to one job and return the result.

    Wait up to LOCK_WAIT for the job's row lock. If `generation` (the job's claim counter) is
    given, a retry or lease revocation is rejected when the job has been claimed again since.
    """
    using = get_queue_database(using)
    generations = {job_id: generation}

    def apply_in_transaction() -> Mapping[int, OperationResult]:
        with atomic_with_lock_timeout(using, LOCK_WAIT):
            return apply_operation(operation, generations, by=by, using=using, wait=True)

    for _ in range(_MAX_TRIES):
        try:
            result = run_with_conflict_retry(apply_in_transaction, using).get(job_id)
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            return JOB_LOCKED
        if result is not None:
            return result
        time.sleep(0.01)
    return JOB_LOCKED


# An UPDATE has no ON CONFLICT clause, so a race for a unique key would raise an error and write it to the
# server log. Instead, reserve the keys by inserting placeholder jobs, which RETRY deletes in the same
# transaction. Other transactions never see a placeholder: they wait for the key and then find the retried
# job. If several jobs share a key, the first gets it. Keys are inserted in sorted order, as elsewhere, to
# avoid deadlocks. Uses pgqueue_job_unique_key.
RESERVE_UNIQUE_KEYS = f"""
    WITH held AS {_LOCK_JOBS.format(may=f"{_RETRYABLE} AND j.unique_key IS NOT NULL")}
    INSERT INTO django_pgqueue_job (task, unique_key)
    SELECT DISTINCT task, unique_key COLLATE "C" FROM held WHERE counts ORDER BY 1, 2
    ON CONFLICT (task, unique_key) WHERE {HOLDS_UNIQUE_KEY} DO NOTHING RETURNING id
"""


def apply_operation(
    operation: JobOperation, generations: Mapping[int, int], *, by: str, using: str, wait: bool = False
) -> dict[int, OperationResult]:
    """Apply an operation to jobs in the caller's transaction, and return the results by job ID.

    `generations` maps each job ID to the expected value of the job's claim counter. Locked rows are skipped
    unless `wait` is true. A job that is missing from the results was locked or changed concurrently, so the
    caller should repeat the operation for that job.
    """
    refusals = _refuse_jobs_with_failed_prerequisites(operation, generations, using)
    rest = {job_id: generation for job_id, generation in generations.items() if job_id not in refusals}
    return refusals | _change_jobs(operation, rest, by=by, using=using, wait=wait)


def _refuse_jobs_with_failed_prerequisites(
    operation: JobOperation, ids: Iterable[int], using: str
) -> dict[int, OperationResult]:
    causes = find_failed_prerequisites(ids, using=using) if operation is RETRY_OPERATION else {}
    failed, deleted = gettext_noop("retry its prerequisite first"), gettext_noop("a prerequisite was deleted")
    return {
        job_id: build_job_unchanged_result(failed if state else deleted, prerequisite=need_id)
        for job_id, (state, need_id) in causes.items()
    }


def _change_jobs(
    operation: JobOperation, generations: Mapping[int, int], *, by: str, using: str, wait: bool
) -> dict[int, OperationResult]:
    by = sanitize_text(by[:MAX_ACTOR], MAX_ACTOR)
    params = {**operation.params, "by": by, "placeholder_ids": []}
    keys: set[str] = set()  # Limit keys that may have gained capacity or a blocked job.
    with connections[using].cursor() as cursor:
        results = _execute_job_state_change(
            cursor, operation, generations, params, keys, wait=wait, using=using
        )
        remaining = {
            job_id: generation for job_id, generation in generations.items() if job_id not in results
        }
        if remaining and operation is RETRY_OPERATION:  # These jobs usually have unique keys.
            cursor.execute(
                RESERVE_UNIQUE_KEYS.format(wait=_get_skip_locked_clause(wait)),
                _build_job_selection_params(remaining),
            )
            params["placeholder_ids"] = [row[0] for row in cursor.fetchall()]
            results |= _execute_job_state_change(
                cursor, operation, remaining, params, keys, wait=wait, using=using
            )
        dependents = _get_cancelled_dependents(cursor, results) if operation is RETRY_OPERATION else {}
    if dependents:  # Wait for locks, because a skipped dependent would never be retried.
        _change_jobs(RETRY_OPERATION, dependents, by=by, using=using, wait=True)
    for state in {result.state for result in results.values() if result.changed}:
        if state == State.RUNNING:
            notify_cancellation(using=using)
        elif state != State.BLOCKED:
            notify_workers_after_commit(state, using=using)
    for key in sorted(keys):
        notify_workers_after_commit(State.BLOCKED, using=using, key=key)
    return results


# The details that explain why jobs were not changed, including whether the attempt is the last and which job
# has the unique key. The second column is the key that a retry needs.
# Uses the primary key and pgqueue_job_unique_key, without locks.
UNCHANGED_JOBS = f"""
    SELECT j.id, CASE WHEN j.unique_until_start IS NULL OR j.started_at IS NULL THEN j.task || ' ' || j.unique_key END,
           j.state, j.generation, j.attempts >= j.max_attempts AND j.cancel_requested_at IS NULL,
           CASE WHEN j.unique_until_start IS NULL OR j.started_at IS NULL THEN
               (SELECT o.id FROM django_pgqueue_job AS o
                WHERE o.task = j.task AND o.unique_key = j.unique_key AND o.id <> j.id AND {HOLDS_UNIQUE_KEY}) END,
           CASE WHEN %(is_retry)s THEN j.payload ->> 'retry_refusal' END
    FROM django_pgqueue_job AS j WHERE j.id = ANY (%(ids)s::bigint[])
"""


def predict_unchanged_jobs(
    operation: JobOperation, ids: Sequence[int], using: str
) -> dict[int, OperationResult]:
    """Return the results of the jobs that an operation would skip now, for a confirmation page or a dry run."""
    results = _refuse_jobs_with_failed_prerequisites(operation, ids, using)
    holders: dict[str, int] = {}
    for start in range(0, len(ids), FETCH_SIZE):
        params = {"ids": list(ids[start : start + FETCH_SIZE]), "is_retry": operation is RETRY_OPERATION}
        for job_id, key, state, generation, is_last, holder, refusal in sorted(
            fetch_all(UNCHANGED_JOBS, params, using)
        ):
            result = _explain_why_job_is_unchanged(
                operation, generation, state, generation, is_last, holder or holders.get(key), refusal
            )
            if result is not None:
                results[job_id] = result
            elif key is not None:
                holders[key] = job_id
    return results


def _execute_job_state_change(
    cursor: Any,
    operation: JobOperation,
    generations: Mapping[int, int],
    params: Mapping[str, Any],
    keys: set[str],
    *,
    wait: bool,
    using: str,
) -> dict[int, OperationResult]:
    cursor.execute(
        operation.statement.format(wait=_get_skip_locked_clause(wait)),
        {**params, **_build_job_selection_params(generations)},
    )
    results = {}
    finished_ids = []
    callbacks = []
    for job_id, state, key, has_dependents, callback in cursor.fetchall():
        results[job_id] = build_job_changed_result(state)
        if key is not None:
            keys.add(key)
        if has_dependents and state in FINISHED_STATES:
            finished_ids.append(job_id)
        if callback is not None:
            callbacks.append((job_id, state, callback))
    enqueue_failure_callbacks(callbacks, using=using)
    unblock_or_cancel_dependents_on_commit(finished_ids, using=using)
    rest = [job_id for job_id in generations if job_id not in results]
    if rest:
        cursor.execute(UNCHANGED_JOBS, {"ids": rest, "is_retry": operation is RETRY_OPERATION})
        rows = {row[0]: row[2:] for row in cursor.fetchall()}
        for job_id in rest:
            result = (
                _explain_why_job_is_unchanged(operation, generations[job_id], *rows[job_id])
                if job_id in rows
                else JOB_NOT_FOUND
            )
            if result is not None:
                results[job_id] = result
    return results


# The direct and indirect dependents that were cancelled because of these jobs, rather than by an operator or
# by expiry. The search continues through waiting jobs, which may have been locked when the others were
# cancelled.
CANCELLED_DEPENDENTS = f"""
    WITH RECURSIVE met (id, is_over) AS (
        SELECT unnest(%(ids)s::bigint[]), false
        UNION
        SELECT j.id, j.is_over FROM met {JOIN_DEPENDENTS.format("met")} CROSS JOIN LATERAL (
            SELECT j.id, j.state = 'cancelled' FROM django_pgqueue_job AS j
            WHERE j.id = p.job_id AND ({AWAITS_PREREQUISITES} OR j.state = 'cancelled'
                AND j.cancel_requested_at IS NULL AND EXISTS (
                SELECT FROM django_pgqueue_failure AS f WHERE f.job_id = j.id AND f.kind = 'prerequisite'))
            OFFSET 0) AS j (id, is_over)
    )
    SELECT id FROM met WHERE is_over AND NOT id = ANY (%(ids)s::bigint[]) ORDER BY id
"""


def _get_cancelled_dependents(cursor: Any, results: Mapping[int, OperationResult]) -> dict[int, int]:
    """Find the jobs that were cancelled because they depend on the jobs now being retried.

    The caller retries these dependent jobs too. Their IDs are the keys of the returned dictionary.
    """
    retried = [job_id for job_id, result in results.items() if result.changed]
    if retried:
        cursor.execute(CANCELLED_DEPENDENTS, {"ids": retried})
    return {row[0]: ANY_GENERATION for row in cursor.fetchall()} if retried else {}


def _build_job_selection_params(generations: Mapping[int, int]) -> dict[str, list[int]]:
    return {"ids": list(generations), "generations": list(generations.values())}


def _get_skip_locked_clause(wait: bool) -> str:
    return "" if wait else "SKIP LOCKED"


def _explain_why_job_is_unchanged(
    operation: JobOperation,
    expected_generation: int,
    state: str,
    generation: int,
    is_last_attempt: bool,
    holder: int | None,
    retry_refusal: str | None,
) -> OperationResult | None:
    """Return a result that explains why an operation did not change a job.

    Return `None` if nothing prevents the change now, so that the caller tries again.
    """
    if state not in operation.states:
        return build_wrong_job_state_result(state)
    if retry_refusal is not None:
        return build_job_unchanged_result(retry_refusal, state)
    if operation in (RETRY_OPERATION, REVOKE_LEASE_OPERATION) and expected_generation not in (
        generation,
        ANY_GENERATION,
    ):
        return build_job_unchanged_result(gettext_noop("the job has been claimed again"), state)
    if operation is RETRY_OPERATION and holder is not None:
        return build_job_unchanged_result(
            gettext_noop("another unfinished job has the same unique key"), state, holder=holder
        )
    if operation is REVOKE_LEASE_OPERATION and is_last_attempt:
        return build_job_unchanged_result(
            gettext_noop("the job is in its last attempt; cancel it instead"), state
        )
    return None


@contextmanager
def atomic_with_lock_timeout(using: str, timeout: timedelta) -> Iterator[None]:
    """Run an atomic block with PostgreSQL's `lock_timeout` set."""
    with transaction.atomic(using=using):
        setting = (
            f"SELECT current_setting('lock_timeout'), set_config('lock_timeout', %s, true) {OWN_STATEMENT}"
        )
        with connections[using].cursor() as cursor:
            cursor.execute(setting, [f"{timeout // timedelta(milliseconds=1)}ms"])
            (before, _) = cursor.fetchone()
            yield
            cursor.execute(setting, [before])  # Restore the timeout for an outer transaction.


def run_with_conflict_retry(
    work: Callable[[], Mapping[int, OperationResult]], using: str
) -> Mapping[int, OperationResult]:
    """Call `work`, and call it again if its transaction conflicts with another, as in a deadlock.

    Inside an outer atomic block, the error is raised instead, because the outer transaction cannot be
    restarted here.
    """
    return work() if connections[using].in_atomic_block else retry_on_conflict(work)


def is_unique_key_lock_timeout(error: BaseException) -> bool:
    """Return whether `error` is a lock timeout caused by another transaction inserting the same unique key."""
    diagnostics = getattr(error.__cause__, "diag", None)
    return is_lock_timeout(error) and "inserting index tuple" in f"{getattr(diagnostics, 'context', '')}"


FETCH_SIZE = 10_000
BATCH_SIZE = 1_000
# How long to retry locked rows after all other rows have been processed.
LOCK_RETRY_PERIOD = timedelta(seconds=10)
# The timeout for locks that SKIP LOCKED cannot avoid: table locks and uncommitted unique keys.
BATCH_LOCK_TIMEOUT = timedelta(milliseconds=200)
# How long to bisect a batch with contended unique keys before postponing its remaining jobs.
MAX_BISECT_SECONDS = 3.0
MAX_LOCKED_JOBS = 100_000


def iter_job_generations(queryset: QuerySet[Any, Any], using: str) -> Iterator[tuple[int, int]]:
    """Yield the ID and generation (claim counter) of each job in a queryset, in ID order.

    All rows are read before the first is yielded, because the caller's changes to jobs could alter which rows
    the queryset matches. This normally takes 16 bytes of memory per job and leaves no cursor open.
    """
    rows = queryset.using(using).values_list("pk", "generation")
    if rows.query.is_sliced or rows.query.distinct_fields or rows.query.combinator:
        yield from sorted(set(rows))
        return
    rows = rows.order_by("pk")
    rows.query.standard_ordering = True  # order_by() does not undo reverse().
    pairs = array("q")
    # Behind a connection pooler, a server-side cursor only works inside a transaction.
    with transaction.atomic(using=using):
        for job_id, generation in rows.iterator(chunk_size=FETCH_SIZE):
            if not pairs or pairs[-2] != job_id:  # A join can return duplicates.
                pairs.extend((job_id, generation))
    numbers = iter(pairs)
    yield from zip(numbers, numbers, strict=True)


def apply_operation_in_batches(
    operation: JobOperation,
    generations: Iterable[tuple[int, int]],
    *,
    by: str,
    using: str,
    within: timedelta = LOCK_RETRY_PERIOD,
) -> Iterator[Mapping[int, OperationResult]]:
    """Apply an operation, such as cancel or retry, to jobs in batches. Yield each committed batch's results.

    Locked jobs are skipped at first and tried again at the end, until the timeout `within` has passed.
    """
    waiting: dict[int, int] = {}
    rest = iter(generations)
    while batch := dict(islice(rest, BATCH_SIZE)):
        results = _apply_operation_to_batch(operation, batch, by, using)
        busy = {job_id: generation for job_id, generation in batch.items() if job_id not in results}
        if len(waiting) < MAX_LOCKED_JOBS:
            waiting |= busy
        else:
            results = {**results, **dict.fromkeys(busy, JOB_LOCKED)}
        yield results
    deadline, pause = time.monotonic() + within.total_seconds(), 0.01
    while waiting and time.monotonic() < deadline:
        time.sleep(pause)
        pause = min(pause * 2, 0.5)
        pending = iter(list(waiting.items()))
        while batch := dict(islice(pending, BATCH_SIZE)):
            results = _apply_operation_to_batch(operation, batch, by, using)
            for job_id in results:
                del waiting[job_id]
            yield results
    if waiting:
        yield dict.fromkeys(waiting, JOB_LOCKED)


def _apply_operation_to_batch(
    operation: JobOperation, batch: Mapping[int, int], by: str, using: str
) -> Mapping[int, OperationResult]:
    """Apply an operation to a batch of jobs and return the results by job ID.

    Locked jobs get no result, and the caller tries them again later. SKIP LOCKED cannot skip a job whose
    unique key another transaction is inserting. If such a job causes a lock timeout, the batch is split in
    half repeatedly so that the other jobs can be changed.
    """
    results: dict[int, OperationResult] = {}
    deadline = None

    def apply_operation_with_lock_timeout(part: Sequence[tuple[int, int]]) -> Mapping[int, OperationResult]:
        with atomic_with_lock_timeout(using, BATCH_LOCK_TIMEOUT):
            return apply_operation(operation, dict(part), by=by, using=using)

    def apply_operation_unless_locked(part: Sequence[tuple[int, int]]) -> None:
        nonlocal deadline
        try:
            results.update(run_with_conflict_retry(lambda: apply_operation_with_lock_timeout(part), using))
        except DatabaseError as error:
            deadline = deadline or time.monotonic() + MAX_BISECT_SECONDS
            if not is_lock_timeout(error) or (
                is_unique_key_lock_timeout(error) and time.monotonic() <= deadline
            ):
                raise

    process_batch_isolating_errors(
        apply_operation_unless_locked,
        list(batch.items()),
        lambda job, error: None,
        split_on=is_unique_key_lock_timeout,
    )
    return results
