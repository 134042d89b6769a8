"""The values that the admin's views, filters and actions share while they handle one request."""

from dataclasses import dataclass, field
from typing import Any

from django.db.models import Q
from django.http import HttpRequest


@dataclass(slots=True)
class PageState:
    """The state of one admin request. Templates read it as `request.pgqueue`.

    Attributes:
        database: The alias of the database that the page shows, or None if the queue has only one.
        job_list: The `JobChangeList`, once it is loaded. Django does not pass the change list to actions.
        filter_values: The choices of each `RecentValuesFilter`, by parameter name.
        visible_rows: The condition of each admin's `get_queryset()`, by model name and database.
    """

    database: str | None = None
    job_list: Any = None
    filter_values: dict[str | None, list[str]] = field(default_factory=dict)
    visible_rows: dict[tuple[str, str], Q] = field(default_factory=dict)


def get_page_state(request: HttpRequest) -> PageState:
    """Return the request's state, which starts out empty."""
    state: PageState = vars(request).setdefault("pgqueue", PageState())
    return state
