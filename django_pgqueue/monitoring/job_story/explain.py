"""Explain a job's current state, what it is waiting for, and why it ran more than once.

The admin's job page and `pgqueue jobs explain` both display the result of `get_job_history()`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from django.db.models import Case, Q, QuerySet, When
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ...constants import (
    ALL_QUEUES,
    EXTERNAL_ID_HEADER,
    PARENT_JOB_HEADER,
    UNFINISHED_STATES,
    WAITING_STATES,
    EventKind,
    FailureKind,
    JobWriteKind,
    State,
    parse_row_id,
)
from ...formatting import format_duration, format_number
from ...models import Answer, Job, Prerequisite, Queue
from ...models.querysets import HAS_ACTIVE_PAUSE, SHOWN_STATE, STATE_FOR_WAITERS
from ...policies.prerequisites import find_failed_prerequisites
from ...redaction import redact_secrets
from ..counts import OCCUPIES_LIMIT, CappedCount, count_rows
from ..keys import mask_job_keys
from ..limits import LimitStatus, fetch_limit_settings, fetch_paused_limits
from ..stalls import EXPECTED_START_DELAY
from ..workers import fetch_workers
from .answers import fetch_shown_answers
from .history import (
    MAX_SHOWN_RELATED_JOBS,
    AttemptRecord,
    AttemptStatus,
    HistoryEntry,
    JobHistoryMessage,
    JobHistoryMessageValue,
    JobHistoryRecords,
    ModelObjectReference,
    RejectedWriteRecord,
    build_attempts,
    build_failure_entry,
    build_history_entries,
    describe_rejected_write_lateness,
    fetch_job_history_records,
    get_attempt_end_event,
    get_attempt_failure,
    get_events_for_claim,
    get_job_wait_start_time,
)
from .workflows import count_workflow_jobs

if TYPE_CHECKING:
    from .history import HistoryEvent, HistoryFailure, HistoryJob

# If a job has been ready for longer than this, explain why no worker has claimed it.
EXPECTED_CLAIM_DELAY = timedelta(seconds=10)

# With more earlier attempts than this, count them by reason and describe only the last.
MAX_LISTED_REASONS = 3
MAX_SHOWN_BLOCKING_JOBS = 5
_OUTCOME_ACTIONS = (JobWriteKind.COMPLETE, JobWriteKind.FAIL)
# A worker can make these writes before the task's code has started.
_ACTIONS_POSSIBLE_BEFORE_START = (
    JobWriteKind.START,
    JobWriteKind.RENEW,
    JobWriteKind.RELEASE,
    JobWriteKind.FAIL,
)
_EVENTS_AFTER_START = (EventKind.SNOOZED, EventKind.CONFLICT)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobHistory:
    """A job's attempts and timeline, with a human-readable explanation.

    Attributes:
        shown_state: The state, or "retried" if the job is done because a new job makes the next attempt.
        claims: The total number of claims, including any omitted from `attempts`.
        at: The database time when the job was read.
        waiting_since: When the job started waiting, or None if it is not waiting or the time is unknown.
        state_summary: The job's current state, and what the job is waiting for.
        retry_refusal: Why this finished job cannot be retried, which `state_summary` also says.
        attempt_summary: Why the job was claimed more than once, or why it is waiting to run again.
        last_failure: The timeline entry of the most recent failure, unless a later attempt has succeeded.
        attempts: The most recent attempts, oldest first.
        entries: The most recent timeline entries, oldest first.
        prerequisites: The jobs that this job depends on, if any.
        workflow_id: The ID of the job's workflow, if it has other jobs.
        workflow_counts: The number of that workflow's jobs in each state.
        external_id: The job's `external_id` header, if any.
        parent: The job that the `parent_job` header names, if any.
        children: Up to MAX_SHOWN_RELATED_JOBS jobs that name this job as their parent.
        has_more_children: Whether `children` is incomplete.
        has_more: The kinds of record that were truncated: "failures", "rejections" or "events".
    """

    job_id: int
    task: str
    shown_state: str
    limit_key: str | None
    claims: int
    at: datetime
    waiting_since: datetime | None
    state_summary: tuple[JobHistoryMessage, ...]
    retry_refusal: JobHistoryMessage | None
    attempt_summary: tuple[JobHistoryMessage, ...]
    last_failure: HistoryEntry | None
    attempts: tuple[AttemptRecord, ...]
    entries: tuple[HistoryEntry, ...]
    prerequisites: PrerequisiteOrDependentList | None
    workflow_id: int | None
    workflow_counts: Counter[str]
    external_id: str | None
    parent: RelatedJob | None
    children: tuple[RelatedJob, ...]
    has_more_children: bool
    has_more: frozenset[str]

    @property
    def summary(self) -> tuple[JobHistoryMessage, ...]:
        """The sentences about the job's current state, followed by those about its earlier attempts."""
        return (*self.state_summary, *self.attempt_summary)


def get_job_history(
    job: HistoryJob,
    *,
    failures: bool,
    rejections: bool,
    events: bool,
    using: str,
    redact: Callable[[Any], Any] = redact_secrets,
) -> JobHistory:
    """Return a job's attempts and timeline, with an explanation of its current state.

    `job` must come from `fetch_job_with_history_fields()`. Pass False for `failures`, `rejections` or `events` to leave
    out records that the user may not view. `redact` hides arguments, and so decides whether the limit key is masked.
    """
    records = fetch_job_history_records(
        job, failures=failures, rejections=rejections, events=events, using=using
    )
    attempts = build_attempts(records)
    prerequisites = get_prerequisites(job, using) if job.has_needs else None
    has_recovered = job.state == State.DONE and get_attempt_failure(records, job.generation) is None
    external_id = job.known_headers[EXTERNAL_ID_HEADER]
    parent, children = _fetch_parent_and_children(job, using)
    retry_refusal = _describe_retry_refusal(job, using)
    workflow_id = job.pk if job.starts_workflow else job.workflow_id
    limit_key = job.limit_key and mask_job_keys([(job.pk, job.limit_key)], using=using, redact=redact)[0]
    return JobHistory(
        job_id=job.pk,
        task=job.task,
        shown_state=job.shown_state,
        limit_key=limit_key,
        claims=job.generation,
        at=job.clock,
        waiting_since=get_job_wait_start_time(records, job.generation + 1)
        if job.state in WAITING_STATES
        else None,
        state_summary=(
            *explain_current_job_state(records, prerequisites, limit_key, using, redact),
            *_describe_limits_paused_by(job, using, redact),
            *filter(None, [retry_refusal]),
        ),
        retry_refusal=retry_refusal,
        attempt_summary=(
            *explain_repeated_claims(records, attempts),
            *explain_why_job_was_requeued(records, attempts),
        ),
        last_failure=build_failure_entry(records.failures[-1])
        if records.failures and not has_recovered
        else None,
        attempts=attempts,
        entries=build_history_entries(records, attempts),
        prerequisites=prerequisites,
        workflow_id=workflow_id,
        workflow_counts=Counter() if workflow_id is None else count_workflow_jobs(workflow_id, using),
        external_id=external_id if isinstance(external_id, str) else None,
        parent=parent,
        children=children,
        has_more_children=len(job.child_ids) > len(children),
        has_more=records.has_more,
    )


def explain_current_job_state(
    records: JobHistoryRecords,
    prerequisites: PrerequisiteOrDependentList | None,
    shown_key: str | None,
    using: str,
    redact: Callable[[Any], Any],
) -> tuple[JobHistoryMessage, ...]:
    """Describe the job's current state, starting with the prerequisite, pause or limit that holds it."""
    job = records.job
    blocker = describe_blocking_prerequisite(job, prerequisites, records.failures, using)
    if blocker is not None:
        sentences = [blocker]
    elif job.state == State.BLOCKED and shown_key is not None:
        sentences = list(_describe_blocking_limit(job, shown_key, using))
    else:
        sentences = list(_describe_waits(job, using, redact)) or list(_describe_job_state(records, using))
    if job.is_queue_paused and job.state in WAITING_STATES:
        pauses = list(_describe_queue_pauses(job, using))
        is_due = blocker is None and job.run_after <= job.clock
        sentences = pauses + sentences if is_due else sentences + pauses
    return (*_describe_postponement(records), *sentences)


def _describe_waits(job: HistoryJob, using: str, redact: Callable[[Any], Any]) -> Iterator[JobHistoryMessage]:
    if job.state == State.SCHEDULED and job.run_after > job.clock:
        for wait in fetch_shown_answers(job, redact, using=using, deadline__gt=job.clock):
            template = _("Waiting for an answer to {key} until {at}.")
            if wait.sent_at is not None:
                template = _(
                    "The answer to {key} has arrived; waiting for a worker to mark the job as ready."
                )
            yield _build_history_message(template, key=wait.shown_key, at=wait.deadline)


def _describe_limits_paused_by(
    job: HistoryJob, using: str, redact: Callable[[Any], Any]
) -> Iterator[JobHistoryMessage]:
    for limit in fetch_paused_limits(paused_by_job_id=job.pk, using=using, redact=redact):
        yield _build_history_message(
            _("This job has paused the limit {limit}, which resumes in {time}."),
            limit=ModelObjectReference(model_name="limitstate", key=limit.key),
            time=format_duration(limit.paused_for or timedelta(0)),
        )


def _describe_retry_refusal(job: HistoryJob, using: str) -> JobHistoryMessage | None:
    if job.retry_refusal is not None:
        return _build_history_message(_("Retry is not available. {why}"), why=job.retry_refusal)
    if not job.has_needs or job.state in UNFINISHED_STATES:
        return None
    if (failed := find_failed_prerequisites([job.pk], using=using).get(job.pk)) is None:
        return None
    state, job_id = failed
    if not state:
        return _build_history_message(
            _("Retry is not available, because job {job} was deleted."), job=str(job_id)
        )
    reference = ModelObjectReference(model_name="job", key=str(job_id), state=state)
    text = _("To run this job, first retry job {job} and any other earlier step that failed.")
    return _build_history_message(text, job=reference)


def _describe_job_state(records: JobHistoryRecords, using: str) -> Iterator[JobHistoryMessage]:
    job = records.job
    match job.state:
        case State.SCHEDULED | State.READY:
            yield from _describe_waiting_job(job, using)
        case State.RUNNING:
            yield from _describe_running_job(records)
        case State.DONE if job.finished_at and job.last_attempted_at:
            duration = format_duration(job.finished_at - job.last_attempted_at)
            if job.shown_state == State.DONE:
                yield _build_history_message(
                    _("Done at {at}, {time} after it was claimed."), at=job.finished_at, time=duration
                )
            if failure := get_attempt_failure(records, job.generation):
                yield _build_history_message(
                    _("The attempt failed ({why}), and a new job was enqueued to retry it."),
                    why=get_failure_display_name(failure),
                )
            yield from _describe_what_followed_completion(records)
        case State.FAILED:
            yield _describe_failed_job(records)
        case State.CANCELLED:
            yield _describe_cancelled_job(records)


def _describe_what_followed_completion(records: JobHistoryRecords) -> Iterator[JobHistoryMessage]:
    job = records.job
    for failure in records.failures:
        if (failure.generation, failure.kind) == (job.generation, FailureKind.AFTER_COMPLETION):
            text = _("The task failed after it had completed the job ({why}).")
            yield _build_history_message(text, why=get_failure_display_name(failure))
    if job.awaited_state == State.RUNNING:
        yield _build_history_message(_("The result is pending until the task returns."))
    elif job.lacks_result:
        yield _build_history_message(
            _("The result is lost, because the task did not return one that could be saved.")
        )


def _describe_postponement(records: JobHistoryRecords) -> Iterator[JobHistoryMessage]:
    for event in records.events:
        if event.pk == records.job.postponement_id:
            yield _build_history_message(
                _("{error}. The job has been postponed since {at}, because no worker had a matching task."),
                error=event.note_start.rstrip("."),
                at=event.created_at,
            )


def _describe_waiting_job(job: HistoryJob, using: str) -> Iterator[JobHistoryMessage]:
    if job.run_after > job.clock:
        yield _build_history_message(
            _("Scheduled for {at}, in {time}."),
            at=job.run_after,
            time=format_duration(job.run_after - job.clock),
        )
    elif job.is_queue_paused:  # The caller describes the pause.
        return
    elif job.state == State.SCHEDULED:
        yield _build_history_message(
            _("Was due at {at}; waiting for a worker to mark it as ready."), at=job.run_after
        )
    else:
        yield from _describe_queue_at_concurrency_limit(job, using) or [_describe_ready_job(job, using)]


def _describe_queue_at_concurrency_limit(job: HistoryJob, using: str) -> list[JobHistoryMessage]:
    """Return sentences explaining that the job is waiting because its queue is at its concurrency limit.

    The sentences name the queue's running jobs. Return an empty list if the limit has not been reached.
    """
    running = Job.objects.using(using).running().filter(queue=job.queue)
    if job.queue_concurrency is None or running.count() < job.queue_concurrency:
        return []
    sentence = _build_history_message(
        _("Ready, but queue {queue} has reached its concurrency limit of {concurrency}."),
        queue=ModelObjectReference(model_name="queue", key=job.queue),
        concurrency=format_number(job.queue_concurrency),
    )
    return [sentence, *_describe_jobs_occupying_limit(running, job.clock)]


def _describe_ready_job(job: HistoryJob, using: str) -> JobHistoryMessage:
    queue = ModelObjectReference(model_name="queue", key=job.queue)
    if job.clock - job.run_after < EXPECTED_CLAIM_DELAY:
        return _build_history_message(
            _("Ready: waiting for a worker that serves queue {queue}."), queue=queue
        )
    if any(worker.serves(job.queue) for worker in fetch_workers(using=using)):
        template = _(
            "Ready, and due since {at}: all workers of queue {queue} are busy, or other jobs are ahead of this job."
        )
    else:
        template = _("Ready, and due since {at}: no running worker serves queue {queue}.")
    return _build_history_message(template, at=job.run_after, queue=queue)


def _describe_running_job(records: JobHistoryRecords) -> Iterator[JobHistoryMessage]:
    job = records.job
    worker = next(reversed(records.workers), "") or _("a worker")
    assert job.lease_until is not None  # The constraint pgqueue_job_lease guarantees this.
    if job.lease_until < job.clock and job.has_live_worker:
        template = _(
            "Running for {time} on {worker}, in a transaction that has outlasted the lease. "
            "The job cannot be reclaimed or cancelled until the transaction ends."
        )
    elif job.lease_until < job.clock:
        template = _("Held by {worker}, whose lease expired at {until}; no worker has reclaimed the job yet.")
    elif job.attempts == 0:
        template = _(
            "Reserved by {worker}, which has not started it yet. The lease expires at {until} unless it is renewed."
        )
    else:
        template = _("Running for {time} on {worker}, whose lease expires at {until} unless it is renewed.")
    run_time = format_duration(job.clock - (job.last_attempted_at or job.clock))
    yield _build_history_message(template, time=run_time, worker=worker, until=job.lease_until)
    if job.cancel_requested_at:
        who = _get_cancelling_actor(records)
        text = _("{who} requested cancellation at {at}.") if who else _("Cancellation was requested at {at}.")
        yield _build_history_message(text, who=who, at=job.cancel_requested_at)


def _describe_failed_job(records: JobHistoryRecords) -> JobHistoryMessage:
    job = records.job
    at: JobHistoryMessageValue = job.finished_at or _("an unknown time")
    failure = next((each for each in reversed(records.failures) if each.generation == job.generation), None)
    if failure is None:
        return _build_history_message(_("Failed at {at}."), at=at)
    if job.attempts >= job.max_attempts:
        template = _("Failed at {at} on attempt {attempts}, with no attempts left ({why}).")
    else:
        template = _("Failed at {at} and will not be retried ({why}).")
    return _build_history_message(
        template, at=at, attempts=format_number(job.attempts), why=get_failure_display_name(failure)
    )


def _describe_cancelled_job(records: JobHistoryRecords) -> JobHistoryMessage:
    job = records.job
    at: JobHistoryMessageValue = job.finished_at or _("an unknown time")
    if job.cancel_requested_at:
        who = _get_cancelling_actor(records)
        template = _("Cancelled at {at} by {who}.") if who else _("Cancelled at {at}.")
        return _build_history_message(template, at=at, who=who)
    if expiry := _get_last_event(records, EventKind.EXPIRED):
        return _build_history_message(
            _("Cancelled at {at}: it had expired ({note})."), at=at, note=expiry.note_start or "-"
        )
    if any(failure.kind == FailureKind.PREREQUISITE for failure in records.failures):
        return _build_history_message(_("Cancelled at {at}: a prerequisite did not succeed."), at=at)
    if (failure := get_attempt_failure(records, job.generation)) and failure.kind == FailureKind.CANCELLED:
        return _build_history_message(
            _("Cancelled at {at} by its worker ({why})."), at=at, why=get_failure_display_name(failure)
        )
    if not records.can_view_failures:
        return _build_history_message(
            _("Cancelled at {at}; showing the reason requires permission to view failures."), at=at
        )
    if not records.can_view_events:
        return _build_history_message(
            _("Cancelled at {at}; showing the reason requires permission to view events."), at=at
        )
    return _build_history_message(_("Cancelled at {at}; the reason was not recorded."), at=at)


def _get_last_event(records: JobHistoryRecords, kind: EventKind) -> HistoryEvent | None:
    """Return the job's most recent event of the given kind, or None if there is none."""
    return next((event for event in reversed(records.events) if event.kind == kind), None)


def _get_cancelling_actor(records: JobHistoryRecords) -> str:
    event = _get_last_event(records, EventKind.CANCEL_REQUESTED)
    return event.actor if event else ""


def _describe_blocking_limit(job: HistoryJob, shown_key: str, using: str) -> Iterator[JobHistoryMessage]:
    limit = replace(fetch_limit_settings([str(job.limit_key)], using=using)[0], key=shown_key)
    active_jobs = Job.objects.using(using).filter(OCCUPIES_LIMIT, limit_key=job.limit_key)
    reference = ModelObjectReference(model_name="limitstate", key=limit.key)
    unchecked = _("blocked: waiting for a worker to check the limit {limit}")
    if limit.concurrency == 0:
        template = _(
            "blocked: the concurrency of the limit {limit} is set to 0, so none of its jobs can start"
        )
        yield _build_history_message(template, limit=reference)
        if limit.paused_for is None:
            return
    if not limit.is_known:
        yield _build_history_message(unchecked, limit=limit.key)
    elif limit.paused_by_job_id == job.pk:
        yield _build_history_message(_("blocked: the limit {limit} is paused"), limit=reference)
    elif limit.paused_for is not None and limit.paused_by_job_id is not None:
        yield _build_history_message(
            _("blocked: job {job} has paused the limit {limit}, which resumes in {time}"),
            job=_fetch_related_jobs({limit.paused_by_job_id: False}, using)[0].id_and_state_for_display,
            limit=reference,
            time=format_duration(limit.paused_for),
        )
    elif limit.is_ordered and (ahead := _describe_job_ahead(job, limit, active_jobs)):
        yield ahead
    elif limit.concurrency is not None and (active := count_rows(active_jobs)) >= limit.concurrency:
        template = _(
            "blocked: the concurrency limit {limit} is reached ({active} of {concurrency} jobs active)"
        )
        yield _build_history_message(
            template,
            active=str(CappedCount.from_limited_count(active)),
            concurrency=format_number(limit.concurrency),
            limit=reference,
        )
        yield from _describe_jobs_occupying_limit(active_jobs, job.clock)
    elif limit.rate is not None and (late := _describe_late_start(limit, active_jobs, job.clock)):
        yield late
    elif limit.next_token_in is not None:
        template = _("blocked: rate limit {limit} allows the next job in {time}")
        yield _build_history_message(template, limit=reference, time=format_duration(limit.next_token_in))
    elif limit.is_ordered:
        yield _build_history_message(unchecked, limit=reference)
    else:
        yield _build_history_message(
            _(
                "blocked: waiting for a worker to unblock jobs in priority order; limit {limit} has free capacity"
            ),
            limit=reference,
        )


def _describe_late_start(
    limit: LimitStatus, active_jobs: QuerySet[Job], now: datetime
) -> JobHistoryMessage | None:
    """Describe the ready job that keeps a rate limit from refilling, if that delays the next job more than the rate."""
    rows = active_jobs.values_list("run_after", "pk", "queue", "state")[:MAX_FETCHED_RELATED_JOBS]
    ready_since, job_id, queue, _state = min(
        (row for row in rows if row[3] == State.READY), default=(now, 0, "", "")
    )
    if now - ready_since <= max(EXPECTED_START_DELAY, limit.next_token_in or timedelta(0)):
        return None
    if _is_queue_waiting_for_slots(queue, active_jobs.db):
        template = _(
            "blocked: rate limit {limit} allowed job {job} {time} ago, but no slot is free for queue {queue}"
        )
    else:
        template = _(
            "blocked: rate limit {limit} allowed job {job} {time} ago, but queue {queue} cannot start it"
        )
    return _build_history_message(
        template,
        limit=ModelObjectReference(model_name="limitstate", key=limit.key),
        job=ModelObjectReference(model_name="job", key=str(job_id), state=State.READY),
        time=format_duration(now - ready_since),
        queue=ModelObjectReference(model_name="queue", key=queue),
    )


def _is_queue_waiting_for_slots(name: str, using: str) -> bool:
    """Return whether a queue has a worker, and is neither paused nor at its concurrency limit."""
    queues = Queue.objects.using(using)
    running = Job.objects.using(using).running().filter(queue=name).count()
    is_held = Q(HAS_ACTIVE_PAUSE, name__in=(name, ALL_QUEUES)) | Q(name=name, concurrency__lte=running)
    return not queues.filter(is_held).exists() and any(
        each.serves(name) for each in fetch_workers(using=using)
    )


def _describe_job_ahead(
    job: HistoryJob, limit: LimitStatus, active_jobs: QuerySet[Job]
) -> JobHistoryMessage | None:
    """Describe the job that holds an ordered limit. An active job can be newer than the head, if that was retried."""
    job_id = min(active_jobs.values_list("pk", flat=True)[:MAX_SHOWN_BLOCKING_JOBS], default=limit.head_id)
    jobs = Job.objects.using(active_jobs.db).only("state", "run_after", "attempts")
    if job_id is None or job_id == job.pk or (ahead := jobs.filter(pk=job_id).first()) is None:
        return None
    if ahead.state != State.SCHEDULED or ahead.run_after <= job.clock:
        template = _("blocked: the limit {limit} is ordered, and job {job} comes first")
    elif Answer.objects.using(active_jobs.db).filter(job_id=job_id, deadline__gt=job.clock).exists():
        template = _(
            "blocked: the limit {limit} is ordered, and job {job} comes first; it is waiting for an answer"
        )
    elif ahead.attempts:
        template = _(
            "blocked: the limit {limit} is ordered, and job {job} comes first; its retry is due in {time}"
        )
    else:
        template = _("blocked: the limit {limit} is ordered, and job {job} comes first; it is due in {time}")
    return _build_history_message(
        template,
        limit=ModelObjectReference(model_name="limitstate", key=limit.key),
        job=ModelObjectReference(model_name="job", key=str(job_id), state=ahead.state),
        time=format_duration(ahead.run_after - job.clock),
    )


def _describe_jobs_occupying_limit(jobs: QuerySet[Any], now: datetime) -> Iterator[JobHistoryMessage]:
    """Yield a sentence that lists the jobs using up a concurrency limit, longest-running first."""
    claimed_at = Case(When(state=State.RUNNING, then="last_attempted_at"))
    rows = jobs.values_list("pk", "state", claimed_at)[:MAX_FETCHED_RELATED_JOBS]
    run_times = [(now - (since or now), job_id, state) for job_id, state, since in rows]
    clauses = [
        _build_history_message(
            _("job {job} for {time}") if run_time else _("job {job}"),
            job=ModelObjectReference(model_name="job", key=str(job_id), state=state),
            time=format_duration(run_time),
        )
        for run_time, job_id, state in sorted(run_times, reverse=True)[:MAX_SHOWN_BLOCKING_JOBS]
    ]
    if len(run_times) > MAX_SHOWN_BLOCKING_JOBS:
        clauses.append(_build_history_message(_("and others")))
    if clauses:
        yield _build_history_message(_("The limit is occupied by {jobs}."), jobs=tuple(clauses))


def _describe_queue_pauses(job: HistoryJob, using: str) -> Iterator[JobHistoryMessage]:
    rows = Queue.objects.using(using).filter(HAS_ACTIVE_PAUSE, Q(name=job.queue) | Q(name=ALL_QUEUES))
    for queue in rows.order_by("-name")[:2]:
        name: JobHistoryMessageValue = ModelObjectReference(model_name="queue", key=queue.name)
        if queue.name == ALL_QUEUES:
            template = _("All queues were paused by {who} at {at}.")
        else:
            template = _("Queue {queue} was paused by {who} at {at}.")
        yield _build_history_message(
            template, queue=name, who=queue.paused_by or _("an unknown user"), at=queue.paused_at or "?"
        )
        if queue.resume_at:
            yield _build_history_message(_("Processing resumes at {at}."), at=queue.resume_at)


def _build_history_message(template: str, **parts: JobHistoryMessageValue) -> JobHistoryMessage:
    return JobHistoryMessage(template=template, parts=parts)


def explain_repeated_claims(
    records: JobHistoryRecords, attempts: Sequence[AttemptRecord]
) -> tuple[JobHistoryMessage, ...]:
    """Return sentences that explain why a job was claimed more than once, if it was.

    They say how each earlier attempt ended, and mention updates that were rejected because a worker had lost
    its lease. Failures and postponements alone need no explanation, because the timeline lists them.
    """
    claims, postponed = records.job.generation, AttemptStatus.UNKNOWN_TASK
    # The timeline's count of postponements includes the latest claim, so this one must too.
    earlier_attempts = [each for each in attempts if each.generation < claims or each.outcome == postponed]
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
            _has_task_code_started(records, attempt) for attempt in attempts
        )
        parts: dict[str, JobHistoryMessageValue] = {"count": format_number(claims), "why": clauses}
        if len(earlier_attempts) > MAX_LISTED_REASONS:
            parts |= {
                "reasons": _format_attempt_outcome_counts(records, earlier_attempts),
                "shown": str(len(earlier_attempts)),
            }
        sentences.append(
            _build_history_message(
                _get_repeated_claims_template(all_started, claims, len(earlier_attempts)), **parts
            )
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
    if attempts:
        clauses = tuple(_explain_attempt(records, attempts[-1]))
        return (_build_history_message(_("Waiting to run again: {why}."), why=clauses),)
    clauses = tuple(_describe_changes_between_claims(records, job.generation))
    return (_build_history_message("{why}.", why=clauses),) if clauses else ()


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
        or (event is not None and event.kind in _EVENTS_AFTER_START)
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
            yield _build_history_message(template, **_get_event_template_values(event))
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
        return _build_history_message(template, generation=generation, at=expired_at or failure.created_at)
    if failure is not None and failure.kind != FailureKind.CANCELLED:
        # A manual retry resets the attempt count.
        if records.job.attempts <= records.job.generation - attempt.generation:
            template = _("generation {generation} failed at {at} ({why})")
        elif attempt.generation == records.job.generation:
            template = _("generation {generation} failed at {at} ({why}) and will be retried automatically")
        else:
            template = _("generation {generation} failed at {at} ({why}) and was retried automatically")
        return _build_history_message(
            template, generation=generation, at=failure.created_at, why=get_failure_display_name(failure)
        )
    if event is not None and event.kind != EventKind.UNKNOWN_TASK:
        return _build_history_message(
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
    return _build_history_message(templates.get(attempt.outcome, unknown), generation=generation)


def get_failure_display_name(failure: HistoryFailure) -> str:
    """Return the exception's unqualified class name, or the kind of failure if there was no exception."""
    kind = str(FailureKind(failure.kind).label) if failure.kind in FailureKind.values else failure.kind
    return failure.exception_class.rpartition(".")[2] or kind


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
            yield _build_history_message(templates[event.kind], **_get_event_template_values(event))


def _get_event_template_values(event: HistoryEvent) -> dict[str, str | datetime]:
    return {
        "who": event.actor or _("an unknown user"),
        "at": event.created_at,
        "note": event.note_start or "-",
    }


def _get_most_relevant_rejected_write(attempt: AttemptRecord) -> RejectedWriteRecord | None:
    """Choose which of an attempt's rejected database writes to mention in the job's summary.

    Prefer the write that tried to mark the job as done or failed. Otherwise, return the first rejected write,
    or None if there were none.
    """
    rejected_outcomes = [
        rejection for rejection in attempt.rejections if rejection.action in _OUTCOME_ACTIONS
    ]
    return next(iter(rejected_outcomes or attempt.rejections), None)


def _describe_rejected_write(rejection: RejectedWriteRecord, attempt: AttemptRecord) -> JobHistoryMessage:
    templates: dict[str, str] = {
        JobWriteKind.COMPLETE: _("its completion by {worker} was rejected {later}"),
        JobWriteKind.FAIL: _("its failure report by {worker} was rejected {later}"),
    }
    template = templates.get(rejection.action, _("its write by {worker} was rejected {later}"))
    later: JobHistoryMessage | str
    if rejection.late_by is None:
        later = _build_history_message(_("at {at}"), at=rejection.created_at)
    else:
        later = describe_rejected_write_lateness(rejection.verdict, rejection.late_by)
    return _build_history_message(template, worker=attempt.worker or _("its worker"), later=later)


def _summarize_rejected_writes(
    rejections: Sequence[tuple[RejectedWriteRecord, AttemptRecord]],
) -> JobHistoryMessage:
    rejection, attempt = max(rejections, key=lambda each: each[0].created_at)
    action = (
        JobWriteKind(rejection.action).label if rejection.action in JobWriteKind.values else rejection.action
    )
    template = (
        _("A stale write was rejected: {action} by generation {generation} at {at}.")
        if len(rejections) == 1
        else _("{count} stale writes were rejected, the last at {at}: {action} by generation {generation}.")
    )
    return _build_history_message(
        template,
        count=str(len(rejections)),
        at=rejection.created_at,
        action=str(action),
        generation=str(attempt.generation),
    )


# A workflow group can be arbitrarily large, so limit the number of rows read.
MAX_FETCHED_RELATED_JOBS = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RelatedJob:
    """A prerequisite, dependent, parent or child of the job that is being viewed.

    `task` and `state` are empty if the related job has been deleted.
    """

    job_id: int
    allow_failure: bool
    task: str
    state: str

    @property
    def is_failed_prerequisite(self) -> bool:
        """Whether this job did not succeed and so prevents the job that depends on it from running.

        This is true for a failed, cancelled or deleted job, unless the dependency allows failure.
        """
        return self.state not in (*UNFINISHED_STATES, State.DONE) and not self.allow_failure

    @property
    def is_unfinished(self) -> bool:
        """Whether the job is still waiting or running."""
        return self.state in UNFINISHED_STATES

    @property
    def id_and_state_for_display(self) -> JobHistoryMessageValue:
        """The job's ID and state for use in a message. The admin links to the job if it still exists."""
        if not self.state:
            return _build_history_message(_("{job} (deleted)"), job=str(self.job_id))
        return ModelObjectReference(model_name="job", key=str(self.job_id), state=self.state)


@dataclass(frozen=True, slots=True, kw_only=True)
class PrerequisiteOrDependentList:
    """A job's prerequisites or dependents, up to MAX_FETCHED_RELATED_JOBS.

    Unsuccessful jobs are listed first, followed by unfinished jobs.
    """

    title: str
    jobs: Sequence[RelatedJob]
    has_more: bool

    @property
    def visible_jobs(self) -> Sequence[RelatedJob]:
        """The jobs to display, up to MAX_SHOWN_RELATED_JOBS."""
        return self.jobs[:MAX_SHOWN_RELATED_JOBS]

    @property
    def more_jobs_label(self) -> str:
        """A label such as "and 3 more", or an empty string if all jobs are displayed."""
        count = len(self.jobs) - MAX_SHOWN_RELATED_JOBS
        if self.has_more:
            return _("and over %(count)s more") % {"count": count}
        text = ngettext("and %(count)s more", "and %(count)s more", count)
        return text % {"count": count} if count > 0 else ""


def get_prerequisites(job: HistoryJob, using: str) -> PrerequisiteOrDependentList:
    """Return the jobs that this job depends on, including those that have finished."""
    rows = Prerequisite.objects.using(using).filter(job_id=job.pk).order_by("-position")
    return _fetch_prerequisites_or_dependents(
        _("Prerequisites"), rows.values_list("depends_on_id", "allow_failure"), using
    )


def get_dependents(job: Job, using: str) -> PrerequisiteOrDependentList | None:
    """Return the jobs that depend on this job, or None if there are none."""
    if not job.has_dependents:
        return None
    rows = Prerequisite.objects.using(using).filter(depends_on_id=job.pk).order_by("job_id")
    return _fetch_prerequisites_or_dependents(
        _("Prerequisite of"), rows.values_list("job_id", "allow_failure"), using
    )


def _fetch_prerequisites_or_dependents(
    title: str, rows: QuerySet[Any, tuple[int, bool | None]], using: str
) -> PrerequisiteOrDependentList:
    dependencies = list(rows[: MAX_FETCHED_RELATED_JOBS + 1])
    allow_failures = {
        job_id: bool(allow_failure) for job_id, allow_failure in dependencies[:MAX_FETCHED_RELATED_JOBS]
    }
    related_jobs = _fetch_related_jobs(allow_failures, using)
    related_jobs.sort(key=lambda each: (not each.is_failed_prerequisite, not each.is_unfinished))
    return PrerequisiteOrDependentList(
        title=title, jobs=related_jobs, has_more=len(dependencies) > MAX_FETCHED_RELATED_JOBS
    )


def _fetch_parent_and_children(
    job: HistoryJob, using: str
) -> tuple[RelatedJob | None, tuple[RelatedJob, ...]]:
    header = job.known_headers[PARENT_JOB_HEADER]
    parent_id = parse_row_id(header) if isinstance(header, int) else None
    child_ids = sorted(job.child_ids)[:MAX_SHOWN_RELATED_JOBS]
    ids = child_ids if parent_id is None else [parent_id, *child_ids]
    jobs = {each.job_id: each for each in _fetch_related_jobs(dict.fromkeys(ids, False), using)}
    return None if parent_id is None else jobs[parent_id], tuple(jobs[job_id] for job_id in child_ids)


def _fetch_related_jobs(allow_failures: dict[int, bool], using: str) -> list[RelatedJob]:
    """Fetch the task and state of the jobs whose IDs are the keys of `allow_failures`, in ID order."""
    jobs = Job.objects.using(using).filter(pk__in=allow_failures)
    details_by_id = {
        job_id: (task, shown if awaited == State.DONE else awaited)
        for job_id, task, shown, awaited in jobs.values_list("pk", "task", SHOWN_STATE, STATE_FOR_WAITERS)
    }
    related_jobs = []
    for job_id in sorted(allow_failures):
        task, state = details_by_id.get(job_id, ("", ""))
        related_jobs.append(
            RelatedJob(job_id=job_id, allow_failure=allow_failures[job_id], task=task, state=state)
        )
    return related_jobs


def describe_blocking_prerequisite(
    job: HistoryJob,
    prerequisites: PrerequisiteOrDependentList | None,
    failures: Iterable[HistoryFailure],
    using: str,
) -> JobHistoryMessage | None:
    """Describe the prerequisite job that this job is waiting for or was cancelled because of.

    Return None if the job was neither blocked nor cancelled by a prerequisite.
    """
    if prerequisites is None or not job.awaits_prerequisites:
        return None
    failed = [each for each in prerequisites.jobs if each.is_failed_prerequisite]
    if failed and job.state in WAITING_STATES:  # Retrying another of its prerequisites has restored the job.
        causes = find_failed_prerequisites([failed[0].job_id], using=using)
        state, job_id = causes.get(failed[0].job_id, (failed[0].state, failed[0].job_id))
        if state:  # A deleted job cannot be retried.
            reference = ModelObjectReference(model_name="job", key=str(job_id), state=state)
            text = _("blocked: first retry job {job} and any other earlier step that failed")
            return _build_history_message(text, job=reference)
    if job.state == State.BLOCKED:
        if unfinished := [each for each in prerequisites.jobs if each.is_unfinished]:
            text = _("blocked: waiting for job {job}")
            return _build_history_message(text, job=unfinished[0].id_and_state_for_display)
        if prerequisites.has_more:
            return _build_history_message(_("blocked: waiting for other jobs"))
        return _build_history_message(_("blocked: waiting for a worker to recheck its prerequisites"))
    if failed and job.state == State.CANCELLED and any(f.kind == FailureKind.PREREQUISITE for f in failures):
        text = _("cancelled: it depends on job {job}")
        return _build_history_message(text, job=failed[0].id_and_state_for_display)
    return None
