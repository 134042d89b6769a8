"""The admin for queues, which shows job counts, pauses and resumes queues, and sets their concurrency."""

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
from ..db.routing import get_queue_database
from ..formatting import clamp_datetime_for_display, format_duration
from ..models import Queue
from ..models.querysets import IS_PAUSED
from ..monitoring.status import (
    QueueStatus,
    fetch_queue_statuses,
    format_job_count,
    queue_status,
)
from ..operations.queues import pause_queue, resume_queue, set_queue_concurrency
from . import display
from .base import ChangeTrackingModelForm, ReadOnlyAdmin
from .changelist import BoundedChangeList

# An annotation for Job querysets.
JOB_QUEUE_IS_PAUSED = Exists(Queue.objects.filter(IS_PAUSED, Q(name=OuterRef("queue")) | Q(name=ALL_QUEUES)))


@admin.display(description=gettext_lazy("queue"))
def queue_display_name(queue: Any) -> str:
    """Show the queue name, or a descriptive label for the wildcard `*`."""
    return _("all queues") if queue.name == ALL_QUEUES else str(queue.name)


@admin.display(description=gettext_lazy("state"))
def queue_pause_state(queue: Any) -> str:
    """Show whether the queue is paused and, if so, by whom, since when and until when."""
    status: QueueStatus = queue.status
    if not status.is_paused:
        return format_html('<span class="pgqueue-badge pgqueue-done">{}</span>', _("active"))
    badge = format_html('<span class="pgqueue-badge pgqueue-failed">{}</span>', _("paused"))
    if not status.has_pause:
        return format_html('{} <span class="pgqueue-quiet">{}</span>', badge, _("all queues are paused"))
    parts = [_("by %(name)s") % {"name": display.truncate(status.paused_by, 60)}] if status.paused_by else []
    if status.paused_at:
        parts.append(_("%(age)s ago") % {"age": format_duration(status.at - status.paused_at)})
    if status.resume_at:
        parts.append(_("resumes in %(time)s") % {"time": format_duration(status.resume_at - status.at)})
    return format_html('{} <span class="pgqueue-quiet">{}</span>', badge, ", ".join(parts))


@admin.display(description=gettext_lazy("concurrency limit"))
def concurrency_limit(queue: Any) -> str:
    """Show the maximum number of the queue's jobs that can run concurrently across all workers."""
    return str(queue.status.concurrency or display.EMPTY_VALUE)


def _build_job_count_column(job_state: State) -> Any:
    @admin.display(description=job_state.label)
    def render_count(queue: Any) -> str:
        if queue.name == ALL_QUEUES:
            return ""
        count = format_job_count([queue.status], job_state.value)
        url = display.admin_url("job_changelist", queue=queue.name, state=job_state.value)
        return count if count == "0" else display.render_link(url, count, css_class="pgqueue-count")

    render_count.__name__ = job_state.value
    return render_count


COUNT_COLUMNS = [
    _build_job_count_column(job_state)
    for job_state in (State.READY, State.RUNNING, State.SCHEDULED, State.BLOCKED)
]


@admin.action(permissions=["change"], description=gettext_lazy("Pause selected queues"))
def pause_queues(queue_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Stop workers from starting jobs in the selected queues."""
    queue_admin.apply_to_selected_queues(
        request, partial(pause_queue, by=request.user.get_username()), _("Paused")
    )


@admin.action(permissions=["change"], description=gettext_lazy("Resume selected queues"))
def resume_queues(queue_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Allow workers to start jobs in the selected queues again."""
    queue_admin.apply_to_selected_queues(request, resume_queue, _("Resumed"))


def build_queue_from_status(status: QueueStatus) -> Queue:
    """Build an unsaved `Queue` instance from a `QueueStatus`, which is stored as its `status`.

    The admin needs model instances to display, but most queues have no database row.
    """
    resume_at = status.resume_at and clamp_datetime_for_display(status.resume_at)
    queue = Queue(name=status.name, resume_at=resume_at, concurrency=status.concurrency)
    queue.status = status  # type: ignore[attr-defined]
    return queue


class AccessibleSplitDateTime(AdminSplitDateTime):
    """Django's split date and time widget, with ARIA labels for screen readers."""

    def get_context(self, name: str, value: Any, attrs: Any) -> dict[str, Any]:
        """Add an `aria-label` attribute to the date input and the time input."""
        context: dict[str, Any] = super().get_context(name, value, attrs)
        for part, label in zip(context["widget"]["subwidgets"], ("date_label", "time_label"), strict=True):
            part["attrs"]["aria-label"] = context[label]
        return context


class QueueForm(ChangeTrackingModelForm):
    """The form for pausing a queue and setting its concurrency limit."""

    is_paused = forms.BooleanField(
        label=gettext_lazy("Paused"),
        required=False,
        help_text=gettext_lazy("Workers start no new jobs from this queue. Running jobs continue."),
    )
    resume_at = forms.SplitDateTimeField(
        label=gettext_lazy("Resume at"),
        required=False,
        widget=AccessibleSplitDateTime,
        help_text=gettext_lazy("Leave blank to pause the queue until it is resumed manually."),
    )
    concurrency = forms.IntegerField(
        label=gettext_lazy("Concurrency limit"),
        required=False,
        min_value=LIMIT_CONCURRENCY.minimum,
        max_value=LIMIT_CONCURRENCY.maximum,
        help_text=gettext_lazy(
            "The maximum number of running jobs across all workers. Leave blank for no limit."
        ),
    )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.initial["is_paused"] = self.instance.status.has_pause

    def clean(self) -> dict[str, Any]:
        """Raise a validation error if a resume time is entered for a queue that is not paused.

        The time is ignored if the same submission resumes the queue.
        """
        cleaned_data: dict[str, Any] = super().clean() or self.cleaned_data
        is_new = "resume_at" in self.changed_data and "is_paused" not in self.changed_data
        if is_new and cleaned_data.get("resume_at") and not cleaned_data.get("is_paused"):
            self.add_error("resume_at", _("Select “Paused” to set a resume time."))
        return cleaned_data


class QueueChangeList(BoundedChangeList):
    """A change list of every queue that has jobs, is listed in `TASKS` or has stored settings."""

    def get_results(self, request: HttpRequest) -> None:
        """Fill the list with every queue and its status, plus the `*` row that stands for all queues."""
        statuses = fetch_queue_statuses(None, extra_names=[ALL_QUEUES], using=get_queue_database())
        statuses.sort(key=lambda status: status.name != ALL_QUEUES)
        queues = [build_queue_from_status(status) for status in statuses]
        self.result_list = queues
        self.result_count = len(queues)
        self.paginator = Paginator(queues, max(len(queues), 1))
        self.full_result_count = None
        self.show_full_result_count = self.can_show_all = self.multi_page = False
        self.show_admin_actions = True


@admin.register(Queue)
class QueueAdmin(ReadOnlyAdmin):
    """Admin for queues. The change permission allows pausing, resuming and setting the concurrency."""

    ordering = ("pk",)
    form = QueueForm
    list_display = [queue_display_name, queue_pause_state, concurrency_limit, *COUNT_COLUMNS]
    actions = [pause_queues, resume_queues]
    fieldsets = [
        (None, {"fields": [queue_display_name, queue_pause_state, *COUNT_COLUMNS]}),
        (gettext_lazy("Settings"), {"fields": ["is_paused", "resume_at", "concurrency"]}),
    ]

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[QueueChangeList]:
        """Return the change list class that includes queues without a database row."""
        return QueueChangeList

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Whether the user may change queues."""
        return bool(request.user.has_perm("django_pgqueue.change_queue"))

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        """Return the read-only fields, which are all except the pause and concurrency settings.

        The concurrency is also read-only for `*`, the entry that stands for all queues.
        """
        editable = ["is_paused", "resume_at"] + ["concurrency"] * (obj is None or obj.name != ALL_QUEUES)
        return [field for field in super().get_readonly_fields(request, obj) if field not in editable]

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """Return the named queue, even if it has no database row, or None if the name is unknown."""
        (status,) = queue_status([object_id], using=get_queue_database())
        return (
            build_queue_from_status(status)
            if status.is_known or status.has_pause or status.concurrency
            else None
        )

    def save_model(self, request: HttpRequest, obj: Any, form: Any, change: bool) -> None:
        """Pause or resume the queue and set its concurrency, according to the changed form fields."""
        cleaned_data = form.cleaned_data
        if {"is_paused", "resume_at"} & {*form.changed_data}:
            if cleaned_data["is_paused"]:
                pause_queue(obj.name, until=cleaned_data["resume_at"], by=request.user.get_username())
            else:
                resume_queue(obj.name)
        if "concurrency" in form.changed_data:
            set_queue_concurrency(obj.name, cleaned_data["concurrency"])

    def apply_to_selected_queues(
        self, request: HttpRequest, operation: Callable[[str], QueueStatus], label: str
    ) -> None:
        """Apply an operation to each selected queue, showing an error for invalid queue names."""
        for queue in request.POST.getlist(ACTION_CHECKBOX_NAME):
            try:
                self.log_and_report_queue_change(request, operation(queue), label)
            except ValueError as error:
                self.message_user(request, str(error), messages.ERROR)

    def log_and_report_queue_change(self, request: HttpRequest, queue: QueueStatus, label: str) -> None:
        """Record a change in the queue's admin history and show a message to the user."""
        self.log_change(request, build_queue_from_status(queue), label)
        message = f"{label}: {queue_display_name(queue)}."
        if queue.are_all_paused and not queue.has_pause:
            self.message_user(
                request,
                _("%(message)s The pause on all queues still applies.") % {"message": message},
                messages.WARNING,
            )
        elif not queue.is_known:
            self.message_user(
                request, _("%(message)s This queue has no jobs.") % {"message": message}, messages.WARNING
            )
        else:
            self.message_user(request, message)
