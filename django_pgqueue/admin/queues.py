"""The admin for queues, which shows job counts, pauses and resumes queues, and sets their concurrency."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.widgets import AdminSplitDateTime
from django.core.exceptions import EmptyResultSet, PermissionDenied
from django.core.paginator import Paginator
from django.db.models import Model, QuerySet
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern
from django.utils import timezone
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import ALL_QUEUES, LIMIT_CONCURRENCY, State
from ..db.routing import get_queue_database
from ..db.sql import fetch_all
from ..models import Queue
from ..text.formatting import clamp_datetime_for_display, format_number, format_timestamp, format_timings
from . import display
from .base import ChangeTrackingModelForm, WholeNumberField
from .changelist import BoundedChangeList
from .status_page import StatusPage, StatusPageAdmin, render_details
lazy from ..monitoring.overview import fetch_queue_overviews, is_queue_in_use
lazy from ..monitoring.queue_health import QueueHealth, QueueOverview
lazy from ..monitoring.queues import QueueStatus, format_job_count, queue_status
lazy from ..operations.queues import resume_queue, save_queue_pause, set_queue_concurrency

if TYPE_CHECKING:
    from .rows import QueueRow


@admin.display(description=gettext_lazy("queue"))
def queue_display_name(queue: Queue | QueueStatus) -> str:
    """Show the queue name, or a descriptive label for the wildcard `*`."""
    return str(Queue(name=queue.name))


def _render_health_badge(queue: QueueOverview) -> str:
    if queue.name == ALL_QUEUES and not queue.status.is_paused:
        return format_html('<span class="pgqueue-badge">{}</span>', _("not paused"))
    variants = {
        QueueHealth.IDLE: "ready",
        QueueHealth.BUSY: "done",
        QueueHealth.PAUSED: "scheduled",
        QueueHealth.BEHIND: "attention",
        QueueHealth.STUCK: "failed",
        QueueHealth.UNSERVED: "failed",
        QueueHealth.UNKNOWN: "cancelled",
    }
    return display.render_badge(queue.health, QueueHealth, variant=variants[queue.health])


def _get_health_reason(queue: QueueOverview) -> str:
    return "" if queue.name == ALL_QUEUES and not queue.status.is_paused else queue.reason


@admin.display(description=gettext_lazy("state"))
def queue_state(queue: QueueRow) -> str:
    """Show the queue's health, as the dashboard does, and the reason for it."""
    badge, reason = _render_health_badge(queue.overview), _get_health_reason(queue.overview)
    return format_html('{} <span class="pgqueue-quiet">{}</span>', badge, display.truncate(reason, 200))


@admin.display(description=gettext_lazy("concurrency limit"))
def concurrency_limit(queue: QueueRow) -> str:
    """Show the maximum number of the queue's jobs that can run concurrently across all workers."""
    limit = queue.overview.status.concurrency
    return format_number(limit) if limit else display.EMPTY_VALUE


def _build_job_count_column(job_state: State) -> Callable[[QueueRow], str]:
    @admin.display(description=job_state.label)
    def render_count(queue: QueueRow) -> str:
        if queue.name == ALL_QUEUES:
            return ""
        count = format_job_count([queue.overview.status], job_state.value)
        url = display.admin_url("job_changelist", queue=queue.name, state=job_state.value)
        return count if count == "0" else display.render_link(url, count, css_class="pgqueue-count")

    render_count.__name__ = job_state.value
    return render_count


COUNT_COLUMNS = [
    _build_job_count_column(job_state)
    for job_state in (State.READY, State.RUNNING, State.SCHEDULED, State.BLOCKED)
]


def _build_statistics(queue: QueueOverview) -> list[tuple[str, str]]:
    """Return the details that the dashboard's table of queues also shows."""
    hour, age = queue.hour, queue.status.oldest_due_age_label
    details = [(_("Workers"), format_number(len(queue.served_by)))]
    if age:
        details.append((_("Oldest wait"), age))
    for label, timings in (
        (_("Mean wait"), format_timings(hour.wait_mean, hour.wait_p50, hour.wait_p95)),
        (_("Mean run time"), format_timings(hour.run_mean, hour.run_p50, hour.run_p95)),
    ):
        if timings:
            details.append((f"{label} (p50, p95)", timings))
    return details


@admin.action(permissions=["change"], description=gettext_lazy("Pause selected queues"))
def pause_queues(queue_admin: QueueAdmin, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Stop workers from starting jobs in the selected queues."""
    queue_admin.set_paused(request, request.POST.getlist(ACTION_CHECKBOX_NAME), is_paused=True)


@admin.action(permissions=["change"], description=gettext_lazy("Resume selected queues"))
def resume_queues(queue_admin: QueueAdmin, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Allow workers to start jobs in the selected queues again."""
    queue_admin.set_paused(request, request.POST.getlist(ACTION_CHECKBOX_NAME), is_paused=False)


# Gives each name a row, so that a queryset's SQL also filters the queues that have none. Takes no locks.
WITH_ALL_QUEUES = """WITH django_pgqueue_queue AS (
    SELECT * FROM django_pgqueue_queue RIGHT JOIN unnest(%s::text[]) AS names (name) USING (name))"""


def fetch_visible_queues(
    visible: QuerySet[Any], names: Sequence[str] | None = None
) -> dict[str, QueueOverview]:
    """Return the named queues, or else all, that are in use and match the admin's queryset."""
    using = get_queue_database()
    overviews = fetch_queue_overviews(names, using=using)
    queues = {name: each for name, each in overviews.items() if names is None or is_queue_in_use(each)}
    if not visible.query.where:
        return queues
    shown = set()
    with suppress(EmptyResultSet):
        sql, params = visible.values("pk").query.get_compiler(using).as_sql()
        shown = {name for (name,) in fetch_all(f"{WITH_ALL_QUEUES} {sql}", [list(queues), *params], using)}
    return {name: each for name, each in queues.items() if name in shown}


def build_queue(overview: QueueOverview) -> QueueRow:
    """Build an unsaved `Queue` instance that has the attribute `overview`.

    The admin needs model instances to display, but most queues have no database row.
    """
    status = overview.status
    resume_at = (
        clamp_datetime_for_display(status.resume_at) if status.resume_at and status.has_pause else None
    )
    queue = cast("QueueRow", Queue(name=status.name, resume_at=resume_at, concurrency=status.concurrency))
    queue.overview = overview
    return queue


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
        widget=AdminSplitDateTime,
        help_text=gettext_lazy("Leave blank to pause the queue until it is resumed manually."),
    )
    concurrency = WholeNumberField(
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
        self.initial["is_paused"] = self.instance.overview.status.has_pause

    def clean(self) -> dict[str, Any]:
        """Refuse a resume time that has passed, or is entered for a queue that is not paused.

        The stored time is ignored, so that clearing the checkbox is enough to resume the queue.
        """
        cleaned_data: dict[str, Any] = super().clean() or self.cleaned_data
        is_new = (
            "resume_at" in self.changed_data and cleaned_data.get("resume_at") != self["resume_at"].initial
        )
        if is_new and cleaned_data.get("resume_at") and not cleaned_data.get("is_paused"):
            self.add_error("resume_at", _("Select “Paused” to set a resume time."))
        elif cleaned_data.get("is_paused") and (resume_at := cleaned_data.get("resume_at")):
            is_saved = {"is_paused", "resume_at"} & {*self.changed_data}
            if is_saved and resume_at <= timezone.now():
                self.add_error("resume_at", _("This time has passed. Enter a later time, or leave it blank."))
        return cleaned_data

    def describe_changes(self) -> str:
        """Leave out the pause, which `QueueAdmin.report_pause()` records as it does for the list's actions."""
        return self.describe_field_change("concurrency") if "concurrency" in self.changed_data else ""


class QueueChangeList(BoundedChangeList):
    """A change list of the same queues as on the dashboard."""

    def get_results(self, request: HttpRequest) -> None:
        """Fill the list with every queue and its status, plus the `*` row that stands for all queues."""
        overviews = fetch_visible_queues(self.root_queryset).values()
        queues = [build_queue(each) for each in sorted(overviews, key=lambda each: each.name != ALL_QUEUES)]
        self.result_list = queues
        self.result_count = self.full_result_count = len(queues)
        self.paginator = Paginator(queues, max(len(queues), 1))
        self.show_full_result_count = self.can_show_all = self.multi_page = False
        self.show_admin_actions = True


@admin.register(Queue)
class QueueAdmin(StatusPageAdmin):
    """Admin for queues. The change permission allows pausing, resuming and setting the concurrency."""

    ordering = ("pk",)
    form = QueueForm
    editable = True
    list_display = [
        queue_display_name,
        queue_state,
        *display.add_mobile_labels(concurrency_limit, *COUNT_COLUMNS),
    ]
    actions = [pause_queues, resume_queues]
    fieldsets = [(gettext_lazy("Settings"), {"fields": ["is_paused", "resume_at", "concurrency"]})]

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[QueueChangeList]:
        """Return the change list class that includes queues without a database row."""
        return QueueChangeList

    def get_readonly_fields(self, request: HttpRequest, obj: Model | None = None) -> Any:
        """Return the read-only fields, which are all except the pause and concurrency settings.

        The concurrency is also read-only for `*`, the entry that stands for all queues.
        """
        editable = ["is_paused", "resume_at"] + ["concurrency"] * (obj is None or obj.pk != ALL_QUEUES)
        return [field for field in super().get_readonly_fields(request, obj) if field not in editable]

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> QueueRow | None:
        """Return the named queue, even if it has no database row, or None if it is unknown or hidden."""
        overview = fetch_visible_queues(self.get_queryset(request), [object_id]).get(object_id)
        return build_queue(overview) if overview else None

    def build_status_page(self, request: HttpRequest, obj: QueueRow) -> StatusPage:
        """Return the queue's state and details, with a button that pauses or resumes it."""
        view, label = (
            ("queue_resume", _("Resume")) if obj.overview.status.has_pause else ("queue_pause", _("Pause"))
        )
        button = (self.with_preserved_filters(request, display.admin_url(view, obj.name)), label)
        page = StatusPage(
            title=capfirst(_("all queues")),
            badge=_render_health_badge(obj.overview),
            summary=[_get_health_reason(obj.overview)],
            buttons=[button] if self.has_change_permission(request, obj) else [],
            buttons_submit_form=True,
        )
        if obj.name == ALL_QUEUES:
            return page
        return replace(
            page,
            title=_("Queue %(name)s") % {"name": obj.name},
            jobs_url=display.admin_url("job_changelist", queue=obj.name),
            details=[
                *render_details(obj, [*COUNT_COLUMNS, concurrency_limit]),
                *_build_statistics(obj.overview),
            ],
        )

    def get_history_names(self, names: dict[str, str]) -> dict[str, str]:
        """Show `*` as "all queues", in the reader's language."""
        return {name: str(Queue(name=name)) for name in names}

    def get_urls(self) -> list[URLPattern]:
        """Add the URLs for the "Pause" and "Resume" buttons."""
        return [
            self.route_button("pause", partial(self.pause_view, is_paused=True)),
            self.route_button("resume", partial(self.pause_view, is_paused=False)),
            *super().get_urls(),
        ]

    def pause_view(self, request: HttpRequest, name: str, *, is_paused: bool) -> HttpResponse | None:
        """Handle the "Pause" or "Resume" button, which also saves what the user has typed in the queue's form."""
        queue = self.get_object(request, name)
        if not self.has_change_permission(request, queue):
            raise PermissionDenied
        if queue is None or "resume_at_0" not in request.POST:
            self.set_paused(request, [name], is_paused=is_paused)
        else:
            data = request.POST.copy()
            data["is_paused"], data["initial-is_paused"] = str(is_paused), str(not is_paused)
            if not is_paused:  # A resume time no longer matters.
                data["resume_at_0"] = data["resume_at_1"] = ""
            request.POST = data  # type: ignore[assignment]
            if errors := self.save_submitted_form(request, queue):
                return errors
        # A queue that existed only as a pause has no page now.
        return None if self.get_object(request, name) else self.redirect_to_list(request)

    def save_model(self, request: HttpRequest, obj: QueueRow, form: QueueForm, change: bool) -> None:
        """Pause or resume the queue and set its concurrency, according to the changed form fields."""
        cleaned_data, status = form.cleaned_data, obj.overview.status
        if cleaned_data["is_paused"] and "resume_at" in form.changed_data:
            paused = save_queue_pause(obj.name, cleaned_data["resume_at"], by=request.user.get_username())
            self.report_pause(request, status, paused)
        elif "is_paused" in form.changed_data:
            self.change_pause(request, status, is_paused=cleaned_data["is_paused"])
        if "concurrency" in form.changed_data:
            set_queue_concurrency(obj.name, cleaned_data["concurrency"])

    def set_paused(self, request: HttpRequest, names: Sequence[str], *, is_paused: bool) -> None:
        """Pause or resume each queue, showing an error for a name that is invalid or unknown."""
        queues = fetch_visible_queues(self.get_queryset(request), names)
        for name in names:
            if name not in queues:
                text = _("Queue %(name)s is not configured in TASKS and has no jobs. It was not changed.")
                self.message_user(request, text % {"name": display.truncate(name, 100)}, messages.ERROR)
                continue
            try:  # The status is read again, because an earlier name may have been "*".
                self.change_pause(request, queue_status([name])[0], is_paused=is_paused)
            except ValueError as error:
                self.message_user(request, str(error), messages.ERROR)

    def change_pause(self, request: HttpRequest, queue: QueueStatus, *, is_paused: bool) -> None:
        """Pause or resume a queue and report the result. A queue that is already paused keeps its resume time."""
        after = queue
        if is_paused and not queue.has_pause:
            after = save_queue_pause(queue.name, by=request.user.get_username())
        elif not is_paused and queue.paused_at:
            after = resume_queue(queue.name)
        self.report_pause(request, queue, after)

    def report_pause(self, request: HttpRequest, before: QueueStatus, after: QueueStatus) -> None:
        """Tell the user whether the queue is paused, and until when. Record a change in the queue's admin history."""
        is_changed = before.has_pause != after.has_pause or (
            after.has_pause and before.resume_at != after.resume_at
        )
        if not after.has_pause:
            label = _("Resumed") if is_changed else _("Not paused")
        elif after.resume_at is None:
            label = _("Paused") if is_changed else _("Already paused")
        else:
            label = _("Paused until %(time)s") if is_changed else _("Already paused until %(time)s")
            label %= {"time": format_timestamp(after.resume_at)}
        if is_changed:
            self.log_change(request, Queue(name=after.name), label)
        message, level = (
            f"{label}: {queue_display_name(after)}.",
            messages.INFO if is_changed else messages.WARNING,
        )
        if after.are_all_paused and not after.has_pause:
            message = _("%(message)s The pause on all queues still applies.") % {"message": message}
            level = messages.WARNING
        self.message_user(request, message, level)
