"""The Django application configuration, which registers the system checks and the `post_migrate` receiver."""

from collections.abc import Iterable
from typing import Any, TextIO

from django.apps import AppConfig
from django.apps.registry import Apps
from django.db import DatabaseError, connections, router
from django.db.models.signals import post_migrate
from django.utils.translation import gettext_lazy as _


class DjangoPgQueueConfig(AppConfig):
    """The Django application configuration for the job queue."""

    name = "django_pgqueue"
    label = "django_pgqueue"
    verbose_name = _("Job queue")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks, and synchronize schedules after each `migrate`."""
        from . import checks  # noqa: F401
        from .conf.email import get_startup_settings

        get_startup_settings()  # Cached now, before a test can change the settings.
        post_migrate.connect(sync_schedules_after_migrate, sender=self)


def sync_schedules_after_migrate(
    *,
    using: str,
    apps: Apps | None = None,
    plan: Iterable[tuple[object, bool]] = (),
    verbosity: int = 0,
    stdout: TextIO | None = None,
    **kwargs: Any,
) -> None:
    """Save the schedules declared in code to the queue's database after `migrate` or `flush`.

    Database and validation errors are logged instead of raised, so that later `post_migrate` receivers can
    still create content types and permissions.
    """
    from .db.routing import iter_queue_databases  # The imports in this function need a ready app registry.

    is_backwards = any(backwards for _migration, backwards in plan)
    if is_backwards or using not in iter_queue_databases() or connections[using].vendor != "postgresql":
        return
    from .log import escape_unprintable, log_extra, logger
    from .models import Schedule
    from .operations import sync_schedules

    if not router.allow_migrate_model(using, Schedule):
        return  # For example, django-tenants has migrated a tenant's schema, possibly in a process with old code.
    if apps is not None and not any(
        model._meta.label == Schedule._meta.label and len(model._meta.fields) == len(Schedule._meta.fields)
        for model in apps.get_models()
    ):
        return  # The migration target precedes the creation of the schedule table, or of one of its columns.
    try:
        sync_result = sync_schedules(using=using)
    except (DatabaseError, ValueError) as error:
        logger.error(
            "Could not save some or all of the schedules declared in code: %s",
            error,
            extra=log_extra("schedules_not_written"),
        )
        return
    if verbosity and stdout is not None and sync_result:
        stdout.write(f"  Schedules declared in code: {escape_unprintable(str(sync_result))}")
