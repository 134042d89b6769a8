"""Build the navigation bar at the top of the queue's admin pages."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from django.utils.translation import gettext as _

from ..db.routing import iter_queue_databases
from .databases import add_database_to_url

MODEL_ORDER = ("Job", "TaskStats", "Queue", "Worker", "Schedule", "LimitState", "Failure", "Rejection")


@dataclass(frozen=True, slots=True, kw_only=True)
class NavigationLink:
    """A link in the navigation bar. `is_current` marks the section that contains the open page."""

    label: str
    url: str
    is_current: bool


def build_navigation_links(
    available_apps: Sequence[Mapping[str, Any]], path: str, database: str | None = None
) -> list[NavigationLink]:
    """Return links to the dashboard and to each of the queue's lists, for the page at the URL `path`.

    `available_apps` is the admin site's menu, which contains only the models that the user can access.
    `database` is the alias to keep in the links if the queue has several databases.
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
            if name == "Job":  # The job admin also has the list of workflows.
                is_current = path == f"{url}workflows/"
                links[-1] = replace(links[-1], is_current=links[-1].is_current and not is_current)
                links.append(
                    NavigationLink(label=_("Workflows"), url=f"{url}workflows/", is_current=is_current)
                )
    return [replace(link, url=add_database_to_url(link.url, database)) for link in links]


def build_database_links(links: Sequence[NavigationLink], database: str | None) -> list[NavigationLink]:
    """Return a link for each of the queue's databases, or no links if `database` is None.

    The links lead to the current section in `links`, because an ID means another object in another database.
    """
    if database is None or not links:
        return []
    url = next((link for link in links if link.is_current), links[0]).url.partition("?")[0]
    return [
        NavigationLink(label=alias, url=add_database_to_url(url, alias), is_current=alias == database)
        for alias in iter_queue_databases()
    ]
