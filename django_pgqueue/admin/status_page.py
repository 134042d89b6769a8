"""The layout that the pages of a queue, a worker, a schedule and a limit share with the job page."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from django.http import HttpRequest, HttpResponse

from . import display
from .base import ChangeTrackingModelForm, ReadOnlyAdmin


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """A titled table on a status page. `note` is shown if there are no rows."""

    title: str
    headings: Sequence[str]
    rows: Sequence[Sequence[str]]
    note: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusPage:
    """The content of an object's page, apart from its form.

    Attributes:
        title: The page's heading.
        badge: The object's state, as HTML.
        summary: Sentences that explain the state. The first is emphasized, and empty ones are omitted.
        buttons: The URL and label of each button. A button sends a POST request.
        buttons_submit_form: Whether the buttons also send the page's form, so that its values are not lost.
        jobs_url: The URL of the object's jobs in the job list. Empty if the user may not view jobs.
        table: A schedule's recent runs.
        details: Labels and values, from `render_details()`.
    """

    title: str
    badge: str
    summary: Sequence[str]
    buttons: Sequence[tuple[str, str]] = ()
    buttons_submit_form: bool = False
    jobs_url: str = ""
    table: Table | None = None
    details: Sequence[tuple[str, str]] = ()


def render_details[RowT](obj: RowT, fields: Iterable[Callable[[RowT], str]]) -> list[tuple[str, str]]:
    """Return the label and value of each `@admin.display` function in `fields`, omitting empty values."""
    details = [(field.short_description, field(obj)) for field in fields]  # type: ignore[attr-defined]
    return [(label, value) for label, value in details if value and value != display.EMPTY_VALUE]


class StatusPageAdmin(ReadOnlyAdmin):
    """An admin whose object pages start with the object's state, action buttons and details.

    The form with the `fieldsets` follows, but only for users who may change the object.
    """

    change_form_template = "admin/django_pgqueue/status_page.html"

    def build_status_page(self, request: HttpRequest, obj: Any) -> StatusPage:
        """Return the content of the object's page. Subclasses must implement this method."""
        raise NotImplementedError

    def construct_change_message(
        self, request: HttpRequest, form: Any, formsets: Any, add: bool = False
    ) -> Any:
        """Give the new values in the history, instead of only the names of the fields."""
        if add or formsets or not isinstance(form, ChangeTrackingModelForm):
            return super().construct_change_message(request, form, formsets, add)
        return form.describe_changes()

    def log_change(self, request: HttpRequest, obj: Any, message: Any) -> Any:
        """Add an entry to the history, unless nothing has changed."""
        return super().log_change(request, obj, message) if message else None

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Render an object's page. The page that adds an object has only the form."""
        if (obj := kwargs.get("obj")) is not None:
            page = self.build_status_page(request, obj)
            context.update(status_page=page, title=page.title, subtitle=None)
        return super().render_change_form(request, context, *args, **kwargs)
