"""Explain a job's current state, what it is waiting for, and why it ran more than once.

The admin's job page and `pgqueue jobs explain` both display the result of `history_of()`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django.db.models import Q, QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ..constants import ALL_QUEUES, UNFINISHED_STATES, WAITING_STATES, Action, EventKind, FailureKind, State
from ..formatting import spoken
from ..models import Job, Prerequisite, Queue
from ..models.querysets import IS_PAUSED
from .history import (
    Attempt,
    AttemptRejection,
    Entry,
    Named,
    Outcome,
    Part,
    Records,
    Sentence,
    attempts_of,
    ending_event_of,
    entries_of,
    events_of,
    failure_of,
    lease_end,
    records_of,
    waits_since,
)
from .status import MAX_COUNTED_PER_LIMIT, limit_status, workers

# A job that is ready for longer has something in its way.
SOON = timedelta(seconds=10)

# More reasons than these are counted, and only the last is told.
MAX_LISTED_REASONS = 3
_ENDINGS = (Action.COMPLETE, Action.FAIL)
# What a worker may write of a job whose code has not begun.
_UNBEGUN = (Action.RENEW, Action.RELEASE, Action.FAIL)
_BEGUN = (EventKind.SNOOZED, EventKind.CONFLICT)


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """What is known of one job, at the database's time `at`.

    `summary` says first why the job was claimed more than once, then how it stands. `waits_since` is None unless it
    waits now. `attempts` and `entries` are in order of time; the newest of each kind, for `claims` counts them all and
    `has_more` names the kinds cut short. `needs` are its prerequisites.
    """

    job_id: int
    task: str
    state: str
    claims: int
    enqueued_at: datetime
    at: datetime
    waits_since: datetime | None
    summary: tuple[Sentence, ...]
    attempts: tuple[Attempt, ...]
    entries: tuple[Entry, ...]
    needs: Side | None
    has_more: frozenset[str]


def history_of(job: Any, *, failures: bool, rejections: bool, events: bool, using: str) -> History:
    """Return what happened to a job, the row that `job_row()` has read.

    Without `failures`, `rejections` or `events`, for who may not see them, nothing of these is read or told. Three
    statements, two more for a job that needs others, and one each for a limit or a pause that holds it back.
    """
    records = records_of(job, failures=failures, rejections=rejections, events=events, using=using)
    attempts = attempts_of(records)
    needs = needs_of(job, using) if job.has_needs else None
    return History(
        job_id=job.pk,
        task=job.task,
        state=job.state,
        claims=job.generation,
        enqueued_at=job.enqueued_at,
        at=job.clock,
        waits_since=waits_since(records, job.generation + 1) if job.state in WAITING_STATES else None,
        summary=(
            *why_again(records, attempts),
            *how_it_stands(records, needs, using),
            *why_waiting(records, attempts),
        ),
        attempts=attempts,
        entries=entries_of(records, attempts),
        needs=needs,
        has_more=records.has_more,
    )


def how_it_stands(records: Records, needs: Side | None, using: str) -> tuple[Sentence, ...]:
    """Say how the job stands; a waiting one first for whom or what it waits."""
    job = records.job
    found = waits_for(job, needs, records.failures)
    if found is None and job.state == State.BLOCKED and job.limit_key is not None:
        found = _behind_limit(job.limit_key, using)
    sentences = [found] if found else list(_standing(records, using))
    if job.is_queue_paused and job.state in WAITING_STATES:
        sentences += _paused(job, using)
    return tuple(sentences)


def _standing(records: Records, using: str) -> Iterator[Sentence]:
    job = records.job
    match job.state:
        case State.SCHEDULED | State.READY:
            yield from _waiting(records, using)
        case State.RUNNING:
            yield from _running(records)
        case State.DONE if job.finished_at and job.last_attempted_at:
            took = spoken(job.finished_at - job.last_attempted_at)
            yield _said(_("Done at {at}, {time} after its claim."), at=job.finished_at, time=took)
        case State.FAILED:
            yield _failed(records)
        case State.CANCELLED:
            yield _cancelled(records)


def _waiting(records: Records, using: str) -> Iterator[Sentence]:
    job = records.job
    last = next((event for event in reversed(records.events) if event.generation == job.generation), None)
    if last is not None and last.kind == EventKind.UNKNOWN_TASK:
        yield _said(
            _("No worker that took it since {at} knew its task: {note}."),
            at=last.created_at,
            note=last.note_start,
        )
    if job.run_after > job.clock:
        yield _said(
            _("Waits for its time: {at}, in {time}."),
            at=job.run_after,
            time=spoken(job.run_after - job.clock),
        )
    elif job.state == State.SCHEDULED:
        yield _said(_("Was due at {at}: any worker makes it ready."), at=job.run_after)
    else:
        yield _ready(job, using)


def _ready(job: Any, using: str) -> Sentence:
    queue = Named(what="queue", key=job.queue)
    if job.is_queue_paused or job.clock - job.run_after < SOON:
        return _said(_("Ready: waits for a worker of queue {queue}."), queue=queue)
    if any(worker.serves(job.queue) for worker in workers(using=using)):
        form = _(
            "Ready, and due since {at}: all workers of queue {queue} are busy, or have others before it."
        )
    else:
        form = _("Ready, and due since {at}: no worker that is alive serves queue {queue}.")
    return _said(form, at=job.run_after, queue=queue)


def _running(records: Records) -> Iterator[Sentence]:
    job = records.job
    worker = next(reversed(records.workers), "") or _("a worker")
    if job.lease_until < job.clock:
        form = _("Held by {worker}, whose lease expired at {until}; no worker has reclaimed the job yet.")
    else:
        form = _("Runs on {worker}, whose lease ends at {until} unless it is renewed.")
    yield _said(form, worker=worker, until=job.lease_until)
    if job.cancel_requested_at:
        who, _note = _who(records, EventKind.CANCEL_REQUESTED)
        form = _("{who} asked at {at} to cancel it: it is told at its next check.")
        yield _said(form, who=who, at=job.cancel_requested_at)


def _failed(records: Records) -> Sentence:
    job = records.job
    at: Part = job.finished_at or _("an unknown time")
    failure = next((each for each in reversed(records.failures) if each.generation == job.generation), None)
    if failure is None:
        return _said(_("Failed at {at}."), at=at)
    if job.attempts >= job.max_attempts:
        form = _("Failed at {at} in the last of {attempts} attempts ({why}).")
    else:
        form = _("Failed at {at}, not to be tried again ({why}).")
    return _said(form, at=at, attempts=str(job.attempts), why=what_failed(failure))


def _cancelled(records: Records) -> Sentence:
    job = records.job
    at: Part = job.finished_at or _("an unknown time")
    if job.cancel_requested_at:
        who, _note = _who(records, EventKind.CANCEL_REQUESTED)
        return _said(
            _("Cancelled at {at}, as {who} had asked at {asked}."),
            at=at,
            who=who,
            asked=job.cancel_requested_at,
        )
    _by, note = _who(records, EventKind.EXPIRED)
    if note:
        return _said(_("Cancelled at {at}: it had expired ({note})."), at=at, note=note)
    if any(failure.kind == FailureKind.PREREQUISITE for failure in records.failures):
        return _said(_("Cancelled at {at}: a job that it needs was not done."), at=at)
    if not records.sees_failures:
        return _said(_("Cancelled at {at}; why is only shown to those who may see failures."), at=at)
    if not records.sees_events:
        return _said(_("Cancelled at {at}; why is only shown to those who may see events."), at=at)
    return _said(_("Cancelled at {at}; why is not on record."), at=at)


def _who(records: Records, what: EventKind) -> tuple[str, str]:
    """Return who did it last, and the note."""
    for event in reversed(records.events):
        if event.kind == what:
            return event.actor or _("somebody"), event.note_start
    return _("somebody"), ""


def _behind_limit(key: str, using: str) -> Sentence:
    (limit,) = limit_status([key], using=using)
    if not limit.is_known:
        return _said(_("blocked: no worker has met limit {limit} yet"), limit=limit.key)
    named = Named(what="limitstate", key=limit.key)
    if limit.concurrency is not None and limit.active >= limit.concurrency:
        active = (
            str(limit.active)
            if limit.active <= MAX_COUNTED_PER_LIMIT
            else _("over %(count)s") % {"count": MAX_COUNTED_PER_LIMIT}
        )
        form = _("blocked: {active} of {concurrency} jobs of limit {limit} are in hand")
        return _said(form, active=active, concurrency=str(limit.concurrency), limit=named)
    if limit.next_token_in is not None:
        form = _("blocked: the next token of limit {limit} in {time}")
        return _said(form, limit=named, time=spoken(limit.next_token_in))
    return _said(_("blocked: limit {limit} has room, which goes to the best of its jobs"), limit=named)


def _paused(job: Any, using: str) -> Iterator[Sentence]:
    rows = Queue.objects.using(using).filter(IS_PAUSED, Q(name=job.queue) | Q(name=ALL_QUEUES))
    for queue in rows.order_by("-name")[:2]:
        name: Part = Named(what="queue", key=queue.name)
        if queue.name == ALL_QUEUES:
            form = _("Every queue is paused, by {who} since {at}.")
        else:
            form = _("Queue {queue} is paused, by {who} since {at}.")
        yield _said(form, queue=name, who=queue.paused_by or _("somebody"), at=queue.paused_at or "?")
        if queue.resume_at:
            yield _said(_("It goes on at {at}."), at=queue.resume_at)


def _said(form: str, **parts: Part) -> Sentence:
    return Sentence(form=form, parts=parts)


def why_again(records: Records, attempts: Sequence[Attempt]) -> tuple[Sentence, ...]:
    """Say how often the job was claimed, and why after each but the last; nothing of a job that was claimed once.

    Then how many late writes were refused beside those.
    """
    claims = records.job.generation
    before = [attempt for attempt in attempts if attempt.generation < claims]
    told = before if len(before) <= MAX_LISTED_REASONS else before[-1:]
    sentences = []
    if claims > 1 and before:
        why = tuple(clause for attempt in told for clause in _why_after(records, attempt))
        has_run = len(attempts) == claims and all(_has_run(records, attempt) for attempt in attempts)
        parts: dict[str, Part] = {"count": str(claims), "why": why}
        if len(before) > MAX_LISTED_REASONS:
            parts |= {"reasons": _counted(records, before), "shown": str(len(before))}
        sentences.append(Sentence(form=_headline(has_run, claims, len(before)), parts=parts))
    late = [
        (rejection, attempt)
        for attempt in attempts
        for rejection in attempt.rejections
        if attempt not in told or rejection is not _told_of(attempt)
    ]
    if late:
        sentences.append(_of_late_writes(late))
    return tuple(sentences)


def why_waiting(records: Records, attempts: Sequence[Attempt]) -> tuple[Sentence, ...]:
    """Say of a job that waits what its last attempt came to, and who has changed anything since."""
    job = records.job
    if job.state not in WAITING_STATES:
        return ()
    if attempts:
        why = tuple(_why_after(records, attempts[-1]))
        return (Sentence(form=_("Waits again: {why}."), parts={"why": why}),)
    why = tuple(_brought_on(records, job.generation))
    return (Sentence(form="{why}.", parts={"why": why}),) if why else ()


def _headline(has_run: bool, claims: int, before: int) -> str:
    if before > MAX_LISTED_REASONS and before < claims - 1:
        return _("Claimed {count} times; after the newest {shown}: {reasons}. Last: {why}.")
    if before > MAX_LISTED_REASONS:
        return (
            _("Ran {count} times, after: {reasons}. Last: {why}.")
            if has_run
            else _("Claimed {count} times, after: {reasons}. Last: {why}.")
        )
    if claims == 2:
        return _("Ran twice: {why}.") if has_run else _("Claimed twice: {why}.")
    return _("Ran {count} times: {why}.") if has_run else _("Claimed {count} times: {why}.")


def _has_run(records: Records, attempt: Attempt) -> bool:
    """Whether the rows show that the job's own code began in this attempt.

    A failure does not: the task may be one that cannot be imported, or that does not take these arguments.
    """
    event = ending_event_of(records, attempt.generation)
    return (
        attempt.outcome in (Outcome.RUNNING, Outcome.DONE)
        or (event is not None and event.kind in _BEGUN)
        or any(rejection.action not in _UNBEGUN for rejection in attempt.rejections)
    )


def _counted(records: Records, attempts: Sequence[Attempt]) -> str:
    reasons = Counter(_label(records, attempt) for attempt in attempts)
    return ", ".join(f"{count} × {reason}" for reason, count in reasons.most_common())


def _label(records: Records, attempt: Attempt) -> str:
    failure = failure_of(records, attempt.generation)
    if failure is not None and failure.kind in FailureKind.values:
        return str(FailureKind(failure.kind).label)
    event = ending_event_of(records, attempt.generation)
    return str(attempt.outcome.label if event is None else EventKind(event.kind).label)


def _why_after(records: Records, attempt: Attempt) -> Iterator[Sentence]:
    """Give how an attempt ended, what it tried later, and who brought on the next one."""
    yield _end(records, attempt)
    if rejection := _told_of(attempt):
        yield _refused(rejection, attempt)
    yield from _brought_on(records, attempt.generation)


def _end(records: Records, attempt: Attempt) -> Sentence:
    number = str(attempt.generation)
    failure, event = failure_of(records, attempt.generation), ending_event_of(records, attempt.generation)
    if failure is not None and failure.kind == FailureKind.LEASE_EXPIRED:
        known = lease_end(failure)
        form = (
            _("the lease of generation {generation} expired at {at}")
            if known
            else _("the lease of generation {generation} was found expired at {at}")
        )
        return Sentence(form=form, parts={"generation": number, "at": known or failure.created_at})
    if failure is not None:
        parts = {"generation": number, "at": failure.created_at, "why": what_failed(failure)}
        # A retry by a person starts the count anew.
        is_of_policy = records.job.attempts > records.job.generation - attempt.generation
        form = (
            _("generation {generation} failed at {at} ({why}) and was retried by its policy")
            if is_of_policy
            else _("generation {generation} failed at {at} ({why})")
        )
        return Sentence(form=form, parts=parts)
    if event is not None:
        return Sentence(form=_gave_up(event), parts={"generation": number, **_parts(event)})
    forms = {
        Outcome.DONE: _("generation {generation} was done"),
        Outcome.FAILED: _("generation {generation} failed"),
        Outcome.CANCELLED: _("generation {generation} was cancelled"),
    }
    if not records.sees_failures:
        unknown = _("how generation {generation} ended is only shown to those who may see failures")
    elif not records.sees_events:
        unknown = _("how generation {generation} ended is only shown to those who may see events")
    else:
        unknown = _(
            "how generation {generation} ended is not on record: given back unbegun, or the record was pruned"
        )
    return Sentence(form=forms.get(attempt.outcome, unknown), parts={"generation": number})


def what_failed(failure: Any) -> str:
    """Return the name of the exception or, without one, the kind of failure."""
    kind = str(FailureKind(failure.kind).label) if failure.kind in FailureKind.values else failure.kind
    return failure.exception_class.rpartition(".")[2] or kind


def _gave_up(event: Any) -> str:
    forms = {
        EventKind.RELEASED: _("generation {generation} was released at {at} ({note})"),
        EventKind.SNOOZED: _("generation {generation} snoozed at {at} ({note})"),
        EventKind.CONFLICT: _("generation {generation} was rolled back in a conflict at {at}"),
        EventKind.UNKNOWN_TASK: _("the worker of generation {generation} did not know the task at {at}"),
        EventKind.LEASE_REVOKED: _("{who} revoked the lease of generation {generation} at {at}"),
    }
    return forms.get(event.kind, _("generation {generation} was not begun in time"))


def _brought_on(records: Records, generation: int) -> Iterator[Sentence]:
    """Give what people and duplicates did to the job between this claim and the next."""
    forms = {
        EventKind.RETRIED: _("{who} retried it at {at}"),
        EventKind.RUN_NOW: _("{who} ran it now at {at}"),
        EventKind.RESCHEDULED: _("{who} rescheduled it at {at}"),
        EventKind.CHANGED: _("{who} moved it at {at} ({note})"),
        EventKind.REPLACED: _("a duplicate replaced it at {at}"),
    }
    for event in events_of(records, generation):
        if event.kind in forms:
            yield Sentence(form=forms[event.kind], parts=_parts(event))


def _parts(event: Any) -> dict[str, str | datetime]:
    return {"who": event.actor or _("somebody"), "at": event.created_at, "note": event.note_start or "-"}


def _told_of(attempt: Attempt) -> AttemptRejection | None:
    """Return the refused write that says most: an ending, else the first."""
    endings = [rejection for rejection in attempt.rejections if rejection.action in _ENDINGS]
    return next(iter(endings or attempt.rejections), None)


def _refused(rejection: AttemptRejection, attempt: Attempt) -> Sentence:
    forms: dict[str, str] = {
        Action.COMPLETE: _("its late completion, by {worker}, was refused {later}"),
        Action.FAIL: _("its late failure, by {worker}, was refused {later}"),
    }
    form = forms.get(rejection.action, _("a late write of it, by {worker}, was refused {later}"))
    later: Sentence | str
    if attempt.ended_at is None:
        later = Sentence(form=_("at {at}"), parts={"at": rejection.created_at})
    else:
        later = _("%(time)s later") % {"time": spoken(rejection.created_at - attempt.ended_at)}
    return Sentence(form=form, parts={"worker": attempt.worker or _("its worker"), "later": later})


def _of_late_writes(late: Sequence[tuple[AttemptRejection, Attempt]]) -> Sentence:
    rejection, attempt = max(late, key=lambda each: each[0].created_at)
    action = Action(rejection.action).label if rejection.action in Action.values else rejection.action
    form = (
        _("A late write was refused: {action} by generation {generation} at {at}.")
        if len(late) == 1
        else _("{count} late writes were refused, the last at {at}: {action} by generation {generation}.")
    )
    parts: dict[str, Part] = {
        "count": str(len(late)),
        "at": rejection.created_at,
        "action": str(action),
        "generation": str(attempt.generation),
    }
    return Sentence(form=form, parts=parts)


SHOWN_NEIGHBOURS = 20
# A group may have any number of steps: so many of them are looked at.
COUNTED = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Neighbour:
    """A job before or after this one in its flow; a deleted one has no task and no state."""

    job_id: int
    allow_failure: bool
    task: str
    state: str

    @property
    def is_lost(self) -> bool:
        """Whether it has ended, and what needs it cannot run."""
        return self.state not in (*UNFINISHED_STATES, State.DONE) and not self.allow_failure

    @property
    def is_awaited(self) -> bool:
        """Whether it has not ended."""
        return self.state in UNFINISHED_STATES

    @property
    def named(self) -> Part:
        """The job's id and state, for a sentence."""
        if not self.state:
            return Sentence(form=_("{job} (deleted)"), parts={"job": str(self.job_id)})
        return Named(what="job", key=str(self.job_id), state=self.state)


@dataclass(frozen=True, slots=True, kw_only=True)
class Side:
    """The jobs before or after this one, up to COUNTED: first the lost ones, then those that have not ended."""

    title: str
    jobs: Sequence[Neighbour]
    has_more: bool

    @property
    def shown(self) -> Sequence[Neighbour]:
        """The first SHOWN_NEIGHBOURS."""
        return self.jobs[:SHOWN_NEIGHBOURS]

    @property
    def rest(self) -> str:
        """How many others there are; nothing if all are shown."""
        count = len(self.jobs) - SHOWN_NEIGHBOURS
        if self.has_more:
            return _("and over %(count)s more") % {"count": count}
        text = ngettext("and %(count)s more", "and %(count)s more", count)
        return text % {"count": count} if count > 0 else ""


def needs_of(job: Any, using: str) -> Side:
    """Return what a job needs, or needed before it began."""
    rows = Prerequisite.objects.using(using).filter(job_id=job.pk).order_by("-position")
    return _side(_("Prerequisites"), rows.values_list("depends_on_id", "allow_failure"), using)


def dependents_of(job: Any, using: str) -> Side | None:
    """Return what needs the job; None, without a query, for a job that nothing needs."""
    if not job.has_dependents:
        return None
    rows = Prerequisite.objects.using(using).filter(depends_on_id=job.pk).order_by("job_id")
    return _side(_("Prerequisite of"), rows.values_list("job_id", "allow_failure"), using)


def _side(title: str, rows: QuerySet[Any, tuple[int, bool | None]], using: str) -> Side:
    found = list(rows[: COUNTED + 1])
    allow_failures = {job_id: bool(allow_failure) for job_id, allow_failure in found[:COUNTED]}
    jobs = Job.objects.using(using).filter(pk__in=allow_failures).values_list("pk", "task", "state")
    known = {job_id: (task, state) for job_id, task, state in jobs}
    every = []
    for job_id in sorted(allow_failures):
        task, state = known.get(job_id, ("", ""))
        every.append(Neighbour(job_id=job_id, allow_failure=allow_failures[job_id], task=task, state=state))
    every.sort(key=lambda each: (not each.is_lost, not each.is_awaited))
    return Side(title=title, jobs=every, has_more=len(found) > COUNTED)


def waits_for(job: Any, needs: Side | None, failures: Iterable[Any]) -> Sentence | None:
    """Say which job a blocked one waits for, or was the end of a cancelled one; nothing of any other job."""
    if needs is None or not job.awaits_prerequisites:
        return None
    if job.state == State.BLOCKED:
        if awaited := [each for each in needs.jobs if each.is_awaited]:
            return Sentence(form=_("blocked: waits for job {job}"), parts={"job": awaited[0].named})
        if needs.has_more:
            return Sentence(form=_("blocked: waits for other jobs"))
        return Sentence(form=_("blocked: soon to be looked at again"))
    if job.state == State.CANCELLED and any(failure.kind == FailureKind.PREREQUISITE for failure in failures):
        if lost := [each for each in needs.jobs if each.is_lost]:
            return Sentence(form=_("cancelled: it needs job {job}"), parts={"job": lost[0].named})
        return Sentence(form=_("cancelled: a job that it needs was not done"))
    return None
