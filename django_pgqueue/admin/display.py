"""Render values for the admin's list columns and detail pages. All text from the database is escaped.

Django passes no request to a column, so this module tracks the current request and admin site. `rows.py` lists the
attributes that the rows have besides their fields.
"""

import json
import re
from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import wraps
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.contrib import admin
from django.contrib.admin.sites import all_sites
from django.contrib.admin.utils import quote, unquote
from django.core.signals import request_finished
from django.db.models import DateTimeField, Model, Q, TextChoices
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import NoReverseMatch, reverse
from django.utils import timezone
from django.utils.html import conditional_escape, escape, format_html, format_html_join
from django.utils.http import urlencode
from django.utils.safestring import mark_safe
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import SHOWN_AS_RETRIED, State
from ..db.routing import iter_queue_databases, use_database
from ..models import Failure, Job, Rejection, Schedule
from ..text.formatting import UNIT_SEPARATOR, clamp_datetime_for_display, format_duration, format_timestamp
from .databases import DATABASE_PARAM, get_page_database
from .page_state import get_page_state
lazy from ..jobs.progress import get_job_progress
lazy from ..monitoring.job_story.messages import (
    JobHistoryMessage,
    JobHistoryMessageValue,
    ModelObjectReference,
)

if TYPE_CHECKING:
    from .rows import HistoryRecordRow, JobRow

EMPTY_VALUE = "-"
MAX_WORKER_NAME_CHARS = 40


# Django renders templates after the view returns, so this stays set until the request has finished.
_request: ContextVar[HttpRequest | None] = ContextVar("pgqueue_admin_request", default=None)


def render_badge(value: str, choices: type[TextChoices], *, variant: str = "") -> str:
    """Render the label of a choice, such as a job state, as a colored HTML badge.

    A value that is not in `choices`, for example one written by a newer release, is displayed unchanged.
    """
    known = value in choices.values
    label = choices(value).label if known else value
    variant = variant or (value if known else "unknown")
    return format_html('<span class="pgqueue-badge pgqueue-{}">{}</span>', variant, label)


def _render_state_badge(shown_state: str) -> str:
    if shown_state == SHOWN_AS_RETRIED:
        return render_badge(_("retried"), State, variant="attention")
    return render_badge(shown_state, State)


def admin_url(page: str, /, *args: Any, **query: Any) -> str:
    """Return the URL of one of this app's pages on the current admin site.

    The first of `args` is the object's primary key, which is quoted. Numbers are never localized. Return an
    empty string if the site does not register the model or the user cannot view it.
    """
    model, _underscore, view = page.partition("_")
    if view in ("changelist", "change") and not current_user_can_view(model):
        return ""
    row, others = [quote(str(arg)) for arg in args[:1]], [str(arg) for arg in args[1:]]
    request = _request.get()
    site = getattr(request, "current_app", None)
    try:
        url = reverse(f"admin:django_pgqueue_{page}", args=[*row, *others], current_app=site)
    except NoReverseMatch:
        return ""
    if request and (alias := get_page_database(request)):
        query[DATABASE_PARAM] = alias
    return f"{url}?{urlencode(query)}" if query else url


def render_link(url: str, text: object, *, css_class: str = "") -> str:
    """Render `text` as a link to `url`, or as escaped text if `url` is empty."""
    if not url:
        return format_html("{}", text)
    if css_class:
        return format_html('<a class="{}" href="{}">{}</a>', css_class, url, text)
    return format_html('<a href="{}">{}</a>', url, text)


def render_job_link(job_id: int | None, *, exists: bool = True) -> str:
    """Render a job's ID as a link, or mark it as deleted if the job no longer exists."""
    if not exists:
        return _("%(job)s (deleted)") % {"job": job_id}
    return render_link(admin_url("job_change", job_id), str(job_id))


def truncate(text: str, limit: int) -> str:
    """Truncate `text` to `limit` characters, adding an ellipsis if it was longer."""
    return text if len(text) <= limit else f"{text[:limit]}…"


def break_at_dots(text: object) -> str:
    """Escape `text`, and let the browser wrap the dotted paths in it after a dot."""
    # Keep "1.5" and "manage.py" whole.
    return mark_safe(re.sub(r"(?<=\w\.)(?!py\b)(?=[^\W\d])", "<wbr>", escape(str(text))))


def render_name(name: str) -> str:
    """Render a dotted name with a tooltip, because CSS shortens a component that does not fit on one line."""
    return format_html('<span class="pgqueue-name" title="{}">{}</span>', name, break_at_dots(name))


def add_mobile_labels(*columns: Any) -> list[Callable[[Any], str]]:
    """Wrap list columns so that CSS can show each heading next to its value on narrow screens."""

    def add_label(column: Any) -> Callable[[Any], str]:
        html = '<span data-pgqueue-label="{}">{}</span>'
        return wraps(column)(
            lambda row: format_html(html, column.short_description, column(row) or EMPTY_VALUE)
        )

    return [add_label(column) for column in columns]


def render_time_ago(at: datetime, age: timedelta) -> str:
    """Render a time as "5 min ago", with the exact timestamp as a tooltip."""
    return render_time_element(at, _("%(age)s ago") % {"age": format_duration(age)})


def render_time_element(at: datetime, text: str) -> str:
    """Render `text` in a `<time>` element whose tooltip shows the exact timestamp."""
    return format_html(
        '<time datetime="{}" title="{}">{}</time>', at.isoformat(), _format_precise_timestamp(at), text
    )


def _format_precise_timestamp(at: datetime) -> str:
    """Format a datetime in the current time zone, such as "2026-12-24 00:08:56.123 CET"."""
    if timezone.is_naive(at):  # without USE_TZ
        at = at.replace(tzinfo=timezone.get_default_timezone())
    else:
        at = timezone.localtime(clamp_datetime_for_display(at))
    return f"{at.replace(tzinfo=None).isoformat(sep=' ', timespec='milliseconds')} {at.tzname()}"


def build_timestamp_field(model: type[Model], name: str) -> Callable[[Model], str]:
    """Return a read-only admin field that shows a datetime field, with milliseconds in its tooltip."""

    def render_field(row: Model) -> str:
        at = getattr(row, name)
        return EMPTY_VALUE if at is None else render_time_element(at, format_timestamp(at))

    render_field.__name__ = name
    field = model._meta.get_field(name)
    assert isinstance(field, DateTimeField)
    return admin.display(description=field.verbose_name)(render_field)


def build_timestamp_fields(model: type[Model], *names: str) -> tuple[Callable[[Model], str], ...]:
    """Return read-only admin fields for the named datetime fields, to be displayed side by side."""
    return tuple(build_timestamp_field(model, name) for name in names)


def render_worker_name(name: str | None, *, url: str = "") -> str:
    """Render a truncated worker name that links to `url` and has the full name as its tooltip."""
    if not name:
        return EMPTY_VALUE
    return format_html(
        '<span class="pgqueue-worker" title="{}">{}</span>',
        name[:500],
        render_link(url, truncate(name, MAX_WORKER_NAME_CHARS)),
    )


@admin.display(description=gettext_lazy("id"))
def row_id(row: Model) -> str:
    """Show the primary key without thousands separators."""
    return str(row.pk)


@admin.display(description=gettext_lazy("generation"), ordering="-generation")
def generation(row: Job | Failure | Rejection) -> str:
    """Show the row's generation."""
    return str(row.generation)


@admin.display(description=gettext_lazy("worker"))
def worker(row: Failure | Rejection) -> str:
    """Show the worker's name in the admin for a `Failure` or `Rejection` record."""
    return render_worker_name(row.worker)


@admin.display(description=gettext_lazy("job"))
def job_link(row: HistoryRecordRow) -> str:
    """Show the job ID as a link, or mark it as deleted if the job no longer exists."""
    return render_job_link(row.job_id, exists=row.has_job)


@admin.display(description=gettext_lazy("time"))
def created_ago(row: HistoryRecordRow) -> str:
    """Show how long ago the row was created, according to the database clock."""
    return render_time_ago(row.created_at, row.clock - row.created_at)


@admin.display(description=gettext_lazy("task"))
def task_name_and_module(job: Job | Schedule) -> str:
    """Show the task's function name and module path, with the full path as a tooltip."""
    module, _dot, name = job.task.rpartition(".")
    html = '<span class="pgqueue-name" title="{}">{}</span> <span class="pgqueue-path">{}</span>'
    return format_html(html, job.task, name, break_at_dots(module))


@admin.display(description=gettext_lazy("state"))
def state(job: JobRow) -> str:
    """Show the job's state. For a running job, add its progress and any cancellation request."""
    html = _render_state_badge(job.shown_state)
    if job.state != State.RUNNING:
        return html
    if reported := get_job_progress(job):
        percent = f"{reported.fraction:.0%}"
        html = format_html(
            '{} <span class="pgqueue-quiet" title="{}">{}</span>', html, reported.note or percent, percent
        )
    if job.cancel_requested_at:
        html = format_html('{} <span class="pgqueue-quiet">{}</span>', html, _("cancellation requested"))
    return html


def render_job_history_message(part: JobHistoryMessageValue) -> str:
    """Render a message from a job's history as HTML, with links to the objects that it mentions.

    The function calls itself to render the values inside the message, such as timestamps.
    """
    if isinstance(part, JobHistoryMessage):
        placeholders: dict[str, Any] = {
            name: render_job_history_message(each) for name, each in part.parts.items()
        }
        return (
            format_html(part.template, **placeholders) if placeholders else conditional_escape(part.template)
        )
    if isinstance(part, tuple):
        return format_html_join("; ", "{}", ((render_job_history_message(each),) for each in part))
    if isinstance(part, datetime):
        return render_time_element(part, format_timestamp(part))
    if isinstance(part, ModelObjectReference):
        link = render_link(_get_object_url(part), break_at_dots(part.key))
        return format_html("{} {}", link, _render_state_badge(part.state)) if part.state else link
    return break_at_dots(part)


def _get_object_url(reference: ModelObjectReference) -> str:
    if reference.model_name == "queue":
        return admin_url("job_changelist", queue=reference.key)
    return admin_url(f"{reference.model_name}_change", reference.key)


def format_readable_json(value: Any) -> str:
    """Serialize `value` as indented JSON for display."""
    return json.dumps(value, indent=2, ensure_ascii=False)


def set_current_request(request: HttpRequest) -> None:
    """Store the current request, which determines the site and permissions for links, and enable no-break spaces."""
    _request.set(request)
    UNIT_SEPARATOR.set("\N{NO-BREAK SPACE}")


def clear_current_request(**signal: Any) -> None:
    """Undo `set_current_request()` when the `request_finished` signal is sent."""
    _request.set(None)
    UNIT_SEPARATOR.set(" ")


request_finished.connect(clear_current_request, dispatch_uid="django_pgqueue.admin.display")


def with_request_tracking_and_id_check(
    view: Callable[..., HttpResponse], site: str, is_valid_pk: Callable[[str], bool]
) -> Callable[..., HttpResponse]:
    """Wrap a URL pattern's view so that it stores the current request and returns 404 for invalid IDs."""

    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        for name, value in kwargs.items():
            if name.endswith("_id") and not is_valid_pk(unquote(str(value))):
                raise Http404(f"{str(value)[:50]!r} is not a valid ID")
        request.current_app = site  # Django's admin views also set this, but too late for building links.
        set_current_request(request)
        return view(request, *args, **kwargs)

    return wrapper


def current_user_can_view(model: str) -> bool:
    """Return whether the current admin user may view the named model, such as "job".

    Return True if no request is being handled, because there is no user to check.
    """
    request = _request.get()
    return request is None or has_view_permission(request, model)


def has_view_permission(request: HttpRequest, model: str) -> bool:
    """Return whether the request's user has the view or change permission for a model, such as "job"."""
    model = "job" if model == "taskstats" else model  # The Tasks page has no permissions of its own.
    return any(request.user.has_perm(f"django_pgqueue.{action}_{model}") for action in ("view", "change"))


def match_visible(model: str, request: HttpRequest | None = None) -> Q:
    """Return the condition for the rows of the named model that its admin shows. It is empty if that is every row.

    A page must apply this condition to any rows that it reads or changes without their admin. A section that cannot,
    such as a summary in raw SQL, requires `can_view_all()`. Counts without any text of a row need neither.
    """
    if (request := request or _request.get()) is None:
        return Q()
    answers = [each.has_view_or_change_permission(request) for each in _get_model_admins(model, request)]
    return (
        _match_queryset(model, request)
        if all(answers or [has_view_permission(request, model)])
        else Q(pk__in=())
    )


def hides_rows(*models: str) -> bool:
    """Return whether the admin of any of the named models filters its rows, whatever the user's permissions are."""
    request = _request.get()
    return request is not None and any(_match_queryset(model, request) for model in models)


def _match_queryset(model: str, request: HttpRequest) -> Q:
    alias = get_page_database(request) or next(iter(iter_queue_databases()), "default")
    cache = get_page_state(request).visible_rows
    if (model, alias) not in cache:
        with use_database(alias):  # The menu and the dashboard have not selected one.
            shown = [each.get_queryset(request) for each in _get_model_admins(model, request)]
        cache[model, alias] = Q(*(("pk__in", each.values("pk")) for each in shown if each.query.where))
    return cache[model, alias]


def _get_model_admins(model: str, request: HttpRequest) -> list[admin.ModelAdmin[Any]]:
    rows = apps.get_model("django_pgqueue", model)
    names = request.resolver_match.namespaces if request.resolver_match else ()
    return [
        site.get_model_admin(rows) for site in all_sites if site.name in names and site.is_registered(rows)
    ]


def can_view_all(model: str, request: HttpRequest | None = None) -> bool:
    """Return whether the user may view the named model, and its admin hides none of the rows."""
    return not match_visible(model, request)
