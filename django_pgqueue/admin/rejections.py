"""The ledger of refused writes."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import Action, State, Verdict
from ..formatting import spoken
from ..models import Rejection
from . import display
from .base import JobRecordAdmin
from .filters import BeforeIdFilter, JobFilter, PeriodFilter, ChoiceFilter


@admin.display(description=gettext_lazy("verdict"))
def verdict(rejection: Any) -> str:
    """Why the write was refused."""
    return display.render_badge(rejection.verdict, Verdict, variant="failed")


@admin.display(description=gettext_lazy("refused write"))
def action(rejection: Any) -> str:
    """Which write was refused."""
    return display.render_badge(rejection.action, Action, variant="plain")


@admin.display(description=gettext_lazy("generation"))
def fencing_token(rejection: Any) -> str:
    """The writer's generation, and the job's at that moment."""
    if rejection.current_generation is None:
        return str(rejection.generation)
    if rejection.verdict == Verdict.SUPERSEDED and rejection.current_generation == rejection.generation:
        # After a failover that lost the first claim, a restore or a TRUNCATE.
        return _("%(generation)s against another claim of this number") % {"generation": rejection.generation}
    return _("%(generation)s against %(current)s") % {
        "generation": rejection.generation,
        "current": rejection.current_generation,
    }


@admin.display(description=gettext_lazy("late by"))
def late_by(rejection: Any) -> str:
    """How long after the loss the write came."""
    return display.EMPTY_VALUE if rejection.late_by is None else spoken(rejection.late_by)


@admin.display(description=gettext_lazy("seen state"))
def seen_state(rejection: Any) -> str:
    """What the job's row said when the write was refused; nothing if it was gone."""
    return display.render_badge(rejection.seen_state, State) if rejection.seen_state else display.EMPTY_VALUE


class ActionFilter(ChoiceFilter):
    """By the refused write."""

    title = gettext_lazy("action")
    parameter_name = "action"
    completions = "endings"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the writes that can be refused."""
        return [(self.completions, gettext_lazy("complete or fail")), *Action.choices]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the refusals of the chosen write."""
        if self.value() == self.completions:
            return queryset.completions()  # type: ignore[attr-defined, no-any-return]
        return super().queryset(request, queryset)


class VerdictFilter(ChoiceFilter):
    """By verdict."""

    title = gettext_lazy("verdict")
    parameter_name = "verdict"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the verdicts that refuse."""
        return [(verdict.value, verdict.label) for verdict in Verdict if verdict.is_rejection]


@admin.register(Rejection)
class RejectionAdmin(JobRecordAdmin):
    """Refused writes: who, which generation against which, and why."""

    list_display = [
        display.row_id,
        display.created_ago,
        display.job_link,
        action,
        verdict,
        fencing_token,
        late_by,
        seen_state,
        display.worker,
    ]
    list_filter = [PeriodFilter, ActionFilter, VerdictFilter, JobFilter, BeforeIdFilter]
    search_lookup = "worker__startswith"
    search_help_text = gettext_lazy("A job's id, or the beginning of a worker's name.")
    fieldsets = [
        (
            None,
            {"fields": [display.job_link, action, verdict, fencing_token, late_by]},
        ),
        (
            gettext_lazy("What the job's row said then"),
            {
                "fields": [
                    seen_state,
                    display.timestamp_field(Rejection, "seen_claimed_at"),
                    display.timestamp_field(Rejection, "seen_lease_until"),
                ]
            },
        ),
        (
            gettext_lazy("Record"),
            {
                "fields": [
                    "worker",
                    display.timestamp_field(Rejection, "claimed_at"),
                    display.timestamp_field(Rejection, "created_at"),
                ]
            },
        ),
    ]
