"""Read the records of one job with bounded queries, for the other modules of `monitoring.job_story`."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, cast

from django.db.models import Case, Exists, F, Func, JSONField, OuterRef, Q, QuerySet, When
from django.db.models.expressions import RawSQL
from django.db.models.functions import JSONObject, Left, Now, Right

from ...constants import (
    ALL_QUEUES,
    EXTERNAL_ID_HEADER,
    FINISHED_STATES,
    PARENT_JOB_HEADER,
    WAITING_STATES,
    State,
)
from ...db.sql import LACKS_RESULT
from ...jobs.late_results import build_death_failures
from ...models import Answer, Effect, Event, Failure, Job, Prerequisite, Queue, Rejection
from ...models.event import select_postponement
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
from ...tracebacks import MAX_TRACEBACK_CHARS

# The number of rows read for each kind of record. The admin's lists have older failures and rejections.
MAX_HISTORY_ROWS = 50
MAX_SHOWN_RELATED_JOBS = 20
MAX_HISTORY_MESSAGE_CHARS = 2_000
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
