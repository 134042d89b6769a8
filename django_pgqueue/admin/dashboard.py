"""The dashboard, which presents `monitoring.overview` on the app's admin index page."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from django.db import DatabaseError
from django.http import HttpRequest
from django.utils.translation import gettext as _

from .. import conf
from ..db.connections import atomic_with_statement_timeout
from ..db.errors import first_line_of_error
from ..db.routing import format_command, get_queue_database
from ..monitoring import health
from ..monitoring.counts import CappedCount
from ..monitoring.failures import MAX_FAILURE_GROUPS, FailureGroup
from ..monitoring.health import HOUR, Problem
from ..monitoring.overview import Overview, overview
from ..monitoring.queue_health import QueueHealth, QueueOverview
from ..monitoring.queues import format_job_count
from ..monitoring.stats import fetch_job_stats_time_series
from ..monitoring.tasks import summarize_tasks
from ..monitoring.workers import MAX_LISTED_WORKERS, WorkerHealth, describe_claimed_jobs, split_running_count
from ..text.formatting import attach_units, format_duration, format_number
from . import display
from .charts import CHART_PERIODS, build_charts
from .databases import select_page_database
from .display import admin_url
from .failure_groups import build_failure_group_filters
from .jobs.job_list import build_oldest_waiting_url
from .menu_entries import DISPLAYED_MODELS
from .tasks import build_top_tasks_context

# Every open browser tab polls this page. Without a timeout, a locked table would tie up web server threads.
STATEMENT_TIMEOUT = timedelta(seconds=3)
# The model whose rows each kind of problem names. Defaults to "queue".
MODEL_BY_PROBLEM_KIND = {
    **dict.fromkeys((health.STALLED_LIMIT, health.PAUSED_LIMIT, health.UNUSED_RATE), "limitstate"),
    health.FAILURES: "failure",
    health.REJECTIONS: "rejection",
    health.DEAD_WORKER: "worker",
    health.SCHEDULE_ERROR: "schedule",
    health.SCHEDULE_OVERDUE: "schedule",
    health.SCHEDULE_FAILED: "schedule",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class SummaryCard:
    """A box at the top of the dashboard that shows one number, such as the count of running jobs.

    `severity` is "warning" or "critical" if the number needs attention.
    """

    label: str
    value: str
    note: str
    url: str
    severity: str = ""


class Alert(NamedTuple):
    """A problem with its link. `key` identifies the alert across refreshes, while its text changes."""

    problem: Problem
    key: str
    url: str
    link_text: str


def build_dashboard_context(request: HttpRequest) -> dict[str, Any]:
    """Return the dashboard's template context, or an empty dict if the user can view no part of it."""
    display.set_current_request(request)
    can_view = {model: display.current_user_can_view(model) for model in DISPLAYED_MODELS}
    if not any(can_view.values()):
        return {}
    period = CHART_PERIODS.get(request.GET.get("period", ""), CHART_PERIODS["hour"])
    using = get_queue_database(select_page_database(request))
    can_list = {model: display.can_view_all(model) for model in DISPLAYED_MODELS}
    # The permission to view jobs covers their queues and limits. The alert about rejections names their jobs' queue.
    can_list["queue"] = can_list["job"] and not display.hides_rows("queue")
    can_list["limitstate"] = can_list["queue"] and not display.hides_rows("limitstate")
    can_list["rejection"] = can_list["rejection"] and not display.hides_rows("job", "queue")
    toolbar = {"can_view": can_view, "can_list": can_list, "period": period, "periods": CHART_PERIODS}
    try:
        # This is an atomic block, so a failed query does not break the request's transaction.
        with atomic_with_statement_timeout(using, STATEMENT_TIMEOUT):
            data = overview(using=using)
            points = fetch_job_stats_time_series(period.length, step=period.step, using=using)
            # Comparing two days would read the whole statistics table at every refresh.
            tasks = summarize_tasks(HOUR, using=using) if can_list["job"] else []
    except DatabaseError as error:
        return {**toolbar, "error": first_line_of_error(error)}
    return {
        **toolbar,
        "overview": data,
        "can_view_all": all(can_list.values()),
        "runworker_command": format_command("runworker", using),
        "figures": [
            *(_build_job_summary_cards(data) if can_view["job"] else ()),
            *([_build_longest_wait_card(data)] if can_list["queue"] else ()),
            *([_build_rejected_completions_card(data)] if can_view["rejection"] else ()),
            *([_build_worker_count_card(data)] if can_view["worker"] else ()),
        ],
        "problems": [
            alert
            for alert in _build_alerts(data, using)
            if can_list[MODEL_BY_PROBLEM_KIND.get(alert.problem.kind, "queue")]
        ],
        "charts": build_charts(points, period, until=data.at),
        "queues": [
            _build_queue_row(queue)
            for queue in sorted(data.queues, key=lambda queue: queue.health not in health.UNHEALTHY_STATUSES)
        ],
        "top_tasks": build_top_tasks_context(tasks),
        "oldest_jobs": [
            (label, job, admin_url("job_change", job.job_id))
            for label, job in (
                (_("Longest running"), data.longest_running),
                (_("Oldest blocked"), data.oldest_blocked),
            )
            if job is not None
        ],
        "workers": [
            (worker, admin_url("worker_change", worker.id))
            for worker in sorted(
                data.workers, key=lambda worker: (worker.health == WorkerHealth.DEAD, worker.id)
            )
        ],
        "failures": [(group, _get_failure_group_url(group)) for group in data.failures],
        "more_workers": len(data.workers) == MAX_LISTED_WORKERS,
        "more_causes": len(data.failures) == MAX_FAILURE_GROUPS,
        "causes_url": admin_url("failure_groups", over="1h"),
    }


def _build_job_summary_cards(data: Overview) -> Iterator[SummaryCard]:
    statuses = [queue.status for queue in data.queues]
    format_total = partial(format_job_count, statuses, more_queues=data.more_queues)
    waiting = {"scheduled": format_total("scheduled"), "blocked": format_total("blocked")}
    yield SummaryCard(
        label=_("Ready"),
        value=format_total("ready"),
        note=attach_units(_("%(scheduled)s scheduled, %(blocked)s blocked") % waiting),
        url=admin_url("job_changelist", state="ready"),
    )
    longest = data.longest_running
    note = _("oldest started %(time)s ago") % {"time": format_duration(longest.age)} if longest else ""
    started, prefetched = split_running_count(statuses, data.workers)
    yield SummaryCard(
        label=_("Running"),
        value=format_total("running"),
        note=describe_claimed_jobs(started, prefetched) if prefetched else note,
        url=admin_url("job_changelist", state="running"),
    )
    failed = sum(queue.status.failed for queue in data.queues)
    yield SummaryCard(
        label=_("Failed"),
        value=format_total("failed"),
        note=_("no further retries") if failed else "",
        url=admin_url("job_changelist", state="failed"),
        severity="warning" if any(queue.status.failed and queue.hour.failed for queue in data.queues) else "",
    )


def _build_longest_wait_card(data: Overview) -> SummaryCard:
    waits = [(queue.status.oldest_due_age, queue) for queue in data.queues if queue.status.oldest_due_age]
    if not waits:
        note = _("no job is due")
        if any(queue.status.has_count_timed_out for queue in data.queues):
            note = _("counting timed out")
        elif blocked := data.oldest_blocked:
            note = _("oldest blocked: %(time)s") % {"time": blocked.age_label}
        return SummaryCard(label=_("Oldest wait"), value=display.EMPTY_VALUE, note=note, url="")
    _age, queue = max(waits, key=lambda pair: pair[0])
    note = _("in paused queue %(queue)s") if queue.status.is_paused else _("in queue %(queue)s")
    return SummaryCard(
        label=_("Oldest wait"),
        value=queue.status.oldest_due_age_label,
        note=note % {"queue": queue.name},
        url=build_oldest_waiting_url(queue.name),
        severity="warning" if queue.health in health.UNHEALTHY_STATUSES else "",
    )


def _build_rejected_completions_card(data: Overview) -> SummaryCard:
    return SummaryCard(
        label=_("Rejected completions"),
        value=str(CappedCount(data.rejected_completions, is_partial=data.more_rejections)),
        note=_("in the last hour"),
        url=admin_url("rejection_changelist", action="completions", over="1h"),
        severity="warning" if data.rejected_completions else "",
    )


def _build_worker_count_card(data: Overview) -> SummaryCard:
    counts = Counter(worker.health for worker in data.workers)
    # Dead workers come last, so all live workers were read if a dead one was.
    is_partial = len(data.workers) == MAX_LISTED_WORKERS and not counts[WorkerHealth.DEAD]
    return SummaryCard(
        label=_("Workers"),
        value=str(CappedCount(counts[WorkerHealth.ALIVE], is_partial)),
        note=", ".join(
            f"{format_number(counts[state])}\xa0{state.label}" for state in WorkerHealth if counts[state]
        ),
        url=admin_url("worker_changelist"),
        severity="" if counts[WorkerHealth.ALIVE] else "critical",
    )


def _build_queue_row(queue: QueueOverview) -> dict[str, Any]:
    states = ("ready", "running", "blocked", "scheduled", "failed")
    counts_by_state = {state: format_job_count([queue.status], state) for state in states}
    return {
        "queue": queue,
        "url": admin_url("job_changelist", queue=queue.name),
        "counts": [
            (count, "" if count == "0" else admin_url("job_changelist", queue=queue.name, state=state))
            for state, count in counts_by_state.items()
        ],
    }


def _build_alerts(data: Overview, using: str) -> Iterator[Alert]:
    # A task can have an alert for each of its causes. These alerts are in the order of their groups.
    thresholds = conf.get_health_thresholds()
    reported_groups = (
        group
        for group in data.failures
        if any(health.find_frequent_failure_problems([group], thresholds, using=using))
    )
    for problem in data.problems:
        key = f"{problem.kind} {problem.subject}"
        if problem.kind == health.FAILURES:
            group = next(reported_groups)
            key = f"{key} {group.exception_class} {group.kind}"
            yield Alert(problem, key, _get_failure_group_url(group), _("View failures"))
        else:
            # A queue can have an alert for each of its jobs.
            key = f"{key} {problem.job_id}" if problem.kind == health.LONG_RUNNING else key
            yield Alert(problem, key, *_get_health_problem_link(problem, data))


def _get_health_problem_link(problem: Problem, data: Overview) -> tuple[str, str]:
    """Return the URL and text of the link for investigating a problem. The URL is empty if there is no page."""
    if problem.job_id is not None and (url := admin_url("job_change", problem.job_id)):
        return url, _("View job")
    match problem.kind:
        case QueueHealth.STUCK:
            expired = any(queue.name == problem.subject and queue.status.expired for queue in data.queues)
            state = "expired" if expired else "ready"
            return admin_url("job_changelist", queue=problem.subject, state=state), _("View jobs")
        case QueueHealth.BEHIND:
            return build_oldest_waiting_url(problem.subject), _("View jobs")
        case QueueHealth.UNSERVED:
            return admin_url("job_changelist", queue=problem.subject), _("View jobs")
        case health.STALLED_LIMIT:
            return admin_url("job_changelist", state="blocked"), _("View jobs")
        case health.PAUSED_LIMIT:
            return admin_url("limitstate_change", problem.subject), _("View limit")
        case health.DEAD_WORKER if sum(each.health == WorkerHealth.DEAD for each in data.workers) == 1:
            return admin_url("worker_change", problem.subject), _("View worker")
        case health.NO_WORKER | health.DEAD_WORKER:
            return admin_url("worker_changelist"), _("View workers")
        case health.TOO_MANY_QUEUES | QueueHealth.PAUSED:
            return admin_url("queue_changelist"), _("View queues")
        case health.REJECTIONS:
            return admin_url("rejection_changelist", over="1h", queue=problem.subject), _("View rejections")
        case health.SCHEDULE_ERROR | health.SCHEDULE_FAILED:
            return admin_url("schedule_changelist", q=problem.subject), _("View schedule")
        case health.SCHEDULE_OVERDUE:
            return admin_url("schedule_changelist"), _("View schedules")
    return "", ""


def _get_failure_group_url(group: FailureGroup) -> str:
    return admin_url("failure_groups", over="1h", **build_failure_group_filters(group))
