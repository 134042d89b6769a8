"""Build the content of `JobAdmin`'s page for one job, including its unique key and its timeline.

The timeline is an SVG without a `viewBox`. Bars are sized in percent and text in pixels, so both stay legible
on small screens.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any, TypeAlias

from django.contrib import admin
from django.db import connections
from django.db.models import Case, TextField, Value, When
from django.db.models.functions import Cast, Length
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, pgettext

from ..constants import FINISHED_STATES, UNFINISHED_STATES, WAITING_STATES, State
from ..db.routing import queue_database
from ..db.sql import HOLDS_KEY
from ..formatting import spoken
from ..models import Job
from ..monitoring.explain import JobHistory, get_dependents, get_job_history
from ..monitoring.history import MAX_HISTORY_ROWS, Attempt, AttemptStatus, fetch_annotated_job, format_timestamp
from . import actions, display
from .display import EMPTY_VALUE, admin_url, truncate, render_link, render_sentence

# JSON up to this size is shown, its beginning at least; more is left to the download.
MAX_DISPLAY_BYTES = 1024 * 1024
MAX_DISPLAY_CHARS = 20_000
# A timeline with more entries is folded, so that the fields below it are not far away.
MAX_EXPANDED_ENTRIES = 15
JSON_COLUMNS = ("payload", "headers", "result")

MAX_UNIQUE_KEY_MATCHES = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class JsonSection:
    """A JSON column as the page shows it."""

    title: str
    text: str
    note: str
    url: str


def get_context(job: Any, *, redact: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the page's history, arguments and result, and the jobs before and after this one.

    Four queries, each with a bound; more only for a job in a flow, and one for a job that waits in vain. Nothing for a
    job that was deleted meanwhile.
    """
    using = queue_database()
    row = fetch_annotated_job(job.pk, using=using, **_get_json_annotations())
    if row is None:
        return {}
    history = get_job_history(
        row,
        failures=display.can_view("failure"),
        rejections=display.can_view("rejection"),
        events=display.can_view("event"),
        using=using,
    )
    json_sections = [
        _build_json_section(row, "payload", _("Arguments"), redact),
        _build_json_section(row, "result", _("Result"), redact),
    ]
    if row.headers_size is not None:  # few jobs have any
        json_sections.insert(1, _build_json_section(row, "headers", _("Headers"), redact))
    return {
        "documents": json_sections,
        "summary": [render_sentence(sentence) for sentence in history.summary],
        "picture": build_timeline_chart(history),
        "timeline": history.entries,
        "is_long": len(history.entries) > MAX_EXPANDED_ENTRIES,
        "more": [
            (label, admin_url(f"{name.removesuffix('s')}_changelist", job=job.pk))
            for name, label in _get_record_link_labels().items()
            if name in history.has_more
        ],
        "shown": MAX_HISTORY_ROWS,
        "sides": [group for group in (history.prerequisites, get_dependents(job, using)) if group is not None],
    }


def _get_record_link_labels() -> dict[str, str]:
    return {"failures": _("All failures"), "rejections": _("All rejections"), "events": _("All events")}


def get_available_actions(job: Any) -> list[actions.JobAction]:
    """Return what can be done to the job in its present state; the transition itself decides."""
    available = []
    if job.state in FINISHED_STATES:
        available.append(actions.RETRY)
    if job.state == State.SCHEDULED:
        available.append(actions.RUN_NOW)
    if job.state in WAITING_STATES:
        available += [actions.RESCHEDULE, actions.MOVE]
    if job.state == State.RUNNING:
        available.append(actions.REVOKE_LEASE)
    if job.state in UNFINISHED_STATES and not (job.state == State.RUNNING and job.cancel_requested_at):
        available.append(actions.CANCEL)
    return available


def get_json_download(job_id: int, column: str, *, redact: Callable[[Any], Any]) -> str | None:
    """Return all of a JSON column as text, without what `redact` hides; None if there is no such job."""
    text = (
        Job.objects.using(queue_database())
        .filter(pk=job_id)
        .annotate(text=Cast(column, TextField()))
        .values_list("text", flat=True)
        .first()
    )
    return None if text is None else _format_redacted_json(text, redact)


def _get_json_annotations() -> dict[str, Any]:
    """Return the size of each document, and the text of those that are not too large."""

    def text_if_small(column: str) -> Case:
        when_small = When(**{f"{column}_size__lte": MAX_DISPLAY_BYTES}, then=Cast(column, TextField()))
        return Case(when_small, default=Value(""), output_field=TextField())

    sizes = {f"{column}_size": Length(Cast(column, TextField())) for column in JSON_COLUMNS}
    return {**sizes, **{f"{column}_text": text_if_small(column) for column in JSON_COLUMNS}}


def _build_json_section(job: Any, column: str, title: str, redact: Callable[[Any], Any]) -> JsonSection:
    size = getattr(job, f"{column}_size")
    if size is None:
        return JsonSection(title=title, text="", note=pgettext("document", "None"), url="")
    url = admin_url("job_download", job.pk, column)
    if size > MAX_DISPLAY_BYTES:
        return JsonSection(
            title=title, text="", note=_("Too large to show: %(size)s bytes.") % {"size": size}, url=url
        )
    text = _format_redacted_json(getattr(job, f"{column}_text"), redact)
    note = ""
    if len(text) > MAX_DISPLAY_CHARS:
        note = _("Only the beginning is shown, %(shown)s of %(all)s characters.") % {
            "shown": MAX_DISPLAY_CHARS,
            "all": len(text),
        }
    return JsonSection(title=title, text=truncate(text, MAX_DISPLAY_CHARS), note=note, url=url)


def _format_redacted_json(text: str, redact: Callable[[Any], Any]) -> str:
    try:
        return display.format_json(redact(display.parse_json(text)))
    except RecursionError:
        return _("This is nested too deep to be shown.")


@admin.display(description=gettext_lazy("unique key"))
def unique_key(job: Any) -> str:
    """The key, which is unique within the task; and the live job that holds it, because of which a retry is refused."""
    if job.unique_key is None:
        return EMPTY_VALUE
    until = _("held until the job starts") if job.unique_until_start else _("held until the job ends")
    html = format_html(
        '<span class="pgqueue-worker">{}</span> <span class="pgqueue-quiet">{}', job.unique_key, until
    )
    holder = _find_unique_key_holder(job)
    if holder is not None:
        link = render_link(admin_url("job_change", holder), str(holder))
        html = format_html("{}; {}", html, format_html(_("job {} holds it now"), link))
    return format_html("{}</span>", html)


def _find_unique_key_holder(job: Any) -> int | None:
    """Return the other live job that holds the key of one that has ended, by the index on it."""
    if job.state not in FINISHED_STATES:
        return None
    others = Job.objects.using(queue_database()).with_unique_key(job.task, job.unique_key)
    holder_id: int | None = others.values_list("pk", flat=True).first()
    return holder_id


# The live jobs that hold a unique key, of whichever task. Raw for the loose scan: pgqueue_job_unique_key begins with
# the task, so that it is asked once for each task that has any such job. No lock.
UNIQUE_KEY_HOLDERS_SQL = f"""
    WITH RECURSIVE tasks AS (
        (SELECT task FROM django_pgqueue_job WHERE {HOLDS_KEY} ORDER BY task LIMIT 1)
        UNION ALL
        SELECT (SELECT j.task FROM django_pgqueue_job AS j WHERE {HOLDS_KEY} AND j.task > tasks.task
                ORDER BY j.task LIMIT 1)
        FROM tasks WHERE tasks.task IS NOT NULL
    )
    SELECT held.id FROM tasks CROSS JOIN LATERAL (
        SELECT j.id FROM django_pgqueue_job AS j
        WHERE j.task = tasks.task AND j.unique_key = %(key)s AND {HOLDS_KEY} LIMIT 1
    ) AS held
    ORDER BY held.id DESC LIMIT %(most)s
"""


def find_jobs_by_unique_key(key: str) -> list[int]:
    """Return the live jobs that hold the key, each for its task, however old they are; the newest first."""
    with connections[queue_database()].cursor() as cursor:
        cursor.execute(UNIQUE_KEY_HOLDERS_SQL, {"key": key, "most": MAX_UNIQUE_KEY_MATCHES})
        return [job_id for (job_id,) in cursor.fetchall()]


TimeSpan: TypeAlias = tuple[datetime, datetime]
# The newest attempts that are drawn; the list has the others.
MAX_DRAWN_ATTEMPTS = 12
LANE_PIXELS = 40
# So much of the width has each stretch of time at least: a second beside a week is still seen.
MIN_BAR_PERCENT = 4.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineBar:
    """A stretch of time; `x` and `width` as SVG has them."""

    variant: str
    x: str
    width: str


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineLane:
    """A line of words with its bars below, in pixels from the top; `marks` are the places of refused writes."""

    label: str
    top: int
    bars: Sequence[TimelineBar]
    marks: Sequence[str] = ()

    @property
    def text_y(self) -> int:
        """The line on which the words stand."""
        return self.top + 14

    @property
    def bar_y(self) -> int:
        """Where the bars begin."""
        return self.top + 20

    @property
    def mark_y(self) -> int:
        """The middle of the bars."""
        return self.top + 26


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineChart:
    """What the template draws; `left_out` are earlier attempts."""

    height: int
    lanes: Sequence[TimelineLane]
    start: str
    end: str
    is_to_scale: bool
    omitted_attempts: int

    @property
    def has_marks(self) -> bool:
        """Whether a refused write is drawn."""
        return any(lane.marks for lane in self.lanes)


class TimeAxis:
    """Where a moment stands between 0 and 100 percent: in order, and to scale unless an attempt would vanish."""

    def __init__(self, timestamps: Iterable[datetime], spans: Sequence[TimeSpan]) -> None:
        times = sorted(set(timestamps))
        self.is_empty = not times
        if self.is_empty:
            return
        self.start, self.end = times[0], times[-1]
        intervals = list(pairwise(times))
        total = (self.end - self.start) or timedelta(microseconds=1)
        min_percent = min(MIN_BAR_PERCENT, 60 / max(len(intervals), 1))
        self.is_to_scale = all((end - start) / total * 100 >= min_percent for start, end in spans if end > start)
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

    def get_position(self, at: datetime) -> str:
        """Return the place of one of the moments."""
        return f"{self._positions[at]:.2f}%"

    def build_bar(self, variant: str, start: datetime, end: datetime) -> TimelineBar:
        """Return a bar between two of the moments."""
        width = max(self._positions[end] - self._positions[start], 0.5)
        return TimelineBar(variant=variant, x=self.get_position(start), width=f"{width:.2f}%")


def build_timeline_chart(history: JobHistory) -> TimelineChart | None:
    """Return the picture; None for a job of whose claims no time is known."""
    attempts = history.attempts[-MAX_DRAWN_ATTEMPTS:]
    waits = [(each.waited_since, each.claimed_at) for each in attempts]
    waits = [*waits, (history.waiting_since, history.at)]
    waited = [(start, end) for start, end in waits if start and end and start <= end]
    spans = [span for attempt in attempts if (span := _get_attempt_span(attempt, history))]
    rejections = [rejection.created_at for attempt in attempts for rejection in attempt.rejections]
    axis = TimeAxis([*rejections, *(at for span in (*spans, *waited) for at in span)], spans)
    if not attempts or axis.is_empty:
        return None
    lanes = [_build_attempt_lane(attempt, history, axis, position) for position, attempt in enumerate(attempts, start=1)]
    return TimelineChart(
        height=LANE_PIXELS * (len(lanes) + 1),
        lanes=[
            TimelineLane(label=_("Waiting"), top=0, bars=[axis.build_bar("waiting", *wait) for wait in waited]),
            *lanes,
        ],
        start=format_timestamp(axis.start),
        end=format_timestamp(axis.end),
        is_to_scale=axis.is_to_scale,
        omitted_attempts=max(history.claims - len(attempts), 0),
    )


def _get_attempt_span(attempt: Attempt, history: JobHistory) -> TimeSpan | None:
    """Return how long the attempt had the job; a point if only one end of it is known."""
    end = history.at if attempt.outcome == AttemptStatus.RUNNING else attempt.ended_at
    times = [at for at in (attempt.claimed_at, end) if at]
    return (times[0], max(times)) if times else None


def _build_attempt_lane(attempt: Attempt, history: JobHistory, axis: TimeAxis, position: int) -> TimelineLane:
    span, until = _get_attempt_span(attempt, history), attempt.last_rejected_at
    bars = [axis.build_bar(attempt.outcome.value, *span)] if span else []
    if span and until and until > span[1]:
        bars.append(axis.build_bar("overrun", span[1], until))
    return TimelineLane(
        label=_format_lane_label(attempt, span),
        top=LANE_PIXELS * position,
        bars=bars,
        marks=[axis.get_position(rejection.created_at) for rejection in attempt.rejections],
    )


def _format_lane_label(attempt: Attempt, span: TimeSpan | None) -> str:
    params = {"generation": attempt.generation, "outcome": attempt.outcome.label}
    if span is None or attempt.claimed_at is None or span[0] == span[1]:
        return _("Generation %(generation)s: %(outcome)s") % params
    params["time"] = spoken(span[1] - span[0])
    if attempt.last_rejected_at and attempt.last_rejected_at > span[1]:
        params["more"] = spoken(attempt.last_rejected_at - span[1])
        return _("Generation %(generation)s: %(outcome)s, %(time)s + %(more)s") % params
    return _("Generation %(generation)s: %(outcome)s, %(time)s") % params
