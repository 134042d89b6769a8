"""The admin for job updates that were rejected because the worker no longer owned the job."""

from typing import Any

from django.contrib import admin
from django.db.models import Exists, OuterRef, QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import JobWriteKind, State, Verdict
from ..models import Job, Rejection
from ..text.formatting import format_duration
from . import display
from .base import JobHistoryRecordAdmin
from .filters import ChoiceFilter, CreationTimeFilter, JobIdFilter


@admin.display(description=gettext_lazy("reason"))
def rejection_reason(rejection: Rejection) -> str:
    """Show why the worker's update to the job was rejected."""
    return display.render_badge(rejection.verdict, Verdict, variant="failed")


@admin.display(description=gettext_lazy("rejected write"))
def rejected_write_type(rejection: Rejection) -> str:
    """Show what the worker was trying to do when it was rejected, such as completing the job."""
    return display.render_badge(rejection.action, JobWriteKind, variant="plain")


@admin.display(description=gettext_lazy("fencing token"))
def fencing_token(rejection: Rejection) -> str:
    """Show the rejected worker's fencing token next to the job's token at the time of the rejection.

    The token is the job's generation, so a higher current value means that the job was claimed again.
    """
    if rejection.current_generation is None:
        return str(rejection.generation)
    if rejection.verdict == Verdict.SUPERSEDED and rejection.current_generation == rejection.generation:
        # A token can be issued twice after a failover that lost the first claim, a restore or a TRUNCATE.
        return _("%(generation)s (also used by a newer claim)") % {"generation": rejection.generation}
    return _("%(generation)s (current: %(current)s)") % {
        "generation": rejection.generation,
        "current": rejection.current_generation,
    }


@admin.display(description=gettext_lazy("late by"))
def late_by(rejection: Rejection) -> str:
    """Show how long after losing its lease the worker attempted the write."""
    return display.EMPTY_VALUE if rejection.late_by is None else format_duration(rejection.late_by)


@admin.display(description=gettext_lazy("job state"))
def job_state_at_rejection(rejection: Rejection) -> str:
    """Show the job's state when the write was rejected, or a dash if the job had been deleted."""
    return display.render_badge(rejection.seen_state, State) if rejection.seen_state else display.EMPTY_VALUE


class RejectedWriteTypeFilter(ChoiceFilter):
    """Filter rejected job updates by what the worker was trying to do, such as completing the job."""

    title = gettext_lazy("action")
    parameter_name = "action"
    completions = "completions"
    options = [(completions, gettext_lazy("complete or fail")), *JobWriteKind.choices]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rejected job updates of the type selected in the filter."""
        if self.value() == self.completions:
            return queryset.completions()  # type: ignore[attr-defined, no-any-return]
        return super().queryset(request, queryset)


class RejectionReasonFilter(ChoiceFilter):
    """Filter rejections by the reason why the write was rejected."""

    title = gettext_lazy("reason")
    parameter_name = "verdict"
    options = [(verdict.value, verdict.label) for verdict in Verdict if verdict.is_rejection]


class RejectionQueueFilter(ChoiceFilter):
    """Filter rejections by their job's queue. The filter appears only while the query string names a queue."""

    title = gettext_lazy("queue")
    parameter_name = "queue"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Leave out the jobs of other queues. A deleted job's queue is unknown, so its rejections stay."""
        if not (queue := self.value()):
            return queryset
        return queryset.exclude(Exists(Job.objects.filter(pk=OuterRef("job_id")).exclude(queue=queue)))


@admin.register(Rejection)
class RejectionAdmin(JobHistoryRecordAdmin):
    """Read-only admin for job updates that were rejected because the worker no longer owned the job."""

    list_display = [
        display.row_id,
        display.created_ago,
        *display.add_mobile_labels(display.job_link, rejected_write_type, rejection_reason, fencing_token),
        *display.add_mobile_labels(late_by, job_state_at_rejection, display.worker),
    ]
    list_filter = [
        CreationTimeFilter,
        RejectedWriteTypeFilter,
        RejectionReasonFilter,
        RejectionQueueFilter,
        JobIdFilter,
    ]
    search_lookup = "worker__startswith"
    search_help_text = gettext_lazy("Search by job ID or by the start of a worker name.")
    fieldsets = [
        (
            None,
            {"fields": [display.job_link, rejected_write_type, rejection_reason, fencing_token, late_by]},
        ),
        (
            gettext_lazy("Job at the time of the rejection"),
            {
                "fields": [
                    job_state_at_rejection,
                    display.build_timestamp_field(Rejection, "seen_claimed_at"),
                    display.build_timestamp_field(Rejection, "seen_lease_until"),
                ]
            },
        ),
        (
            gettext_lazy("Rejected attempt"),
            {
                "fields": [
                    "worker",
                    display.build_timestamp_field(Rejection, "claimed_at"),
                    display.build_timestamp_field(Rejection, "created_at"),
                ]
            },
        ),
    ]
