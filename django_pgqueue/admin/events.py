"""The admin for job events, such as releases, snoozes and manual retries."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext_lazy as _

from ..constants import EventKind
from ..models import Event
from . import display
from .base import JobHistoryRecordAdmin
from .filters import ChoiceFilter, CreationTimeFilter, JobIdFilter

MAX_NOTE_CHARS = 200


@admin.display(description=_("kind"))
def event_kind_badge(event: Event) -> str:
    """Show the kind of event as a badge."""
    return display.render_badge(event.kind, EventKind, variant="plain")


@admin.display(description=_("actor"))
def event_actor(event: Event) -> str:
    """Show the worker or user that caused the event."""
    return display.render_worker_name(event.actor)


@admin.display(description=_("note"))
def truncated_note(event: Event) -> str:
    """Show the event's note, truncated for the change list."""
    return display.truncate(event.note, MAX_NOTE_CHARS) or display.EMPTY_VALUE


@admin.display(description=_("note"))
def full_note(event: Event) -> str:
    """Show the event's full note as preformatted text."""
    return format_html('<pre class="pgqueue-pre">{}</pre>', event.note) if event.note else display.EMPTY_VALUE


class EventKindFilter(ChoiceFilter):
    """Filter events by kind."""

    title = _("kind")
    parameter_name = "kind"

    def lookups(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> list[tuple[str, Any]]:
        """Return the event kinds as filter choices."""
        return list(EventKind.choices)


@admin.register(Event)
class EventAdmin(JobHistoryRecordAdmin):
    """Read-only admin for job events, such as releases, snoozes and manual retries."""

    list_display = [
        display.row_id,
        display.created_ago,
        display.job_link,
        display.generation,
        event_kind_badge,
        event_actor,
        truncated_note,
    ]
    list_filter = [CreationTimeFilter, EventKindFilter, JobIdFilter]
    search_lookup = "actor__startswith"
    search_help_text = _("Search by job ID or by the start of a user or worker name.")
    fieldsets = [
        (
            None,
            {
                "fields": [
                    display.job_link,
                    "generation",
                    event_kind_badge,
                    "previous_state",
                    "actor",
                    full_note,
                    display.build_timestamp_field(Event, "created_at"),
                ]
            },
        ),
    ]
