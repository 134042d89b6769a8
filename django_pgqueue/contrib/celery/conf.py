"""Find the project's Celery app and the queue's backend, and name the parts of a Celery job."""

import os
from collections.abc import Sequence
from math import inf, nan
from typing import Any, cast

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, task_backends

from ...conf import backend_aliases
from ...tasks.limits import get_default_rate_limit_burst
from ...tasks.registry import discover_tasks
from . import internals
lazy from ...backend import PgQueueBackend

TRANSPORT_PATH = "django_pgqueue.contrib.celery:Transport"
URL_SCHEME = "pgqueue"

# A job's task path is this prefix, a colon and the name of the Celery task.
PREFIX = "celery"
# The job that tells Celery about a job that ended outside its tracer.
REPORT_END_TASK = "pgqueue.report_end"
# The header of a job that follows one that an operator has repeated, and so may reuse the ID of an earlier result.
REPEAT_HEADER = "repeated"


def get_app_name() -> str | None:
    """Return the CELERY_APP environment variable or setting, if there is one."""
    return os.environ.get("CELERY_APP") or getattr(settings, "CELERY_APP", None)


def get_annotations_setting() -> Any:
    """Return the CELERY_TASK_ANNOTATIONS setting, which Celery reads only if its app has that namespace."""
    return getattr(settings, "CELERY_TASK_ANNOTATIONS", None)


def get_app() -> Any:
    """Return the Celery app that CELERY_APP names, or else the current app once the project's tasks are imported."""
    name = get_app_name()
    if not name:
        discover_tasks(log_errors=False)
        return internals.get_current_app()
    try:
        return internals.find_app(name)
    except (ImportError, AttributeError) as error:
        raise ImproperlyConfigured(
            f"CELERY_APP must name a Celery app, as `celery --app` does, but {name!r} cannot be loaded: {error}"
        ) from error


def get_backend() -> PgQueueBackend:
    """Return the backend that stores Celery's jobs: "default" if that is a PgQueueBackend, or else the first one."""
    aliases = backend_aliases()
    if not aliases:
        raise ImproperlyConfigured(
            "Celery's tasks cannot be enqueued, because no backend in TASKS uses django_pgqueue.backend.PgQueueBackend."
            " Add one. To run Celery's tasks immediately in tests, set task_always_eager."
        )
    alias = DEFAULT_TASK_BACKEND_ALIAS if DEFAULT_TASK_BACKEND_ALIAS in aliases else aliases[0]
    return cast("PgQueueBackend", task_backends[alias])


def get_time_limits(celery_task: Any) -> tuple[float | None, float | None]:
    """Return a task's hard and soft time limits. Before Celery 5.7, a task does not inherit them from the settings."""
    conf = celery_task.app.conf
    return (
        parse_limit("time_limit", celery_task.time_limit or conf.task_time_limit),
        parse_limit("soft_time_limit", celery_task.soft_time_limit or conf.task_soft_time_limit),
    )


def parse_limit(name: str, value: Any) -> float | None:
    """Convert a limit to a number, or to None if it is empty or zero. Raise ImproperlyConfigured if it is invalid.

    Celery does not convert its settings, so a value from the environment is a string, even in a message.
    """
    try:
        number = float(value or 0)
    except TypeError, ValueError:
        number = nan
    if not 0 <= number < inf:
        raise ImproperlyConfigured(f"Celery's {name} must be a positive number or None, got {value!r}.")
    return number or None


def parse_time_limits(limits: Sequence[Any] | None) -> tuple[float | None, float | None]:
    """Convert the hard and soft time limits of a message to seconds."""
    hard, soft = limits or (None, None)
    return parse_limit("time_limit", hard), parse_limit("soft_time_limit", soft)


def parse_concurrency(conf: Any) -> int | None:
    """Return the number of slots that Celery's worker would have, or None if it would ignore `worker_concurrency`."""
    value = conf.worker_concurrency
    if count := internals.resolve_auto_concurrency(value, is_prefork=conf.worker_pool != "threads"):
        return count
    try:
        count = int(value or 0)
    except ValueError:
        return None
    if count < 0:
        raise ImproperlyConfigured(f"Celery's worker_concurrency cannot be negative, got {value!r}.")
    return count or get_default_concurrency()


def get_default_concurrency() -> int:
    """Return the number of slots that Celery's worker has by default."""
    return os.cpu_count() or 2


def get_max_attempts(app: Any, celery_task: Any) -> int:
    """Return how often a task may start. Only `acks_late` and `transactional` let it run again after a crash."""
    # The option is None on `app.Task`, which stands in for a task that this process has not imported.
    acks_late = app.conf.task_acks_late if celery_task.acks_late is None else celery_task.acks_late
    may_run_again = acks_late or getattr(celery_task, "transactional", False)
    return get_backend().conf.max_attempts if may_run_again else 1


def get_valid_rate_limit(celery_task: Any) -> float | None:
    """Return the starts per second of a task's `rate_limit`. An invalid value must not stop the worker."""
    try:
        return internals.get_rate_limit(celery_task.app, celery_task) if celery_task.rate_limit else None
    except AttributeError, KeyError, ValueError:
        return None


def build_limit_fields(path: str, rate: float | None) -> dict[str, Any]:
    """Return the fields with which a job of the task at `path` waits for the task's rate limit, if it has one."""
    if rate is None:
        return {}
    return {"limit_key": path, "limit_rate": rate, "limit_burst": get_default_rate_limit_burst(rate)}
