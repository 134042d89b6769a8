"""How a worker ends an attempt: complete, fail, release, each one fenced UPDATE."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any

from django.db import DatabaseError, OperationalError, connections, transaction

from ..connections import wait_for_no_lock
from ..database import queue_database
from ..encoding import fitted_json
from ..faults import first_line, is_locked, is_outage
from ..hints import hint_after_commit
from ..lease import Key, Lease, columns
from ..log import about, logger
from ..models import Job
from ..payloads import ErrorText, encode_result, render_exception
from ..progress import write
from ..rejections import record
from ..sql import ending as statements
from ..states import WAITING_STATES, Action, State, Verdict
from ..verdicts import Refused, sort_out
from .dependents import follow_after_commit
from .records import keep_records
from .values import Ending, Settled

# The new state and the end of what was accepted.
Accepted = dict[Key, tuple[str, datetime | None]]
UNSTORABLE = ErrorText(
    exception_class="django_pgqueue.exceptions.InvalidPayload",
    message="The outcome of this attempt could not be stored.",
    traceback="",
)
# How often the blocking form looks again at a row that changed nothing and yet is still owned.
_TRIES = 50


def end(endings: Sequence[Ending], *, using: str, wait: bool = False) -> Accepted:
    """End these jobs in one statement and record their failures and events; return the accepted ones.

    With `wait` a locked row is waited for, else it is skipped, and a locked table of records is an error
    (`faults.is_locked`). At most one ending per lease. The caller provides the transaction if failures or events are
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
    given = _done(ordered, using) if plain else columns([item.lease for item in ordered])
    if not plain:
        given |= {
            "states": [str(item.state) for item in ordered],
            "stricts": [item.lease.is_strict for item in ordered],
            "gives_back": [item.gives_back for item in ordered],
            "delays": [item.delay for item in ordered],
            "results": [item.result and fitted_json(item.result, using=using) for item in ordered],
        }
        if said := [(item.lease, item.progress) for item in ordered if item.progress]:
            write(said, using=using)  # first: no row of an ended job is changed
    with connections[using].cursor() as cursor:
        cursor.execute(_STATEMENTS[plain, wait], given)
        accepted |= {row[:3]: row[3:] for row in cursor.fetchall()}
    if plain:
        return accepted
    if not wait and any(item.leaves_record for item in ordered):
        wait_for_no_lock(using)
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


def _done(endings: Sequence[Ending], using: str) -> dict[str, Any]:
    """Return the parameters for jobs that are done."""
    results = [item.result and fitted_json(item.result, using=using) for item in endings]
    return {**columns([item.lease for item in endings]), "results": results if any(results) else []}


_STATEMENTS = {
    (plain, wait): statements.END.format(
        endings=statements.ENDINGS_DONE if plain else statements.ENDINGS, wait="" if wait else "SKIP LOCKED"
    )
    for plain in (False, True)
    for wait in (False, True)
}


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
                if is_locked(error):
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
                extra=about("unstorable", item.lease),
            )
    return accepted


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
    refused: dict[Key, Refused] = {}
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
        if not is_locked(error):
            raise
        return [
            Settled(ending=reply.ending) if reply.ending.lease.key in refused else reply for reply in replies
        ]
    return replies


def complete(lease: Lease, result: Any = None, *, using: str | None = None) -> Verdict:
    """End the job as done. Inside a transaction, a rejection means that it must be rolled back.

    Waits for a session that holds the row, then decides on what the row says. Raises InvalidPayload if
    JSON cannot hold `result`.
    """
    return _end_one(Ending.done(lease, encode_result(result)), using)


def fail(
    lease: Lease, error: BaseException, *, delay: timedelta | None = None, using: str | None = None
) -> Verdict:
    """Record a failed attempt; the job runs again after `delay`, or has failed for good if that is None."""
    return _end_one(Ending.failed(lease, render_exception(error), delay), using)


def release(
    lease: Lease, *, delay: timedelta | None = None, started: bool = False, using: str | None = None
) -> Verdict:
    """Give the job back with its attempt, at the same generation: ready at once, or scheduled after `delay`.

    Say whether it may have `started`: then an event is kept, which explains the second start.
    """
    ending = Ending.released(lease, started=started) if delay is None else Ending.snoozed(lease, delay)
    return _end_one(ending, using)


def _end_one(ending: Ending, using: str | None) -> Verdict:
    using = queue_database(using)
    for _ in range(_TRIES):
        with transaction.atomic(using=using):
            accepted = end([ending], using=using, wait=True)
            if ending.lease.limit_key is not None:
                hint_after_commit(State.BLOCKED, using=using, key=ending.lease.limit_key)
            if ending.lease.has_dependents:
                follow_after_commit([ending.lease.job_id], using=using)
        (reply,) = settle([ending], accepted, using=using)
        if reply.verdict is not None:
            return reply.verdict
        threading.Event().wait(0.01)  # the row changed between the two statements, and is ours again
    raise RuntimeError(f"job {ending.lease.job_id} was locked again and again")
