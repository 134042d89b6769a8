"""The admin for worker processes, which shows their last reported status and can drain them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from django.contrib import admin
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.db.models import F, Q, QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect
from django.urls import URLPattern, path
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from ..db.routing import get_queue_database
from ..formatting import format_duration
from ..models import Job, Worker
from ..monitoring.history import LastArrayItem
from ..monitoring.status import WorkerHealth, classify_worker_health, describe_served_queues
from ..operations.workers import describe_worker_shutdown_request, drain_worker
from . import confirmation, display
from .base import ReadOnlyAdmin

MAX_LISTED_JOBS = 50


@admin.display(description=gettext_lazy("status"))
def worker_status_badge(worker: Any) -> str:
    """Show whether the worker is alive, draining (shutting down gracefully) or presumed dead."""
    health = _get_worker_health(worker)
    variant = {WorkerHealth.ALIVE: "done", WorkerHealth.DRAINING: "scheduled", WorkerHealth.DEAD: "failed"}[
        health
    ]
    label = str(health.label)
    if health == WorkerHealth.ALIVE and worker.drain_requested_at:
        variant, label = "scheduled", _("drain requested")
    return format_html('<span class="pgqueue-badge pgqueue-{}">{}</span>', variant, label)


def _get_worker_health(worker: Any) -> WorkerHealth:
    return classify_worker_health(unseen_for=worker.unseen_for, draining=worker.draining)


@admin.display(description=gettext_lazy("last seen"))
def last_seen(worker: Any) -> str:
    """Show how long ago the worker last reported its status."""
    return display.render_time_element(
        worker.seen_at, _("%(age)s ago") % {"age": format_duration(worker.unseen_for)}
    )


@admin.display(description=gettext_lazy("uptime"))
def uptime(worker: Any) -> str:
    """Show how long the worker had been running when it was last seen."""
    return format_duration(worker.seen_at - worker.started_at)


@admin.display(description=gettext_lazy("queues"))
def served_queue_names(worker: Any) -> str:
    """Show the names of the queues from which the worker takes jobs."""
    return display.truncate(describe_served_queues(worker.queues or (), worker.excluded or ()), 200)


@admin.action(permissions=["drain"], description=gettext_lazy("Drain selected workers"))
def drain_workers(worker_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Ask the selected workers to shut down gracefully, confirming first if the user chose "Select all"."""
    ids = list(queryset.values_list("pk", flat=True))
    if confirmation.is_select_all_requested(request) and not confirmation.is_action_confirmed(request):
        question = ngettext("Drain %(count)s worker?", "Drain %(count)s workers?", len(ids))
        return confirmation.render_confirmation_page(
            worker_admin,
            request,
            ids,
            title=_("Drain"),
            question=question % {"count": len(ids)},
            action="drain_workers",
            back_url=request.get_full_path(),
        )
    worker_admin.drain_and_report(request, ids)
    return None


@admin.display(description=gettext_lazy("current jobs"))
def current_jobs(worker: Any) -> str:
    """List the worker's running jobs, oldest first, using the partial index on running jobs."""
    if not display.current_user_can_view("job"):
        return display.EMPTY_VALUE
    jobs = Job.objects.using(get_queue_database()).running().alias(last_worker=LastArrayItem(F("worker_ids")))
    rows = list(
        jobs.filter(last_worker=worker.pk).order_by("pk").values_list("pk", "task")[: MAX_LISTED_JOBS + 1]
    )
    lines = [
        (display.render_link(display.admin_url("job_change", job_id), str(job_id)), task)
        for job_id, task in rows[:MAX_LISTED_JOBS]
    ]
    html = format_html_join("", '<li>{} <span class="pgqueue-path">{}</span></li>', lines)
    if len(rows) > MAX_LISTED_JOBS:
        more = display.render_link(display.admin_url("job_changelist", worker=worker.pk), _("All jobs"))
        html = format_html("{}<li>{}</li>", html, more)
    return format_html('<ul class="pgqueue-jobs">{}</ul>', html) if lines else display.EMPTY_VALUE


@admin.register(Worker)
class WorkerAdmin(ReadOnlyAdmin):
    """Admin for viewing worker processes and asking them to shut down gracefully.

    Worker rows do not determine which worker owns a job, because each lease is stored on its job.
    """

    ordering = ("-seen_at", "-pk")
    list_display = [
        "id",
        worker_status_badge,
        last_seen,
        "host",
        "process_id",
        served_queue_names,
        "slot_usage",
        uptime,
    ]
    actions = [drain_workers]
    search_fields = ["id"]
    search_help_text = gettext_lazy("Search by worker ID or host.")
    fieldsets = [
        (
            None,
            {
                "fields": [
                    "id",
                    worker_status_badge,
                    last_seen,
                    uptime,
                    "host",
                    "process_id",
                    served_queue_names,
                    "slot_usage",
                    "draining",
                ]
            },
        ),
        (gettext_lazy("Jobs"), {"fields": [current_jobs]}),
        (
            gettext_lazy("Times"),
            {
                "fields": [
                    *display.build_timestamp_fields(Worker, "started_at", "seen_at"),
                    (display.build_timestamp_field(Worker, "drain_requested_at"), "drain_requested_by"),
                ]
            },
        ),
    ]

    @admin.display(description=gettext_lazy("pid"))
    def process_id(self, worker: Worker) -> str:
        """Show the process ID without thousands separators."""
        return str(worker.pid)

    @admin.display(description=gettext_lazy("running jobs"))
    def slot_usage(self, worker: Worker) -> str:
        """Show how many jobs the worker is running out of its maximum, as a link to those jobs.

        A dash is shown for a dead worker, because its last reported count is out of date.
        """
        if _get_worker_health(worker) == WorkerHealth.DEAD:
            return display.EMPTY_VALUE
        text = _("%(running)s of %(concurrency)s") % {
            "running": worker.running,
            "concurrency": worker.concurrency,
        }
        return display.render_link(
            display.admin_url("job_changelist", worker=worker.pk), text, css_class="pgqueue-count"
        )

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the workers, annotated with `unseen_for`, the time since each last reported its status."""
        annotated: QuerySet[Any] = super().get_queryset(request).annotate(unseen_for=Now() - F("seen_at"))
        return annotated

    def has_drain_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may drain workers, that is, ask them to shut down gracefully."""
        return bool(request.user.has_perm("django_pgqueue.drain_worker"))

    def render_change_form(self, request: HttpRequest, context: Any, *args: Any, **kwargs: Any) -> Any:
        """Render a worker's page with a "Drain" button, which requests a graceful shutdown.

        The button is hidden if the user lacks permission, or if a shutdown has already started or been
        requested.
        """
        worker = kwargs.get("obj")
        drain_requested = worker is None or worker.draining or worker.drain_requested_at
        if worker is not None and not drain_requested and self.has_drain_permission(request):
            url = display.admin_url("worker_drain", worker.pk)
            context["drain_url"] = self.with_preserved_filters(request, url)
        return super().render_change_form(request, context, *args, **kwargs)

    def get_urls(self) -> list[URLPattern]:
        """Add the URL for the "Drain" button."""
        view = self.admin_site.admin_view(self.drain_view)
        return [
            path("<path:worker_id>/drain/", view, name="django_pgqueue_worker_drain"),
            *super().get_urls(),
        ]

    def drain_view(self, request: HttpRequest, worker_id: str) -> HttpResponse:
        """Handle the POST request from the "Drain" button on a worker's page."""
        if request.method != "POST":
            return HttpResponseNotAllowed(["POST"])
        if not (self.has_view_permission(request) and self.has_drain_permission(request)):
            raise PermissionDenied
        self.drain_and_report(request, [unquote(worker_id)])
        return HttpResponseRedirect(
            self.with_preserved_filters(request, display.admin_url("worker_changelist"))
        )

    def drain_and_report(self, request: HttpRequest, ids: Sequence[str]) -> None:
        """Ask the workers to shut down gracefully, log each request, and show the results to the user."""
        ids_by_message: dict[str, list[str]] = defaultdict(list)
        for worker_id in ids:
            try:
                worker = drain_worker(worker_id, by=request.user.get_username(), using=get_queue_database())
            except ValueError:
                ids_by_message[_("no longer registered.")].append(worker_id)
            else:
                self.log_change(request, Worker(pk=worker.id), _("Drain"))
                ids_by_message[describe_worker_shutdown_request(worker)].append(worker.id)
        for message, worker_ids in ids_by_message.items():
            # Django capitalizes the first letter of each message, so a message must not start with an ID.
            text = ngettext("Worker %(ids)s: %(message)s", "Workers %(ids)s: %(message)s", len(worker_ids))
            self.message_user(
                request, text % {"ids": display.truncate(", ".join(worker_ids), 500), "message": message}
            )

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """Find workers by a part of their id or host."""
        term = search_term.strip()
        if term:
            queryset = queryset.filter(Q(pk__icontains=term) | Q(host__icontains=term))
        return queryset, False
