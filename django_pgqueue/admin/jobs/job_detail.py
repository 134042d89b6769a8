"""Build the content of `JobAdmin`'s page for one job, including its unique key and its timeline.

The timeline is an SVG without a `viewBox`. Bars are sized in percent and text in pixels, so both stay legible
on small screens.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from django.db.models import F, TextField
from django.db.models.functions import Cast, Length
from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from ...constants import (
    EXTERNAL_ID_HEADER,
    FINISHED_STATES,
    SETTLE_TASK,
    UNFINISHED_STATES,
    WAITING_STATES,
    State,
)
from ...db.routing import get_queue_database
from ...db.sql import HOLDS_UNIQUE_KEY, fetch_all
from ...models import Job
from ...models.payloads import HideSensitiveArguments
from ...models.querysets import PRUNED_REFUSAL
from ...monitoring.arguments import JobValueReader
from ...monitoring.job_story.attempts import AttemptRecord, AttemptStatus
from ...monitoring.job_story.explain import JobHistory, get_job_history
from ...monitoring.job_story.records import MAX_HISTORY_ROWS, fetch_job_with_history_fields
from ...monitoring.job_story.related_jobs import PrerequisiteOrDependentList, get_dependents
from ...monitoring.job_story.workflows import StageProgress, get_workflow_progress
from ...text.formatting import attach_units, format_duration, format_number, format_timestamp
from .. import display
from ..arguments import JsonTextIfShort, format_value
from ..display import admin_url, render_link, truncate
from . import actions
from .workflows import build_workflow_context, describe_settling_job

if TYPE_CHECKING:
    from ..rows import JobRow

# JSON up to this size is displayed, possibly truncated. Larger values can only be downloaded.
MAX_DISPLAY_BYTES = 1024 * 1024
MAX_DISPLAY_CHARS = 20_000
# Longer timelines are collapsed, to keep the fields below them in view.
MAX_EXPANDED_ENTRIES = 15
JSON_COLUMNS = ("payload", "headers", "result")

MAX_UNIQUE_KEY_MATCHES = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class JobJsonSection:
    """A section of the job page that displays the arguments, headers or result."""

    title: str
    text: str
    note: str
    url: str


def build_job_page_context(job: JobRow, *, redact: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the template context with the job's history, arguments, result and dependencies.

    The context is empty if the job was deleted while the page was loading.
    """
    job.redact = redact
    using = get_queue_database()
    row = fetch_job_with_history_fields(job.pk, using=using, **_build_json_size_and_text_annotations())
    if row is None:
        return {}
    history = get_job_history(
        row,
        failures=display.match_visible("failure"),
        rejections=display.match_visible("rejection"),
        events=display.can_view_all("event"),
        using=using,
        redact=redact,
    )
    titles = {"payload": _("Arguments"), "result": _("Result"), "headers": _("Headers")}
    is_in_workflow = (row.has_needs or job.has_dependents) and row.retry_refusal != PRUNED_REFUSAL
    visible = display.match_visible("job")
    workflow = get_workflow_progress(job.pk, visible=visible, using=using) if is_in_workflow else None
    return {
        "state_badge": display.state(job),
        "state_summary": history.state_summary,
        "attempt_summary": history.attempt_summary,
        "retry_refusal": history.retry_refusal,
        "json_sections": {
            column: _build_json_section(row, column, title, redact)
            for column, title in titles.items()
            if getattr(row, f"{column}_size") is not None and getattr(row, f"{column}_text") != "null"
        },
        "answers": history.answers,
        "last_failure": history.last_failure,
        "external_id": _get_redacted_external_id(history, redact),
        "parent_job": history.parent,
        "child_jobs": history.children,
        "child_jobs_url": admin_url("job_changelist", parent=job.pk) if history.has_more_children else "",
        **build_workflow_context(history),
        "settling_note": describe_settling_job(job) if job.task == SETTLE_TASK else "",
        "workflow": workflow,
        "stages": [(stage, _render_workflow_stage_badges(stage)) for stage in workflow.stages]
        if workflow
        else [],
        "chart": build_timeline_chart(history),
        "timeline": history.entries,
        "can_view_claim_times": all(map(display.can_view_all, ("failure", "rejection"))),
        "can_name_other_jobs": not visible,
        "is_long": len(history.entries) > MAX_EXPANDED_ENTRIES,
        "is_truncated": bool(history.has_more),
        "record_links": [
            (label, admin_url(page, job=job.pk))
            for kind, page, label in (
                ("failures", "failure_changelist", _("All failures")),
                ("rejections", "rejection_changelist", _("All rejections")),
            )
            if kind in history.has_more
        ],
        "max_records": MAX_HISTORY_ROWS,
        "dependency_groups": [
            group for group in (history.prerequisites, _get_later_steps(job, using)) if group is not None
        ],
    }


def _get_later_steps(job: JobRow, using: str) -> PrerequisiteOrDependentList | None:
    """Return the job's dependents without the workflow's settling job, which waits for every step."""
    dependents = get_dependents(job, using)
    steps = [each for each in dependents.jobs if each.task != SETTLE_TASK] if dependents else []
    return replace(dependents, jobs=steps) if dependents and steps else None


def _get_redacted_external_id(history: JobHistory, redact: Callable[[Any], Any]) -> Any:
    headers = history.external_id and redact({EXTERNAL_ID_HEADER: history.external_id})
    return headers.get(EXTERNAL_ID_HEADER) if isinstance(headers, dict) else None


def _render_workflow_stage_badges(stage: StageProgress) -> list[str]:
    """Render badges, such as "3 failed", that count the jobs in one step of a workflow by state.

    Each badge links to one of the jobs that it counts.
    """
    return [
        render_link(
            admin_url("job_change", stage.example_job_ids[state]),
            f"{format_number(stage.counts[state])} {state.label}",
            css_class=f"pgqueue-badge pgqueue-{state.value}",
        )
        for state in State
        if state in stage.counts
    ]


def get_available_job_actions(
    job: JobRow, *, retry_refusal: object, undone_workflow: object
) -> list[actions.JobAction]:
    """Return the admin actions, such as retry or cancel, that apply to the job's current state."""
    available = []
    if job.state in FINISHED_STATES and retry_refusal is None:
        available.append(actions.RETRY)
    if job.state == State.SCHEDULED and job.answer_deadline is None:
        available.append(actions.RUN_NOW)
    if job.state in WAITING_STATES:
        available.append(actions.MOVE)
    is_stopping = job.state == State.RUNNING and job.cancel_requested_at
    if job.state in UNFINISHED_STATES and not (is_stopping or undone_workflow) and job.task != SETTLE_TASK:
        available.append(actions.CANCEL)
    return available


def get_job_json_for_download(job_id: int, column: str, *, redact: Callable[[Any], Any]) -> str | None:
    """Return a job's arguments, headers or result as JSON text for download, with secrets hidden.

    Return None if the job does not exist or the value is NULL.
    """
    job = Job.objects.using(get_queue_database()).filter(pk=job_id)
    task, text = job.values_list("task", Cast(_select_json(column), TextField())).first() or ("", None)
    return (
        None
        if text is None
        else _format_redacted_json(text, task, column, redact, display.format_readable_json)
    )


def _build_json_size_and_text_annotations() -> dict[str, Any]:
    """Return annotations for each JSON column's size, and for its text if small enough to display."""
    annotations: dict[str, Any] = {}
    for column in JSON_COLUMNS:
        annotations[f"{column}_size"] = Length(Cast(_select_json(column), TextField()))
        annotations[f"{column}_text"] = JsonTextIfShort(_select_json(column), max_size=MAX_DISPLAY_BYTES)
    return annotations


def _select_json(column: str) -> F | HideSensitiveArguments:
    return HideSensitiveArguments(column) if column == "payload" else F(column)


def _build_json_section(job: Job, column: str, title: str, redact: Callable[[Any], Any]) -> JobJsonSection:
    size = getattr(job, f"{column}_size")
    url = admin_url("job_download", job.pk, column)
    if size > MAX_DISPLAY_BYTES:
        return JobJsonSection(
            title=title,
            text="",
            note=attach_units(_("Too large to show: %(size)s bytes.") % {"size": format_number(size)}),
            url=url,
        )
    formatter = _format_payload if column == "payload" else display.format_readable_json
    text = _format_redacted_json(getattr(job, f"{column}_text"), job.task, column, redact, formatter)
    note = "" if text else pgettext("document", "None")
    if len(text) > MAX_DISPLAY_CHARS:
        note = _("Showing the first %(shown)s of %(all)s characters.") % {
            "shown": format_number(MAX_DISPLAY_CHARS),
            "all": format_number(len(text)),
        }
    return JobJsonSection(title=title, text=truncate(text, MAX_DISPLAY_CHARS), note=note, url=url)


def _format_payload(payload: Any) -> str:
    """Format a job's arguments for display, one per line, followed by any options stored with them."""
    match payload:
        case {"args": list(args), "kwargs": dict(kwargs), **options}:
            lines = [display.format_readable_json(value) for value in args]
            lines += [f"{name}={display.format_readable_json(value)}" for name, value in kwargs.items()]
            lines += [
                f"# {name}: {_format_option(name, value)}"
                for name, value in options.items()
                if not _is_internal_option(name, value)
            ]
            return "\n".join(lines)
    return display.format_readable_json(payload)


def _format_option(name: object, value: Any) -> str:
    is_callback = name == "on_failure" and isinstance(value, dict) and "task" in value
    return str(value["task"]) if is_callback else format_value(value)


def _is_internal_option(name: object, value: Any) -> bool:
    """Return whether a key of the payload is bookkeeping, or something that the page already shows elsewhere."""
    return name in ("sensitive", "retry_refusal") or (isinstance(value, dict) and "on_cancel" in value)


def _format_redacted_json(
    text: str, task: str, column: str, redact: Callable[[Any], Any], formatter: Callable[[Any], str]
) -> str:
    try:
        return formatter(JobValueReader(redact).read(text, task=task if column == "payload" else None))
    except RecursionError:
        return _("This value is too deeply nested to display.")


# Find the unfinished jobs of any task that hold a unique key. The index pgqueue_job_unique_key starts with
# the task, so this loose index scan, which the ORM cannot express, probes it once per task. It takes no row
# locks.
UNIQUE_KEY_HOLDERS_SQL = f"""
    WITH RECURSIVE tasks AS (
        (SELECT task FROM django_pgqueue_job WHERE {HOLDS_UNIQUE_KEY} ORDER BY task LIMIT 1)
        UNION ALL
        SELECT (SELECT j.task FROM django_pgqueue_job AS j WHERE {HOLDS_UNIQUE_KEY} AND j.task > tasks.task
                ORDER BY j.task LIMIT 1)
        FROM tasks WHERE tasks.task IS NOT NULL
    )
    SELECT held.id FROM tasks CROSS JOIN LATERAL (
        SELECT j.id FROM django_pgqueue_job AS j
        WHERE j.task = tasks.task AND j.unique_key = %(key)s AND {HOLDS_UNIQUE_KEY} LIMIT 1
    ) AS held
    ORDER BY held.id DESC LIMIT %(limit)s
"""


def find_jobs_by_unique_key(key: str) -> list[int]:
    """Return the IDs of the unfinished jobs that reserve this deduplication key, newest first."""
    params = {"key": key, "limit": MAX_UNIQUE_KEY_MATCHES}
    return [job_id for (job_id,) in fetch_all(UNIQUE_KEY_HOLDERS_SQL, params, get_queue_database())]


type TimeSpan = tuple[datetime, datetime]
# The chart draws only the latest attempts. The list below it includes earlier ones.
MAX_DRAWN_ATTEMPTS = 12
LANE_PIXELS = 40
# The minimum width of an attempt's bar, so that one second remains visible next to one week.
MIN_BAR_PERCENT = 4.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineBar:
    """A bar in a job's timeline chart. `x` and `width` are percentages of the chart's width."""

    variant: str
    x: str
    width: str


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineChartRow:
    """One row of a job's timeline chart: a label with bars below it.

    `top` is the vertical offset in pixels. `marks` holds the x positions of markers that show when a worker
    tried to update the job after losing ownership of it.
    """

    label: str
    top: int
    bars: Sequence[TimelineBar]
    marks: Sequence[str] = ()

    @property
    def text_y(self) -> int:
        """The y coordinate of the label's baseline, in pixels."""
        return self.top + 14

    @property
    def bar_y(self) -> int:
        """The y coordinate of the top of the bars, in pixels."""
        return self.top + 20

    @property
    def rejection_marker_y(self) -> int:
        """The y coordinate, in pixels, of the dots that mark rejected writes in this row of the chart."""
        return self.top + 26


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineChart:
    """The data for the SVG chart of a job's most recent attempts."""

    height: int
    lanes: Sequence[TimelineChartRow]
    start: str
    end: str
    is_to_scale: bool
    omitted_attempts: int

    @property
    def has_rejection_markers(self) -> bool:
        """Whether the chart marks any write that was rejected because a worker no longer owned the job."""
        return any(lane.marks for lane in self.lanes)


class TimelineAxis:
    """Maps timestamps to horizontal chart positions from 0 to 100 percent.

    The scale is linear unless an attempt would be too narrow to see, in which case attempts are widened.
    """

    def __init__(self, timestamps: Iterable[datetime], spans: Sequence[TimeSpan]) -> None:
        times = sorted(set(timestamps))
        self.is_empty = not times
        if self.is_empty:
            return
        self.start, self.end = times[0], times[-1]
        intervals = list(pairwise(times))
        total = (self.end - self.start) or timedelta(microseconds=1)
        min_percent = min(MIN_BAR_PERCENT, 60 / max(len(intervals), 1))
        self.is_to_scale = all(
            (end - start) / total * 100 >= min_percent for start, end in spans if end > start
        )
        reserved_widths = [
            0.0 if self.is_to_scale or not any(start <= at < end for start, end in spans) else min_percent
            for at, _until in intervals
        ]
        rest = 100 - sum(reserved_widths)
        self._positions = {self.start: 0.0}
        position = 0.0
        for reserved, (at, until) in zip(reserved_widths, intervals, strict=True):
            position += reserved + rest * ((until - at) / total)
            self._positions[until] = min(position, 100.0)

    def get_x_position(self, at: datetime) -> str:
        """Return a timestamp's horizontal position as a percentage of the chart's width, such as "25.00%".

        `at` must be one of the timestamps from which the axis was built.
        """
        return f"{self._positions[at]:.2f}%"

    def build_bar(self, variant: str, start: datetime, end: datetime) -> TimelineBar:
        """Return a bar that spans two timestamps on this axis."""
        width = max(self._positions[end] - self._positions[start], 0.5)
        return TimelineBar(variant=variant, x=self.get_x_position(start), width=f"{width:.2f}%")


def build_timeline_chart(history: JobHistory) -> TimelineChart | None:
    """Build a job's timeline chart, or return None if it has no attempts or no recorded times."""
    distinct_attempts = [each for each in history.attempts if each.postponed_since is None]
    attempts = distinct_attempts[-MAX_DRAWN_ATTEMPTS:]
    waits = [(each.waited_since, each.claimed_at) for each in attempts]
    waits = [*waits, (history.waiting_since, history.at)]
    waited = [(start, end) for start, end in waits if start and end and start <= end]
    spans = [span for attempt in attempts if (span := _get_attempt_start_and_end(attempt, history))]
    rejections = [rejection.created_at for attempt in attempts for rejection in attempt.rejections]
    axis = TimelineAxis([*rejections, *(at for span in (*spans, *waited) for at in span)], spans)
    if not attempts or axis.is_empty:
        return None
    lanes = [
        _build_timeline_row_for_attempt(attempt, history, axis, position)
        for position, attempt in enumerate(attempts, start=1)
    ]
    return TimelineChart(
        height=LANE_PIXELS * (len(lanes) + 1),
        lanes=[
            TimelineChartRow(
                label=_("Waiting"), top=0, bars=[axis.build_bar("waiting", *wait) for wait in waited]
            ),
            *lanes,
        ],
        start=format_timestamp(axis.start),
        end=format_timestamp(axis.end),
        is_to_scale=axis.is_to_scale,
        omitted_attempts=history.claims - len(history.attempts) + len(distinct_attempts) - len(attempts),
    )


def _get_attempt_start_and_end(attempt: AttemptRecord, history: JobHistory) -> TimeSpan | None:
    """Return the attempt's start and end times. If only one is known, it is used for both."""
    end = history.at if attempt.outcome == AttemptStatus.RUNNING else attempt.ended_at
    times = [at for at in (attempt.claimed_at, end) if at]
    return (times[0], max(times)) if times else None


def _build_timeline_row_for_attempt(
    attempt: AttemptRecord, history: JobHistory, axis: TimelineAxis, position: int
) -> TimelineChartRow:
    span, until = _get_attempt_start_and_end(attempt, history), attempt.last_rejected_at
    bars = [axis.build_bar(attempt.outcome.value, *span)] if span else []
    if span and until and until > span[1]:
        bars.append(axis.build_bar("overrun", span[1], until))
    return TimelineChartRow(
        label=_format_timeline_row_label(attempt, span),
        top=LANE_PIXELS * position,
        bars=bars,
        marks=[axis.get_x_position(rejection.created_at) for rejection in attempt.rejections],
    )


def _format_timeline_row_label(attempt: AttemptRecord, span: TimeSpan | None) -> str:
    params = {"generation": attempt.generation, "outcome": attempt.outcome.label}
    if span is None or attempt.claimed_at is None or span[0] == span[1]:
        return _("Generation %(generation)s: %(outcome)s") % params
    params["time"] = format_duration(span[1] - span[0])
    return _("Generation %(generation)s: %(outcome)s, %(time)s") % params
