"""Template tags and filters for the queue's admin pages."""

from __future__ import annotations

from typing import Any

from django import template
from django.http import HttpRequest

from ..admin.dashboard import build_dashboard_context
from ..admin.databases import select_page_database
from ..admin.display import render_job_history_message, render_link
from ..admin.navigation import build_database_links, build_navigation_links
from ..formatting import format_duration

register = template.Library()
register.filter("link", render_link)
register.filter("render_job_history_message", render_job_history_message)


@register.simple_tag
def queue_dashboard(request: HttpRequest) -> dict[str, Any]:
    """Return the data for the admin's queue dashboard, limited to what the user may view."""
    return build_dashboard_context(request)


@register.inclusion_tag("admin/django_pgqueue/navigation.html", takes_context=True)
def queue_navigation(context: template.RequestContext) -> dict[str, Any]:
    """Render the navigation bar that links the queue's admin pages, except in a popup window."""
    if context.get("is_popup"):
        return {}
    database = select_page_database(context.request)
    links = build_navigation_links(context.get("available_apps") or (), context.request.path, database)
    return {"links": links, "database": database, "database_links": build_database_links(links, database)}


@register.filter
def duration(value: Any) -> str:
    """Format a timedelta for display, or return an empty string for None."""
    return "" if value is None else format_duration(value)


@register.filter
def since(at: Any, now: Any) -> str:
    """Format the time elapsed between `at` and `now`, or return an empty string if `at` is None."""
    return "" if at is None else format_duration(now - at)
