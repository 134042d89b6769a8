"""Template tags and filters for the queue's admin pages.

Django imports this module in every project that renders a template. Importing the `admin` package requires
`django.contrib.admin` and registers the queue's models, so each function imports it only when it is called. A lazy
import would not do, because freezegun reads every name of every module.
"""

from datetime import datetime, timedelta
from typing import Any

from django import template
from django.http import HttpRequest

from ..text.formatting import format_duration, format_estimate, format_factor, format_percentage
lazy from ..monitoring.job_story.messages import JobHistoryMessageValue

register = template.Library()


@register.filter
def link(url: str, text: object) -> str:
    """Render `text` as a link to `url`, or as escaped text if `url` is empty."""
    from ..admin.display import render_link

    return render_link(url, text)


@register.filter
def break_at_dots(text: object) -> str:
    """Escape `text`, and let the browser wrap the dotted paths in it after a dot."""
    from ..admin import display

    return display.break_at_dots(text)


@register.filter
def render_job_history_message(message: JobHistoryMessageValue) -> str:
    """Render a message from a job's history as HTML."""
    from ..admin import display

    return display.render_job_history_message(message)


@register.simple_tag
def queue_dashboard(request: HttpRequest) -> dict[str, Any]:
    """Return the data for the admin's queue dashboard, limited to what the user may view."""
    from ..admin.dashboard import build_dashboard_context

    return build_dashboard_context(request)


@register.inclusion_tag("admin/django_pgqueue/navigation.html", takes_context=True)
def queue_navigation(context: template.RequestContext) -> dict[str, Any]:
    """Render the navigation bar that links the queue's admin pages, except in a popup window."""
    from ..admin.databases import select_page_database
    from ..admin.navigation import build_database_links, build_navigation_links

    if context.get("is_popup"):
        return {}
    database = select_page_database(context.request)
    links = build_navigation_links(context.get("available_apps") or (), context.request.path, database)
    return {
        "links": links,
        "database": database,
        "database_links": build_database_links(links, database),
        "csp_nonce": context.get("csp_nonce"),
    }


@register.filter
def without_queue_pages(apps: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Remove the queue from the sidebar's list of apps, because the navigation bar links to its pages.

    Without another app, the dashboard's entry stays, or the sidebar would say that the user may not view anything.
    `navigation.css` then hides Django's sidebar. A theme's sidebar remains, because it can contain the user's menu.
    """
    return [app for app in apps if app["app_label"] != "django_pgqueue"] or [
        {**app, "models": [model for model in app["models"] if model["object_name"] == "Dashboard"]}
        for app in apps
    ]


@register.filter
def duration(value: timedelta | None) -> str:
    """Format a timedelta for display, or return an empty string for None."""
    return "" if value is None else format_duration(value)


@register.filter
def estimate(value: timedelta | None) -> str:
    """Format an estimated duration, or return an empty string for None."""
    return "" if value is None else format_estimate(value)


@register.filter
def percentage(value: float | None) -> str:
    """Format a fraction as a percentage, or return an empty string for None."""
    return "" if value is None else format_percentage(value)


register.filter("factor", format_factor)


@register.filter
def since(at: datetime | None, now: datetime) -> str:
    """Format the time elapsed between `at` and `now`, or return an empty string if `at` is None."""
    return "" if at is None else format_duration(now - at)
