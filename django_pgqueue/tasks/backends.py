"""Look up a task backend by its alias, and the databases in which it stores jobs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeGuard

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.tasks import task_backends
from django.utils.module_loading import import_string

from ..compat import TaskResult
from ..conf import BACKEND_PATH, get_raw_backend_options, parse_backend_options
from ..db.routing import get_backend_databases, get_queue_database, iter_queue_databases
from .schedules import ScheduleDeclaration

if TYPE_CHECKING:
    from ..backend import PgQueueBackend


def is_queue_backend(backend: object) -> TypeGuard[PgQueueBackend]:
    """Return whether a task backend is this package's. Lower layers cannot import the class for `isinstance()`."""
    return hasattr(backend, "has_workers")


def get_job_database(result: TaskResult) -> str:
    """Return the alias of the database that stores a result's job."""
    return getattr(result, "database", None) or get_database_for_new_jobs(result.backend)


def get_database_for_new_jobs(backend: str) -> str:
    """Return the alias of the database in which the named task backend would now store a job."""
    return get_queue_database(
        getattr(task_backends[backend], "database", None) if backend in task_backends else None
    )


def get_task_backend_databases(backend: str) -> Sequence[str]:
    """Return the aliases of all databases in which the named task backend stores jobs."""
    options = getattr(task_backends[backend], "conf", None) if backend in task_backends else None
    return get_backend_databases(options) if options else iter_queue_databases() or [get_queue_database()]


def get_schedule_databases(schedule: ScheduleDeclaration) -> Sequence[str]:
    """Return the aliases of the databases that a schedule declared in code belongs to."""
    aliases = get_task_backend_databases(schedule.backend)
    return aliases if schedule.all_databases else aliases[:1]


def get_queue_backend(alias: str) -> PgQueueBackend:
    """Return the PgQueueBackend that is configured under `alias` in the TASKS setting.

    If the alias is missing or uses another backend class, return a PgQueueBackend with default options.
    """
    backend_class: type[PgQueueBackend] = import_string(BACKEND_PATH)
    if alias in task_backends and isinstance(backend := task_backends[alias], backend_class):
        return backend
    return backend_class(alias, {})


@lru_cache(maxsize=32)
def get_backend_max_attempts(alias: str) -> int | None:
    """Return the MAX_ATTEMPTS of a backend, None if its options cannot be read."""
    try:
        return parse_backend_options(alias, get_raw_backend_options(alias)).max_attempts
    except ImproperlyConfigured, LookupError:
        return None


@lru_cache(maxsize=32)
def get_signal_sender(alias: str) -> type | None:
    """Return the backend class to use as the sender of `django.tasks` signals, or None for an unknown alias."""
    return type(task_backends[alias]) if alias in task_backends else None


def _clear_backend_caches(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        get_signal_sender.cache_clear()
        get_backend_max_attempts.cache_clear()


setting_changed.connect(_clear_backend_caches, dispatch_uid="django_pgqueue.tasks.backends")
