"""What happened to jobs between their claims."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext_lazy as _

from ..constants import Happening
from ..models import Event
from . import display
from .base import RecordAdmin
from .filters import BeforeFilter, JobFilter, OverFilter, WordFilter

SHOWN_NOTE = 200


@admin.display(description=_("what"))
def what(event: Any) -> str:
    """What happened."""
    return display.badge(event.what, Happening, tone="plain")


@admin.display(description=_("by"))
def by(event: Any) -> str:
    """The worker or the person who did it."""
    return display.worker_name(event.by)


@admin.display(description=_("note"))
def note(event: Any) -> str:
    """The beginning of the note."""
    return display.cut(event.note, SHOWN_NOTE) or display.NOTHING


@admin.display(description=_("note"))
def whole_note(event: Any) -> str:
    """The note."""
    return format_html('<pre class="pgqueue-pre">{}</pre>', event.note) if event.note else display.NOTHING


class WhatFilter(WordFilter):
    """By what happened."""

    title = _("what")
    parameter_name = "what"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return what can happen."""
        return list(Happening.choices)


@admin.register(Event)
class EventAdmin(RecordAdmin):
    """Events: why a job was claimed again that neither failed nor lost its lease."""

    list_display = [
        display.number,
        display.when,
        display.job_link,
        display.generation,
        what,
        by,
        note,
    ]
    list_filter = [OverFilter, WhatFilter, JobFilter, BeforeFilter]
    searched = "by__startswith"
    search_help_text = _("A job's id, or the beginning of the name of who did it.")
    fieldsets = [
        (
            None,
            {"fields": [display.job_link, "generation", what, "by", whole_note, display.moment(Event, "at")]},
        ),
    ]
