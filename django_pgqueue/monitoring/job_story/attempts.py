"""Reconstruct who claimed a job, when, and how each attempt ended, from the job's records. Runs no queries."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from django.db.models import TextChoices
from django.utils.translation import gettext_lazy

from ...constants import (
    FINISHED_STATES,
    SHOWN_AS_RETRIED,
    WAITING_STATES,
    EventKind,
    FailureKind,
    State,
    Verdict,
)
from ...models import Rejection
from ...models.event import POSTPONEMENT_END_EVENTS
from .records import JobHistoryRecords

if TYPE_CHECKING:
    from .records import HistoryEvent, HistoryFailure, HistoryJob

RELEASE_EVENTS = (EventKind.RELEASED, EventKind.SNOOZED, EventKind.CONFLICT, EventKind.UNKNOWN_TASK)
_KINDS_WITHOUT_OUTCOME = (FailureKind.PREREQUISITE, FailureKind.AFTER_COMPLETION)


class AttemptStatus(TextChoices):
    """The status of an attempt in a job's history: still running, or how it ended."""

    RUNNING = "running", gettext_lazy("running")
    DONE = "done", gettext_lazy("done")
    FAILED = "failed", gettext_lazy("failed")
    CANCELLED = "cancelled", gettext_lazy("cancelled")
    LOST = "lost", gettext_lazy("lease expired")
    RELEASED = "released", gettext_lazy("released")
    SNOOZED = "snoozed", EventKind.SNOOZED.label
    WAITED = "waited", gettext_lazy("began to wait for an answer")
    CONFLICT = "conflict", EventKind.CONFLICT.label
    UNKNOWN_TASK = "unknown_task", EventKind.UNKNOWN_TASK.label
    EXPIRED = "expired", EventKind.EXPIRED.label
    REVOKED = "revoked", gettext_lazy("lease revoked")
    HIDDEN = "hidden", gettext_lazy("no permission to view")
    UNKNOWN = "unknown", gettext_lazy("not recorded")


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptRecord:
    """One attempt to run a job, from the worker's claim to the outcome.

    `waited_since` is when the job started waiting for this claim. `ended_at` is when the worker stopped
    owning the job. `rejections` are the database writes that the worker tried after that. Times that were not
    recorded are None. If the claim only repeated a postponement, `postponed_since` is the generation of the first.
    """

    generation: int
    worker: str
    outcome: AttemptStatus
    waited_since: datetime | None
    claimed_at: datetime | None
    ended_at: datetime | None
    rejections: tuple[Rejection, ...] = ()
    postponed_since: int | None = None

    @property
    def last_rejected_at(self) -> datetime | None:
        """When the worker last tried to write to the job after losing ownership, or None."""
        return max((rejection.created_at for rejection in self.rejections), default=None)


def build_attempts(records: JobHistoryRecords) -> tuple[AttemptRecord, ...]:
    """Reconstruct the job's most recent attempts from its records, oldest first."""
    claims = records.job.generation
    # worker_ids can have more items than the job has claims. The last item always belongs to the latest
    # claim.
    workers = records.workers[max(len(records.workers) - claims, 0) :]
    return tuple(
        _build_attempt(records, generation, worker)
        for generation, worker in enumerate(workers, start=claims - len(workers) + 1)
    )


def get_attempt_failure(records: JobHistoryRecords, generation: int) -> HistoryFailure | None:
    """Return the failure that ended an attempt, or None if none was recorded."""
    return next(
        (
            failure
            for failure in reversed(records.failures)
            if failure.generation == generation and failure.kind not in _KINDS_WITHOUT_OUTCOME
        ),
        None,
    )


def get_events_for_claim(records: JobHistoryRecords, generation: int) -> list[HistoryEvent]:
    """Return the events recorded between one claim of the job and the next, oldest first.

    `generation` identifies the claim: 1 for the first, 2 for the second, and so on.
    """
    return [event for event in records.events if event.generation == generation]


def get_attempt_end_event(records: JobHistoryRecords, generation: int) -> HistoryEvent | None:
    """Return the event that ended an attempt, or None if none was recorded."""
    for event in get_events_for_claim(records, generation):
        if is_set_aside_while_waiting(event):
            continue
        # An EXPIRED event has an actor only if a worker had claimed the job.
        if event.kind in (*RELEASE_EVENTS, EventKind.LEASE_REVOKED) or (
            event.kind == EventKind.EXPIRED and event.actor
        ):
            return event
    return None


def is_set_aside_while_waiting(event: HistoryEvent) -> bool:
    """Return whether the event postponed a job that no worker had claimed, and so ended no attempt."""
    return event.kind == EventKind.UNKNOWN_TASK and event.previous_state in WAITING_STATES


def _get_repeated_postponement(records: JobHistoryRecords, generation: int) -> HistoryEvent | None:
    """Return the UNKNOWN_TASK event that also accounts for a later claim, because workers record only the first."""
    kinds = (EventKind.UNKNOWN_TASK, *POSTPONEMENT_END_EVENTS)
    events = [each for each in records.events if each.generation < generation and each.kind in kinds]
    is_repeated = (
        events
        and events[-1].kind == EventKind.UNKNOWN_TASK
        and not any(events[-1].generation < each.generation < generation for each in records.failures)
        and _get_attempt_outcome(records, generation)[0] == AttemptStatus.UNKNOWN
    )
    return events[-1] if is_repeated else None


def get_job_wait_start_time(records: JobHistoryRecords, generation: int) -> datetime | None:
    """Return when the job began waiting for a worker before a given claim, or None if unknown.

    `generation` identifies the claim: 1 for the first, 2 for the second, and so on.
    """
    since: datetime | None = records.job.enqueued_at
    if generation > 1:
        postponement = _get_repeated_postponement(records, generation - 1)
        since = postponement.created_at if postponement else _get_attempt_outcome(records, generation - 1)[1]
        for event in get_events_for_claim(records, generation - 1):
            if event.kind in (EventKind.RETRIED, EventKind.REPLACED):
                since = event.created_at
    return since


def _build_attempt(records: JobHistoryRecords, generation: int, worker: str | None) -> AttemptRecord:
    outcome, ended_at = _get_attempt_outcome(records, generation)
    postponement = _get_repeated_postponement(records, generation)
    return AttemptRecord(
        generation=generation,
        worker=worker or "",
        outcome=AttemptStatus.UNKNOWN_TASK if postponement else outcome,
        postponed_since=postponement.generation if postponement else None,
        waited_since=get_job_wait_start_time(records, generation),
        claimed_at=next(filter(None, _iter_candidate_claim_times(records, generation)), None),
        ended_at=ended_at,
        rejections=tuple(
            item
            for item in records.rejections
            if item.generation == generation
            # A failover can reuse a generation. Such a rejection belongs to the claim that the failover lost.
            and not (item.verdict == Verdict.SUPERSEDED and item.current_generation == generation)
        ),
    )


def _iter_candidate_claim_times(records: JobHistoryRecords, generation: int) -> Iterator[datetime | None]:
    """Yield the recorded timestamps that indicate when the attempt was claimed, most reliable first."""
    job = records.job
    if generation == job.generation:
        yield job.last_attempted_at
    if failure := get_attempt_failure(records, generation):
        yield failure.claimed_at
    for item in records.rejections:
        if item.generation == generation < (item.current_generation or 0):
            yield item.claimed_at
        if item.current_generation == generation:
            yield item.seen_claimed_at
    previous_failure = get_attempt_failure(records, generation - 1)
    is_retried = any(
        event.kind == EventKind.RETRIED for event in get_events_for_claim(records, generation - 1)
    )
    if previous_failure is not None and previous_failure.kind == FailureKind.LEASE_EXPIRED and not is_retried:
        yield previous_failure.created_at  # The reclaim itself recorded this failure.
    # If the job expired before it started and was then retried, started_at belongs to a later claim.
    if generation == 1 and (job.generation == 1 or job.started_at != job.last_attempted_at):
        yield job.started_at


# An attempt's status, and when the attempt ended, if that is known.
type _Outcome = tuple[AttemptStatus, datetime | None]


def _get_attempt_outcome(records: JobHistoryRecords, generation: int) -> _Outcome:
    return (
        _get_outcome_from_job_state(records.job, generation)
        or _get_recorded_outcome(records, generation)
        or _infer_unrecorded_outcome(records, generation)
    )


def _get_outcome_from_job_state(job: HistoryJob, generation: int) -> _Outcome | None:
    """Return the outcome of the last attempt of a job that is running or done."""
    if generation == job.generation and job.state == State.RUNNING:
        is_expired = job.lease_until is not None and job.lease_until < job.clock and not job.has_live_worker
        return (AttemptStatus.LOST, job.lease_until) if is_expired else (AttemptStatus.RUNNING, None)
    if generation == job.generation and job.state == State.DONE:
        status = AttemptStatus.FAILED if job.shown_state == SHOWN_AS_RETRIED else AttemptStatus.DONE
        return status, job.finished_at
    return None


def _get_recorded_outcome(records: JobHistoryRecords, generation: int) -> _Outcome | None:
    """Return the outcome according to the failure or event that ended the attempt."""
    if failure := get_attempt_failure(records, generation):
        if failure.kind == FailureKind.LEASE_EXPIRED:
            return AttemptStatus.LOST, failure.lease_expired_at or failure.created_at
        status = AttemptStatus.CANCELLED if failure.kind == FailureKind.CANCELLED else AttemptStatus.FAILED
        return status, failure.created_at
    if event := get_attempt_end_event(records, generation):
        status = AttemptStatus.REVOKED if event.kind == EventKind.LEASE_REVOKED else AttemptStatus(event.kind)
        return AttemptStatus.WAITED if event.is_wait else status, event.created_at
    return None


def _infer_unrecorded_outcome(records: JobHistoryRecords, generation: int) -> _Outcome:
    """Infer the outcome from a later retry or from the job's final state."""
    job = records.job
    can_view_outcomes = records.can_view_failures and records.can_view_events
    unknown = AttemptStatus.UNKNOWN if can_view_outcomes else AttemptStatus.HIDDEN
    for event in get_events_for_claim(records, generation):
        if event.kind == EventKind.CANCEL_REQUESTED and event.previous_state in WAITING_STATES:
            return unknown, None  # The attempt had already ended.
        if event.kind == EventKind.RETRIED:
            state = event.previous_state
            return (AttemptStatus(state) if state in FINISHED_STATES else AttemptStatus.UNKNOWN), None
    if not records.can_view_events and job.state == State.CANCELLED:
        return AttemptStatus.HIDDEN, None  # The attempt may have ended before the cancellation.
    if generation == job.generation and job.state in FINISHED_STATES:
        return AttemptStatus(job.state), job.finished_at
    return unknown, None
