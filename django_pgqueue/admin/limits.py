"""Limits: the rule that the jobs bring, what an operator has set instead, and how many jobs are in hand and blocked."""

from __future__ import annotations

from typing import Any

from django import forms
from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import BURST, LIMIT_CONCURRENCY, RATE_COUNT, RATE_PER, State
from ..db.routing import queue_database
from ..formatting import spoken
from ..models import LimitState
from ..monitoring.status import MAX_COUNTED_PER_LIMIT, limit_status, format_limit_rule
from ..operations.limits import change_limit
from . import display
from .base import ReadOnlyAdmin, HiddenInitialForm
from .filters import ChoiceFilter


def format_capped_count(count: int) -> str:
    """Return a bounded count."""
    return (
        str(count)
        if count <= MAX_COUNTED_PER_LIMIT
        else _("over %(count)s") % {"count": MAX_COUNTED_PER_LIMIT}
    )


@admin.display(description=gettext_lazy("key"))
def key(limit: Any) -> str:
    """The key, which may wrap anywhere."""
    return format_html('<span class="pgqueue-worker">{}</span>', limit.key)


@admin.display(description=gettext_lazy("in hand"))
def active(limit: Any) -> str:
    """Ready and running jobs."""
    return format_capped_count(limit.status.active)


@admin.display(description=gettext_lazy("blocked"))
def blocked(limit: Any) -> str:
    """Jobs that wait for it, with a link to them."""
    if not limit.status.blocked:
        return "0"
    url = display.admin_url("job_changelist", limit_key=limit.key, state=State.BLOCKED.value)
    return display.render_link(url, format_capped_count(limit.status.blocked), css_class="pgqueue-count")


@admin.display(description=gettext_lazy("what holds"))
def effective_limit(limit: Any) -> str:
    """The numbers that hold now."""
    return limit.status.rule or display.EMPTY_VALUE


@admin.display(description=gettext_lazy("rule of its jobs"))
def declared_limit(limit: Any) -> str:
    """What its newest job brought."""
    return format_limit_rule(limit.concurrency, limit.rate, limit.burst) or display.EMPTY_VALUE


@admin.display(description=gettext_lazy("set by"))
def set_by(limit: Any) -> str:
    """Who set other numbers, and when."""
    if limit.set_at is None:
        return display.EMPTY_VALUE
    ago = _("%(age)s ago") % {"age": spoken(limit.clock - limit.set_at)}
    actor = limit.set_by if limit.has_overrides else _("cleared by %(name)s") % {"name": limit.set_by}
    return format_html("{} {}", actor, display.render_time(limit.set_at, ago))


@admin.display(description=gettext_lazy("next token"))
def next_token(limit: Any) -> str:
    """When the next job may start, if its rate holds it back."""
    due = limit.status.next_token_in
    return display.EMPTY_VALUE if due is None else _("in %(time)s") % {"time": spoken(due)}


class OverriddenFilter(ChoiceFilter):
    """Those whose numbers an operator has set."""

    title = gettext_lazy("numbers")
    parameter_name = "numbers"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the one choice."""
        return [("set", _("overridden"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the limits with a number of an operator's."""
        if self.value() != "set":
            return queryset
        return queryset.filter(
            Q(*((f"{name}__isnull", False) for name in LimitState.OVERRIDE_FIELDS), _connector=Q.OR)
        )


class LimitForm(HiddenInitialForm):
    """An operator's numbers. Empty ones leave it to the jobs."""

    concurrency_override = forms.IntegerField(
        label=gettext_lazy("Concurrency"),
        min_value=0,
        max_value=LIMIT_CONCURRENCY.maximum,
        required=False,
        help_text=gettext_lazy("Jobs in hand at once; 0 admits nothing more. Empty: as the jobs say."),
    )
    rate_override = forms.FloatField(
        label=gettext_lazy("Starts per second"),
        min_value=RATE_COUNT.minimum / RATE_PER.maximum.total_seconds(),
        max_value=RATE_COUNT.maximum / RATE_PER.minimum.total_seconds(),
        required=False,
        help_text=gettext_lazy("100 a minute are 1.6667. Empty: as the jobs say."),
    )
    burst_override = forms.FloatField(
        label=gettext_lazy("Burst"),
        min_value=BURST.minimum,
        max_value=BURST.maximum,
        required=False,
        help_text=gettext_lazy("How many may start at once. Empty: as the jobs say."),
    )


@admin.register(LimitState)
class LimitAdmin(ReadOnlyAdmin):
    """Limits. Only an operator's numbers can be changed, with the permission to change limits."""

    ordering = ("pk",)
    form = LimitForm
    list_display = [key, active, blocked, effective_limit, declared_limit, set_by]
    list_filter = [OverriddenFilter]
    search_fields = ["key"]
    search_help_text = gettext_lazy("A part of a key: of a task's path, or of what comes after it.")
    fieldsets = [
        (None, {"fields": [(active, blocked, next_token), effective_limit, declared_limit]}),
        (
            gettext_lazy("Overrides"),
            {"fields": [*LimitState.OVERRIDE_FIELDS, set_by]},
        ),
    ]

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        """Return every field but the operator's numbers."""
        return [
            name
            for name in super().get_readonly_fields(request, obj)
            if name not in LimitState.OVERRIDE_FIELDS
        ]

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Whether the user may change limits."""
        return bool(request.user.has_perm("django_pgqueue.change_limitstate"))

    def get_page_objects(self, request: HttpRequest, ids: list[Any]) -> list[Any]:
        """Return the limits of one page of the list with how they stand: two queries."""
        return _attach_status(super().get_page_objects(request, ids))

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """Return the limit with how it stands."""
        limit = super().get_object(request, object_id, from_field)
        return limit and _attach_status([limit])[0]

    def save_model(self, request: HttpRequest, obj: Any, form: Any, change: bool) -> None:
        """Write the operator's numbers only: workers write the others meanwhile."""
        changes = {name: form.cleaned_data[name] for name in form.changed_data}
        if changes:
            change_limit(obj.key, changes, by=request.user.get_username())


def _attach_status(limits: list[Any]) -> list[Any]:
    statuses = limit_status([limit.key for limit in limits], using=queue_database())
    for limit, status in zip(limits, statuses, strict=True):
        limit.status = status
    return limits
