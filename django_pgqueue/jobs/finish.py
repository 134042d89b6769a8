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
from .lease import Key, columns
from .outcomes import Ending, Settled
from .progress import write
from .rejections import RejectedWrite, record, sort_out

# The new state and the end of what was accepted.
Accepted = dict[Key, tuple[str, datetime | None]]


_ENDS_AS = """CASE WHEN e.state NOT IN ('ready', 'scheduled') THEN e.state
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
END = f"""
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
    SET state = {_ENDS_AS}, lease_until = NULL,
        attempts = GREATEST(j.attempts - e.gives_back::int, 0),
        started_at = CASE WHEN e.state = 'cancelled' AND e.gives_back THEN NULL ELSE j.started_at END,
        run_after = CASE WHEN {_ENDS_AS} IN ('ready', 'blocked', 'scheduled')
                         THEN COALESCE(clock_timestamp() + e.delay, j.run_after) ELSE j.run_after END,
        finished_at = CASE WHEN {_ENDS_AS} IN ('ready', 'blocked', 'scheduled') THEN NULL ELSE clock_timestamp() END,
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
ENDINGS = f"MATERIALIZED (SELECT * FROM {unnest_sql(*CLAIM_ARRAYS, *_OUTCOME_ARRAYS, '%(results)s::text[]')})"
ENDINGS_DONE = f"""NOT MATERIALIZED (
        SELECT id, generation, claimed, 'done'::text, false, false, NULL::interval, result
        FROM {unnest_sql(*CLAIM_ARRAYS, "%(results)s::text[]")} AS e (id, generation, claimed, result)
        )"""
_END_STATEMENTS = {
    (plain, wait): END.format(endings=ENDINGS_DONE if plain else ENDINGS, wait="" if wait else "SKIP LOCKED")
    for plain in (False, True)
    for wait in (False, True)
}


def end(endings: Sequence[Ending], *, using: str, wait: bool = False) -> Accepted:
    """End these jobs in one statement and record their failures and events; return the accepted ones.

    With `wait` a locked row is waited for, else it is skipped, and a locked table of records is an error
    (`db.errors.is_locked`). At most one ending per lease. The caller provides the transaction if failures or events are
    among them, and settles the rest with `settle`.
    """
    # A job that called complete() has already committed its outcome.
    accepted: Accepted = {
        item.lease.key: (str(item.state), item.finished_at)
        for item in endings
        if item.finished_at is not None
    }
    ordered = sorted(endings, key=lambda ending: ending.lease.job_id)
    if accepted:
        ordered = [item for item in ordered if item.finished_at is None]
    if not ordered:
        return accepted
    plain = all(item.is_plain for item in ordered)
    given = _done(ordered) if plain else columns([item.lease for item in ordered])
    if not plain:
        given |= {
            "states": [str(item.state) for item in ordered],
            "stricts": [item.lease.is_strict for item in ordered],
            "gives_back": [item.gives_back for item in ordered],
            "delays": [item.delay for item in ordered],
            "results": [item.result for item in ordered],
        }
        if said := [(item.lease, item.progress) for item in ordered if item.progress]:
            write(said, using=using)  # first: no row of an ended job is changed
    with connections[using].cursor() as cursor:
        cursor.execute(_END_STATEMENTS[plain, wait], given)
        accepted |= {row[:3]: row[3:] for row in cursor.fetchall()}
    if plain:
        return accepted
    if not wait and any(item.leaves_record for item in ordered):
        set_short_lock_timeout(using)
    keep_records([item for item in ordered if item.lease.key in accepted], using=using)
    _spare_begun(ordered, accepted, using)
    return accepted


def _spare_begun(endings: Sequence[Ending], accepted: Accepted, using: str) -> None:
    """Let jobs that have begun, and wait to run again, expire no more; apart, for few have a time for that."""
    ids = [
        item.lease.job_id
        for item in endings
        if item.lease.expires_in is not None
        and item.has_begun
        and item.lease.key in accepted
        and accepted[item.lease.key][0] in WAITING_STATES
    ]
    if ids:
        Job.objects.using(using).filter(pk__in=ids).update(expires_at=None)


def _done(endings: Sequence[Ending]) -> dict[str, Any]:
    """Return the parameters for jobs that are done."""
    results = [item.result for item in endings]
    return {**columns([item.lease for item in endings]), "results": results if any(results) else []}


def settle(
    endings: Sequence[Ending], accepted: Accepted, *, using: str, of_jobs: bool = False
) -> list[Settled]:
    """Give every ending its verdict, reading the rows of those that changed nothing; record the refused ones.

    `of_jobs`: they are a worker's, whose jobs may have completed themselves without a word of it reaching the worker.
    Such a job is done, whatever was asked for it, and nothing was refused. A refused one is busy for as long as
    somebody has locked the ledger: the worker does not wait there.
    """
    replies: list[Settled] = []
    rest: dict[Action, list[Ending]] = {}
    for item in endings:
        if item.lease.key in accepted:
            state, finished_at = accepted[item.lease.key]
            replies.append(
                Settled(ending=item, verdict=Verdict.ACCEPTED, state=state, finished_at=finished_at)
            )
        else:
            rest.setdefault(item.action, []).append(item)
    refused: dict[Key, RejectedWrite] = {}
    for action, asked in rest.items():
        for item, reply in zip(
            asked, sort_out([each.lease for each in asked], action, using=using), strict=True
        ):
            if reply is None:
                replies.append(Settled(ending=item))
                continue
            ending, verdict = item, reply.verdict
            if of_jobs and reply.state_left == State.DONE:
                ending, verdict = Ending.done(item.lease), Verdict.ALREADY_ACCEPTED
            elif verdict.is_rejection:
                refused[item.lease.key] = reply
            finished_at = reply.observed.finished_at if reply.state_left and reply.observed else None
            replies.append(
                Settled(ending=ending, verdict=verdict, state=reply.state_left, finished_at=finished_at)
            )
    try:
        record(list(refused.values()), using=using, wait=not of_jobs)
    except OperationalError as error:
        if not is_lock_timeout(error):
            raise
        return [
            Settled(ending=reply.ending) if reply.ending.lease.key in refused else reply for reply in replies
        ]
    return replies


def end_singly(
    endings: Sequence[Ending], *, using: str, refused: dict[Key, DatabaseError] | None = None
) -> Accepted:
    """End one by one, each in its own transaction, after the database refused something of the batch.

    What is refused again is left out bit by bit: a record that cannot be kept decides nothing about its job.
    Raises DatabaseError in an outage or a conflict; also if the job's own row is refused, unless `refused` is given,
    which then gets the lease's key and the first error.
    """
    accepted: Accepted = {}
    for item in endings:
        first: DatabaseError | None = None
        for ending in _ever_less(item):
            try:
                accepted |= _end_alone(ending, using)
                break
            except DatabaseError as error:
                if is_lock_timeout(error):
                    break  # another time
                if is_outage(error):
                    raise
                first = first or error
        else:
            assert first is not None
            if refused is None:
                raise first
            refused[item.lease.key] = first
            continue
        if first is not None:
            logger.warning(
                "Job %s (%s): something of its end could not be stored: %s",
                *(item.lease.job_id, item.lease.task, first_line(first)),
                exc_info=first,
                extra=log_extra("result_not_saved", item.lease),
            )
    return accepted


UNSTORABLE = ErrorText(
    exception_class="django_pgqueue.exceptions.InvalidPayload",
    message="The outcome of this attempt could not be stored.",
    traceback="",
)


def _ever_less(ending: Ending) -> Iterator[Ending]:
    """Give the ending; with a constant text for what it tells, failed if that was a result; and without a record."""
    yield ending
    if ending.progress is not None:
        yield (ending := ending._replace(progress=None))
    if ending.action == Action.COMPLETE:
        ending = Ending.failed(ending.lease, UNSTORABLE, None)
    elif ending.error is not None:
        ending = ending._replace(error=UNSTORABLE)
    yield ending
    yield ending._replace(kind=None, event=None)


def _end_alone(ending: Ending, using: str) -> Accepted:
    with transaction.atomic(using=using):
        return end([ending], using=using)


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


def keep_records(endings: Sequence[Ending], *, using: str) -> None:
    """Keep the failures and events of endings that were accepted, in the transaction of the caller."""
    failures = [_failure(item) for item in endings if item.kind]
    if failures:
        with connections[using].cursor() as cursor:
            cursor.execute(RECORD_FAILURES, [json.dumps(failures, ensure_ascii=False)])
    events = [_event(item, item.event) for item in endings if item.event]
    if events:
        Event.objects.using(using).bulk_create(events)


_NO_ERROR = ErrorText(exception_class="", message="", traceback="")


def _failure(ending: Ending) -> dict[str, Any]:
    error, lease = ending.error or _NO_ERROR, ending.lease
    return {
        "job_id": lease.job_id,
        "generation": lease.generation,
        "claimed": lease.claimed,
        "kind": ending.kind,
        "task": lease.task,
        "worker": lease.worker,
        "exception_class": error.exception_class,
        "message": error.message,
        "traceback": error.traceback,
    }


def _event(ending: Ending, what: EventKind) -> Event:
    lease = ending.lease
    return Event(
        job_id=lease.job_id,
        generation=lease.generation,
        kind=what,
        actor=lease.worker,
        note=ending.note,
    )
