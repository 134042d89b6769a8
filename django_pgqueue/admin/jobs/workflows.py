"""The Workflows page, a workflow's progress on the pages of its jobs, and the button that cancels it."""

import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from django.contrib import messages
from django.contrib.admin.views.main import SEARCH_VAR
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ...constants import MAX_ID, UNFINISHED_STATES, State, parse_row_id
from ...db.routing import get_queue_database
from ...db.sql import select_ids
from ...models import Job
from ...models.querysets import JobQuerySet
from ...monitoring.counts import MAX_COUNT, CappedCount, count_jobs_by_state
from ...monitoring.job_story import workflows
from ...monitoring.job_story.explain import JobHistory
from ...monitoring.job_story.workflows import Compensation, CompensationState, WorkflowSummary
from ...operations.workflows import cancel_workflow_in_batches
from .. import display
from ..confirmation import is_action_confirmed
from ..display import admin_url, render_link
from ..filters import BEFORE_PARAM
from . import actions
from .actions import CANCEL, render_job_confirmation

if TYPE_CHECKING:
    from ..rows import JobRow
    from .model_admin import JobAdmin

# A larger workflow may not be cancelled within one request.
MAX_CANCELLED_JOBS = 10_000
WORKFLOWS_PER_PAGE = 25
# The label of each tab of the Workflows page, and the states of which a listed workflow needs one.
TABS: dict[str, tuple[Any, tuple[State, ...]]] = {
    "": (gettext_lazy("All"), ()),
    "unfinished": (gettext_lazy("unfinished"), UNFINISHED_STATES),
    **{state.value: (state.label, (state,)) for state in (State.FAILED, State.CANCELLED)},
}


def workflow_list_view(job_admin: JobAdmin, request: HttpRequest) -> HttpResponse:
    """List the workflows whose first job the user can view, newest first, or search for one by ID."""
    if not job_admin.has_view_permission(request):
        raise PermissionDenied
    term = request.GET.get(SEARCH_VAR, "").strip()
    tab = request.GET["state"] if request.GET.get("state") in TABS and not term else ""
    using, states = get_queue_database(), TABS[tab][1]
    before = parse_row_id(request.GET.get(BEFORE_PARAM)) or MAX_ID
    if term:
        # A workflow is found by its own ID, even if its first job is gone, or by the ID of any of its jobs.
        pk = parse_row_id(term.removeprefix("#")) or 0
        pk = job_admin.get_queryset(request).filter(pk=pk).values_list("workflow_id", flat=True).first() or pk
        ids = [pk] if Job.objects.using(using).filter(workflow_id=pk).exists() else []
    else:
        ids = workflows.find_workflow_ids(states, before=before, limit=WORKFLOWS_PER_PAGE + 1, using=using)
    summaries = workflows.summarize_workflows(ids[:WORKFLOWS_PER_PAGE], using)
    jobs = job_admin.get_queryset(request).in_bulk([each.first_job_id for each in summaries])
    totals = count_jobs_by_state(Job.objects.using(using), states)
    context = {
        "title": _("Workflows"),
        "term": term,
        "tabs": [
            (label, admin_url("job_workflows", state=name), name == tab)
            for name, (label, _states) in TABS.items()
        ],
        "rows": [
            _build_row(each, jobs[each.first_job_id]) for each in summaries if each.first_job_id in jobs
        ],
        "older_url": ids[WORKFLOWS_PER_PAGE:] and admin_url("job_workflows", state=tab, before=ids[-2]),
        "is_incomplete": any(totals.get(state, MAX_ID) > MAX_COUNT for state in states),
        "max_count": MAX_COUNT,
    }
    return job_admin.render_page(request, "job/workflows.html", context)


def _build_row(workflow: WorkflowSummary, job: JobRow) -> dict[str, Any]:
    return {
        "workflow": workflow,
        "url": admin_url("job_change", job.pk),
        "total": workflow.counts.total(),
        "task": display.task_name_and_module(job),
        "age": display.render_time_ago(job.enqueued_at, job.clock - job.enqueued_at),
        "badges": _render_state_badges(workflow.id, workflow.counts, is_partial=workflow.is_partial),
        "compensation": _render_compensation(workflow.compensation),
    }


def _render_state_badges(workflow_id: int, counts: Counter[str], *, is_partial: bool = False) -> list[str]:
    return [
        render_link(
            admin_url("job_changelist", workflow=workflow_id, state=state.value),
            f"{CappedCount(counts[state], is_partial)} {state.label}",
            css_class=f"pgqueue-badge pgqueue-{state.value}",
        )
        for state in State
        if counts[state]
    ]


def _render_compensation(step: Compensation | None) -> str:
    """Render the state of an `on_failure` step as a link to a job in that state, or else to the settling job."""
    if step is None:
        return ""
    label = dict(State.choices + CompensationState.choices)[step.state]
    variant = State.FAILED if step.state == CompensationState.STOPPED else step.state
    return render_link(
        admin_url("job_change", step.example_id), label, css_class=f"pgqueue-badge pgqueue-{variant}"
    )


def build_workflow_context(history: JobHistory) -> dict[str, Any]:
    """Return the template context about the workflow that a job belongs to or compensates for."""
    using, counts = get_queue_database(), history.workflow_counts
    context: dict[str, Any] = {}
    # An on_failure step is the first job of the steps that it returns.
    first_id = history.workflow_id or history.job_id
    may_undo = history.parent or (history.workflow_id and history.shown_state == State.FAILED)
    if may_undo and (undone_id := workflows.find_undone_workflow(first_id, using)):
        name = "undone_workflow" if first_id == history.job_id else "partly_undone_workflow"
        context[name] = render_link(admin_url("job_changelist", workflow=undone_id), f"#{undone_id}")
    if not (history.workflow_id and counts):
        return context
    step = workflows.find_compensation(history.workflow_id, using)
    return context | {
        "on_failure": step,
        "on_failure_url": step and step.state in State.values and admin_url("job_change", step.job_id),
        "on_failure_badge": _render_compensation(step),
        "workflow_id": history.workflow_id,
        "workflow_done": counts[State.DONE],
        "workflow_total": counts.total(),
        "is_workflow_unfinished": any(counts[state] for state in UNFINISHED_STATES),
        "workflow_url": admin_url("job_changelist", workflow=history.workflow_id),
        "workflow_badges": _render_state_badges(history.workflow_id, counts),
    }


def describe_settling_job(job: Job) -> str:
    """Say what the job that the queue adds for `on_failure` does."""
    return _("Added by the queue. Enqueues the on_failure step if workflow #%(id)s fails.") % {
        "id": job.workflow_id
    }


def cancel_workflow_view(job_admin: JobAdmin, request: HttpRequest, pk: str) -> HttpResponse | None:
    """Cancel the unfinished jobs of a job's workflow, or return the page that asks for confirmation."""
    if (job := actions.get_job_for_action(job_admin, request, pk, CANCEL)) is None:
        return None
    workflow_id = job.workflow_id or job.pk
    visible = job_admin.get_queryset(request).values("pk")
    jobs = Job.objects.using(get_queue_database()).in_workflow(workflow_id).filter(pk__in=visible)
    ids = sorted(jobs.unfinished().values_list("pk", flat=True)[: MAX_CANCELLED_JOBS + 1])
    if len(ids) > MAX_CANCELLED_JOBS:
        text = _("This workflow has too many jobs to cancel here. Use the command “%(command)s”.")
        messages.error(request, text % {"command": f"pgqueue jobs cancel --workflow {workflow_id}"})
    elif not ids:
        messages.warning(request, _("The workflow has already finished."))
    elif is_action_confirmed(request):
        _cancel_jobs(request, jobs.filter(cancel_requested_at=None))
    else:
        url = job_admin.with_preserved_filters(request, admin_url("job_change", pk))
        return render_job_confirmation(
            job_admin, request, CANCEL, ids, title=_("Cancel workflow"), action="", back_url=url
        )
    return None


def _cancel_jobs(request: HttpRequest, jobs: JobQuerySet) -> None:
    batches = cancel_workflow_in_batches(
        CANCEL.operation,
        jobs,
        by=request.user.get_username(),
        using=get_queue_database(),
        within=actions.LOCK_TIMEOUT,
        stop_at=time.monotonic() + actions.REQUEST_TIME_LIMIT.total_seconds(),
    )
    results = actions.log_batches(request, CANCEL, batches)
    unprocessed = jobs.unfinished().exclude(pk__in=select_ids(results)).count()
    actions.show_action_result_messages(request, CANCEL, results, unprocessed)
