"""Reconstruct one job's attempts and timeline from bounded queries, for `monitoring.job_story.explain`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, tzinfo
from enum import IntEnum, auto
from typing import TYPE_CHECKING, Any, cast

from django.db.models import Case, Exists, F, Func, JSONField, OuterRef, Q, QuerySet, TextChoices, When
from django.db.models.expressions import RawSQL
from django.db.models.functions import JSONObject, Left, Now, Right
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from ...conf import to_local_time
from ...constants import (
    ALL_QUEUES,
    EXTERNAL_ID_HEADER,
    FINISHED_STATES,
    PARENT_JOB_HEADER,
    SHOWN_AS_RETRIED,
    UNFINISHED_STATES,
    WAITING_STATES,
    EventKind,
    FailureKind,
    JobWriteKind,
    State,
    Verdict,
)
from ...db.sql import LACKS_RESULT
from ...jobs.late_results import build_death_failures
from ...models import Answer, Effect, Event, Failure, Job, Prerequisite, Queue, Rejection
from ...models.event import POSTPONEMENT_END_EVENTS, select_postponement
from ...models.fields import TextArrayField
from ...models.prerequisite import PRUNED_POSITION
from ...models.querysets import (
    HAS_ACTIVE_PAUSE,
    RETRY_REFUSAL,
    SHOWN_STATE,
    STATE_FOR_WAITERS,
    HasLiveWorker,
    build_same_header_sql,
)
from ...text.formatting import clamp_datetime_for_display, format_choice, format_duration, format_number
from ...tracebacks import CANCELLATION_CLASSES, MAX_TRACEBACK_CHARS, find_task_line

# The number of rows read for each kind of record. The admin's lists have older failures and rejections.
MAX_HISTORY_ROWS = 50
MAX_SHOWN_RELATED_JOBS = 20
MAX_HISTORY_MESSAGE_CHARS = 2_000
MAX_HISTORY_TRACEBACK_CHARS = 8_000
# Omit the payload, headers and result, which can be large and are not needed for the history.
_COLUMNS = (
    "id",
    "task",
    "queue",
    "state",
    "generation",
    "attempts",
    "max_attempts",
    "awaits_prerequisites",
    "limit_key",
    "unique_key",
    "unique_until_start",
    "workflow_id",
    "enqueued_at",
    "run_after",
    "started_at",
    "last_attempted_at",
    "finished_at",
    "lease_until",
    "cancel_requested_at",
    "expires_at",
    "result_pending_until",
)

RELEASE_EVENTS = (EventKind.RELEASED, EventKind.SNOOZED, EventKind.CONFLICT, EventKind.UNKNOWN_TASK)
_KINDS_WITHOUT_OUTCOME = (FailureKind.PREREQUISITE, FailureKind.AFTER_COMPLETION)

if TYPE_CHECKING:  # Django would register a real subclass as another model.

    class HistoryJob(Job):
        """A job with the annotations of `fetch_job_with_history_fields()`."""

        clock: datetime
        shown_state: str
        awaited_state: str
        lacks_result: bool
        last_workers: list[str] | None
        has_live_worker: bool
        is_queue_paused: bool
        queue_concurrency: int | None
        has_needs: bool
        has_answers: bool
        has_steps: bool
        starts_workflow: bool
        known_headers: dict[str, object]
        child_ids: list[int]
        retry_refusal: str | None
        postponement_id: int | None

    class HistoryFailure(Failure):
        """A failure whose message and traceback were shortened by the query."""

        message_start: str
        traceback_end: str

    class HistoryEvent(Event):
        """An event whose note was shortened by the query."""

        note_start: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelObjectReference:
    """A job, limit or queue that is mentioned in a message. The admin renders it as a link."""

    model_name: str
    key: str
    state: str = ""

    def __str__(self) -> str:
        return f"{self.key} ({_(self.state)})" if self.state else self.key


type JobHistoryMessageValue = (
    str | int | datetime | ModelObjectReference | JobHistoryMessage | tuple[JobHistoryMessage, ...]
)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobHistoryMessage:
    """A message that explains a job's history, stored as a format string and its values.

    The values are kept separate so that the admin can render them as HTML. `str()` returns plain text.
    """

    template: str
    parts: Mapping[str, JobHistoryMessageValue] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.template.format(
            **{name: format_history_message_value(part) for name, part in self.parts.items()}
        )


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
class RejectedWriteRecord:
    """A worker's database write that was rejected because the worker no longer owned the job."""

    created_at: datetime
    action: str
    verdict: str
    late_by: timedelta | None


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
    rejections: tuple[RejectedWriteRecord, ...] = ()
    postponed_since: int | None = None

    @property
    def last_rejected_at(self) -> datetime | None:
        """When the worker last tried to write to the job after losing ownership, or None."""
        return max((rejection.created_at for rejection in self.rejections), default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryEntry:
    """One entry in a job's timeline. `at` is None if the time was not recorded."""

    at: datetime | None
    category: str
    title: str
    detail: str = ""
    worker: str = ""
    traceback: str = ""
    log: str = ""


def format_history_message_value(part: JobHistoryMessageValue) -> str:
    """Format a value, such as a datetime or a nested message, for a plain-text job explanation."""
    if isinstance(part, tuple):
        return "; ".join(map(str, part))
    return format_timestamp(part) if isinstance(part, datetime) else str(part)


def format_timestamp(at: datetime, zone: tzinfo | None = None) -> str:
    """Format a datetime in `zone` or the current time zone, including the zone's abbreviation."""
    at = clamp_datetime_for_display(at)
    return f"{at.astimezone(zone) if zone and at.tzinfo else to_local_time(at):%Y-%m-%d %H:%M:%S %Z}".rstrip()


class LastArrayItems(Func):
    """A database function that returns the last MAX_HISTORY_ROWS items of a text array."""

    template = f"(%(expressions)s)[GREATEST(cardinality(%(expressions)s) - {MAX_HISTORY_ROWS - 1}, 1):]"
    arity = 1
    output_field = TextArrayField()


@dataclass(frozen=True, slots=True, kw_only=True)
class JobHistoryRecords:
    """The records from which a job's history is built: workers, failures, rejected writes and events.

    Each list has the latest `MAX_HISTORY_ROWS` items, oldest first, or is empty if the user may not view it.
    `has_more` names the lists that were truncated.
    """

    job: HistoryJob
    workers: Sequence[str]
    failures: Sequence[HistoryFailure]
    rejections: Sequence[Rejection]
    events: Sequence[HistoryEvent]
    can_view_failures: bool
    can_view_events: bool
    has_more: frozenset[str]


def fetch_job_history_records(
    job: HistoryJob, *, failures: Q, rejections: Q, events: bool, using: str
) -> JobHistoryRecords:
    """Fetch a job's recent failures, rejected writes and events.

    The arguments are those of `get_job_history()`.
    """
    rows_by_kind = {
        "failures": _fetch_failures(job, failures, using),
        "rejections": _fetch_rejected_writes(job.pk, rejections, using),
        "events": _fetch_events(job.pk, using) if events else [],
    }
    return JobHistoryRecords(
        job=job,
        workers=job.last_workers or [],
        can_view_failures=not failures,
        can_view_events=events,
        has_more=frozenset(name for name, rows in rows_by_kind.items() if len(rows) > MAX_HISTORY_ROWS),
        **{name: rows[:MAX_HISTORY_ROWS][::-1] for name, rows in rows_by_kind.items()},
    )


# The IDs of the first jobs that name a job as their parent, with one more than is shown. MATERIALIZED hides the LIMIT
# from the planner, which might otherwise scan the table in the hope of early matches. Index: pgqueue_job_parent_job.
_CHILD_IDS = f"""to_jsonb(ARRAY(
    WITH child AS MATERIALIZED (
        SELECT j.id
        FROM django_pgqueue_job AS j, (SELECT jsonb_build_object('{PARENT_JOB_HEADER}', %s::bigint)) AS wanted (headers)
        WHERE {build_same_header_sql(PARENT_JOB_HEADER, "j.headers", "wanted.headers")}
    )
    SELECT id FROM child LIMIT {MAX_SHOWN_RELATED_JOBS + 1}))"""


def fetch_job_with_history_fields(job_id: int, *, using: str, **extra_annotations: Any) -> HistoryJob | None:
    """Fetch a job with the annotations that its history needs. Return None if the job does not exist."""
    pauses = Queue.objects.using(using).filter(
        HAS_ACTIVE_PAUSE, Q(name=OuterRef("queue")) | Q(name=ALL_QUEUES)
    )
    rows = Job.objects.using(using).filter(pk=job_id).only(*_COLUMNS)
    job = rows.annotate(
        **extra_annotations,
        clock=Now(),
        shown_state=SHOWN_STATE,
        awaited_state=STATE_FOR_WAITERS,
        lacks_result=RawSQL(LACKS_RESULT, []),
        last_workers=LastArrayItems(F("worker_ids")),
        has_live_worker=HasLiveWorker("worker_ids"),
        is_queue_paused=Exists(pauses),
        starts_workflow=Exists(Job.objects.filter(workflow_id=OuterRef("pk"))),
        queue_concurrency=Queue.objects.filter(name=OuterRef("queue")).values("concurrency"),
        has_needs=Exists(
            Prerequisite.objects.filter(job_id=OuterRef("pk")).exclude(position=PRUNED_POSITION)
        ),
        has_answers=Exists(Answer.objects.filter(job=OuterRef("pk"))),
        has_steps=Exists(Effect.objects.filter(job=OuterRef("pk"))),
        known_headers=JSONObject(
            **{name: F(f"headers__{name}") for name in (EXTERNAL_ID_HEADER, PARENT_JOB_HEADER)}
        ),
        child_ids=RawSQL(_CHILD_IDS, [job_id], output_field=JSONField()),
        retry_refusal=Case(
            When(state__in=FINISHED_STATES, then=Left(RETRY_REFUSAL, MAX_HISTORY_MESSAGE_CHARS))
        ),
        postponement_id=Case(When(state__in=WAITING_STATES, then=select_postponement(F("pk")))),
    ).first()
    return cast("HistoryJob | None", job)


def _fetch_failures(job: HistoryJob, visible: Q, using: str) -> list[Any]:
    failures = Failure.objects.using(using)
    rows = _select_newest_rows(failures.filter(visible, job_id=job.pk), failures)
    is_lost = job.lacks_result and job.awaited_state == State.DONE
    deaths: list[Any] = build_death_failures(job) if is_lost else []
    for death in deaths:
        death.message_start, death.traceback_end = death.message, ""
    return deaths + list(
        rows.defer("message", "traceback").annotate(
            message_start=Left("message", MAX_HISTORY_MESSAGE_CHARS),
            traceback_end=Right("traceback", MAX_TRACEBACK_CHARS),
        )
    )


def _fetch_rejected_writes(job_id: int, visible: Q, using: str) -> list[Any]:
    """Fetch the updates to this job that were rejected because a worker had lost its lease.

    Records from before the job was enqueued are ignored, because they belong to a deleted job whose ID was
    reused.
    """
    rows = Rejection.objects.using(using).filter(job_id=job_id, created_at__gte=_enqueued_at_subquery(job_id))
    return list(_select_newest_rows(rows.filter(visible), Rejection.objects.using(using)))


def _select_newest_rows(job_rows: QuerySet[Any], all_rows: QuerySet[Any]) -> QuerySet[Any]:
    """Return the newest history records of one job, such as its failures, newest first."""
    # Ordering by `id + 0` makes the planner use the job ID index, instead of scanning the primary key through
    # the newer rows of all other jobs. The outer query reads the large text columns only for the selected rows.
    ids = job_rows.order_by((F("id") + 0).desc()).values("id")[: MAX_HISTORY_ROWS + 1]
    return all_rows.filter(pk__in=ids).order_by("-pk")


def _fetch_events(job_id: int, using: str) -> list[Any]:
    rows = (
        Event.objects.using(using)
        .filter(job_id=job_id, created_at__gte=_enqueued_at_subquery(job_id))
        .order_by("-pk")
    )
    return list(
        rows.defer("note").annotate(note_start=Left("note", MAX_HISTORY_MESSAGE_CHARS))[
            : MAX_HISTORY_ROWS + 1
        ]
    )


def _enqueued_at_subquery(job_id: int) -> QuerySet[Any, Any]:
    """Return a subquery for the job's enqueue time, so that timestamps can be compared with it in SQL.

    Comparing naive datetimes in Python would be ambiguous when daylight saving time ends.
    """
    return Job.objects.filter(pk=job_id).values("enqueued_at")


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
        if _is_set_aside_while_waiting(event):
            continue
        # An EXPIRED event has an actor only if a worker had claimed the job.
        if event.kind in (*RELEASE_EVENTS, EventKind.LEASE_REVOKED) or (
            event.kind == EventKind.EXPIRED and event.actor
        ):
            return event
    return None


def _is_set_aside_while_waiting(event: HistoryEvent) -> bool:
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
            RejectedWriteRecord(
                created_at=item.created_at, action=item.action, verdict=item.verdict, late_by=item.late_by
            )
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


class _Rank(IntEnum):
    """The order of timeline entries that have the same time."""

    ENQUEUE = auto()
    OMITTED_ATTEMPTS = auto()
    FAILURE_OR_EVENT = auto()
    CLAIM = auto()
    SAVED_WORK = auto()
    CANCEL_REQUEST = auto()
    FINISH = auto()
    REJECTED_WRITE = auto()


def build_history_entries(
    records: JobHistoryRecords, attempts: Sequence[AttemptRecord], others: Iterable[HistoryEntry] = ()
) -> tuple[HistoryEntry, ...]:
    """Merge the job's claims, failures, rejected writes, events and `others` into a timeline, oldest first.

    A claim with no recorded time is placed after the last failure or event of the previous attempt.
    """
    job, claims = records.job, records.job.generation
    last_record_at: dict[int, datetime] = {}
    failures = [each for each in records.failures if each.kind != FailureKind.AFTER_COMPLETION]
    failures_and_events: list[Failure | Event] = [*failures, *records.events]
    for record in failures_and_events:
        last_record_at[record.generation] = max(
            record.created_at, last_record_at.get(record.generation, record.created_at)
        )
    # Each entry follows its sort key: a time, a rank, and a position among the entries of that rank.
    entries = [(job.enqueued_at, _Rank.ENQUEUE, 0, _build_enqueue_entry(records))]
    sort_time = job.enqueued_at
    if (omitted := claims - len(attempts)) > 0:
        entries.append((sort_time, _Rank.OMITTED_ATTEMPTS, 0, _build_omitted_attempts_entry(omitted)))
    last_postponed: dict[int, int] = {}  # By the generation of the first postponement.
    for attempt in attempts:
        generation = attempt.generation
        if attempt.postponed_since is not None:
            last_postponed[attempt.postponed_since] = generation
            continue
        if attempt.outcome == AttemptStatus.UNKNOWN_TASK and attempt.claimed_at is None:
            continue  # The postponement's own entry has the generation, the worker and a time.
        sort_time = max(sort_time, attempt.claimed_at or last_record_at.get(generation - 1, sort_time))
        entries.append((sort_time, _Rank.CLAIM, generation, _build_claim_entry(attempt)))
    for failure in records.failures:
        entries.append(
            (failure.created_at, _Rank.FAILURE_OR_EVENT, failure.generation, build_failure_entry(failure))
        )
    for event in records.events:
        entry = _build_event_entry(event, last_postponed.get(event.generation))
        entries.append((event.created_at, _Rank.FAILURE_OR_EVENT, event.generation, entry))
    entries += [(each.at or job.enqueued_at, _Rank.SAVED_WORK, 0, each) for each in others]
    for write in records.rejections:
        entries.append((write.created_at, _Rank.REJECTED_WRITE, write.pk, _build_rejected_write_entry(write)))
    if job.cancel_requested_at and not _has_cancel_request_event(records.events, job.cancel_requested_at):
        entries.append((job.cancel_requested_at, _Rank.CANCEL_REQUEST, 0, _build_cancel_request_entry(job)))
    if job.state not in UNFINISHED_STATES:
        sort_time = max(sort_time, job.finished_at or sort_time, last_record_at.get(claims, sort_time))
        entries.append((sort_time, _Rank.FINISH, 0, _build_job_finished_entry(job)))
    return tuple(item for *_key, item in sorted(entries, key=lambda entry: entry[:3]))


def _build_enqueue_entry(records: JobHistoryRecords) -> HistoryEntry:
    job = records.job
    delay = job.run_after - job.enqueued_at
    # Unblocking a job, setting it aside and retrying it all overwrite run_after.
    may_be_overwritten = (
        job.has_needs
        or (job.limit_key is not None and job.state == State.READY)
        or any(map(_is_set_aside_while_waiting, records.events))
    )
    is_delayed = delay > timedelta(seconds=1) and not job.generation and not may_be_overwritten
    return HistoryEntry(
        at=job.enqueued_at,
        category="plain",
        title=_("Enqueued"),
        detail=_("to run %(delay)s later") % {"delay": format_duration(delay)} if is_delayed else "",
    )


def _build_claim_entry(attempt: AttemptRecord) -> HistoryEntry:
    title = _("Claimed as generation %(generation)s") % {"generation": attempt.generation}
    return HistoryEntry(at=attempt.claimed_at, category="running", title=title, worker=attempt.worker)


def build_failure_entry(failure: HistoryFailure) -> HistoryEntry:
    """Build the timeline entry for a failure, with its error message, traceback and log lines."""
    if failure.kind == FailureKind.PREREQUISITE:  # there was no attempt
        return HistoryEntry(
            at=failure.created_at,
            category="cancelled",
            title=_("A prerequisite did not succeed"),
            detail=failure.message_start,
        )
    label = format_choice(FailureKind, failure.kind)
    message = failure.message_start
    if failure.lease_expired_at:
        expiry = _("Lease expiry: %(at)s.") % {"at": format_timestamp(failure.lease_expired_at)}
        message = f"{message} {expiry}".lstrip()
    text = ": ".join(filter(None, (failure.exception_class, message)))
    traceback = failure.traceback_end[-MAX_HISTORY_TRACEBACK_CHARS:]
    category, title = "failed", _("Generation %(generation)s failed: %(kind)s")
    detail = "\n".join(filter(None, (text, describe_error_location(failure.traceback_end))))
    if failure.kind == FailureKind.AFTER_COMPLETION:
        title = _("Generation %(generation)s failed after it had completed the job")
    elif failure.kind == FailureKind.CANCELLED:
        category, title = "cancelled", _("Generation %(generation)s was cancelled")
        frame = find_task_line(failure.traceback_end)
        if frame and failure.exception_class in CANCELLATION_CLASSES:
            detail = _("Interrupted in %(path)s, line %(line)s") % {"path": frame[0], "line": frame[1]}
    return HistoryEntry(
        at=failure.created_at,
        category=category,
        title=title % {"generation": failure.generation, "kind": label},
        detail=detail,
        worker=failure.worker,
        traceback="" if is_traceback_redundant(traceback, text) else traceback,
        log=failure.log,
    )


def is_traceback_redundant(traceback: str, heading: str) -> bool:
    """Return whether a traceback only repeats the exception's class and message, as one without frames does."""
    return heading.rstrip().endswith(traceback.strip())


def describe_error_location(traceback: str) -> str:
    """Return text that names the task's own file and line in a stored traceback, or an empty string."""
    frame = find_task_line(traceback)
    return _("Raised in %(path)s, line %(line)s") % {"path": frame[0], "line": frame[1]} if frame else ""


def describe_rejected_write_lateness(verdict: str, late_by: timedelta) -> str:
    """Return text that says how late a worker's rejected update was, such as "5 s after the lease expired"."""
    templates: dict[str, str] = {
        Verdict.SUPERSEDED: _("%(time)s after the job was claimed again"),
        Verdict.EXPIRED: _("%(time)s after the lease expired"),
        Verdict.NOT_RUNNING: _("%(time)s after the job finished"),
    }
    return templates.get(verdict, _("%(time)s too late")) % {"time": format_duration(late_by)}


def _build_rejected_write_entry(rejection: Rejection) -> HistoryEntry:
    action = format_choice(JobWriteKind, rejection.action)
    verdict = format_choice(Verdict, rejection.verdict)
    detail = []
    if rejection.verdict == Verdict.SUPERSEDED and rejection.current_generation == rejection.generation:
        detail.append(
            _("a newer claim had the same generation, which can happen after a database failover or restore")
        )
    elif rejection.current_generation is not None:
        detail.append(_("the job was at generation %(current)s") % {"current": rejection.current_generation})
    if rejection.late_by is not None:
        detail.append(describe_rejected_write_lateness(rejection.verdict, rejection.late_by))
    return HistoryEntry(
        at=rejection.created_at,
        category="rejected",
        title=_("Rejected: %(action)s by generation %(generation)s, %(verdict)s")
        % {"action": action, "generation": rejection.generation, "verdict": verdict},
        detail=", ".join(detail),
        worker=rejection.worker,
    )


def _build_event_entry(event: HistoryEvent, last_postponed: int | None) -> HistoryEntry:
    label = AttemptStatus.WAITED.label if event.is_wait else format_choice(EventKind, event.kind)
    title = _("%(what)s, generation %(generation)s") % {
        "what": capfirst(label),
        "generation": event.generation,
    }
    if last_postponed is not None and event.kind == EventKind.UNKNOWN_TASK:
        first = event.generation + 1 if _is_set_aside_while_waiting(event) else event.generation
        title = _("Postponed %(count)s times, generations %(first)s to %(last)s") % {
            "count": format_number(last_postponed - first + 1),
            "first": first,
            "last": last_postponed,
        }
    return HistoryEntry(
        at=event.created_at,
        category="cancelled" if event.kind == EventKind.CANCEL_REQUESTED else "plain",
        title=title,
        detail="" if event.is_wait else event.note_start,
        worker=event.actor,
    )


def _has_cancel_request_event(events: Iterable[Event], requested_at: datetime) -> bool:
    """Return whether `events` includes the request to cancel the job that was made at `requested_at`.

    The event is missing if the cancellation was requested with raw SQL.
    """
    return any(
        event.kind == EventKind.CANCEL_REQUESTED and event.created_at >= requested_at for event in events
    )


def _build_omitted_attempts_entry(count: int) -> HistoryEntry:
    title = ngettext(
        "%(count)s earlier attempt is not shown", "%(count)s earlier attempts are not shown", count
    )
    return HistoryEntry(at=None, category="plain", title=title % {"count": format_number(count)})


def _build_cancel_request_entry(job: HistoryJob) -> HistoryEntry:
    return HistoryEntry(at=job.cancel_requested_at, category="cancelled", title=_("Cancellation requested"))


def _build_job_finished_entry(job: HistoryJob) -> HistoryEntry:
    label, category = format_choice(State, job.state), job.state if job.state in State.values else "plain"
    if job.shown_state == SHOWN_AS_RETRIED:
        label, category = _("retried"), "plain"
    return HistoryEntry(
        at=job.finished_at, category=category, title=_("Finished as %(state)s") % {"state": label}
    )


def build_message(template: str, **parts: JobHistoryMessageValue) -> JobHistoryMessage:
    """Return a message whose `parts` fill the placeholders of a translated template."""
    return JobHistoryMessage(template=template, parts=parts)


def get_failure_display_name(failure: HistoryFailure) -> str:
    """Return the exception's unqualified class name, or the kind of failure if there was no exception."""
    return failure.exception_class.rpartition(".")[2] or format_choice(FailureKind, failure.kind)
