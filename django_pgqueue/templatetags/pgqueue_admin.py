"""What the pages of this app ask for beside what their views give them."""

from __future__ import annotations

from typing import Any

from django import template
from django.http import HttpRequest

from ..admin import overview
from ..admin.display import render_sentence
from ..formatting import spoken

register = template.Library()
register.filter("told", render_sentence)


@register.simple_tag
def queue_overview(request: HttpRequest) -> dict[str, Any]:
    """Return how the queue fares, as far as the user may see it."""
    return overview.get_context(request)


@register.filter
def duration(value: Any) -> str:
    """Return a length of time as people read it; nothing for None."""
    return "" if value is None else spoken(value)


@register.filter
def since(at: Any, now: Any) -> str:
    """Return how long before `now` a moment was."""
    return "" if at is None else spoken(now - at)
