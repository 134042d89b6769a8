"""Build the content of the app's admin index page: status, problems and charts.

A template draws the charts without JavaScript, so they work under a strict Content Security Policy.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django.db import DatabaseError
from django.http import HttpRequest
from django.utils.translation import gettext as _

from ..db.connections import limited
from ..db.errors import first_line
from ..db.routing import queue_database
from ..monitoring import health
from ..monitoring.health import Problem, QueueHealth
from ..monitoring.overview import Overview, overview
from ..monitoring.stats import TimeSeriesPoint, fetch_time_series
from ..monitoring.status import MAX_COUNTED_BLOCKED_JOBS, FailureGroup, WorkerHealth, format_capped_count
from . import display
from .display import admin_url

# For each statement: every open tab asks again and again, and would take a thread if somebody has locked a table.
PATIENCE = timedelta(seconds=3)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
# In the address of a page that shows the numbers anew: a day's charts are not read again every few seconds.
REFRESH = "refresh"
# Which model's permission shows a problem, and a part of the page.
SEEN_WITH = {
    health.FAILURES: "failure",
    health.REJECTIONS: "rejection",
    health.DEAD_WORKER: "worker",
    health.SCHEDULE: "schedule",
}

CHART_WIDTH, CHART_HEIGHT = 600, 80


def context(request: HttpRequest) -> dict[str, Any]:
    """Return what the page shows: only of what the user may view. Empty if that is nothing."""
    display.begin(request)
    may = {model: display.may_view(model) for model in ("job", "failure", "rejection", "worker", "schedule")}
    if not any(may.values()):
        return {}
    using = queue_database()
    try:
        # In a transaction: so a failed statement spoils none of the request's.
        with limited(using, PATIENCE):
            found = overview(using=using)
            hour = _charts(HOUR, timedelta(minutes=1), found, using)
            day = [] if REFRESH in request.GET else _charts(DAY, timedelta(minutes=15), found, using)
    except DatabaseError as error:
        return {"error": first_line(error)}
    return {
        "overview": found,
        "may": may,
        "sees_all": all(may.values()),
        "problems": [
            {"problem": problem, "url": _way_to(problem, found)}
            for problem in found.problems
            if may[SEEN_WITH.get(problem.kind, "job")]
        ],
        "queues": [
            {
                "queue": queue,
                "due": format_capped_count(queue.status.ready + queue.status.overdue),
                "running": format_capped_count(queue.status.running),
                "blocked": format_capped_count(queue.status.blocked, MAX_COUNTED_BLOCKED_JOBS),
                "scheduled": format_capped_count(queue.status.scheduled),
                "tone": _tone(queue.health),
                "is_wrong": queue.health in health.UNHEALTHY_STATUSES,  # why is said on top
                "url": admin_url("job_changelist", queue=queue.name),
            }
            for queue in found.queues
        ],
        "health": [
            (state.label, count)
            for state in WorkerHealth
            if (count := sum(worker.health == state for worker in found.workers))
        ],
        "workers": [
            {"worker": worker, "url": admin_url("worker_change", worker.id)} for worker in found.workers
        ],
        "failures": [{"group": group, "url": _way_to_group(group)} for group in found.failures],
        "reruns": [{"rerun": rerun, "url": admin_url("job_change", rerun.job_id)} for rerun in found.reruns],
        "hour": hour,
        "day": day,
    }


def _tone(queue_health: QueueHealth) -> str:
    """Return the class of a badge that says how a queue fares."""
    return {
        QueueHealth.IDLE: "plain",
        QueueHealth.BUSY: "done",
        QueueHealth.PAUSED: "scheduled",
        QueueHealth.BEHIND: "cancelled",
    }.get(queue_health, "failed")


def _way_to(problem: Problem, found: Overview) -> str:
    """Return the address of the page from which a problem can be mended; empty if there is none for the user."""
    match problem.kind:
        case QueueHealth.STUCK:
            expired = any(queue.name == problem.subject and queue.status.expired for queue in found.queues)
            return admin_url("job_changelist", queue=problem.subject, state="expired" if expired else "ready")
        case QueueHealth.UNSERVED | QueueHealth.BEHIND:
            return admin_url("job_changelist", queue=problem.subject)
        case health.NO_WORKER:
            return admin_url("worker_changelist")
        case health.FAILURES:
            return next(
                (_way_to_group(group) for group in found.failures if group.task == problem.subject), ""
            )
        case health.REJECTIONS:
            return admin_url("rejection_changelist", action="endings")
        case health.DEAD_WORKER:
            return admin_url("worker_change", problem.subject)
        case health.SCHEDULE:
            return admin_url("schedule_changelist", q=problem.subject)
    return ""


def _way_to_group(group: FailureGroup) -> str:
    return admin_url("failure_groups", task=group.task, exception_class=group.exception_class)


def _charts(over: timedelta, step: timedelta, found: Overview, using: str) -> list[Chart]:
    """Return what became of attempts, and for how long jobs waited, in each step of a time."""
    steps = fetch_time_series(over, step=step, using=using)
    if over == HOUR:
        attempts, waits = _("Attempts a minute, last hour"), _("Mean wait in seconds, last hour")
    else:
        attempts, waits = _("Attempts in 15 minutes, last day"), _("Mean wait in seconds, last day")

    def failed(item: TimeSeriesPoint) -> int:
        return item.failed + item.retried

    return [
        stacked(
            attempts,
            [(_("done"), "done"), (_("failed"), "failed")],
            [(item.since, (item.done, failed(item))) for item in steps],
            until=found.at,
            over=over,
            step=step,
        ),
        stacked(
            waits,
            [(_("seconds"), "wait")],
            [(item.since, (round(item.wait_seconds / item.claimed, 3),)) for item in steps if item.claimed],
            until=found.at,
            over=over,
            step=step,
        ),
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class Bar:
    """A part of a column, in the units of the picture, and its `tone`: a class of the stylesheet."""

    x: float
    y: float
    width: float
    height: float
    tone: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """What a column shows, for the table behind the picture."""

    since: datetime
    values: tuple[float, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Chart:
    """A picture and the same as a table. `most` is the height of the whole picture."""

    title: str
    names: tuple[str, ...]
    tones: tuple[str, ...]
    bars: tuple[Bar, ...]
    rows: tuple[Row, ...]
    most: float
    width: int = CHART_WIDTH
    height: int = CHART_HEIGHT


def stacked(
    title: str,
    series: Sequence[tuple[str, str]],
    points: Sequence[tuple[datetime, Sequence[float]]],
    *,
    until: datetime,
    over: timedelta,
    step: timedelta,
) -> Chart:
    """Return columns for the time before `until`, each of one or more values on top of each other.

    `series` gives each value its name and its tone; `points` may leave out steps in which there was nothing.
    """
    names, tones = tuple(name for name, _ in series), tuple(tone for _, tone in series)
    columns = over / step + 1
    wide = CHART_WIDTH / columns
    begin = until - over
    most = max((sum(values) for _, values in points), default=0.0)
    bars = []
    for since, values in points:
        x = max((since - begin) / step, 0.0) * wide
        top = float(CHART_HEIGHT)
        for value, tone in zip(values, tones, strict=True):
            if value > 0:
                tall = max(value / most * CHART_HEIGHT, 1.0)
                top -= tall
                bars.append(
                    Bar(
                        x=round(x, 2),
                        y=round(top, 2),
                        width=round(wide * 0.85, 2),
                        height=round(tall, 2),
                        tone=tone,
                    )
                )
    rows = tuple(Row(since=since, values=tuple(values)) for since, values in reversed(points))
    return Chart(title=title, names=names, tones=tones, bars=tuple(bars), rows=rows, most=most)
