"""The layout that the pages of a queue, a worker, a schedule and a limit share with the job page, and their history."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from django.contrib.admin.models import ACTION_FLAG_CHOICES, ADDITION, DELETION, LogEntry
from django.contrib.admin.utils import quote, unquote
from django.contrib.contenttypes.models import ContentType
from django.core.exceptions import PermissionDenied
from django.db.models import Q
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from ..constants import parse_row_id
from ..db.routing import get_queue_database, iter_queue_databases
from ..text.formatting import format_timestamp
from . import display
from .base import ChangeTrackingModelForm, ReadOnlyAdmin
from .databases import get_page_database
lazy from ..operations.changes import select_changes

HISTORY_PAGE_SIZE, MAX_HISTORY_PAGES = 100, 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """A titled table on a status page. `note` is shown if there are no rows."""

    title: str
    headings: Sequence[str]
    rows: Sequence[Sequence[str]]
    note: str = ""

    @property
    def labelled_rows(self) -> list[list[tuple[str, str]]]:
        """The rows with each cell's heading, which a narrow screen shows beside the value."""
        return [list(zip(self.headings, row, strict=True)) for row in self.rows]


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
        """Add an entry to the history, unless nothing has changed. All of the queue's databases share one log."""
        if message and isinstance(message, str) and (alias := get_page_database(request)):
            message = f"{message} [{alias}]"
        return super().log_change(request, obj, message) if message else None

    def log_addition(self, request: HttpRequest, obj: Any, message: Any) -> Any:
        """Name the database in the entry, as for a change."""
        alias = get_page_database(request)
        return super().log_addition(request, obj, _describe_action(ADDITION, alias) if alias else message)

    def log_deletions(self, request: HttpRequest, queryset: Any) -> Any:
        """Name the database in each entry, as for a change."""
        if not (alias := get_page_database(request)):
            return super().log_deletions(request, queryset)
        user_id: Any = request.user.pk
        return LogEntry.objects.log_actions(user_id, queryset, DELETION, _describe_action(DELETION, alias))

    def save_submitted_form(self, request: HttpRequest, obj: Any) -> HttpResponse | None:
        """Save the edits in the form that a button has sent. Return the page with its errors if they are invalid."""
        if not any(name.startswith("initial-") for name in request.POST):
            return None
        if not self.has_change_permission(request, obj):
            raise PermissionDenied
        form = self.get_form(request, obj, change=True)(request.POST, instance=obj)
        if not form.has_changed():
            return None
        if not form.is_valid():
            object_id = str(getattr(obj, "shown_key", obj.pk))
            url = display.admin_url(f"{self.opts.model_name}_change", object_id)
            return self.changeform_view(request, quote(object_id), form_url=url.partition("?")[0])
        self.save_model(request, obj, form, change=True)
        self.log_change(request, obj, self.construct_change_message(request, form, None))
        return None

    def get_urls(self) -> list[URLPattern]:
        """Add the URL of the whole list's history."""
        return [self.route("history/", self.history_view, "changes"), *super().get_urls()]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list, with a link to its history."""
        url = display.admin_url(f"{self.opts.model_name}_changes")
        return super().changelist_view(request, {"history_url": url, **(extra_context or {})})

    def history_view(
        self, request: HttpRequest, object_id: str = "", extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show who has changed one row or any row, even a deleted one, in the admin or through `operations`."""
        obj = self.get_object(request, unquote(object_id)) if object_id else None
        if not self.has_view_or_change_permission(request, obj):
            raise PermissionDenied
        using, visible = get_queue_database(), self.get_queryset(request)
        match = self.match_history([unquote(object_id)]) if object_id else Q()
        if obj is None and visible.query.where:  # A project's filter cannot say who may see a deleted row.
            match &= self.match_history([str(pk) for pk in visible.values_list("pk", flat=True)])
        page = min(parse_row_id(request.GET.get("p", "")) or 1, MAX_HISTORY_PAGES)
        end = page * HISTORY_PAGE_SIZE
        content_type = ContentType.objects.get_for_model(self.model, for_concrete_model=False)
        entries = LogEntry.objects.filter(match, content_type=content_type)
        for alias in set(iter_queue_databases()) - {using}:
            entries = entries.exclude(change_message__endswith=f" [{alias}]")
        changes: list[tuple[Any, ...]] = [
            (each.action_time, each.user.get_username(), each.object_id, each.object_repr,
             each.get_change_message() or each.get_action_flag_display())
            for each in entries.select_related("user").order_by("-pk")[: end + 1]
        ] + [
            (each.created_at, each.actor, each.object_id, each.object_id, each.note.partition("\n")[0])
            for each in select_changes(self.model, using=using).filter(match)[: end + 1]
        ]  # fmt: skip
        listed = sorted(changes, reverse=True)[end - HISTORY_PAGE_SIZE : end]
        names = self.get_history_names({pk: name for _at, _actor, pk, name, _text in reversed(listed)})
        subject = obj or (unquote(object_id) if object_id else capfirst(self.opts.verbose_name_plural))
        context = {
            "title": _("Change history: %s") % subject,
            "rows": [(format_timestamp(at), actor, names[pk], text) for at, actor, pk, _name, text in listed],
            "next_page": len(changes) > end and page + 1,
            **(extra_context or {}),
        }
        return self.render_page(request, "history.html", context)

    def match_history(self, object_ids: list[str]) -> Q:
        """Return the condition that selects these rows' entries in the history."""
        return Q(object_id__in=object_ids)

    def get_history_names(self, names: dict[str, str]) -> dict[str, str]:
        """Return the names to show in the history, by object ID, given the recorded ones."""
        return names

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Render an object's page. The page that adds an object has only the form."""
        if (obj := kwargs.get("obj")) is not None:
            page = self.build_status_page(request, obj)
            context.update(status_page=page, title=page.title, subtitle=None)
        return super().render_change_form(request, context, *args, **kwargs)


def _describe_action(flag: int, alias: str) -> str:
    return f"{dict(ACTION_FLAG_CHOICES)[flag]} [{alias}]"
