"""The admin for worker processes, which shows their last reported status and can drain them."""

from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from ..constants import SHUTDOWN_TIMEOUT
from ..db.routing import get_queue_database
from ..models import Worker
from ..text.formatting import format_duration, format_number
from . import display
from .status_page import StatusPage, StatusPageAdmin, render_details
lazy from ..monitoring.workers import UNSEEN_FOR, WorkerHealth, build_worker_status, describe_served_queues
lazy from ..operations.workers import describe_drain, describe_worker_shutdown_request, request_drain
lazy from . import confirmation

if TYPE_CHECKING:
    from .rows import WorkerRow


@admin.display(description=gettext_lazy("status"))
def worker_status_badge(worker: WorkerRow) -> str:
    """Show whether the worker is alive, draining (shutting down gracefully) or presumed dead."""
    status = build_worker_status(worker)
    is_leaving = status.health == WorkerHealth.ALIVE and status.is_drain_pending
    variants = {WorkerHealth.ALIVE: "done", WorkerHealth.DRAINING: "scheduled", WorkerHealth.DEAD: "failed"}
    variant = variants[WorkerHealth.DRAINING if is_leaving else status.health]
    return format_html('<span class="pgqueue-badge pgqueue-{}">{}</span>', variant, status.state_label)


@admin.display(description=gettext_lazy("jobs"))
def claimed_job_counts(worker: WorkerRow) -> str:
    """Show the worker's running and prefetched jobs as a link, or a dash if the worker is dead."""
    if not (text := build_worker_status(worker).jobs_label):
        return display.EMPTY_VALUE
    url = display.admin_url("job_changelist", worker=worker.pk, state="running")
    return display.render_link(url, text, css_class="pgqueue-count")


@admin.display(description=gettext_lazy("memory"))
def memory_use(worker: WorkerRow) -> str:
    """Show the worker's resident memory. If it has a limit, add a gauge, and a warning when it is close."""
    status = build_worker_status(worker)
    if status.memory_percent is None:
        return status.memory_label or display.EMPTY_VALUE
    html = format_html(
        '{} <progress class="pgqueue-gauge" value="{}" max="100" aria-hidden="true"></progress>',
        status.memory_label,
        str(status.memory_percent),
    )
    if status.is_memory_high:
        return format_html('<span class="pgqueue-late">{} {}</span>', html, _("high memory"))
    return html


@admin.display(description=gettext_lazy("pool"))
def pool_size(worker: WorkerRow) -> str:
    """Show the number of threads or child processes that run the worker's jobs."""
    return build_worker_status(worker).pool_label


@admin.display(description=gettext_lazy("version"))
def package_version(worker: WorkerRow) -> str:
    """Show the version of this package that the worker runs."""
    return worker.version or display.EMPTY_VALUE


@admin.display(description=gettext_lazy("host"))
def host_and_pid(worker: WorkerRow) -> str:
    """Show the worker's host and process ID."""
    return format_html('{} <span class="pgqueue-quiet">{} {}</span>', worker.host, _("pid"), str(worker.pid))


@admin.display(description=gettext_lazy("last seen"))
def last_seen(worker: WorkerRow) -> str:
    """Show how long ago the worker last reported its status."""
    return display.render_time_ago(worker.seen_at, worker.unseen_for)


@admin.display(description=gettext_lazy("uptime"))
def uptime(worker: WorkerRow) -> str:
    """Show how long the worker had been running when it was last seen."""
    return format_duration(worker.seen_at - worker.started_at)


@admin.display(description=gettext_lazy("queues"))
def served_queue_names(worker: WorkerRow) -> str:
    """Show the names of the queues from which the worker takes jobs."""
    return display.truncate(describe_served_queues(worker.queues or (), worker.excluded or ()), 200)


@admin.action(permissions=["drain"], description=gettext_lazy("Drain selected workers"))
def drain_workers(
    worker_admin: WorkerAdmin, request: HttpRequest, queryset: QuerySet[Any]
) -> HttpResponse | None:
    """Ask the selected workers to shut down gracefully, after a confirmation."""
    workers = confirmation.select_rows(request, queryset)
    if page := _confirm_drain(
        worker_admin, request, workers, back_url=request.get_full_path(), action="drain_workers"
    ):
        return page
    worker_admin.drain_and_report(request, [worker.pk for worker in workers])
    return None


def _confirm_drain(
    worker_admin: WorkerAdmin,
    request: HttpRequest,
    workers: Sequence[WorkerRow],
    *,
    back_url: str,
    action: str = "",
) -> HttpResponse | None:
    """Return the page that says what a drain does, or None if the user has confirmed it or nothing would change."""
    workers = [worker for worker in workers if worker.drain_requested_at is None]
    if confirmation.is_action_confirmed(request) or not workers:
        return None
    question = ngettext("Drain %(count)s worker?", "Drain %(count)s workers?", len(workers))
    effect = _(
        "A drained worker stops claiming jobs, and waits for its running jobs until its shutdown timeout, which is"
        " %(timeout)s by default. A job that takes longer is stopped and runs again from the beginning, or fails if it"
        " allows only one attempt."
    )
    running = sum(
        worker.running for worker in workers if build_worker_status(worker).health != WorkerHealth.DEAD
    )
    jobs = ngettext(
        "%(count)s job was running at the last heartbeat.",
        "%(count)s jobs were running at the last heartbeat.",
        running,
    )
    return confirmation.render_confirmation_page(
        worker_admin,
        request,
        [worker.pk for worker in workers],
        title=_("Drain"),
        question=question % {"count": format_number(len(workers))},
        notes=[
            display.truncate(", ".join(worker.pk for worker in workers), 500),
            effect % {"timeout": format_duration(SHUTDOWN_TIMEOUT.default)},
            jobs % {"count": format_number(running)},
        ],
        action=action,
        back_url=back_url,
    )


def _describe_drain_request(worker: WorkerRow) -> str:
    if worker.drain_requested_at is None:
        return ""
    return _("%(who)s requested a drain %(age)s ago.") % {
        "who": worker.drain_requested_by or _("an unknown user"),
        "age": format_duration(worker.clock - worker.drain_requested_at),
    }


DETAILS = [
    claimed_job_counts,
    memory_use,
    pool_size,
    served_queue_names,
    host_and_pid,
    package_version,
    uptime,
    *display.build_timestamp_fields(Worker, "started_at", "seen_at", "drain_requested_at"),
]


@admin.register(Worker)
class WorkerAdmin(StatusPageAdmin):
    """Admin for viewing worker processes and asking them to shut down gracefully.

    Worker rows do not determine which worker owns a job, because each lease is stored on its job.
    """

    ordering = ("-seen_at", "-pk")
    list_display = [
        "id",
        worker_status_badge,
        *display.add_mobile_labels(memory_use, claimed_job_counts, pool_size, served_queue_names),
        *display.add_mobile_labels(last_seen, uptime, host_and_pid, package_version),
    ]
    actions = [drain_workers]
    search_fields = ["id", "host"]
    search_help_text = gettext_lazy("Search by worker ID or host.")

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the workers, annotated with `unseen_for`, the time since each last reported its status."""
        annotated: QuerySet[Any] = super().get_queryset(request).annotate(unseen_for=UNSEEN_FOR)
        return annotated

    def has_drain_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may drain workers, that is, ask them to shut down gracefully."""
        return bool(request.user.has_perm("django_pgqueue.drain_worker"))

    def build_status_page(self, request: HttpRequest, obj: WorkerRow) -> StatusPage:
        """Return the worker's state and details.

        The "Drain" button is hidden if the user lacks permission, if the worker is dead, or if a shutdown has
        already started or been requested.
        """
        status, age = build_worker_status(obj), format_duration(obj.unseen_for)
        if status.health == WorkerHealth.DEAD:
            text = _("No heartbeat for %(age)s. Other workers reclaim its jobs when their leases expire.")
        else:
            text = _("%(jobs)s, as of its last heartbeat %(age)s ago.")
        summary = [text % {"jobs": status.jobs_label, "age": age}, _describe_drain_request(obj)]
        if status.is_memory_high:
            summary.append(_("Its memory is high: %(memory)s.") % {"memory": status.memory_label})
        can_drain = status.health == WorkerHealth.ALIVE and not obj.drain_requested_at
        drain_url = self.with_preserved_filters(request, display.admin_url("worker_drain", obj.pk))
        return StatusPage(
            title=_("Worker %(id)s") % {"id": obj.pk},
            badge=worker_status_badge(obj),
            summary=summary,
            buttons=[(drain_url, _("Drain"))] if can_drain and self.has_drain_permission(request) else [],
            jobs_url=display.admin_url("job_changelist", worker=obj.pk),
            details=render_details(obj, DETAILS),
        )

    def change_view(self, request: HttpRequest, object_id: str, *args: Any, **kwargs: Any) -> HttpResponse:
        """Show the worker's page, or the list if the worker has exited, which removes its row."""
        if self.get_object(request, unquote(object_id)) or not self.has_view_permission(request):
            return super().change_view(request, object_id, *args, **kwargs)
        text = _("Worker %(id)s was not found. A worker leaves this list when it has exited.")
        self.message_user(request, text % {"id": unquote(object_id)[:200]})
        return self.redirect_to_list(request)

    def get_urls(self) -> list[URLPattern]:
        """Add the URL for the "Drain" button."""
        return [self.route_button("drain", self.drain_view), *super().get_urls()]

    def drain_view(self, request: HttpRequest, worker_id: str) -> HttpResponse:
        """Handle the request from the "Drain" button on a worker's page."""
        worker = self.get_object(request, worker_id)
        if not (self.has_view_permission(request, worker) and self.has_drain_permission(request)):
            raise PermissionDenied
        back_url = self.with_preserved_filters(request, display.admin_url("worker_change", worker_id))
        if worker and (page := _confirm_drain(self, request, [worker], back_url=back_url)):
            return page
        self.drain_and_report(request, [worker_id])
        return self.redirect_to_list(request)

    def drain_and_report(self, request: HttpRequest, ids: Sequence[str]) -> None:
        """Ask the workers to shut down gracefully, log each request, and show the results to the user."""
        ids_by_message: dict[str, list[str]] = defaultdict(list)
        for worker_id in ids:
            try:
                visible = self.get_queryset(request).get(pk=worker_id)
                worker = request_drain(visible.pk, by=request.user.get_username(), using=get_queue_database())
            except Worker.DoesNotExist, ValueError:
                ids_by_message[_("no longer registered.")].append(worker_id)
            else:
                if visible.drain_requested_at is None:
                    self.log_change(request, visible, describe_drain(worker))
                ids_by_message[describe_worker_shutdown_request(worker)].append(worker.id)
        for message, worker_ids in ids_by_message.items():
            # Django capitalizes the first letter of each message, so a message must not start with an ID.
            text = ngettext("Worker %(ids)s: %(message)s", "Workers %(ids)s: %(message)s", len(worker_ids))
            self.message_user(
                request, text % {"ids": display.truncate(", ".join(worker_ids), 500), "message": message}
            )
