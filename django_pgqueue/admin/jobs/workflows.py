"""A workflow's progress on the pages of its jobs, and the button that cancels it."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _

from ...constants import UNFINISHED_STATES, State
from ...db.routing import get_queue_database
from ...db.sql import select_ids
from ...formatting import format_number
from ...models import Job
from ...models.querysets import JobQuerySet
from ...monitoring.explain import JobHistory
from ...monitoring.workflows import find_on_failure_job, select_workflow_jobs
from ...operations.workflows import cancel_workflow_in_batches
from ..confirmation import is_action_confirmed
from ..display import admin_url, render_link
from . import actions
from .actions import CANCEL, render_job_confirmation

if TYPE_CHECKING:
    from .model_admin import JobAdmin

# A larger workflow may not be cancelled within one request.
MAX_CANCELLED_JOBS = 10_000


def build_workflow_context(history: JobHistory) -> dict[str, Any]:
    """Return the template context with the progress of a job's workflow. It is empty for a lone job."""
    if not (counts := history.workflow_counts):
        return {}
    on_failure = None
    if history.workflow_id and history.retry_refusal:
        on_failure = find_on_failure_job(history.workflow_id, get_queue_database())
    return {
        "on_failure_job": on_failure,
        "on_failure_url": on_failure and admin_url("job_change", on_failure.pk),
        "workflow_id": history.workflow_id,
        "workflow_done": counts[State.DONE],
        "workflow_total": counts.total(),
        "is_workflow_unfinished": any(counts[state] for state in UNFINISHED_STATES),
        "workflow_url": admin_url("job_changelist", workflow=history.workflow_id),
        "workflow_badges": [
            render_link(
                admin_url("job_changelist", workflow=history.workflow_id, state=state.value),
                f"{format_number(counts[state])} {state.label}",
                css_class=f"pgqueue-badge pgqueue-{state.value}",
            )
            for state in State
            if counts[state]
        ],
    }


def describe_settling_job(job: Job) -> str:
    """Say what the job that the queue adds for `on_failure` does."""
    return _("Added by the queue. Enqueues the on_failure step if workflow #%(id)s fails.") % {
        "id": job.workflow_id
    }


def cancel_workflow_view(job_admin: JobAdmin, request: HttpRequest, job_id: int) -> HttpResponse:
    """Cancel the unfinished jobs of a job's workflow, after confirmation."""
    if request.method != "POST":
        return job_admin.redirect_without_acting(request, admin_url("job_change", job_id))
    job = job_admin.get_object(request, str(job_id))
    if not (job_admin.has_view_permission(request, job) and job_admin.allows_action(request, CANCEL)):
        raise PermissionDenied
    job_url = job_admin.with_preserved_filters(request, admin_url("job_change", job_id))
    if job is None:
        return HttpResponseRedirect(job_url)
    workflow_id = job.workflow_id or job.pk
    visible = job_admin.get_queryset(request).values("pk")
    jobs = select_workflow_jobs(workflow_id, get_queue_database()).unfinished().filter(pk__in=visible)
    ids = sorted(jobs.values_list("pk", flat=True)[: MAX_CANCELLED_JOBS + 1])
    if len(ids) > MAX_CANCELLED_JOBS:
        text = _("This workflow has too many jobs to cancel here. Use the command “%(command)s”.")
        messages.error(request, text % {"command": f"pgqueue jobs cancel --workflow {workflow_id}"})
    elif is_action_confirmed(request):
        _cancel_jobs(request, jobs)
    elif page := render_job_confirmation(
        job_admin,
        request,
        CANCEL,
        ids,
        title=_("Cancel workflow"),
        build_question=lambda count: CANCEL.question % {"number": count, "count": format_number(count)},
        action="",
        back_url=job_url,
    ):
        return page
    return HttpResponseRedirect(job_url)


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
    unprocessed = jobs.exclude(pk__in=select_ids(results)).count()
    if results or unprocessed:
        actions.show_action_result_messages(request, CANCEL, results, unprocessed)
    else:
        messages.warning(request, _("The workflow has already finished."))
