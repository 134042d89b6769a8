"""The app's configuration."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.db import DatabaseError, connections
from django.db.models.signals import post_migrate
from django.utils.translation import gettext_lazy as _


class DjangoPgQueueConfig(AppConfig):
    """A PostgreSQL job queue with leases and fencing."""

    name = "django_pgqueue"
    label = "django_pgqueue"
    verbose_name = _("Job queue")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks, and synchronize schedules after each `migrate`."""
        from . import checks

        # Where tasks come from nowhere the check says what to install, and a traceback would hide it.
        if checks.get_tasks_framework_error() is None:
            post_migrate.connect(sync_schedules_after_migrate, sender=self)


def sync_schedules_after_migrate(
    *, using: str, apps: Any = None, plan: Any = (), verbosity: int = 0, stdout: Any = None, **kwargs: Any
) -> None:
    """Write the code's schedules to their rows after `migrate` has done the queue's database, and after a flush.

    Never raises: the receivers after this one make content types and permissions.
    """
    from .db.routing import queue_databases  # imports what needs apps that are loaded, as the others here do

    is_backwards = any(backwards for _migration, backwards in plan)
    if is_backwards or using not in queue_databases() or connections[using].vendor != "postgresql":
        return
    from .log import log_extra, logger, escape_unprintable
    from .operations import sync_schedules

    if apps is not None and "schedule" not in apps.all_models["django_pgqueue"]:
        return  # `migrate` was told to stop before there is a table
    try:
        sync_result = sync_schedules(using=using)
    except (DatabaseError, ValueError) as error:
        logger.error(
            "The schedules that tasks declare were not written, or not all: %s",
            *(error,),
            extra=log_extra("schedules_not_written"),
        )
        return
    if verbosity and stdout is not None and sync_result:
        stdout.write(f"  Schedules of the code: {escape_unprintable(str(sync_result))}")
