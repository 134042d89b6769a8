"""Template tags and filters for the queue's admin pages."""

from __future__ import annotations

from typing import Any

from django import template
from django.http import HttpRequest

from ..admin import overview
from ..admin.display import render_sentence
from ..formatting import format_duration

register = template.Library()
register.filter("render_sentence", render_sentence)


@register.simple_tag
def queue_overview(request: HttpRequest) -> dict[str, Any]:
    """Return the context for the queue overview, according to the user's permissions."""
    return overview.build_overview_page_context(request)


@register.filter
def duration(value: Any) -> str:
    """Format a timedelta for display, or return an empty string for None."""
    return "" if value is None else format_duration(value)


@register.filter
def since(at: Any, now: Any) -> str:
    """Format the time elapsed between `at` and `now`, or return an empty string if `at` is None."""
    return "" if at is None else format_duration(now - at)
