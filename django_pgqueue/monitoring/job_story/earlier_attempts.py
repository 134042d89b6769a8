"""Explain why a job ran more than once, or is waiting to run again, for `monitoring.job_story.explain`."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from django.utils.translation import gettext as _

from ...constants import (
    WAIT_FOR_EARLIER_JOB_NOTE,
    WAIT_FOR_LIMIT_NOTE,
    WAITING_STATES,
    EventKind,
    FailureKind,
    JobWriteKind,
)
from ...models import Rejection
from ...text.formatting import format_choice, format_number
from .attempts import (
    AttemptRecord,
    AttemptStatus,
    get_attempt_end_event,
    get_attempt_failure,
    get_events_for_claim,
)
from .messages import JobHistoryMessage, JobHistoryMessageValue, build_message
from .records import JobHistoryRecords
from .timeline import describe_rejected_write_lateness, get_failure_display_name

if TYPE_CHECKING:
    from .records import HistoryEvent

# With more earlier attempts than this, count them by reason and describe only the last.
MAX_LISTED_REASONS = 3
_OUTCOME_ACTIONS = (JobWriteKind.COMPLETE, JobWriteKind.FAIL)
# A worker can make these writes before the task's code has started.
_ACTIONS_POSSIBLE_BEFORE_START = (
    JobWriteKind.START,
    JobWriteKind.RENEW,
    JobWriteKind.RELEASE,
    JobWriteKind.FAIL,
)
_EVENTS_AFTER_START = (EventKind.SNOOZED, EventKind.CONFLICT)
_EARLY_SNOOZES = (WAIT_FOR_EARLIER_JOB_NOTE, WAIT_FOR_LIMIT_NOTE)


def explain_repeated_claims(
    records: JobHistoryRecords, attempts: Sequence[AttemptRecord]
) -> tuple[JobHistoryMessage, ...]:
    """Return sentences that explain why a job was claimed more than once, if it was.

    They say how each earlier attempt ended, and mention updates that were rejected because a worker had lost
    its lease. Waits, failures and postponements alone need no explanation, because the timeline lists them.
    """
    claims, postponed = records.job.generation, AttemptStatus.UNKNOWN_TASK
    # The timeline's count of postponements includes the latest claim, so this one must too.
    earlier_attempts = [each for each in attempts if each.generation < claims or each.outcome == postponed]
    earlier_attempts = [each for each in earlier_attempts if each.outcome != AttemptStatus.WAITED]
    if all(
        each.outcome in (AttemptStatus.FAILED, postponed) and not each.rejections for each in earlier_attempts
    ):
        earlier_attempts = []
    listed_attempts = (
        earlier_attempts if len(earlier_attempts) <= MAX_LISTED_REASONS else earlier_attempts[-1:]
    )
    sentences = []
    if claims > 1 and earlier_attempts:
        clauses = tuple(
            clause for attempt in listed_attempts for clause in _explain_attempt(records, attempt)
        )
        all_started = len(attempts) == claims and all(
            _has_task_code_started(records, each) and each.outcome != AttemptStatus.WAITED
            for each in attempts
        )
        parts: dict[str, JobHistoryMessageValue] = {"count": format_number(claims), "why": clauses}
        if len(earlier_attempts) > MAX_LISTED_REASONS:
            parts |= {
                "reasons": _format_attempt_outcome_counts(records, earlier_attempts),
                "shown": str(len(earlier_attempts)),
            }
        sentences.append(
            build_message(_get_repeated_claims_template(all_started, claims, len(earlier_attempts)), **parts)
        )
    rejections = [
        (rejection, attempt)
        for attempt in attempts
        for rejection in attempt.rejections
        if attempt not in listed_attempts or rejection is not _get_most_relevant_rejected_write(attempt)
    ]
    if rejections:
        sentences.append(_summarize_rejected_writes(rejections))
    return tuple(sentences)


def explain_why_job_was_requeued(
    records: JobHistoryRecords, attempts: Sequence[AttemptRecord]
) -> tuple[JobHistoryMessage, ...]:
    """Explain why a job is waiting again: how its last attempt ended, and who changed the job since.

    Return an empty tuple if the job is not waiting or there is nothing to explain.
    """
    job = records.job
    if job.state not in WAITING_STATES or (job.postponement_id and records.can_view_events):
        return ()
    if attempts and attempts[-1].outcome != AttemptStatus.WAITED:
        clauses = tuple(_explain_attempt(records, attempts[-1]))
        return (build_message(_("Waiting to run again: {why}."), why=clauses),)
    clauses = tuple(_describe_changes_between_claims(records, job.generation))
    return (build_message("{why}.", why=clauses),) if clauses else ()


def _get_repeated_claims_template(all_started: bool, claims: int, earlier_count: int) -> str:
    if earlier_count > MAX_LISTED_REASONS and earlier_count < claims - 1:
        return _(
            "Claimed {count} times. Outcomes of the previous {shown} attempts: {reasons}. Of those, the last: {why}."
        )
    if earlier_count > MAX_LISTED_REASONS:
        return (
            _("Ran {count} times. Earlier outcomes: {reasons}. Of those, the last: {why}.")
            if all_started
            else _("Claimed {count} times. Earlier outcomes: {reasons}. Of those, the last: {why}.")
        )
    if claims == 2:
        return _("Ran twice: {why}.") if all_started else _("Claimed twice: {why}.")
    return _("Ran {count} times: {why}.") if all_started else _("Claimed {count} times: {why}.")


def _has_task_code_started(records: JobHistoryRecords, attempt: AttemptRecord) -> bool:
    """Return whether the job's history proves that the task function was called in this attempt.

    A recorded failure does not prove it, because an attempt can fail earlier, for example while importing the
    task.
    """
    event = get_attempt_end_event(records, attempt.generation)
    is_reserved = attempt.outcome == AttemptStatus.RUNNING and records.job.attempts == 0
    return (
        (attempt.outcome in (AttemptStatus.RUNNING, AttemptStatus.DONE) and not is_reserved)
        or (
            event is not None and event.kind in _EVENTS_AFTER_START and event.note_start not in _EARLY_SNOOZES
        )
        or any(rejection.action not in _ACTIONS_POSSIBLE_BEFORE_START for rejection in attempt.rejections)
    )


def _format_attempt_outcome_counts(records: JobHistoryRecords, attempts: Sequence[AttemptRecord]) -> str:
    reasons = Counter(_get_attempt_outcome_label(records, attempt) for attempt in attempts)
    return ", ".join(f"{count} × {reason}" for reason, count in reasons.most_common())


def _get_attempt_outcome_label(records: JobHistoryRecords, attempt: AttemptRecord) -> str:
    failure = get_attempt_failure(records, attempt.generation)
    if failure is not None and failure.kind in FailureKind.values:
        return str(FailureKind(failure.kind).label)
    event = get_attempt_end_event(records, attempt.generation)
    return str(attempt.outcome.label if event is None else EventKind(event.kind).label)


def _explain_attempt(records: JobHistoryRecords, attempt: AttemptRecord) -> Iterator[JobHistoryMessage]:
    """Yield phrases that describe one attempt to run the job.

    The phrases cover how the attempt ended, a write that was rejected after its worker lost the job (if any),
    and changes made to the job before the next claim.
    """
    yield _describe_attempt_outcome(records, attempt)
    for event in get_events_for_claim(records, attempt.generation):
        if event.kind == EventKind.ROLLED_BACK:
            template = _("its worker had stalled in a transaction, which {who} rolled back at {at}")
            yield build_message(template, **_get_event_template_values(event))
    if rejection := _get_most_relevant_rejected_write(attempt):
        yield _describe_rejected_write(rejection, attempt)
    yield from _describe_changes_between_claims(records, attempt.generation)


def _describe_attempt_outcome(records: JobHistoryRecords, attempt: AttemptRecord) -> JobHistoryMessage:
    generation = str(attempt.generation)
    failure, event = (
        get_attempt_failure(records, attempt.generation),
        get_attempt_end_event(records, attempt.generation),
    )
    if failure is not None and failure.kind == FailureKind.LEASE_EXPIRED:
        expired_at = failure.lease_expired_at
        template = (
            _("the lease of generation {generation} expired at {at}")
            if expired_at
            else _("the lease of generation {generation} expired before {at}")
        )
        return build_message(template, generation=generation, at=expired_at or failure.created_at)
    if failure is not None and failure.kind != FailureKind.CANCELLED:
        # A manual retry resets the attempt count.
        if records.job.attempts <= records.job.generation - attempt.generation:
            template = _("generation {generation} failed at {at} ({why})")
        elif attempt.generation == records.job.generation:
            template = _("generation {generation} failed at {at} ({why}) and will be retried automatically")
        else:
            template = _("generation {generation} failed at {at} ({why}) and was retried automatically")
        return build_message(
            template, generation=generation, at=failure.created_at, why=get_failure_display_name(failure)
        )
    if event is not None and event.kind != EventKind.UNKNOWN_TASK:
        return build_message(
            _get_attempt_end_message_template(event),
            generation=generation,
            **_get_event_template_values(event),
        )
    templates = {
        AttemptStatus.DONE: _("generation {generation} succeeded"),
        AttemptStatus.FAILED: _("generation {generation} failed"),
        AttemptStatus.CANCELLED: _("generation {generation} was cancelled"),
        AttemptStatus.UNKNOWN_TASK: _(
            "generation {generation} was postponed, because its worker had no matching task"
        ),
    }
    if not records.can_view_failures:
        unknown = _("showing the outcome of generation {generation} requires permission to view failures")
    elif not records.can_view_events:
        unknown = _("showing the outcome of generation {generation} requires permission to view events")
    else:
        unknown = _("generation {generation} was released before starting, unless its outcome was pruned")
    return build_message(templates.get(attempt.outcome, unknown), generation=generation)


def _get_attempt_end_message_template(event: HistoryEvent) -> str:
    templates: dict[str, str] = {
        EventKind.RELEASED: _("generation {generation} was released at {at} ({note})"),
        EventKind.SNOOZED: _("generation {generation} snoozed at {at} ({note})"),
        EventKind.CONFLICT: _("generation {generation} was rolled back in a conflict at {at}"),
        EventKind.LEASE_REVOKED: _("{who} revoked the lease of generation {generation} at {at}"),
    }
    return templates.get(event.kind, _("generation {generation} did not start before the job expired"))


def _describe_changes_between_claims(
    records: JobHistoryRecords, generation: int
) -> Iterator[JobHistoryMessage]:
    """Yield a phrase for each change made to the job between one claim and the next.

    `generation` is the number of the earlier claim. Examples of changes are a manual retry, a move to another
    queue, and replacement by a duplicate job.
    """
    templates: dict[str, str] = {
        EventKind.RETRIED: _("{who} retried it at {at}"),
        EventKind.RUN_NOW: _("{who} requested an immediate run at {at}"),
        EventKind.RESCHEDULED: _("{who} rescheduled it at {at}"),
        EventKind.CHANGED: _("{who} moved it at {at} ({note})"),
        EventKind.REPLACED: _("a duplicate replaced it at {at}"),
    }
    for event in get_events_for_claim(records, generation):
        if event.kind in templates:
            yield build_message(templates[event.kind], **_get_event_template_values(event))


def _get_event_template_values(event: HistoryEvent) -> dict[str, str | datetime]:
    return {
        "who": event.actor or _("an unknown user"),
        "at": event.created_at,
        "note": event.note_start or "-",
    }


def _get_most_relevant_rejected_write(attempt: AttemptRecord) -> Rejection | None:
    """Choose which of an attempt's rejected database writes to mention in the job's summary.

    Prefer the write that tried to mark the job as done or failed. Otherwise, return the first rejected write,
    or None if there were none.
    """
    rejected_outcomes = [
        rejection for rejection in attempt.rejections if rejection.action in _OUTCOME_ACTIONS
    ]
    return next(iter(rejected_outcomes or attempt.rejections), None)


def _describe_rejected_write(rejection: Rejection, attempt: AttemptRecord) -> JobHistoryMessage:
    templates: dict[str, str] = {
        JobWriteKind.COMPLETE: _("its completion by {worker} was rejected {later}"),
        JobWriteKind.FAIL: _("its failure report by {worker} was rejected {later}"),
    }
    template = templates.get(rejection.action, _("its write by {worker} was rejected {later}"))
    later: JobHistoryMessage | str
    if rejection.late_by is None:
        later = build_message(_("at {at}"), at=rejection.created_at)
    else:
        later = describe_rejected_write_lateness(rejection.verdict, rejection.late_by)
    return build_message(template, worker=attempt.worker or _("its worker"), later=later)


def _summarize_rejected_writes(
    rejections: Sequence[tuple[Rejection, AttemptRecord]],
) -> JobHistoryMessage:
    rejection, attempt = max(rejections, key=lambda each: each[0].created_at)
    template = (
        _("A stale write was rejected: {action} by generation {generation} at {at}.")
        if len(rejections) == 1
        else _("{count} stale writes were rejected, the last at {at}: {action} by generation {generation}.")
    )
    return build_message(
        template,
        count=str(len(rejections)),
        at=rejection.created_at,
        action=format_choice(JobWriteKind, rejection.action),
        generation=str(attempt.generation),
    )
