"""The page of `JobAdmin` that enqueues a task, or runs a job again with other arguments."""

from __future__ import annotations

import json
from collections.abc import Callable
from inspect import Parameter, Signature, getdoc
from typing import Any

from django import forms
from django.contrib import messages
from django.core.exceptions import PermissionDenied, ValidationError
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, gettext_noop
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables

from ..compat import Task, get_signature
from ..constants import PARENT_JOB_HEADER
from ..db.routing import get_queue_database
from ..models import Job
from ..monitoring.arguments import JobValueReader
from ..operations.enqueue import (
    CannotEnqueue,
    EnqueueResult,
    OriginalJob,
    build_placeholder_error,
    enqueue_task,
    find_task_to_enqueue,
    get_enqueue_refusal,
    iter_argument_values,
    load_job_to_rerun,
    parse_json_arguments,
)
from ..redaction import REDACTED
from ..serialization import get_payload_arguments
from ..tasks.arguments import get_task_signature
from ..tasks.parameter_names import has_secret_parameter
from . import display
from .databases import add_database_to_url, get_page_database

RERUN_LABEL = gettext_lazy("Run again with other arguments")
_TEXTAREA_ATTRS = {"dir": "ltr", "spellcheck": "false", "autocomplete": "off"}
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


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

    def clean_kwargs(self) -> Any:
        """Parse the JSON object."""
        return self._parse_field("kwargs", dict)

    def clean_args(self) -> Any:
        """Parse the JSON array."""
        return self._parse_field("args", list)

    def _parse_field(self, name: str, expected: type[Any]) -> Any:
        try:
            return parse_json_arguments(self.cleaned_data[name], expected)
        except CannotEnqueue as error:
            raise ValidationError(error.translate()) from None


def has_enqueue_permission(request: HttpRequest) -> bool:
    """Return whether the user may enqueue tasks by hand."""
    return bool(request.user.has_perm("django_pgqueue.enqueue_job"))


def build_rerun_button_context(request: HttpRequest, job: Any) -> dict[str, str]:
    """Return the URL of the job page's rerun button, or the reason why the job's task has no such button."""
    if not has_enqueue_permission(request):
        return {}
    if refusal := get_enqueue_refusal(job.task):
        return {"rerun_refusal": refusal.translate()}
    return {"rerun_url": display.admin_url("job_rerun", job.pk)}


@sensitive_post_parameters("args", "kwargs")
@sensitive_variables()
def enqueue_view(request: HttpRequest, *, job_admin: Any, job_id: int | None = None) -> HttpResponse:
    """Show and handle the form for the task in the query string, or for a rerun of the job `job_id`."""
    is_rerun = job_id is not None
    if not has_enqueue_permission(request) or (is_rerun and not job_admin.has_view_permission(request)):
        raise PermissionDenied
    if not (
        job_admin.get_queryset(request).filter(pk=job_id).exists() if is_rerun else request.GET.get("task")
    ):
        raise Http404
    context = {
        **job_admin.admin_site.each_context(request),
        "title": RERUN_LABEL if is_rerun else _("Enqueue a task"),
        "opts": job_admin.opts,
        "media": job_admin.media,
        "original_url": display.admin_url("job_change", job_id) if is_rerun else "",
        "original_id": str(job_id),
    }
    try:
        original = None if job_id is None else load_job_to_rerun(job_id, using=get_queue_database())
        task = original.task if original else find_task_to_enqueue(request.GET["task"])
        initial, masks = _redact_original(original, job_admin.redact) if original else ({}, set())
    except CannotEnqueue as error:
        context["refusal"] = error.translate()
        return TemplateResponse(request, "admin/django_pgqueue/job/enqueue.html", context)
    form = EnqueueForm(
        request.POST if request.method == "POST" else None,
        initial={name: display.format_json(value) for name, value in initial.items() if value},
    )
    if form.is_valid():
        args, kwargs = form.cleaned_data["args"], form.cleaned_data["kwargs"]
        try:
            if locations := [name for name, value in iter_argument_values(args, kwargs) if value in masks]:
                raise build_placeholder_error(locations)
            result = enqueue_task(
                task.module_path,
                args,
                kwargs,
                rerun_of=job_id,
                by=request.user.get_username(),
                using=original.database if original else None,
            )
        except CannotEnqueue as error:
            form.add_error(None, error.translate())
        else:
            return _report_result(job_admin, request, result, RERUN_LABEL if is_rerun else _("Enqueue"))
    context |= {
        "form": form,
        "path": task.module_path,
        "signature": _format_signature(task, job_admin.redact),
        "description": (getdoc(task.func) or "").partition("\n\n")[0],
        "queue": task.queue_name,
        "priority": str(task.priority),
        "has_redacted_values": bool(masks),
    }
    return TemplateResponse(request, "admin/django_pgqueue/job/enqueue.html", context)


def _redact_original(original: OriginalJob, redact: Callable[[Any], Any]) -> tuple[dict[str, Any], set[str]]:
    """Return a job's "args" and "kwargs" for the form, and the texts that stand for redacted values.

    Raise CannotEnqueue if a header is redacted. Copying it would reuse a secret, and editing it could change the
    job's tenant.
    """

    def redact_copy(value: Any) -> tuple[Any, Any]:
        text = json.dumps(value, default=str)
        return json.loads(text), JobValueReader(redact).read(text)

    headers, shown_headers = redact_copy(
        {name: value for name, value in (original.task.headers or {}).items() if name != PARENT_JOB_HEADER}
    )
    if headers and headers != shown_headers:
        raise CannotEnqueue(
            gettext_noop("The job has redacted headers, which cannot be copied. Enqueue it from your code.")
        )
    stored, shown = redact_copy({"args": original.call.args, "kwargs": original.call.kwargs})
    shown_args, shown_kwargs = get_payload_arguments(shown)
    masks: set[str] = set()
    is_secret_unnamed = not original.call.positional_names and has_secret_parameter(original.task)
    if is_secret_unnamed or len(shown_args) != len(stored["args"]):
        shown_args = [REDACTED] * len(stored["args"])
    kwargs = {
        name: _mark_redacted_values(value, shown_kwargs.get(name, REDACTED), masks)
        for name, value in stored["kwargs"].items()
    }
    return {"args": _mark_redacted_values(stored["args"], shown_args, masks), "kwargs": kwargs}, masks


def _mark_redacted_values(stored: Any, shown: Any, masks: set[str]) -> Any:
    """Return `shown` with REDACTED in each value that `redact()` has changed, and add its own texts to `masks`.

    A project's override can mask a value with any text, or remove it. Submitting that would corrupt the argument.
    """
    if isinstance(stored, dict) and isinstance(shown, dict) and stored.keys() == shown.keys():
        return {key: _mark_redacted_values(item, shown[key], masks) for key, item in stored.items()}
    if isinstance(stored, list) and isinstance(shown, list) and len(stored) == len(shown):
        return [_mark_redacted_values(*pair, masks) for pair in zip(stored, shown, strict=True)]
    if stored == shown:
        return stored
    masks.add(mask := shown if isinstance(shown, str) and shown else REDACTED)
    masks.add(marked := mask if REDACTED in mask else REDACTED)
    return marked


def _format_signature(task: Task, redact: Callable[[Any], Any]) -> str:
    """Format the task's name and parameters, without the context and with secret defaults redacted."""
    signature = get_task_signature(task.func, task.takes_context)
    parameters = list((signature or get_signature(task.func)).parameters.values())
    if signature is None and task.takes_context and parameters and parameters[0].kind in _POSITIONAL:
        del parameters[0]
    for index, item in enumerate(parameters):
        if item.default is not item.empty:
            default = json.dumps(
                {"args": [], "kwargs": {item.name: item.default}}, default=str, skipkeys=True
            )
            if redact(json.loads(default)) != json.loads(default):
                parameters[index] = item.replace(default=REDACTED)
    return f"{task.name}{Signature(parameters)}"


def _report_result(job_admin: Any, request: HttpRequest, result: EnqueueResult, label: Any) -> HttpResponse:
    """Record the action in the admin's history, and redirect to the job if the user may view it."""
    if result.outcome != "duplicate":
        log = job_admin.log_addition if result.outcome == "enqueued" else job_admin.log_change
        for job in Job.objects.using(result.database).filter(pk=result.job_id).only("task"):
            log(request, job, str(label))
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
