"""The page of `JobAdmin` that enqueues a task."""

import json
from collections.abc import Callable
from inspect import Signature, getdoc
from typing import Any

from django import forms
from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables

from ...compat import Task
from ...models import Job
from ...operations.enqueue import (
    CannotEnqueue,
    EnqueueResult,
    enqueue_task,
    find_task_to_enqueue,
    parse_json_arguments,
)
from ...redaction import REDACTED
from ...tasks.arguments import get_task_signature
from ...tasks.parameter_names import get_parameters
from ..databases import add_database_to_url, get_page_database
lazy from .model_admin import JobAdmin

_TEXTAREA_ATTRS = {"dir": "ltr", "spellcheck": "false", "autocomplete": "off"}


class EnqueueForm(forms.Form):
    """The arguments of a new job, as JSON."""

    kwargs = forms.CharField(
        label=gettext_lazy("Arguments"),
        required=False,
        widget=forms.Textarea({**_TEXTAREA_ATTRS, "rows": 8}),
        help_text=gettext_lazy('A JSON object with the arguments by name, such as {"order_id": 42}.'),
    )
    args = forms.CharField(
        label=gettext_lazy("Positional arguments"),
        required=False,
        widget=forms.Textarea({**_TEXTAREA_ATTRS, "rows": 2}),
        help_text=gettext_lazy("A JSON array with any arguments that cannot be passed by name."),
    )

    def clean(self) -> None:
        """Parse the JSON object and the JSON array."""
        for name, text in self.cleaned_data.copy().items():
            try:
                self.cleaned_data[name] = parse_json_arguments(text, dict if name == "kwargs" else list)
            except CannotEnqueue as error:
                self.add_error(name, str(error))


def has_enqueue_permission(request: HttpRequest) -> bool:
    """Return whether the user may enqueue tasks by hand."""
    return bool(request.user.has_perm("django_pgqueue.enqueue_job"))


@sensitive_post_parameters("args", "kwargs")
@sensitive_variables()
def enqueue_view(request: HttpRequest, *, job_admin: JobAdmin) -> HttpResponse:
    """Show and handle the form for the task in the query string."""
    if not has_enqueue_permission(request):
        raise PermissionDenied
    if not request.GET.get("task"):
        raise Http404
    context: dict[str, Any] = {"title": _("Enqueue a task")}
    try:
        task = find_task_to_enqueue(request.GET["task"])
    except CannotEnqueue as error:
        context["refusal"] = str(error)
        return job_admin.render_page(request, "job/enqueue.html", context)
    form = EnqueueForm(request.POST if request.method == "POST" else None)
    if form.is_valid():
        args, kwargs = form.cleaned_data["args"], form.cleaned_data["kwargs"]
        try:
            result = enqueue_task(task.module_path, args, kwargs, by=request.user.get_username())
        except CannotEnqueue as error:
            form.add_error(None, str(error))
        else:
            return _report_result(job_admin, request, result)
    context |= {
        "form": form,
        "path": task.module_path,
        "signature": _format_signature(task, job_admin.redact),
        "description": (getdoc(task.func) or "").partition("\n\n")[0],
        "queue": task.queue_name,
        "priority": str(task.priority),
    }
    return job_admin.render_page(request, "job/enqueue.html", context)


def _format_signature(task: Task, redact: Callable[[Any], Any]) -> str:
    """Format the task's name and parameters, without the context and with secret defaults redacted."""
    signature = get_task_signature(task.func, task.takes_context)
    parameters = list((signature.parameters if signature else get_parameters(task)).values())
    for index, item in enumerate(parameters):
        if item.default is not item.empty:
            default = json.dumps(
                {"args": [], "kwargs": {item.name: item.default}}, default=str, skipkeys=True
            )
            if redact(json.loads(default)) != json.loads(default):
                parameters[index] = item.replace(default=REDACTED)
    return f"{task.name}{Signature(parameters)}"


def _report_result(job_admin: JobAdmin, request: HttpRequest, result: EnqueueResult) -> HttpResponse:
    """Record the action in the admin's history, and redirect to the job if the user may view it."""
    if result.outcome != "duplicate":
        log = job_admin.log_addition if result.outcome == "enqueued" else job_admin.log_change
        for job in Job.objects.using(result.database).filter(pk=result.job_id).only("task"):
            log(request, job, _("Enqueue"))
    level = messages.SUCCESS
    if result.outcome == "enqueued":
        text = _("Enqueued job %(job)s.")
    elif result.outcome == "replaced":
        text = _("Job %(job)s already had the same unique key. Its arguments were replaced.")
    else:
        text = _("Job %(job)s already has the same unique key. No new job was enqueued.")
        level = messages.WARNING
    job_admin.message_user(request, text % {"job": result.job_id}, level)
    if not job_admin.has_view_permission(request):
        return HttpResponseRedirect(request.get_full_path())
    url = reverse(
        "admin:django_pgqueue_job_change", args=[result.job_id], current_app=job_admin.admin_site.name
    )
    # The task's backend may store its jobs in another database than the page's.
    return HttpResponseRedirect(add_database_to_url(url, get_page_database(request) and result.database))
