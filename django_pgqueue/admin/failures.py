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
from .base import RecordAdmin
from .filters import BEFORE, SPANS, BeforeFilter, JobFilter, NewestFilter, OverFilter, TaskFilter, WordFilter

SHOWN_TRACEBACK = 100_000

# Failures that one page is about, each with a look at its job; older ones are a link away.
LOOKED_AT = 5_000
SHOWN_GROUPS = 100
OVER, KIND_OF = "over", ("task", "exception_class", "kind")
# The filters that the list of failures has too.
SHARED = (OVER, "task", "exception_class")
# What leads back from a retry, as Django names it on its own pages.
FILTERS = "_changelist_filters"


@admin.display(description=_("task"))
def task_of(failure: Any) -> str:
    """The task of a record's job."""
    return display.task(failure.job)


@admin.display(description=_("kind"))
def kind(failure: Any) -> str:
    """Why the attempt failed."""
    return display.badge(failure.kind, FailureKind, tone="failed")


@admin.display(description=_("message"))
def message(failure: Any) -> str:
    """The exception and the beginning of its message."""
    name = failure.exception_class.rpartition(".")[2]
    text = " ".join(display.cut(failure.message_start, 160).split())
    return display.cut(f"{name}: {text}" if name else text, 200)


@admin.display(description=_("traceback"))
def traceback(failure: Any) -> str:
    """The traceback, cut only if something else than a worker wrote it."""
    return format_html('<pre class="pgqueue-pre">{}</pre>', display.cut(failure.traceback, SHOWN_TRACEBACK))


@admin.display(description=_("message"))
def whole_message(failure: Any) -> str:
    """The exception's message."""
    return format_html(
        '<pre class="pgqueue-pre">{}</pre>',
        display.cut(failure.message, SHOWN_TRACEBACK),
    )


class ExceptionFilter(NewestFilter):
    """By the exception's class."""

    title = _("exception")
    parameter_name = "exception_class"


class KindFilter(WordFilter):
    """By kind of failure."""

    title = _("kind")
    parameter_name = "kind"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the kinds."""
        return list(FailureKind.choices)


@admin.register(Failure)
class FailureAdmin(RecordAdmin):
    """Failed attempts: which job, which generation, and why."""

    weight = 4
    large_columns = ("job__payload", "job__result", "job__worker_ids")
    list_display = [
        display.number,
        display.when,
        display.job_link,
        task_of,
        display.generation,
        kind,
        message,
        display.worker,
    ]
    list_filter = [OverFilter, TaskFilter, ExceptionFilter, KindFilter, JobFilter, BeforeFilter]
    searched = "exception_class__icontains"
    search_help_text = _("A job's id, or a part of the exception's name.")
    fieldsets = [
        (
            None,
            {
                "fields": [
                    display.job_link,
                    task_of,
                    "generation",
                    kind,
                    "worker",
                    display.moment(Failure, "created_at"),
                ]
            },
        ),
        (_("Exception"), {"fields": ["exception_class", whole_message, traceback]}),
    ]

    def get_urls(self) -> list[URLPattern]:
        """Add the addresses of the page that groups them, and of its buttons."""
        views = {"groups": ("groups/", page), "retry": ("groups/retry/", retry)}
        return [
            path(
                address,
                self.admin_site.admin_view(partial(view, self)),
                name=f"django_pgqueue_failure_{name}",
            )
            for name, (address, view) in views.items()
        ] + super().get_urls()

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> Any:
        """Show the list, with the way to the same failures by kind."""
        kept = {name: request.GET[name] for name in SHARED if request.GET.get(name)}
        tools = [{"text": _("By kind"), "url": display.admin_url("failure_groups", **kept)}]
        return super().changelist_view(request, {"tools": tools, **(extra_context or {})})

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the failures with their jobs."""
        return super().get_queryset(request).select_related("job")

    def listed(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the failures with the beginning of their messages."""
        light = queryset.defer("message", "traceback")
        with_start: QuerySet[Any] = light.annotate(message_start=Left("message", 200))
        return with_start


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A group as the page shows it; `failed` jobs of it can be retried."""

    group: FailureGroup
    seen: str
    failed: int
    url: str
    retry_url: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """The failures that a page is about: the newest LOOKED_AT of a span, or of those before an id."""

    span: str
    before: int

    @classmethod
    def of(cls, request: HttpRequest) -> Window:
        """Return what the address says; the last hour if it says nothing that is known."""
        span = request.GET.get(OVER, "")
        before = parse_id(request.GET.get(BEFORE, "").strip())
        return cls(span=span if span in SPANS else next(iter(SPANS)), before=before or MAX_ID)

    @property
    def over(self) -> timedelta:
        """How long the span is."""
        return SPANS[self.span][0]

    @property
    def bounds(self) -> dict[str, Any]:
        """What both queries are given, so that they look at the same failures."""
        return {"using": queue_database(), "max_failures": LOOKED_AT, "before": self.before}


def page(failure_admin: Any, request: HttpRequest) -> HttpResponse:
    """Show the groups, the most frequent first, each with what its failed jobs need."""
    if not failure_admin.has_view_permission(request):
        raise PermissionDenied
    window = Window.of(request)
    groups, count = fetch_failure_groups(window.over, max_groups=SHOWN_GROUPS, **window.bounds)
    failed = fetch_failed_job_ids(window.over, **window.bounds) if groups else {}
    clock = Failure.objects.using(queue_database()).order_by("-pk").values_list(Now(), flat=True).first()
    wanted = {name: request.GET[name] for name in KIND_OF if name in request.GET}
    rows = [
        _row(
            request,
            window,
            group,
            len(failed.get((group.task, group.exception_class, group.kind), ())),
            clock,
        )
        for group in groups
        if all(getattr(group, name) == value for name, value in wanted.items())
    ]
    context = {
        **failure_admin.admin_site.each_context(request),
        "title": gettext("Failures by kind"),
        "rows": rows,
        "spans": [
            (text, _with(request, over=name), name == window.span) for name, (_s, text) in SPANS.items()
        ],
        "all_url": _with(request, **dict.fromkeys(KIND_OF)) if wanted else "",
        "older_url": _with(request, before=_last_looked_at(window)) if count >= LOOKED_AT else "",
        "looked_at": LOOKED_AT,
        "may_retry": may_retry(request),
        "opts": failure_admin.opts,
        "media": failure_admin.media,
    }
    return TemplateResponse(request, "admin/django_pgqueue/failure/groups.html", context)


def retry(failure_admin: Any, request: HttpRequest) -> HttpResponse:
    """Ask once, then retry the jobs that have failed for good, their last attempt with a failure of this group."""
    if request.method != "POST":
        return HttpResponseNotAllowed(["POST"])
    if not (failure_admin.has_view_permission(request) and may_retry(request)):
        raise PermissionDenied
    window = Window.of(request)
    task, exception_class, kind = (request.GET.get(name, "") for name in KIND_OF)
    ids = fetch_failed_job_ids(window.over, **window.bounds).get((task, exception_class, kind), [])
    if asked := confirmation.asked_about(request):
        ids = [job_id for job_id in ids if job_id in asked]
    back = display.admin_url("failure_groups")
    if query := QueryDict(request.GET.get(FILTERS, "")).urlencode():
        back = f"{back}?{query}"
    if not ids:
        messages.warning(request, gettext("No job that failed in this way is left to be retried."))
    elif confirmation.is_sure(request):
        actions.perform(request, actions.RETRY, ids)
    else:
        question = ngettext(
            "Retry %(count)s job of %(task)s that failed with %(what)s?",
            "Retry %(count)s jobs of %(task)s that failed with %(what)s?",
            len(ids),
        )
        what = {"count": len(ids), "task": task, "what": format_failure_cause(exception_class, kind)}
        return confirmation.ask(
            failure_admin,
            request,
            ids,
            title=gettext("Retry the group"),
            question=question % what,
            action="",
            back=back,
            about_jobs=True,
        )
    return HttpResponseRedirect(back)


def may_retry(request: HttpRequest) -> bool:
    """Whether the user may retry jobs; who may not see them may not act."""
    return display.may_view("job") and actions.may(request, actions.RETRY)


def _row(request: HttpRequest, window: Window, group: FailureGroup, failed: int, clock: Any) -> Row:
    kind = {name: getattr(group, name) for name in KIND_OF}
    within = {OVER: window.span} | ({BEFORE: window.before} if window.before < MAX_ID else {})
    filters = {name: value for name, value in {**within, **kind}.items() if value}
    return Row(
        group=group,
        seen=display.timed(group.at, gettext("%(age)s ago") % {"age": spoken(clock - group.at)}),
        failed=failed,
        url=display.admin_url("failure_changelist", **filters),
        retry_url=display.admin_url("failure_retry", **within, **kind, **{FILTERS: request.GET.urlencode()}),
    )


def _with(request: HttpRequest, **changes: Any) -> str:
    """Return the page's address with other filters; the place in the past is kept only if it is given."""
    query = {**request.GET.dict(), BEFORE: None, **changes}
    return display.admin_url(
        "failure_groups", **{name: value for name, value in query.items() if value is not None}
    )


def _last_looked_at(window: Window) -> int | None:
    ids = Failure.objects.using(queue_database()).filter(pk__lt=window.before).order_by("-pk")
    return ids.values_list("pk", flat=True)[LOOKED_AT - 1 : LOOKED_AT].first()
