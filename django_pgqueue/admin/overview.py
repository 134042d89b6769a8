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

from ..db.connections import atomic_with_statement_timeout
from ..db.errors import first_line
from ..db.routing import queue_database
from ..monitoring import health
from ..monitoring.health import Problem, QueueHealth
from ..monitoring.overview import Overview, overview
from ..monitoring.stats import TimeSeriesPoint, fetch_time_series
from ..monitoring.status import MAX_COUNTED_BLOCKED_JOBS, FailureGroup, WorkerHealth, format_capped_count
from . import display
from .display import admin_url

# Every open browser tab polls this page. Without a timeout, a locked table would tie up web server threads.
STATEMENT_TIMEOUT = timedelta(seconds=3)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
# The query parameter that marks an automatic refresh, which skips the 24-hour charts.
REFRESH_PARAM = "refresh"
# The model that a user must be allowed to view to see each kind of problem. Defaults to "job".
MODEL_BY_PROBLEM_KIND = {
    health.FAILURES: "failure",
    health.REJECTIONS: "rejection",
    health.DEAD_WORKER: "worker",
    health.SCHEDULE: "schedule",
}

CHART_WIDTH, CHART_HEIGHT = 600, 80


def build_overview_page_context(request: HttpRequest) -> dict[str, Any]:
    """Return the overview's template context, or an empty dict if the user can view no part of it."""
    display.set_current_request(request)
    can_view = {
        model: display.can_view(model) for model in ("job", "failure", "rejection", "worker", "schedule")
    }
    if not any(can_view.values()):
        return {}
    using = queue_database()
    try:
        # This is an atomic block, so a failed query does not break the request's transaction.
        with atomic_with_statement_timeout(using, STATEMENT_TIMEOUT):
            data = overview(using=using)
            hour = _build_charts(HOUR, timedelta(minutes=1), data, using)
            day = (
                [] if REFRESH_PARAM in request.GET else _build_charts(DAY, timedelta(minutes=15), data, using)
            )
    except DatabaseError as error:
        return {"error": first_line(error)}
    return {
        "overview": data,
        "can_view": can_view,
        "can_view_all": all(can_view.values()),
        "problems": [
            {"problem": problem, "url": _get_problem_url(problem, data)}
            for problem in data.problems
            if can_view[MODEL_BY_PROBLEM_KIND.get(problem.kind, "job")]
        ],
        "queues": [
            {
                "queue": queue,
                "due": format_capped_count(queue.status.ready + queue.status.overdue),
                "running": format_capped_count(queue.status.running),
                "blocked": format_capped_count(queue.status.blocked, MAX_COUNTED_BLOCKED_JOBS),
                "scheduled": format_capped_count(queue.status.scheduled),
                "variant": _get_health_badge_css_suffix(queue.health),
                "has_problem": queue.health
                in health.UNHEALTHY_STATUSES,  # The list of problems already shows the reason.
                "url": admin_url("job_changelist", queue=queue.name),
            }
            for queue in data.queues
        ],
        "health": [
            (state.label, count)
            for state in WorkerHealth
            if (count := sum(worker.health == state for worker in data.workers))
        ],
        "workers": [
            {"worker": worker, "url": admin_url("worker_change", worker.id)} for worker in data.workers
        ],
        "failures": [{"group": group, "url": _get_failure_group_url(group)} for group in data.failures],
        "reruns": [{"rerun": rerun, "url": admin_url("job_change", rerun.job_id)} for rerun in data.reruns],
        "hour": hour,
        "day": day,
    }


def _get_health_badge_css_suffix(queue_health: QueueHealth) -> str:
    """Return the CSS class suffix for a queue's health badge."""
    return {
        QueueHealth.IDLE: "plain",
        QueueHealth.BUSY: "done",
        QueueHealth.PAUSED: "scheduled",
        QueueHealth.BEHIND: "cancelled",
    }.get(queue_health, "failed")


def _get_problem_url(problem: Problem, data: Overview) -> str:
    """Return the URL of the admin page for investigating a problem, or an empty string if unavailable."""
    match problem.kind:
        case QueueHealth.STUCK:
            expired = any(queue.name == problem.subject and queue.status.expired for queue in data.queues)
            return admin_url("job_changelist", queue=problem.subject, state="expired" if expired else "ready")
        case QueueHealth.UNSERVED | QueueHealth.BEHIND:
            return admin_url("job_changelist", queue=problem.subject)
        case health.NO_WORKER:
            return admin_url("worker_changelist")
        case health.FAILURES:
            return next(
                (_get_failure_group_url(group) for group in data.failures if group.task == problem.subject),
                "",
            )
        case health.REJECTIONS:
            return admin_url("rejection_changelist", action="completions")
        case health.DEAD_WORKER:
            return admin_url("worker_change", problem.subject)
        case health.SCHEDULE:
            return admin_url("schedule_changelist", q=problem.subject)
    return ""


def _get_failure_group_url(group: FailureGroup) -> str:
    return admin_url("failure_groups", task=group.task, exception_class=group.exception_class)


def _build_charts(period: timedelta, step: timedelta, data: Overview, using: str) -> list[Chart]:
    """Build the charts of attempt outcomes and mean wait time, with one column per `step`."""
    steps = fetch_time_series(period, step=step, using=using)
    if period == HOUR:
        attempts, waits = _("Attempts per minute, last hour"), _("Mean wait in seconds, last hour")
    else:
        attempts, waits = _("Attempts per 15 minutes, last day"), _("Mean wait in seconds, last day")

    def count_failed_attempts(item: TimeSeriesPoint) -> int:
        return item.failed + item.retried

    return [
        build_stacked_chart(
            attempts,
            [(_("done"), "done"), (_("failed"), "failed")],
            [(item.since, (item.done, count_failed_attempts(item))) for item in steps],
            until=data.at,
            period=period,
            step=step,
        ),
        build_stacked_chart(
            waits,
            [(_("seconds"), "wait")],
            [(item.since, (round(item.wait_seconds / item.claimed, 3),)) for item in steps if item.claimed],
            until=data.at,
            period=period,
            step=step,
        ),
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class ChartBar:
    """One segment of a stacked chart column, in SVG units. `variant` is its CSS class suffix."""

    x: float
    y: float
    width: float
    height: float
    variant: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ChartTableRow:
    """The values of one chart column, for the data table below the chart."""

    since: datetime
    values: tuple[float, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Chart:
    """A stacked bar chart and its data table. `max_value` is the top of the y axis."""

    title: str
    names: tuple[str, ...]
    variants: tuple[str, ...]
    bars: tuple[ChartBar, ...]
    rows: tuple[ChartTableRow, ...]
    max_value: float
    width: int = CHART_WIDTH
    height: int = CHART_HEIGHT


def build_stacked_chart(
    title: str,
    series: Sequence[tuple[str, str]],
    points: Sequence[tuple[datetime, Sequence[float]]],
    *,
    until: datetime,
    period: timedelta,
    step: timedelta,
) -> Chart:
    """Build a stacked bar chart for the period that ends at `until`.

    `series` contains a `(label, CSS variant)` pair for each value. `points` can omit intervals without data.
    """
    names, variants = tuple(name for name, _ in series), tuple(variant for _, variant in series)
    columns = period / step + 1
    column_width = CHART_WIDTH / columns
    start = until - period
    max_value = max((sum(values) for _, values in points), default=0.0)
    bars = []
    for since, values in points:
        x = max((since - start) / step, 0.0) * column_width
        top = float(CHART_HEIGHT)
        for value, variant in zip(values, variants, strict=True):
            if value > 0:
                height = max(value / max_value * CHART_HEIGHT, 1.0)
                top -= height
                bars.append(
                    ChartBar(
                        x=round(x, 2),
                        y=round(top, 2),
                        width=round(column_width * 0.85, 2),
                        height=round(height, 2),
                        variant=variant,
                    )
                )
    rows = tuple(ChartTableRow(since=since, values=tuple(values)) for since, values in reversed(points))
    return Chart(
        title=title, names=names, variants=variants, bars=tuple(bars), rows=rows, max_value=max_value
    )
