"""Queues: how they stand, and what people tell them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.widgets import AdminSplitDateTime
from django.core.paginator import Paginator
from django.db.models import Exists, OuterRef, Q, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import ALL_QUEUES, LIMIT_CONCURRENCY, State
from ..db.routing import queue_database
from ..formatting import showable, spoken
from ..models import Queue
from ..models.querysets import IS_PAUSED
from ..monitoring.status import MAX_COUNTED_BLOCKED_JOBS, MAX_COUNTED_JOBS, QueueStatus, format_capped_count, queue_status
from ..operations.queues import pause_queue, resume_queue, set_queue_concurrency
from . import display
from .base import ReadOnlyAdmin, HiddenInitialForm
from .changelist import BoundedChangeList

# Of a job.
JOB_QUEUE_IS_PAUSED = Exists(Queue.objects.filter(IS_PAUSED, Q(name=OuterRef("queue")) | Q(name=ALL_QUEUES)))


@admin.display(description=gettext_lazy("queue"))
def name(queue: Any) -> str:
    """The name; `*` stands for every queue."""
    return _("every queue") if queue.name == ALL_QUEUES else str(queue.name)


@admin.display(description=gettext_lazy("state"))
def state(queue: Any) -> str:
    """Whether its jobs may begin; if not, since when, by whom and for how long."""
    status: QueueStatus = queue.status
    if not status.is_paused:
        return format_html('<span class="pgqueue-badge pgqueue-done">{}</span>', _("open"))
    badge = format_html('<span class="pgqueue-badge pgqueue-failed">{}</span>', _("paused"))
    if not status.has_pause:
        return format_html('{} <span class="pgqueue-quiet">{}</span>', badge, _("with every queue"))
    parts = [_("by %(name)s") % {"name": display.truncate(status.paused_by, 60)}] if status.paused_by else []
    if status.paused_at:
        parts.append(_("since %(age)s") % {"age": spoken(status.at - status.paused_at)})
    if status.resume_at:
        parts.append(_("for %(time)s more") % {"time": spoken(status.resume_at - status.at)})
    return format_html('{} <span class="pgqueue-quiet">{}</span>', badge, ", ".join(parts))


@admin.display(description=gettext_lazy("at once"))
def concurrency_limit(queue: Any) -> str:
    """How many of its jobs may run at once, over all workers."""
    return str(queue.status.concurrency or display.EMPTY_VALUE)


def _job_count_column(job_state: State) -> Any:
    @admin.display(description=job_state.label)
    def render_count(queue: Any) -> str:
        if queue.name == ALL_QUEUES:
            return ""
        count = getattr(queue.status, job_state.value)
        url = display.admin_url("job_changelist", queue=queue.name, state=job_state.value)
        max_count = MAX_COUNTED_BLOCKED_JOBS if job_state == State.BLOCKED else MAX_COUNTED_JOBS
        return display.render_link(url, format_capped_count(count, max_count), css_class="pgqueue-count") if count else "0"

    render_count.__name__ = job_state.value
    return render_count


COUNT_COLUMNS = [_job_count_column(job_state) for job_state in (State.READY, State.RUNNING, State.SCHEDULED, State.BLOCKED)]


@admin.action(permissions=["change"], description=gettext_lazy("Pause selected queues"))
def pause_queues(queue_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Let no more of their jobs begin."""
    queue_admin.apply_to_selected(request, partial(pause_queue, by=request.user.get_username()), _("Paused"))


@admin.action(permissions=["change"], description=gettext_lazy("Resume selected queues"))
def resume_queues(queue_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Let their jobs begin again."""
    queue_admin.apply_to_selected(request, resume_queue, _("Resumed"))


def queue_from_status(status: QueueStatus) -> Queue:
    """Return a queue as the pages take it: a row, whether it has one or not."""
    resume_at = status.resume_at and showable(status.resume_at)
    queue = Queue(name=status.name, resume_at=resume_at, concurrency=status.concurrency)
    queue.status = status  # type: ignore[attr-defined]
    return queue


class AccessibleSplitDateTime(AdminSplitDateTime):
    """Django's two fields for a time, whose labels screen readers find too."""

    def get_context(self, name: str, value: Any, attrs: Any) -> dict[str, Any]:
        """Return what the template shows."""
        context: dict[str, Any] = super().get_context(name, value, attrs)
        for part, label in zip(context["widget"]["subwidgets"], ("date_label", "time_label"), strict=True):
            part["attrs"]["aria-label"] = context[label]
        return context


class QueueForm(HiddenInitialForm):
    """What a queue is told."""

    is_paused = forms.BooleanField(
        label=gettext_lazy("Paused"),
        required=False,
        help_text=gettext_lazy("No more of its jobs begin; running ones finish."),
    )
    resume_at = forms.SplitDateTimeField(
        label=gettext_lazy("Resume at"),
        required=False,
        widget=AccessibleSplitDateTime,
        help_text=gettext_lazy("Empty: when somebody resumes it."),
    )
    concurrency = forms.IntegerField(
        label=gettext_lazy("At once"),
        required=False,
        min_value=LIMIT_CONCURRENCY.minimum,
        max_value=LIMIT_CONCURRENCY.maximum,
        help_text=gettext_lazy(
            "How many of its jobs may run, over all workers. Empty: as many as there are slots."
        ),
    )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.initial["is_paused"] = self.instance.status.has_pause

    def clean(self) -> dict[str, Any]:
        """Refuse a time at which no pause would end, unless the pause was taken out beside it."""
        cleaned_data: dict[str, Any] = super().clean() or self.cleaned_data
        is_new = "resume_at" in self.changed_data and "is_paused" not in self.changed_data
        if is_new and cleaned_data.get("resume_at") and not cleaned_data.get("is_paused"):
            self.add_error("resume_at", _("A pause ends at this time: tick “Paused” too."))
        return cleaned_data


class QueueChangeList(BoundedChangeList):
    """Every queue that has jobs, is in TASKS or is told something: most have no row of their own."""

    def get_results(self, request: HttpRequest) -> None:
        """Fetch how the queues stand, in one query."""
        queues = [queue_from_status(status) for status in queue_status(using=queue_database())]
        if all(queue.name != ALL_QUEUES for queue in queues):
            queues = [
                queue_from_status(status) for status in queue_status([ALL_QUEUES], using=queue_database())
            ] + queues
        self.result_list = queues
        self.result_count = len(queues)
        self.paginator = Paginator(queues, max(len(queues), 1))
        self.full_result_count = None
        self.show_full_result_count = self.can_show_all = self.multi_page = False
        self.show_admin_actions = True


@admin.register(Queue)
class QueueAdmin(ReadOnlyAdmin):
    """Queues. Who may change them may pause and resume them, and set how many of their jobs run at once."""

    ordering = ("pk",)
    form = QueueForm
    list_display = [name, state, concurrency_limit, *COUNT_COLUMNS]
    actions = [pause_queues, resume_queues]
    fieldsets = [
        (None, {"fields": [name, state, tuple(COUNT_COLUMNS)]}),
        (gettext_lazy("What it is told"), {"fields": ["is_paused", "resume_at", "concurrency"]}),
    ]

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[QueueChangeList]:
        """Return the list of all queues."""
        return QueueChangeList

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Whether the user may change queues."""
        return bool(request.user.has_perm("django_pgqueue.change_queue"))

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        """Return how the queue stands; for `*` no concurrency is asked."""
        editable = ["is_paused", "resume_at"] + ["concurrency"] * (obj is None or obj.name != ALL_QUEUES)
        return [field for field in super().get_readonly_fields(request, obj) if field not in editable]

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """Return the queue of this name, whether it has a row or not; None if nothing is known of it."""
        (status,) = queue_status([object_id], using=queue_database())
        return queue_from_status(status) if status.is_known or status.has_pause or status.concurrency else None

    def save_model(self, request: HttpRequest, obj: Any, form: Any, change: bool) -> None:
        """Tell the queue what has changed in the form."""
        cleaned_data = form.cleaned_data
        if {"is_paused", "resume_at"} & {*form.changed_data}:
            if cleaned_data["is_paused"]:
                pause_queue(obj.name, until=cleaned_data["resume_at"], by=request.user.get_username())
            else:
                resume_queue(obj.name)
        if "concurrency" in form.changed_data:
            set_queue_concurrency(obj.name, cleaned_data["concurrency"])

    def apply_to_selected(self, request: HttpRequest, operation: Callable[[str], QueueStatus], label: str) -> None:
        """Tell the ticked queues something; say so of what can be no queue's name."""
        for queue in request.POST.getlist(ACTION_CHECKBOX_NAME):
            try:
                self.report_change(request, operation(queue), label)
            except ValueError as error:
                self.message_user(request, str(error), messages.ERROR)

    def report_change(self, request: HttpRequest, queue: QueueStatus, label: str) -> None:
        """Say what was done to a queue, and note it in its history."""
        self.log_change(request, queue_from_status(queue), label)
        message = f"{label}: {name(queue)}."
        if queue.are_all_paused and not queue.has_pause:
            self.message_user(
                request, _("%(said)s Every queue is still paused.") % {"said": message}, messages.WARNING
            )
        elif not queue.is_known:
            self.message_user(request, _("%(said)s It has no jobs.") % {"said": message}, messages.WARNING)
        else:
            self.message_user(request, message)
