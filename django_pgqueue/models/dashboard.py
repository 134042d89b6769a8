"""Proxy models for pages, which exist because the admin's menu can list only models."""

from django.apps.registry import Apps
from django.utils.translation import gettext_lazy as _

from .queue import Queue


class Dashboard(Queue):
    """A placeholder for the dashboard's entry in the admin's menu. It has no table or permissions of its own."""

    class Meta:
        proxy = True
        default_permissions = ()
        required_db_vendor = "postgresql"
        verbose_name = _("dashboard")
        verbose_name_plural = _("dashboard")


class TaskStats(Queue):
    """A placeholder for the Tasks page's entry in the admin's menu. It has no table or permissions of its own."""

    class Meta:
        proxy = True
        default_permissions = ()
        required_db_vendor = "postgresql"
        verbose_name = _("task")
        verbose_name_plural = _("tasks")


class WorkflowList(Queue):
    """A placeholder for the Workflows page's entry in the admin's menu. It has no table or permissions of its own."""

    class Meta:
        apps = Apps()  # Outside the project's registry, a model needs no migration.
        proxy = True
        verbose_name = _("Workflow")
        verbose_name_plural = _("Workflows")
