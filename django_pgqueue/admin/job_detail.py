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
from .display import NOTHING, admin_url, cut, linked, told

# JSON up to this size is shown, its beginning at least; more is left to the download.
SHOWN_BYTES = 1024 * 1024
SHOWN_CHARS = 20_000
# A timeline with more entries is folded, so that the fields below it are not far away.
MAX_UNFOLDED_ENTRIES = 15
DOCUMENTS = ("payload", "headers", "result")

SHOWN_HOLDERS = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class Document:
    """A JSON column as the page shows it."""

    title: str
    text: str
    note: str
    url: str


def context(job: Any, *, redact: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the page's history, arguments and result, and the jobs before and after this one.

    Four queries, each with a bound; more only for a job in a flow, and one for a job that waits in vain. Nothing for a
    job that was deleted meanwhile.
    """
    using = queue_database()
    row = fetch_annotated_job(job.pk, using=using, **_document_columns())
    if row is None:
        return {}
    found = get_job_history(
        row,
        failures=display.may_view("failure"),
        rejections=display.may_view("rejection"),
        events=display.may_view("event"),
        using=using,
    )
    documents = [
        _document(row, "payload", _("Arguments"), redact),
        _document(row, "result", _("Result"), redact),
    ]
    if row.headers_size is not None:  # few jobs have any
        documents.insert(1, _document(row, "headers", _("Headers"), redact))
    return {
        "documents": documents,
        "summary": [told(sentence) for sentence in found.summary],
        "picture": picture_of(found),
        "timeline": found.entries,
        "is_long": len(found.entries) > MAX_UNFOLDED_ENTRIES,
        "more": [
            (label, admin_url(f"{name.removesuffix('s')}_changelist", job=job.pk))
            for name, label in _lists().items()
            if name in found.has_more
        ],
        "shown": MAX_HISTORY_ROWS,
        "sides": [side for side in (found.prerequisites, get_dependents(job, using)) if side is not None],
    }


def _lists() -> dict[str, str]:
    return {"failures": _("All failures"), "rejections": _("All rejections"), "events": _("All events")}


def verbs(job: Any) -> list[actions.Verb]:
    """Return what can be done to the job in its present state; the transition itself decides."""
    fitting = []
    if job.state in FINISHED_STATES:
        fitting.append(actions.RETRY)
    if job.state == State.SCHEDULED:
        fitting.append(actions.RUN_NOW)
    if job.state in WAITING_STATES:
        fitting += [actions.RESCHEDULE, actions.MOVE]
    if job.state == State.RUNNING:
        fitting.append(actions.REVOKE_LEASE)
    if job.state in UNFINISHED_STATES and not (job.state == State.RUNNING and job.cancel_requested_at):
        fitting.append(actions.CANCEL)
    return fitting


def download(job_id: int, column: str, *, redact: Callable[[Any], Any]) -> str | None:
    """Return all of a JSON column as text, without what `redact` hides; None if there is no such job."""
    text = (
        Job.objects.using(queue_database())
        .filter(pk=job_id)
        .annotate(text=Cast(column, TextField()))
        .values_list("text", flat=True)
        .first()
    )
    return None if text is None else _readable(text, redact)


def _document_columns() -> dict[str, Any]:
    """Return the size of each document, and the text of those that are not too large."""

    def text(column: str) -> Case:
        whole = When(**{f"{column}_size__lte": SHOWN_BYTES}, then=Cast(column, TextField()))
        return Case(whole, default=Value(""), output_field=TextField())

    sizes = {f"{column}_size": Length(Cast(column, TextField())) for column in DOCUMENTS}
    return {**sizes, **{f"{column}_text": text(column) for column in DOCUMENTS}}


def _document(job: Any, column: str, title: str, redact: Callable[[Any], Any]) -> Document:
    size = getattr(job, f"{column}_size")
    if size is None:
        return Document(title=title, text="", note=pgettext("document", "None"), url="")
    url = admin_url("job_download", job.pk, column)
    if size > SHOWN_BYTES:
        return Document(
            title=title, text="", note=_("Too large to show: %(size)s bytes.") % {"size": size}, url=url
        )
    text = _readable(getattr(job, f"{column}_text"), redact)
    note = ""
    if len(text) > SHOWN_CHARS:
        note = _("Only the beginning is shown, %(shown)s of %(all)s characters.") % {
            "shown": SHOWN_CHARS,
            "all": len(text),
        }
    return Document(title=title, text=cut(text, SHOWN_CHARS), note=note, url=url)


def _readable(text: str, redact: Callable[[Any], Any]) -> str:
    try:
        return display.indented(redact(display.parsed(text)))
    except RecursionError:
        return _("This is nested too deep to be shown.")


@admin.display(description=gettext_lazy("unique key"))
def unique_key(job: Any) -> str:
    """The key, which is unique within the task; and the live job that holds it, because of which a retry is refused."""
    if job.unique_key is None:
        return NOTHING
    until = _("held until the job starts") if job.unique_until_start else _("held until the job ends")
    shown = format_html(
        '<span class="pgqueue-worker">{}</span> <span class="pgqueue-quiet">{}', job.unique_key, until
    )
    holder = _holder(job)
    if holder is not None:
        link = linked(admin_url("job_change", holder), str(holder))
        shown = format_html("{}; {}", shown, format_html(_("job {} holds it now"), link))
    return format_html("{}</span>", shown)


def _holder(job: Any) -> int | None:
    """Return the other live job that holds the key of one that has ended, by the index on it."""
    if job.state not in FINISHED_STATES:
        return None
    others = Job.objects.using(queue_database()).with_unique_key(job.task, job.unique_key)
    found: int | None = others.values_list("pk", flat=True).first()
    return found


# The live jobs that hold a unique key, of whichever task. Raw for the loose scan: pgqueue_job_unique_key begins with
# the task, so that it is asked once for each task that has any such job. No lock.
HOLDERS = f"""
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


def holders_of(key: str) -> list[int]:
    """Return the live jobs that hold the key, each for its task, however old they are; the newest first."""
    with connections[queue_database()].cursor() as cursor:
        cursor.execute(HOLDERS, {"key": key, "most": SHOWN_HOLDERS})
        return [job_id for (job_id,) in cursor.fetchall()]


Span: TypeAlias = tuple[datetime, datetime]
# The newest attempts that are drawn; the list has the others.
MAX_DRAWN_ATTEMPTS = 12
LANE_PIXELS = 40
# So much of the width has each stretch of time at least: a second beside a week is still seen.
LEAST_PERCENT = 4.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Bar:
    """A stretch of time; `x` and `width` as SVG has them."""

    tone: str
    x: str
    width: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Lane:
    """A line of words with its bars below, in pixels from the top; `marks` are the places of refused writes."""

    label: str
    top: int
    bars: Sequence[Bar]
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
class Picture:
    """What the template draws; `left_out` are earlier attempts."""

    height: int
    lanes: Sequence[Lane]
    begin: str
    end: str
    is_to_scale: bool
    left_out: int

    @property
    def has_marks(self) -> bool:
        """Whether a refused write is drawn."""
        return any(lane.marks for lane in self.lanes)


class Axis:
    """Where a moment stands between 0 and 100 percent: in order, and to scale unless an attempt would vanish."""

    def __init__(self, moments: Iterable[datetime], spans: Sequence[Span]) -> None:
        known = sorted(set(moments))
        self.is_empty = not known
        if self.is_empty:
            return
        self.begin, self.end = known[0], known[-1]
        stretches = list(pairwise(known))
        whole = (self.end - self.begin) or timedelta(microseconds=1)
        least = min(LEAST_PERCENT, 60 / max(len(stretches), 1))
        self.is_to_scale = all((end - begin) / whole * 100 >= least for begin, end in spans if end > begin)
        shares = [
            0.0 if self.is_to_scale or not any(begin <= at < end for begin, end in spans) else least
            for at, _until in stretches
        ]
        rest = 100 - sum(shares)
        self._places = {self.begin: 0.0}
        place = 0.0
        for share, (at, until) in zip(shares, stretches, strict=True):
            place += share + rest * ((until - at) / whole)
            self._places[until] = min(place, 100.0)

    def percent(self, at: datetime) -> str:
        """Return the place of one of the moments."""
        return f"{self._places[at]:.2f}%"

    def bar(self, tone: str, begin: datetime, end: datetime) -> Bar:
        """Return a bar between two of the moments."""
        width = max(self._places[end] - self._places[begin], 0.5)
        return Bar(tone=tone, x=self.percent(begin), width=f"{width:.2f}%")


def picture_of(history: JobHistory) -> Picture | None:
    """Return the picture; None for a job of whose claims no time is known."""
    attempts = history.attempts[-MAX_DRAWN_ATTEMPTS:]
    waits = [(each.waited_since, each.claimed_at) for each in attempts]
    waits = [*waits, (history.waiting_since, history.at)]
    waited = [(begin, end) for begin, end in waits if begin and end and begin <= end]
    spans = [span for attempt in attempts if (span := _span(attempt, history))]
    rejections = [rejection.created_at for attempt in attempts for rejection in attempt.rejections]
    axis = Axis([*rejections, *(at for span in (*spans, *waited) for at in span)], spans)
    if not attempts or axis.is_empty:
        return None
    lanes = [_lane(attempt, history, axis, place) for place, attempt in enumerate(attempts, start=1)]
    return Picture(
        height=LANE_PIXELS * (len(lanes) + 1),
        lanes=[
            Lane(label=_("Waiting"), top=0, bars=[axis.bar("waiting", *wait) for wait in waited]),
            *lanes,
        ],
        begin=format_timestamp(axis.begin),
        end=format_timestamp(axis.end),
        is_to_scale=axis.is_to_scale,
        left_out=max(history.claims - len(attempts), 0),
    )


def _span(attempt: Attempt, history: JobHistory) -> Span | None:
    """Return how long the attempt had the job; a point if only one end of it is known."""
    end = history.at if attempt.outcome == AttemptStatus.RUNNING else attempt.ended_at
    known = [at for at in (attempt.claimed_at, end) if at]
    return (known[0], max(known)) if known else None


def _lane(attempt: Attempt, history: JobHistory, axis: Axis, place: int) -> Lane:
    span, until = _span(attempt, history), attempt.last_rejected_at
    bars = [axis.bar(attempt.outcome.value, *span)] if span else []
    if span and until and until > span[1]:
        bars.append(axis.bar("overrun", span[1], until))
    return Lane(
        label=_label(attempt, span),
        top=LANE_PIXELS * place,
        bars=bars,
        marks=[axis.percent(rejection.created_at) for rejection in attempt.rejections],
    )


def _label(attempt: Attempt, span: Span | None) -> str:
    words = {"generation": attempt.generation, "outcome": attempt.outcome.label}
    if span is None or attempt.claimed_at is None or span[0] == span[1]:
        return _("Generation %(generation)s: %(outcome)s") % words
    words["time"] = spoken(span[1] - span[0])
    if attempt.last_rejected_at and attempt.last_rejected_at > span[1]:
        words["more"] = spoken(attempt.last_rejected_at - span[1])
        return _("Generation %(generation)s: %(outcome)s, %(time)s + %(more)s") % words
    return _("Generation %(generation)s: %(outcome)s, %(time)s") % words
