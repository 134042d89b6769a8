"""The admins of the dashboard, Tasks and Workflows, whose models exist only as entries in the admin's menu."""

from typing import Any

from django.contrib import admin
from django.db.models import Model
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import URLPattern, reverse

from ..models import Dashboard, Job, TaskStats, WorkflowList
from . import display
from .base import ReadOnlyAdmin
from .databases import add_database_to_url, get_page_database
lazy from .tasks import render_tasks_page

# Each part of the dashboard requires the permission to view one of these models.
DISPLAYED_MODELS = ("job", "failure", "rejection", "worker", "schedule")


@admin.register(Dashboard)
class DashboardAdmin(ReadOnlyAdmin):
    """Add a link to the dashboard to the admin's menu."""

    def get_urls(self) -> list[URLPattern]:
        """Return only the change list URL, which is the target of the menu entry."""
        return [self.route("", self.changelist_view, "changelist")]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Redirect to the app's index page, which shows the dashboard."""
        url = reverse("admin:app_list", args=[self.opts.app_label], current_app=self.admin_site.name)
        return HttpResponseRedirect(add_database_to_url(url, get_page_database(request)))

    def has_view_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        """Show the menu entry to users who can view any part of the dashboard."""
        return any(display.has_view_permission(request, model) for model in DISPLAYED_MODELS)


@admin.register(WorkflowList)
class WorkflowListAdmin(DashboardAdmin):
    """Add a link to the job admin's Workflows page to the admin's menu."""

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Redirect to the Workflows page."""
        return HttpResponseRedirect(display.admin_url("job_workflows"))

    def has_view_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        """Show the menu entry to users who can view jobs."""
        site = self.admin_site
        return site.is_registered(Job) and site.get_model_admin(Job).has_view_permission(request)


@admin.register(TaskStats)
class TaskStatsAdmin(ReadOnlyAdmin):
    """Show the statistics and the backlog of each task, to users who can view all jobs."""

    class Media:
        css = {"all": ["django_pgqueue/dashboard.css"]}

    def get_urls(self) -> list[URLPattern]:
        """Return the URLs of the list and of one task's page."""
        return [
            self.route("", self.changelist_view, "changelist"),
            self.route("task/", self.task_view, "task"),
        ]

    def has_view_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        """Return whether the user can view all jobs, because the statistics cannot leave out hidden ones."""
        return display.can_view_all("job", request)

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the table of all tasks."""
        return render_tasks_page(self, request)

    def task_view(self, request: HttpRequest) -> HttpResponse:
        """Show the figures and charts of the task that the `task` query parameter names."""
        task = request.GET.get("task", "")
        if not task or "\x00" in task:
            raise Http404(f"{task[:50]!r} is not a task's path")
        return render_tasks_page(self, request, task)
