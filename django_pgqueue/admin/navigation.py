"""Build the navigation bar at the top of the queue's admin pages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from django.utils.translation import gettext as _

MODEL_ORDER = ("Job", "Queue", "Worker", "Schedule", "LimitState", "Failure", "Rejection", "Event")


@dataclass(frozen=True, slots=True, kw_only=True)
class NavigationLink:
    """A link in the navigation bar. `is_current` marks the section that contains the open page."""

    label: str
    url: str
    is_current: bool


def build_navigation_links(available_apps: Sequence[Mapping[str, Any]], path: str) -> list[NavigationLink]:
    """Return links to the dashboard and to each of the queue's lists, for the page at the URL `path`.

    `available_apps` is the admin site's menu, which contains only the models that the user can access.
    """
    app = next((app for app in available_apps if app["app_label"] == "django_pgqueue"), None)
    if app is None:
        return []
    models = {model["object_name"]: model for model in app["models"] if model.get("admin_url")}
    links = [NavigationLink(label=_("Dashboard"), url=app["app_url"], is_current=path == app["app_url"])]
    for name in MODEL_ORDER:
        if model := models.get(name):
            url = model["admin_url"]
            links.append(NavigationLink(label=model["name"], url=url, is_current=path.startswith(url)))
    return links
