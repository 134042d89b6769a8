"""Explain a job's current state and what it is waiting for, and put that together with the job's history.

The admin's job page and `pgqueue jobs explain` both display the result of `get_job_history()`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from django.db.models import Case, Q, QuerySet, When
from django.utils.translation import gettext as _

from ...constants import (
    ALL_QUEUES,
    EXTERNAL_ID_HEADER,
    UNFINISHED_STATES,
    WAITING_STATES,
    EventKind,
    FailureKind,
    State,
)
from ...models import Answer, Job, Queue
from ...models.querysets import HAS_ACTIVE_PAUSE
from ...policies.prerequisites import find_failed_prerequisites
from ...redaction import redact_secrets
from ...text.formatting import format_duration, format_number
from ..counts import OCCUPIES_LIMIT, CappedCount, count_rows
from ..keys import mask_job_keys
from ..limits import IS_PAUSED, LimitStatus, fetch_held_limits, fetch_limit_settings
from ..stalls import EXPECTED_START_DELAY
from ..workers import fetch_workers
from .answers import describe_missing_answers, describe_waits, fetch_shown_answers, iter_saved_work_entries
from .attempts import AttemptRecord, build_attempts, get_attempt_failure, get_job_wait_start_time
from .earlier_attempts import explain_repeated_claims, explain_why_job_was_requeued
from .messages import JobHistoryMessage, JobHistoryMessageValue, ModelObjectReference, build_message
from .records import JobHistoryRecords, fetch_job_history_records
from .related_jobs import (
    MAX_FETCHED_RELATED_JOBS,
    PrerequisiteOrDependentList,
    RelatedJob,
    fetch_parent_and_children,
    fetch_related_jobs,
    get_prerequisites,
)
from .timeline import HistoryEntry, build_failure_entry, build_history_entries, get_failure_display_name
from .workflows import count_workflow_jobs

if TYPE_CHECKING:
    from .records import HistoryEvent, HistoryFailure, HistoryJob

# If a job has been ready for longer than this, explain why no worker has claimed it.
EXPECTED_CLAIM_DELAY = timedelta(seconds=10)
MAX_SHOWN_BLOCKING_JOBS = 5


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
        answers: The result of `fetch_shown_answers()`.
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
    answers: Sequence[Any]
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
    failures: Q,
    rejections: Q,
    events: bool,
    using: str,
    redact: Callable[[Any], Any] = redact_secrets,
) -> JobHistory:
    """Return a job's attempts and timeline, with an explanation of its current state.

    `job` must come from `fetch_job_with_history_fields()`. `failures`, `rejections` and `events` select the records
    that the user may view. `redact` hides arguments, and so decides whether the limit key is masked.
    """
    records = fetch_job_history_records(
        job, failures=failures, rejections=rejections, events=events, using=using
    )
    attempts = build_attempts(records)
    prerequisites = get_prerequisites(job, using) if job.has_needs else None
    has_recovered = job.state == State.DONE and get_attempt_failure(records, job.generation) is None
    external_id = job.known_headers[EXTERNAL_ID_HEADER]
    parent, children = fetch_parent_and_children(job, using)
    retry_refusal = _describe_retry_refusal(job, using)
    workflow_id = job.pk if job.starts_workflow else job.workflow_id
    limit_key = job.limit_key and mask_job_keys([(job.pk, job.limit_key)], using=using, redact=redact)[0]
    answers = fetch_shown_answers(job, redact, using=using)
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
            *explain_current_job_state(records, prerequisites, limit_key, answers, using),
            *describe_missing_answers(records, answers, using),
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
        entries=build_history_entries(
            records, attempts, iter_saved_work_entries(job, answers, redact, using)
        ),
        answers=answers,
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
    answers: Sequence[Any],
    using: str,
) -> tuple[JobHistoryMessage, ...]:
    """Describe the job's current state, starting with the prerequisite, pause or limit that holds it."""
    job = records.job
    blocker = describe_blocking_prerequisite(job, prerequisites, records.failures, using)
    if blocker is not None:
        sentences = [blocker]
    elif job.state == State.BLOCKED and shown_key is not None:
        sentences = list(_describe_blocking_limit(job, shown_key, using))
    else:
        sentences = list(describe_waits(job, answers)) or list(_describe_job_state(records, using))
    if job.is_queue_paused and job.state in WAITING_STATES:
        pauses = list(_describe_queue_pauses(job, using))
        is_due = blocker is None and job.run_after <= job.clock
        sentences = pauses + sentences if is_due else sentences + pauses
    return (*_describe_postponement(records), *sentences)


def _describe_limits_paused_by(
    job: HistoryJob, using: str, redact: Callable[[Any], Any]
) -> Iterator[JobHistoryMessage]:
    for limit in fetch_held_limits(IS_PAUSED & Q(paused_by_job_id=job.pk), using=using, redact=redact):
        yield build_message(
            _("This job has paused the limit {limit}, which resumes in {time}."),
            limit=ModelObjectReference(model_name="limitstate", key=limit.key),
            time=format_duration(limit.paused_for or timedelta(0)),
        )


def _describe_retry_refusal(job: HistoryJob, using: str) -> JobHistoryMessage | None:
    if job.retry_refusal is not None:
        return build_message(_("Retry is not available. {why}"), why=job.retry_refusal)
    if job.state in UNFINISHED_STATES:
        return None
    if job.unique_key is not None and not (job.unique_until_start and job.started_at):
        for pk, state in (
            Job.objects.using(using).with_unique_key(job.task, job.unique_key).values_list("pk", "state")
        ):
            holder = ModelObjectReference(model_name="job", key=str(pk), state=state)
            return build_message(
                _("Retry is not available while job {job} has the same unique key."), job=holder
            )
    if not (job.has_needs and (failed := find_failed_prerequisites([job.pk], using=using).get(job.pk))):
        return None
    state, job_id = failed
    if not state:
        return build_message(_("Retry is not available, because job {job} was deleted."), job=str(job_id))
    reference = ModelObjectReference(model_name="job", key=str(job_id), state=state)
    text = _("To run this job, first retry job {job} and any other earlier step that failed.")
    return build_message(text, job=reference)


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
                yield build_message(
                    _("Done at {at}, {time} after it was claimed."), at=job.finished_at, time=duration
                )
            if failure := get_attempt_failure(records, job.generation):
                yield build_message(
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
            yield build_message(text, why=get_failure_display_name(failure))
    if job.awaited_state == State.RUNNING:
        yield build_message(_("The result is pending until the task returns."))
    elif job.lacks_result:
        yield build_message(_("The result is lost, because the task did not return one that could be saved."))


def _describe_postponement(records: JobHistoryRecords) -> Iterator[JobHistoryMessage]:
    for event in records.events:
        if event.pk == records.job.postponement_id:
            yield build_message(
                _("{error}. The job has been postponed since {at}, because no worker had a matching task."),
                error=event.note_start.rstrip("."),
                at=event.created_at,
            )


def _describe_waiting_job(job: HistoryJob, using: str) -> Iterator[JobHistoryMessage]:
    if job.run_after > job.clock:
        yield build_message(
            _("Scheduled for {at}, in {time}."),
            at=job.run_after,
            time=format_duration(job.run_after - job.clock),
        )
    elif job.is_queue_paused:  # The caller describes the pause.
        return
    elif job.state == State.SCHEDULED:
        yield build_message(_("Was due at {at}; waiting for a worker to mark it as ready."), at=job.run_after)
    else:
        yield from _describe_queue_at_concurrency_limit(job, using) or [_describe_ready_job(job, using)]


def _describe_queue_at_concurrency_limit(job: HistoryJob, using: str) -> list[JobHistoryMessage]:
    """Return sentences explaining that the job is waiting because its queue is at its concurrency limit.

    The sentences name the queue's running jobs. Return an empty list if the limit has not been reached.
    """
    running = Job.objects.using(using).running().filter(queue=job.queue)
    if job.queue_concurrency is None or running.count() < job.queue_concurrency:
        return []
    sentence = build_message(
        _("Ready, but queue {queue} has reached its concurrency limit of {concurrency}."),
        queue=ModelObjectReference(model_name="queue", key=job.queue),
        concurrency=format_number(job.queue_concurrency),
    )
    return [sentence, *_describe_jobs_occupying_limit(running, job.clock)]


def _describe_ready_job(job: HistoryJob, using: str) -> JobHistoryMessage:
    queue = ModelObjectReference(model_name="queue", key=job.queue)
    if job.clock - job.run_after < EXPECTED_CLAIM_DELAY:
        return build_message(_("Ready: waiting for a worker that serves queue {queue}."), queue=queue)
    if any(worker.serves(job.queue) for worker in fetch_workers(using=using)):
        template = _(
            "Ready, and due since {at}: all workers of queue {queue} are busy, or other jobs are ahead of this job."
        )
    else:
        template = _("Ready, and due since {at}: no running worker serves queue {queue}.")
    return build_message(template, at=job.run_after, queue=queue)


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
    yield build_message(template, time=run_time, worker=worker, until=job.lease_until)
    if job.cancel_requested_at:
        who = _get_cancelling_actor(records)
        text = _("{who} requested cancellation at {at}.") if who else _("Cancellation was requested at {at}.")
        yield build_message(text, who=who, at=job.cancel_requested_at)


def _describe_failed_job(records: JobHistoryRecords) -> JobHistoryMessage:
    job = records.job
    at: JobHistoryMessageValue = job.finished_at or _("an unknown time")
    failure = next((each for each in reversed(records.failures) if each.generation == job.generation), None)
    if failure is None:
        return build_message(_("Failed at {at}."), at=at)
    if job.attempts >= job.max_attempts:
        template = _("Failed at {at} on attempt {attempts}, with no attempts left ({why}).")
    else:
        template = _("Failed at {at} and will not be retried ({why}).")
    return build_message(
        template, at=at, attempts=format_number(job.attempts), why=get_failure_display_name(failure)
    )


def _describe_cancelled_job(records: JobHistoryRecords) -> JobHistoryMessage:
    job = records.job
    at: JobHistoryMessageValue = job.finished_at or _("an unknown time")
    if job.cancel_requested_at:
        who = _get_cancelling_actor(records)
        template = _("Cancelled at {at} by {who}.") if who else _("Cancelled at {at}.")
        return build_message(template, at=at, who=who)
    if expiry := _get_last_event(records, EventKind.EXPIRED):
        return build_message(
            _("Cancelled at {at}: it had expired ({note})."), at=at, note=expiry.note_start or "-"
        )
    if any(failure.kind == FailureKind.PREREQUISITE for failure in records.failures):
        return build_message(_("Cancelled at {at}: a prerequisite did not succeed."), at=at)
    if (failure := get_attempt_failure(records, job.generation)) and failure.kind == FailureKind.CANCELLED:
        return build_message(
            _("Cancelled at {at} by its worker ({why})."), at=at, why=get_failure_display_name(failure)
        )
    if not records.can_view_failures:
        return build_message(
            _("Cancelled at {at}; showing the reason requires permission to view failures."), at=at
        )
    if not records.can_view_events:
        return build_message(
            _("Cancelled at {at}; showing the reason requires permission to view events."), at=at
        )
    return build_message(_("Cancelled at {at}; the reason was not recorded."), at=at)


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
        yield build_message(template, limit=reference)
        if limit.paused_for is None:
            return
    if not limit.is_known:
        yield build_message(unchecked, limit=limit.key)
    elif limit.paused_by_job_id == job.pk:
        yield build_message(_("blocked: the limit {limit} is paused"), limit=reference)
    elif limit.paused_for is not None and limit.paused_by_job_id is not None:
        yield build_message(
            _("blocked: job {job} has paused the limit {limit}, which resumes in {time}"),
            job=fetch_related_jobs({limit.paused_by_job_id: False}, using)[0].id_and_state_for_display,
            limit=reference,
            time=format_duration(limit.paused_for),
        )
    elif limit.is_ordered and (ahead := _describe_job_ahead(job, limit, active_jobs)):
        yield ahead
    elif limit.concurrency is not None and (active := count_rows(active_jobs)) >= limit.concurrency:
        template = _(
            "blocked: the concurrency limit {limit} is reached ({active} of {concurrency} jobs active)"
        )
        yield build_message(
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
        yield build_message(template, limit=reference, time=format_duration(limit.next_token_in))
    elif limit.is_ordered:
        yield build_message(unchecked, limit=reference)
    else:
        yield build_message(
            _(
                "blocked: waiting for a worker to unblock jobs in priority order; limit {limit} has free capacity"
            ),
            limit=reference,
        )


def _describe_late_start(
    limit: LimitStatus, active_jobs: QuerySet[Job], now: datetime
) -> JobHistoryMessage | None:
    """Describe the ready job that keeps a rate limit from refilling, if that delays the next job more than the rate."""
    rows = active_jobs.values_list("run_after", "pk", "state")[:MAX_FETCHED_RELATED_JOBS]
    ready_since, job_id, _state = min((row for row in rows if row[2] == State.READY), default=(now, 0, ""))
    if now - ready_since <= max(EXPECTED_START_DELAY, limit.next_token_in or timedelta(0)):
        return None
    return build_message(
        _("blocked: rate limit {limit} allowed job {job} {time} ago, but that job has not started"),
        limit=ModelObjectReference(model_name="limitstate", key=limit.key),
        job=ModelObjectReference(model_name="job", key=str(job_id), state=State.READY),
        time=format_duration(now - ready_since),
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
    return build_message(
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
        build_message(
            _("job {job} for {time}") if run_time else _("job {job}"),
            job=ModelObjectReference(model_name="job", key=str(job_id), state=state),
            time=format_duration(run_time),
        )
        for run_time, job_id, state in sorted(run_times, reverse=True)[:MAX_SHOWN_BLOCKING_JOBS]
    ]
    if len(run_times) > MAX_SHOWN_BLOCKING_JOBS:
        clauses.append(build_message(_("and others")))
    if clauses:
        yield build_message(_("The limit is occupied by {jobs}."), jobs=tuple(clauses))


def _describe_queue_pauses(job: HistoryJob, using: str) -> Iterator[JobHistoryMessage]:
    rows = Queue.objects.using(using).filter(HAS_ACTIVE_PAUSE, Q(name=job.queue) | Q(name=ALL_QUEUES))
    for queue in rows.order_by("-name")[:2]:
        name: JobHistoryMessageValue = ModelObjectReference(model_name="queue", key=queue.name)
        if queue.name == ALL_QUEUES:
            template = _("All queues were paused by {who} at {at}.")
        else:
            template = _("Queue {queue} was paused by {who} at {at}.")
        yield build_message(
            template, queue=name, who=queue.paused_by or _("an unknown user"), at=queue.paused_at or "?"
        )
        if queue.resume_at:
            yield build_message(_("Processing resumes at {at}."), at=queue.resume_at)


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
            return build_message(text, job=reference)
    if job.state == State.BLOCKED:
        if unfinished := [each for each in prerequisites.jobs if each.is_unfinished]:
            text = _("blocked: waiting for job {job}")
            return build_message(text, job=unfinished[0].id_and_state_for_display)
        if prerequisites.has_more:
            return build_message(_("blocked: waiting for other jobs"))
        return build_message(_("blocked: waiting for a worker to recheck its prerequisites"))
    if failed and job.state == State.CANCELLED and any(f.kind == FailureKind.PREREQUISITE for f in failures):
        text = _("cancelled: it depends on job {job}")
        return build_message(text, job=failed[0].id_and_state_for_display)
    return None
