"""Complete, fail or release claimed jobs with an `UPDATE` that checks the fencing token.

The worker and `consumer` call `end()` to save outcomes with their failures and events. They then call
`settle()`, which gives each outcome a verdict and records the rejected ones.

For `context.complete()`, which commits a task's own writes with the completion, see `jobs.fence` (the
transaction) and `jobs.store` (its SQL).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

from django.db import DatabaseError, OperationalError, connections, transaction

from ..constants import WAITING_STATES, Action, EventKind, State, Verdict
from ..db.connections import set_short_lock_timeout
from ..db.errors import first_line, is_lock_timeout, is_outage
from ..db.sql import CLAIM_ARRAYS, claimed_at_sql, unnest_sql
from ..log import log_extra, logger
from ..models import Event, Job
from ..serialization import ErrorText
from .lease import LeaseKey, build_lease_params
from .outcomes import AttemptOutcome, WriteResult
from .progress import save_progress
from .rejections import RejectedWrite, record_rejections, classify_failed_writes

# The new state and the end of what was accepted.
AcceptedWrites = dict[LeaseKey, tuple[str, datetime | None]]


_NEXT_STATE = """CASE WHEN e.state NOT IN ('ready', 'scheduled') THEN e.state
                     WHEN j.cancel_requested_at IS NOT NULL THEN 'cancelled'
                     WHEN j.attempts - e.gives_back::int >= j.max_attempts THEN 'failed'
                     WHEN e.state = 'ready' AND NOT e.gives_back AND j.limit_key IS NOT NULL THEN 'blocked'
                     ELSE e.state END"""

# Ends each claim (id, generation, its time) as asked, if it still owns its job. Locks in id order, then changes what is
# locked: `j.id = ANY` in both parts, so that each is one walk down an index for the whole batch (pgqueue_job_running or
# the primary key). {wait} is '' (wait for a locked row, as a fence must) or 'SKIP LOCKED' (a batch of a worker must not
# stand behind one row). Strict fencing is asked again after the wait: the lease may have run out in it. A job whose
# cancellation was requested ends as cancelled instead of waiting again, and one without attempts left as failed.
# With a delay, be it nothing, a job is due that long after now; without one, since it was before.
# One with a limit that shall run again at once needs another admission; given back, it keeps its place. One that is
# cancelled with its attempt given back had expired when it was claimed: it has never started.
# {endings} is one of the two below: what most batches consist of, jobs that are done, needs fewer parameters, and the
# planner strikes out the rest. There an array of results that is too short, or empty, goes on with NULL.
SAVE_OUTCOMES = f"""
    WITH ending (id, generation, claimed, state, strict, gives_back, delay, result) AS {{endings}},
    held AS MATERIALIZED (
        SELECT j.id
        FROM django_pgqueue_job AS j JOIN ending AS e
            ON e.id = j.id AND e.generation = j.generation AND j.last_attempted_at = {claimed_at_sql("e")}
        WHERE j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running'
          AND (NOT e.strict OR j.lease_until > clock_timestamp())
        ORDER BY j.id FOR UPDATE OF j {{wait}}
    )
    UPDATE django_pgqueue_job AS j
    SET state = {_NEXT_STATE}, lease_until = NULL,
        attempts = GREATEST(j.attempts - e.gives_back::int, 0),
        started_at = CASE WHEN e.state = 'cancelled' AND e.gives_back THEN NULL ELSE j.started_at END,
        run_after = CASE WHEN {_NEXT_STATE} IN ('ready', 'blocked', 'scheduled')
                         THEN COALESCE(clock_timestamp() + e.delay, j.run_after) ELSE j.run_after END,
        finished_at = CASE WHEN {_NEXT_STATE} IN ('ready', 'blocked', 'scheduled') THEN NULL ELSE clock_timestamp() END,
        result = e.result::jsonb
    FROM ending AS e
    WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.state = 'running' AND e.id = j.id
      AND e.generation = j.generation AND j.last_attempted_at = {claimed_at_sql("e")}
      AND (NOT e.strict OR j.lease_until > clock_timestamp())
    RETURNING e.id, e.generation, e.claimed, j.state, j.finished_at
"""
_OUTCOME_ARRAYS = (
    "%(states)s::text[]",
    "%(stricts)s::bool[]",
    "%(gives_back)s::bool[]",
    "%(delays)s::interval[]",
)
OUTCOME_ROWS = f"MATERIALIZED (SELECT * FROM {unnest_sql(*CLAIM_ARRAYS, *_OUTCOME_ARRAYS, '%(results)s::text[]')})"
SUCCESS_ROWS = f"""NOT MATERIALIZED (
        SELECT id, generation, claimed, 'done'::text, false, false, NULL::interval, result
        FROM {unnest_sql(*CLAIM_ARRAYS, "%(results)s::text[]")} AS e (id, generation, claimed, result)
        )"""
_SAVE_STATEMENTS = {
    (success_only, wait): SAVE_OUTCOMES.format(endings=SUCCESS_ROWS if success_only else OUTCOME_ROWS, wait="" if wait else "SKIP LOCKED")
    for success_only in (False, True)
    for wait in (False, True)
}


def save_outcomes(outcomes: Sequence[AttemptOutcome], *, using: str, wait: bool = False) -> AcceptedWrites:
    """End these jobs in one statement and record their failures and events; return the accepted ones.

    With `wait` a locked row is waited for, else it is skipped, and a locked table of records is an error
    (`db.errors.is_locked`). At most one ending per lease. The caller provides the transaction if failures or events are
    among them, and settles the rest with `settle`.
    """
    # A job that called complete() has already committed its outcome.
    accepted: AcceptedWrites = {
        item.lease.key: (str(item.state), item.finished_at)
        for item in outcomes
        if item.finished_at is not None
    }
    ordered = sorted(outcomes, key=lambda outcome: outcome.lease.job_id)
    if accepted:
        ordered = [item for item in ordered if item.finished_at is None]
    if not ordered:
        return accepted
    success_only = all(item.is_simple_success for item in ordered)
    params = _build_success_params(ordered) if success_only else build_lease_params([item.lease for item in ordered])
    if not success_only:
        params |= {
            "states": [str(item.state) for item in ordered],
            "stricts": [item.lease.is_strict for item in ordered],
            "gives_back": [item.refunds_attempt for item in ordered],
            "delays": [item.delay for item in ordered],
            "results": [item.result for item in ordered],
        }
        if reports := [(item.lease, item.progress) for item in ordered if item.progress]:
            save_progress(reports, using=using)  # first: no row of an ended job is changed
    with connections[using].cursor() as cursor:
        cursor.execute(_SAVE_STATEMENTS[success_only, wait], params)
        accepted |= {row[:3]: row[3:] for row in cursor.fetchall()}
    if success_only:
        return accepted
    if not wait and any(item.has_failure_or_event for item in ordered):
        set_short_lock_timeout(using)
    save_failures_and_events([item for item in ordered if item.lease.key in accepted], using=using)
    _clear_expiry_of_started_jobs(ordered, accepted, using)
    return accepted


def _clear_expiry_of_started_jobs(outcomes: Sequence[AttemptOutcome], accepted: AcceptedWrites, using: str) -> None:
    """Let jobs that have begun, and wait to run again, expire no more; apart, for few have a time for that."""
    ids = [
        item.lease.job_id
        for item in outcomes
        if item.lease.expires_in is not None
        and item.has_started
        and item.lease.key in accepted
        and accepted[item.lease.key][0] in WAITING_STATES
    ]
    if ids:
        Job.objects.using(using).filter(pk__in=ids).update(expires_at=None)


def _build_success_params(outcomes: Sequence[AttemptOutcome]) -> dict[str, Any]:
    """Return the parameters for jobs that are done."""
    results = [item.result for item in outcomes]
    return {**build_lease_params([item.lease for item in outcomes]), "results": results if any(results) else []}


def resolve_write_results(
    outcomes: Sequence[AttemptOutcome], accepted: AcceptedWrites, *, using: str, from_worker: bool = False
) -> list[WriteResult]:
    """Give every ending its verdict, reading the rows of those that changed nothing; record the refused ones.

    `of_jobs`: they are a worker's, whose jobs may have completed themselves without a word of it reaching the worker.
    Such a job is done, whatever was asked for it, and nothing was refused. A refused one is busy for as long as
    somebody has locked the ledger: the worker does not wait there.
    """
    write_results: list[WriteResult] = []
    unsaved: dict[Action, list[AttemptOutcome]] = {}
    for item in outcomes:
        if item.lease.key in accepted:
            state, finished_at = accepted[item.lease.key]
            write_results.append(
                WriteResult(outcome=item, verdict=Verdict.ACCEPTED, state=state, finished_at=finished_at)
            )
        else:
            unsaved.setdefault(item.action, []).append(item)
    rejections: dict[LeaseKey, RejectedWrite] = {}
    for action, group in unsaved.items():
        for item, rejection in zip(
            group, classify_failed_writes([each.lease for each in group], action, using=using), strict=True
        ):
            if rejection is None:
                write_results.append(WriteResult(outcome=item))
                continue
            outcome, verdict = item, rejection.verdict
            if from_worker and rejection.resulting_state == State.DONE:
                outcome, verdict = AttemptOutcome.done(item.lease), Verdict.ALREADY_ACCEPTED
            elif verdict.is_rejection:
                rejections[item.lease.key] = rejection
            finished_at = rejection.snapshot.finished_at if rejection.resulting_state and rejection.snapshot else None
            write_results.append(
                WriteResult(outcome=outcome, verdict=verdict, state=rejection.resulting_state, finished_at=finished_at)
            )
    try:
        record_rejections(list(rejections.values()), using=using, wait=not from_worker)
    except OperationalError as error:
        if not is_lock_timeout(error):
            raise
        return [
            WriteResult(outcome=reply.outcome) if reply.outcome.lease.key in rejections else reply for reply in write_results
        ]
    return write_results


def save_outcomes_individually(
    outcomes: Sequence[AttemptOutcome], *, using: str, errors: dict[LeaseKey, DatabaseError] | None = None
) -> AcceptedWrites:
    """End one by one, each in its own transaction, after the database refused something of the batch.

    What is refused again is left out bit by bit: a record that cannot be kept decides nothing about its job.
    Raises DatabaseError in an outage or a conflict; also if the job's own row is refused, unless `refused` is given,
    which then gets the lease's key and the first error.
    """
    accepted: AcceptedWrites = {}
    for item in outcomes:
        first_error: DatabaseError | None = None
        for outcome in _iter_fallback_outcomes(item):
            try:
                accepted |= _save_single_outcome(outcome, using)
                break
            except DatabaseError as error:
                if is_lock_timeout(error):
                    break  # another time
                if is_outage(error):
                    raise
                first_error = first_error or error
        else:
            assert first_error is not None
            if errors is None:
                raise first_error
            errors[item.lease.key] = first_error
            continue
        if first_error is not None:
            logger.warning(
                "Job %s (%s): something of its end could not be stored: %s",
                *(item.lease.job_id, item.lease.task, first_line(first_error)),
                exc_info=first_error,
                extra=log_extra("result_not_saved", item.lease),
            )
    return accepted


OUTCOME_NOT_SAVED_ERROR = ErrorText(
    exception_class="django_pgqueue.exceptions.InvalidPayload",
    message="The outcome of this attempt could not be stored.",
    traceback="",
)


def _iter_fallback_outcomes(outcome: AttemptOutcome) -> Iterator[AttemptOutcome]:
    """Give the ending; with a constant text for what it tells, failed if that was a result; and without a record."""
    yield outcome
    if outcome.progress is not None:
        yield (outcome := outcome._replace(progress=None))
    if outcome.action == Action.COMPLETE:
        outcome = AttemptOutcome.failed(outcome.lease, OUTCOME_NOT_SAVED_ERROR, None)
    elif outcome.error is not None:
        outcome = outcome._replace(error=OUTCOME_NOT_SAVED_ERROR)
    yield outcome
    yield outcome._replace(kind=None, event=None)


def _save_single_outcome(outcome: AttemptOutcome, using: str) -> AcceptedWrites:
    with transaction.atomic(using=using):
        return save_outcomes([outcome], using=using)


# Keeps the records of failed attempts. Raw, because the ORM takes longer for them than their jobs have run: it asks
# each field of each row for its value. One text for all: as arrays of texts they take psycopg five times as long. Locks
# no more than the foreign key does: the jobs' rows, which END has changed.
RECORD_FAILURES = f"""
    INSERT INTO django_pgqueue_failure
        (job_id, generation, claimed_at, kind, task, worker, exception_class, message, traceback)
    SELECT job_id, generation, {claimed_at_sql("f")}, kind, task, worker, exception_class, message, traceback
    FROM json_to_recordset(%s::json) AS f
        (job_id bigint, generation bigint, claimed bigint, kind text, task text, worker text,
         exception_class text, message text, traceback text)
"""


def save_failures_and_events(outcomes: Sequence[AttemptOutcome], *, using: str) -> None:
    """Keep the failures and events of endings that were accepted, in the transaction of the caller."""
    failures = [_build_failure_row(item) for item in outcomes if item.kind]
    if failures:
        with connections[using].cursor() as cursor:
            cursor.execute(RECORD_FAILURES, [json.dumps(failures, ensure_ascii=False)])
    events = [_build_event(item, item.event) for item in outcomes if item.event]
    if events:
        Event.objects.using(using).bulk_create(events)


_NO_ERROR = ErrorText(exception_class="", message="", traceback="")


def _build_failure_row(outcome: AttemptOutcome) -> dict[str, Any]:
    error, lease = outcome.error or _NO_ERROR, outcome.lease
    return {
        "job_id": lease.job_id,
        "generation": lease.generation,
        "claimed": lease.claimed,
        "kind": outcome.kind,
        "task": lease.task,
        "worker": lease.worker,
        "exception_class": error.exception_class,
        "message": error.message,
        "traceback": error.traceback,
    }


def _build_event(outcome: AttemptOutcome, kind: EventKind) -> Event:
    lease = outcome.lease
    return Event(
        job_id=lease.job_id,
        generation=lease.generation,
        kind=kind,
        actor=lease.worker,
        note=outcome.note,
    )
