"""The admin for schedules, with its actions, form and columns."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from itertools import islice
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied, ValidationError
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect, JsonResponse
from django.urls import URLPattern, path
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from ..constants import State
from ..db.routing import queue_database
from ..exceptions import InvalidPayload
from ..models import Schedule
from ..operations import disable_schedule, enable_schedule, run_schedule, schedule_status
from ..operations.schedules import LISTED_OCCURRENCES, change_schedule, check_schedule, format_time
from ..serialization import plain_arguments
from ..tasks.schedules import parse
from . import confirmation, display
from .base import ReadOnlyAdmin, HiddenInitialForm
from .filters import ChoiceFilter

# What people may change of each schedule, and of one that no task declares.
ALWAYS_EDITABLE_FIELDS = ("enabled", "catch_up", "overlap")
MANUAL_SCHEDULE_FIELDS = ("name", "task", "arguments", "queue", "rule", "time_zone", *ALWAYS_EDITABLE_FIELDS)


@admin.action(permissions=["run"], description=gettext_lazy("Run selected schedules now"))
def run_schedules(schedule_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Make a job of each now, beside its occurrences; ask once if it is the whole list."""
    schedules = list(queryset)
    if confirmation.is_select_across(request) and not confirmation.is_confirmed(request):
        question = ngettext("Run %(count)s schedule now?", "Run %(count)s schedules now?", len(schedules))
        return confirmation.render_confirmation(
            schedule_admin,
            request,
            [schedule.pk for schedule in schedules],
            title=_("Run now"),
            question=question % {"count": len(schedules)},
            action="run_schedules",
            back_url=request.get_full_path(),
        )
    for schedule in schedules:
        schedule_admin.run_and_report(request, schedule)
    return None


@admin.action(permissions=["change"], description=gettext_lazy("Enable selected schedules"))
def enable_schedules(schedule_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Let them go on, from their next occurrences on."""
    schedule_admin.apply_to_selected(request, queryset, enable_schedule, _("Enabled"))


@admin.action(permissions=["change"], description=gettext_lazy("Disable selected schedules"))
def disable_schedules(schedule_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> None:
    """Let them make no more jobs."""
    schedule_admin.apply_to_selected(request, queryset, disable_schedule, _("Disabled"))


class EnabledFilter(ChoiceFilter):
    """Those that are enabled, or not, or that say why they make no job."""

    title = gettext_lazy("state")
    parameter_name = "state"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the choices."""
        return [("enabled", _("enabled")), ("disabled", _("disabled")), ("error", _("with an error"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the chosen schedules."""
        if self.value() == "error":
            return queryset.exclude(error="")
        return queryset.filter(enabled=self.value() == "enabled") if self.value() else queryset


class ScheduleForm(HiddenInitialForm):
    """Refuses a rule that is none, and a schedule that could make no job."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if "rule" in self.fields:
            self.fields["rule"].widget.attrs["data-pgqueue-preview"] = display.admin_url("schedule_preview")

    def clean_time_zone(self) -> str:
        """Refuse a time zone that nobody knows."""
        name = str(self.cleaned_data["time_zone"])
        _normalize_rule("every day", name)
        return name

    def clean_arguments(self) -> Any:
        """Refuse what is not of the form that jobs have, of anything else they would get nothing; and what none can."""
        data = self.cleaned_data["arguments"] or {}
        if (
            not isinstance(data, dict)
            or data.keys() - {"args", "kwargs"}
            or not isinstance(data.get("args", []), list)
            or not isinstance(data.get("kwargs", {}), dict)
        ):
            raise ValidationError(_('Write the arguments as {"args": [], "kwargs": {"days": 30}}.'))
        try:
            args, kwargs = plain_arguments(data.get("args", []), data.get("kwargs", {}))
        except InvalidPayload as error:
            raise ValidationError(str(error)) from None
        return {"args": args, "kwargs": kwargs}

    def clean(self) -> dict[str, Any]:
        """Refuse a rule that is none, and a task that cannot be called so."""
        data: dict[str, Any] = super().clean() or self.cleaned_data
        if "rule" in data and "time_zone" in data:
            try:
                data["rule"] = _normalize_rule(data["rule"], data["time_zone"])
            except ValidationError as error:
                self.add_error("rule", error)
        job_fields = {"task", "arguments", "queue"}
        if {"name", *job_fields} <= data.keys() and job_fields & {*self.changed_data}:
            try:
                check_schedule(Schedule(**{name: data[name] for name in ("name", *job_fields)}))
            except ValueError as error:
                self.add_error(None, str(error))
        return data

    def validate_unique(self) -> None:
        """Look for the name in the queue's own database."""
        others = Schedule.objects.using(queue_database()).exclude(pk=self.instance.pk)
        if "name" in self.cleaned_data and others.filter(name=self.cleaned_data["name"]).exists():
            self.add_error("name", _("There is a schedule with this name."))


@admin.display(description=gettext_lazy("state"))
def state(schedule: Any) -> str:
    """Whether it makes jobs."""
    if not schedule.enabled:
        variant, text = ("failed", _("disabled")) if schedule.error else ("cancelled", _("disabled"))
    elif schedule.error or schedule.status.problem:
        variant, text = "failed", _("makes no job")
    elif schedule.status.is_overdue:
        variant, text = "failed", _("overdue")
    else:
        variant, text = "done", _("enabled")
    return format_html('<span class="pgqueue-badge pgqueue-{}">{}</span>', variant, text)


@admin.display(description=gettext_lazy("due"))
def description(schedule: Any) -> str:
    """The rule in words, or why it cannot be read."""
    return str(schedule.status.description or schedule.status.problem)


@admin.display(description=gettext_lazy("next run"))
def next_run_at(schedule: Any) -> str:
    """The next occurrence on the schedule's own clocks."""
    return (
        _render_occurrence(schedule, schedule.status.occurrences[0])
        if schedule.status.occurrences
        else display.EMPTY_VALUE
    )


@admin.display(description=gettext_lazy("last run"))
def last_run_at(schedule: Any) -> str:
    """The last occurrence that got a job, or was left out."""
    last = schedule.status.last_run_at
    return display.EMPTY_VALUE if last is None else _render_occurrence(schedule, last)


@admin.display(description=gettext_lazy("last job"))
def last_job(schedule: Any) -> str:
    """The last job with its state, linked to its page."""
    job_state, job_id = schedule.status.last_job_state, schedule.last_job_id
    if job_id is None:
        return display.EMPTY_VALUE
    if job_state is None:
        return _("%(job)s, deleted since") % {"job": job_id}
    url = display.admin_url("job_change", job_id)
    return format_html("{} {}", display.render_link(url, str(job_id)), display.render_badge(job_state, State))


@admin.register(Schedule)
class ScheduleAdmin(ReadOnlyAdmin):
    """Schedules. Of those that tasks declare only a few things can be changed; the code decides the rest."""

    ordering = ("name",)
    form = ScheduleForm
    deletable = True
    list_display = [
        "name",
        state,
        description,
        next_run_at,
        last_run_at,
        last_job,
        display.task,
    ]
    list_filter = [EnabledFilter]
    search_fields = ["name", "task"]
    search_help_text = gettext_lazy("A part of a name, or of a task's path.")
    actions = [run_schedules, enable_schedules, disable_schedules]

    class Media:
        js = ["django_pgqueue/schedule.js"]

    def get_fieldsets(self, request: HttpRequest, obj: Any = None) -> Any:
        """Return what a new schedule needs; of an old one also how it stands."""
        # Who may not change the arguments sees them without what looks like a secret.
        arguments = "arguments" if "arguments" in self._get_editable_fields(request, obj) else "redacted_arguments"
        task_fieldset = (None, {"fields": ["name", "task", arguments, "queue"]})
        timing_fieldset = (gettext_lazy("When"), {"fields": ["rule", "time_zone", *ALWAYS_EDITABLE_FIELDS]})
        if obj is None:
            return [task_fieldset, timing_fieldset]
        return [(None, {"fields": STATUS_FIELDS}), task_fieldset, timing_fieldset]

    @admin.display(description=gettext_lazy("arguments"))
    def redacted_arguments(self, schedule: Any) -> str:
        """The arguments as `redact` leaves them."""
        text = display.format_json(self.redact(schedule.arguments))
        return format_html('<pre class="pgqueue-pre" dir="ltr">{}</pre>', text)

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        """Return how it stands, and what the code decides."""
        fields = [field for _title, options in self.get_fieldsets(request, obj) for field in options["fields"]]
        editable = self._get_editable_fields(request, obj)
        return [field for field in fields if field not in editable]

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Whether the user may add schedules."""
        return bool(request.user.has_perm("django_pgqueue.add_schedule"))

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Whether the user may change schedules."""
        return bool(request.user.has_perm("django_pgqueue.change_schedule"))

    def has_run_permission(self, request: HttpRequest) -> bool:
        """Whether the user may run schedules now."""
        return bool(request.user.has_perm("django_pgqueue.run_schedule"))

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Whether the user may delete schedules; one that a task declares would be back after the next `migrate`."""
        return not getattr(obj, "declared", None) and super().has_delete_permission(request, obj)

    def get_page_objects(self, request: HttpRequest, ids: list[Any]) -> list[Any]:
        """Return the schedules of one page of the list with how they stand: two queries."""
        return attach_status(super().get_page_objects(request, ids))

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """Return the schedule with how it stands."""
        schedule = super().get_object(request, object_id, from_field)
        # Somebody may have deleted or renamed it between the two queries.
        return next(iter(attach_status([schedule] if schedule else [])), None)

    def save_model(self, request: HttpRequest, obj: Any, form: Any, change: bool) -> None:
        """Write a new schedule, or what has changed in the form: workers write the rest meanwhile."""
        if not change:
            obj.save(using=queue_database())
        elif form.changed_data:
            change_schedule(obj, {name: form.cleaned_data[name] for name in form.changed_data})

    def render_change_form(self, request: HttpRequest, context: Any, *args: Any, **kwargs: Any) -> Any:
        """Add the button."""
        schedule = kwargs.get("obj")
        if schedule is not None and self.has_run_permission(request):
            context["run_url"] = self.with_preserved_filters(request, display.admin_url("schedule_run", schedule.pk))
        return super().render_change_form(request, context, *args, **kwargs)

    def get_urls(self) -> list[URLPattern]:
        """Add the button's and the preview's addresses."""
        views: list[tuple[str, Callable[..., HttpResponse], str]] = [
            ("preview/", self.preview_view, "preview"),
            ("<int:schedule_id>/run/", self.run_view, "run"),
        ]
        return [
            *(
                path(route, self.admin_site.admin_view(view), name=f"django_pgqueue_schedule_{name}")
                for route, view, name in views
            ),
            *super().get_urls(),
        ]

    def preview_view(self, request: HttpRequest) -> HttpResponse:
        """Answer what a rule means, for the page on which it is typed."""
        if not (self.has_add_permission(request) or self.has_change_permission(request)):
            raise PermissionDenied
        return JsonResponse(preview_rule(request.GET.get("rule", ""), request.GET.get("time_zone", "")))

    def run_view(self, request: HttpRequest, schedule_id: int) -> HttpResponse:
        """Make a job of one schedule now, for the button on its page; by POST only."""
        if request.method != "POST":
            return HttpResponseNotAllowed(["POST"])
        if not (self.has_view_permission(request) and self.has_run_permission(request)):
            raise PermissionDenied
        for schedule in self.get_queryset(request).filter(pk=schedule_id):
            self.run_and_report(request, schedule)
        return HttpResponseRedirect(
            self.with_preserved_filters(request, display.admin_url("schedule_change", schedule_id))
        )

    def run_and_report(self, request: HttpRequest, schedule: Any) -> None:
        """Make a job of a schedule now, note it in its history, and say what has come of it."""
        try:
            result: Any = run_schedule(schedule.name, request.user.get_username())
        except ValueError as error:
            self.message_user(request, str(error), messages.ERROR)
            return
        self.log_change(request, schedule, _("Run now: job %(job)s") % {"job": result.id})
        text = (
            _("Job {} holds the unique key of {} already.")
            if result.existing
            else _("Job {} of {} is enqueued.")
        )
        link = display.render_link(display.admin_url("job_change", result.id), result.id)
        self.message_user(request, format_html(text, link, schedule.name))

    def apply_to_selected(
        self, request: HttpRequest, queryset: QuerySet[Any], operation: Callable[..., Any], label: str
    ) -> None:
        """Tell schedules something, and note it in their history."""
        schedules = list(queryset)
        for schedule in schedules:
            operation(schedule.name)
            self.log_change(request, schedule, label)
        names = ", ".join(schedule.name for schedule in schedules)
        self.message_user(request, f"{label}: {display.truncate(names, 500)}.")

    def _get_editable_fields(self, request: HttpRequest, obj: Any) -> tuple[str, ...]:
        if obj is None:
            return MANUAL_SCHEDULE_FIELDS
        if not self.has_change_permission(request, obj):
            return ()
        return MANUAL_SCHEDULE_FIELDS if obj.declared is None else ALWAYS_EDITABLE_FIELDS


def preview_rule(rule: str, time_zone: str) -> dict[str, Any]:
    """Return a rule in words with its next occurrences, by this process's clock; or the `problem` with it."""
    try:
        parsed_rule = parse(rule, time_zone.strip())
        occurrences = [
            format_time(occurrence, parsed_rule.zone)
            for occurrence in islice(parsed_rule.occurrences(datetime.now(UTC)), LISTED_OCCURRENCES)
        ]
    except ValueError as error:
        return {"problem": str(error)}
    return {"description": parsed_rule.description, "occurrences": occurrences}


def _normalize_rule(rule: str, time_zone: str) -> str:
    """Return a rule as it is stored. Raises ValidationError in the words of `parse`."""
    try:
        return parse(rule, time_zone).text
    except ValueError as error:
        raise ValidationError(str(error)) from None


def attach_status(schedules: list[Any]) -> list[Any]:
    """Return the schedules that are still there, each with how it stands: one query."""
    statuses = schedule_status([schedule.name for schedule in schedules], using=queue_database())
    by_id = {status.schedule.pk: status for status in statuses}
    existing = [schedule for schedule in schedules if schedule.pk in by_id]
    for schedule in existing:
        schedule.status = by_id[schedule.pk]
    return existing


def _render_occurrence(schedule: Any, moment: Any) -> str:
    return display.render_time(moment, schedule.status.format_time(moment))


@admin.display(description=gettext_lazy("next runs"))
def next_occurrences(schedule: Any) -> str:
    """The next occurrences, one below the other."""
    items = ((_render_occurrence(schedule, occurrence),) for occurrence in schedule.status.occurrences)
    return format_html_join("", "<div>{}</div>", items) or display.EMPTY_VALUE


@admin.display(description=gettext_lazy("error"))
def error(schedule: Any) -> str:
    """Why it makes no job, or was disabled."""
    return schedule.error or display.EMPTY_VALUE


@admin.display(description=gettext_lazy("from"))
def origin(schedule: Any) -> str:
    """Who made it: then it is known what can be changed here."""
    if schedule.status.is_removed_from_code:
        return _("the code, which declares it no more")
    if schedule.status.is_from_code:
        return _("the code: change its rule and its arguments there")
    return _("people")


STATUS_FIELDS = [state, description, next_occurrences, last_run_at, last_job, error, origin]
