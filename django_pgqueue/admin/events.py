"""What happened to jobs between their claims."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext_lazy as _

from ..constants import EventKind
from ..models import Event
from . import display
from .base import JobRecordAdmin
from .filters import BeforeIdFilter, JobFilter, PeriodFilter, ChoiceFilter

MAX_NOTE_CHARS = 200


@admin.display(description=_("kind"))
def kind(event: Any) -> str:
    """What happened."""
    return display.render_badge(event.kind, EventKind, variant="plain")


@admin.display(description=_("actor"))
def actor(event: Any) -> str:
    """The worker or the person who did it."""
    return display.render_worker_name(event.actor)


@admin.display(description=_("note"))
def note(event: Any) -> str:
    """The beginning of the note."""
    return display.truncate(event.note, MAX_NOTE_CHARS) or display.EMPTY_VALUE


@admin.display(description=_("note"))
def full_note(event: Any) -> str:
    """The note."""
    return format_html('<pre class="pgqueue-pre">{}</pre>', event.note) if event.note else display.EMPTY_VALUE


class EventKindFilter(ChoiceFilter):
    """By what happened."""

    title = _("kind")
    parameter_name = "kind"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return what can happen."""
        return list(EventKind.choices)


@admin.register(Event)
class EventAdmin(JobRecordAdmin):
    """Events: why a job was claimed again that neither failed nor lost its lease."""

    list_display = [
        display.row_id,
        display.created_ago,
        display.job_link,
        display.generation,
        kind,
        actor,
        note,
    ]
    list_filter = [PeriodFilter, EventKindFilter, JobFilter, BeforeIdFilter]
    search_lookup = "actor__startswith"
    search_help_text = _("A job's id, or the beginning of the name of who did it.")
    fieldsets = [
        (
            None,
            {
                "fields": [
                    display.job_link,
                    "generation",
                    kind,
                    "actor",
                    full_note,
                    display.timestamp_field(Event, "created_at"),
                ]
            },
        ),
    ]
