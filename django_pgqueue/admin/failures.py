"""The admin for failed attempts, with a page that groups recent failures and retries a group's jobs."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.db.models.functions import Left, Now
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect, QueryDict
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.html import format_html
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_ID, FailureKind, parse_id
from ..db.routing import queue_database
from ..formatting import spoken
from ..models import Failure
from ..monitoring.status import FailureGroup, fetch_failed_job_ids, fetch_failure_groups, format_failure_cause
from . import actions, confirmation, display
from .base import JobRecordAdmin
from .filters import BEFORE_PARAM, PERIODS, BeforeIdFilter, JobFilter, RecentValuesFilter, PeriodFilter, TaskFilter, ChoiceFilter

MAX_TRACEBACK_CHARS = 100_000

# Failures that one page is about, each with a look at its job; older ones are a link away.
MAX_GROUPED_FAILURES = 5_000
MAX_GROUPS = 100
PERIOD_PARAM, GROUP_FIELDS = "over", ("task", "exception_class", "kind")
# The filters that the list of failures has too.
SHARED_FILTERS = (PERIOD_PARAM, "task", "exception_class")
# What leads back from a retry, as Django names it on its own pages.
PRESERVED_FILTERS_PARAM = "_changelist_filters"


@admin.display(description=_("task"))
def job_task(failure: Any) -> str:
    """The task of a record's job."""
    return display.task(failure.job)


@admin.display(description=_("kind"))
def kind(failure: Any) -> str:
    """Why the attempt failed."""
    return display.render_badge(failure.kind, FailureKind, variant="failed")


@admin.display(description=_("message"))
def message(failure: Any) -> str:
    """The exception and the beginning of its message."""
    name = failure.exception_class.rpartition(".")[2]
    text = " ".join(display.truncate(failure.message_start, 160).split())
    return display.truncate(f"{name}: {text}" if name else text, 200)


@admin.display(description=_("traceback"))
def traceback(failure: Any) -> str:
    """The traceback, cut only if something else than a worker wrote it."""
    return format_html('<pre class="pgqueue-pre">{}</pre>', display.truncate(failure.traceback, MAX_TRACEBACK_CHARS))


@admin.display(description=_("message"))
def full_message(failure: Any) -> str:
    """The exception's message."""
    return format_html(
        '<pre class="pgqueue-pre">{}</pre>',
        display.truncate(failure.message, MAX_TRACEBACK_CHARS),
    )


class ExceptionFilter(RecentValuesFilter):
    """By the exception's class."""

    title = _("exception")
    parameter_name = "exception_class"


class FailureKindFilter(ChoiceFilter):
    """By kind of failure."""

    title = _("kind")
    parameter_name = "kind"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the kinds."""
        return list(FailureKind.choices)


@admin.register(Failure)
class FailureAdmin(JobRecordAdmin):
    """Failed attempts: which job, which generation, and why."""

    row_size_factor = 4
    large_columns = ("job__payload", "job__result", "job__worker_ids")
    list_display = [
        display.row_id,
        display.created_ago,
        display.job_link,
        job_task,
        display.generation,
        kind,
        message,
        display.worker,
    ]
    list_filter = [PeriodFilter, TaskFilter, ExceptionFilter, FailureKindFilter, JobFilter, BeforeIdFilter]
    search_lookup = "exception_class__icontains"
    search_help_text = _("A job's id, or a part of the exception's name.")
    fieldsets = [
        (
            None,
            {
                "fields": [
                    display.job_link,
                    job_task,
                    "generation",
                    kind,
                    "worker",
                    display.timestamp_field(Failure, "created_at"),
                ]
            },
        ),
        (_("Exception"), {"fields": ["exception_class", full_message, traceback]}),
    ]

    def get_urls(self) -> list[URLPattern]:
        """Add the addresses of the page that groups them, and of its buttons."""
        views = {"groups": ("groups/", failure_groups_view), "retry": ("groups/retry/", retry_group_view)}
        return [
            path(
                route,
                self.admin_site.admin_view(partial(view, self)),
                name=f"django_pgqueue_failure_{name}",
            )
            for name, (route, view) in views.items()
        ] + super().get_urls()

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> Any:
        """Show the list, with the way to the same failures by kind."""
        filters = {name: request.GET[name] for name in SHARED_FILTERS if request.GET.get(name)}
        tools = [{"text": _("By kind"), "url": display.admin_url("failure_groups", **filters)}]
        return super().changelist_view(request, {"tools": tools, **(extra_context or {})})

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the failures with their jobs."""
        return super().get_queryset(request).select_related("job")

    def annotate_for_list(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the failures with the beginning of their messages."""
        deferred = queryset.defer("message", "traceback")
        with_start: QuerySet[Any] = deferred.annotate(message_start=Left("message", 200))
        return with_start


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureGroupRow:
    """A group as the page shows it; `failed` jobs of it can be retried."""

    group: FailureGroup
    last_seen: str
    failed: int
    url: str
    retry_url: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureQueryRange:
    """The failures that a page is about: the newest LOOKED_AT of a span, or of those before an id."""

    period: str
    before: int

    @classmethod
    def from_request(cls, request: HttpRequest) -> FailureQueryRange:
        """Return what the address says; the last hour if it says nothing that is known."""
        period = request.GET.get(PERIOD_PARAM, "")
        before = parse_id(request.GET.get(BEFORE_PARAM, "").strip())
        return cls(period=period if period in PERIODS else next(iter(PERIODS)), before=before or MAX_ID)

    @property
    def duration(self) -> timedelta:
        """How long the span is."""
        return PERIODS[self.period][0]

    @property
    def query_kwargs(self) -> dict[str, Any]:
        """What both queries are given, so that they look at the same failures."""
        return {"using": queue_database(), "max_failures": MAX_GROUPED_FAILURES, "before": self.before}


def failure_groups_view(failure_admin: Any, request: HttpRequest) -> HttpResponse:
    """Show the groups, the most frequent first, each with what its failed jobs need."""
    if not failure_admin.has_view_permission(request):
        raise PermissionDenied
    query_range = FailureQueryRange.from_request(request)
    groups, count = fetch_failure_groups(query_range.duration, max_groups=MAX_GROUPS, **query_range.query_kwargs)
    failed = fetch_failed_job_ids(query_range.duration, **query_range.query_kwargs) if groups else {}
    clock = Failure.objects.using(queue_database()).order_by("-pk").values_list(Now(), flat=True).first()
    group_filters = {name: request.GET[name] for name in GROUP_FIELDS if name in request.GET}
    rows = [
        _build_group_row(
            request,
            query_range,
            group,
            len(failed.get((group.task, group.exception_class, group.kind), ())),
            clock,
        )
        for group in groups
        if all(getattr(group, name) == value for name, value in group_filters.items())
    ]
    context = {
        **failure_admin.admin_site.each_context(request),
        "title": gettext("Failures by kind"),
        "rows": rows,
        "spans": [
            (text, _build_groups_url(request, over=name), name == query_range.period) for name, (_s, text) in PERIODS.items()
        ],
        "all_url": _build_groups_url(request, **dict.fromkeys(GROUP_FIELDS)) if group_filters else "",
        "older_url": _build_groups_url(request, before=_get_oldest_scanned_id(query_range)) if count >= MAX_GROUPED_FAILURES else "",
        "looked_at": MAX_GROUPED_FAILURES,
        "may_retry": can_retry(request),
        "opts": failure_admin.opts,
        "media": failure_admin.media,
    }
    return TemplateResponse(request, "admin/django_pgqueue/failure/groups.html", context)


def retry_group_view(failure_admin: Any, request: HttpRequest) -> HttpResponse:
    """Ask once, then retry the jobs that have failed for good, their last attempt with a failure of this group."""
    if request.method != "POST":
        return HttpResponseNotAllowed(["POST"])
    if not (failure_admin.has_view_permission(request) and can_retry(request)):
        raise PermissionDenied
    query_range = FailureQueryRange.from_request(request)
    task, exception_class, kind = (request.GET.get(name, "") for name in GROUP_FIELDS)
    ids = fetch_failed_job_ids(query_range.duration, **query_range.query_kwargs).get((task, exception_class, kind), [])
    if confirmed := confirmation.get_confirmed_jobs(request):
        ids = [job_id for job_id in ids if job_id in confirmed]
    back_url = display.admin_url("failure_groups")
    if query := QueryDict(request.GET.get(PRESERVED_FILTERS_PARAM, "")).urlencode():
        back_url = f"{back_url}?{query}"
    if not ids:
        messages.warning(request, gettext("No job that failed in this way is left to be retried."))
    elif confirmation.is_confirmed(request):
        actions.perform_action(request, actions.RETRY, ids)
    else:
        question = ngettext(
            "Retry %(count)s job of %(task)s that failed with %(what)s?",
            "Retry %(count)s jobs of %(task)s that failed with %(what)s?",
            len(ids),
        )
        params = {"count": len(ids), "task": task, "what": format_failure_cause(exception_class, kind)}
        return confirmation.render_confirmation(
            failure_admin,
            request,
            ids,
            title=gettext("Retry the group"),
            question=question % params,
            action="",
            back_url=back_url,
            include_generations=True,
        )
    return HttpResponseRedirect(back_url)


def can_retry(request: HttpRequest) -> bool:
    """Whether the user may retry jobs; who may not see them may not act."""
    return display.can_view("job") and actions.has_action_permission(request, actions.RETRY)


def _build_group_row(request: HttpRequest, query_range: FailureQueryRange, group: FailureGroup, failed: int, clock: Any) -> FailureGroupRow:
    group_params = {name: getattr(group, name) for name in GROUP_FIELDS}
    range_params = {PERIOD_PARAM: query_range.period} | ({BEFORE_PARAM: query_range.before} if query_range.before < MAX_ID else {})
    filters = {name: value for name, value in {**range_params, **group_params}.items() if value}
    return FailureGroupRow(
        group=group,
        last_seen=display.render_time(group.at, gettext("%(age)s ago") % {"age": spoken(clock - group.at)}),
        failed=failed,
        url=display.admin_url("failure_changelist", **filters),
        retry_url=display.admin_url("failure_retry", **range_params, **group_params, **{PRESERVED_FILTERS_PARAM: request.GET.urlencode()}),
    )


def _build_groups_url(request: HttpRequest, **changes: Any) -> str:
    """Return the page's address with other filters; the place in the past is kept only if it is given."""
    query = {**request.GET.dict(), BEFORE_PARAM: None, **changes}
    return display.admin_url(
        "failure_groups", **{name: value for name, value in query.items() if value is not None}
    )


def _get_oldest_scanned_id(query_range: FailureQueryRange) -> int | None:
    ids = Failure.objects.using(queue_database()).filter(pk__lt=query_range.before).order_by("-pk")
    return ids.values_list("pk", flat=True)[MAX_GROUPED_FAILURES - 1 : MAX_GROUPED_FAILURES].first()
