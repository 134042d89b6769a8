"""The settings of the Celery compatibility layer, shared by all `Celery` objects in a process."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from pkgutil import resolve_name
from typing import Any

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils.timezone import get_default_timezone_name

_OLD_SETTING_NAMES = {
    "beat_schedule": "CELERYBEAT_SCHEDULE",
    "task_always_eager": "CELERY_ALWAYS_EAGER",
    "task_annotations": "CELERY_ANNOTATIONS",
    "task_default_queue": "CELERY_DEFAULT_QUEUE",
    "task_default_rate_limit": "CELERY_DEFAULT_RATE_LIMIT",
    "task_eager_propagates": "CELERY_EAGER_PROPAGATES_EXCEPTIONS",
    "task_routes": "CELERY_ROUTES",
    "task_soft_time_limit": "CELERYD_TASK_SOFT_TIME_LIMIT",
    "task_time_limit": "CELERYD_TASK_TIME_LIMIT",
    "timezone": "CELERY_TIMEZONE",
}


class CelerySettings:
    """The Celery settings, exposed as lowercase attributes of `app.conf`. A missing setting is None.

    Values from Django's settings or `config_from_object()` are not cached, so `override_settings()` works.
    """

    def __init__(self) -> None:
        self.set_settings_source("django.conf:settings", "CELERY")
        self._defaults: dict[str, Any] = {"beat_schedule": {}}  # Projects add entries to it in place.

    def set_settings_source(self, source: object, namespace: str | None) -> None:
        """Read settings from an object, a mapping or an import path, with `namespace` as the names' prefix."""
        self._source, self._namespace = source, namespace

    def update(self, *args: Any, **values: Any) -> None:
        """Assign settings, with the same arguments as `dict.update()`."""
        vars(self).update(*args, **values)

    def get(self, name: str, default: Any = None) -> Any:
        """Return a setting, or `default` if the setting is not set."""
        return default if self[name] is None else self[name]

    def __getitem__(self, name: str) -> Any:
        return getattr(self, name)

    def __setitem__(self, name: str, value: Any) -> None:
        setattr(self, name, value)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        source = resolve_name(self._source) if isinstance(self._source, str) else self._source
        for key in (
            f"{self._namespace}_{name}".upper() if self._namespace else name,
            _OLD_SETTING_NAMES.get(name, name),
        ):
            value = source.get(key) if isinstance(source, Mapping) else getattr(source, key, None)
            if (value := vars(self).get(key, value)) is not None:
                return value
        return self._defaults.get(name)


celery_settings = CelerySettings()


def get_routed_queue(task_name: str) -> str | None:
    """Return the queue that `task_routes` or `task_default_queue` selects for a task, if any."""
    setting = celery_settings.task_routes or ()
    for router in setting if isinstance(setting, list | tuple) else [setting]:
        if not isinstance(router, Mapping | list | tuple):
            raise ImproperlyConfigured(
                f"task_routes must map task names to queues, but contains {router!r}. "
                "Replace the router with a dict, or set queue= on the tasks."
            )
        routes = dict(router)
        for pattern in sorted(routes, key=lambda pattern: pattern != task_name):  # An exact name wins.
            if fnmatchcase(task_name, pattern) if isinstance(pattern, str) else pattern.match(task_name):
                route = routes[pattern]
                if queue := route if isinstance(route, str) else route.get("queue"):
                    return str(queue)
    return celery_settings.task_default_queue or None


@checks.register
def check_ignored_settings(**kwargs: Any) -> list[checks.CheckMessage]:
    """Warn about Celery settings that change how or when tasks run, but that workers ignore."""
    hints = {}
    if entries := celery_settings.beat_schedule:
        message = f"Workers do not run the entries in Celery's beat_schedule: {', '.join(entries)}."
        hints[message] = "Move the entries to SCHEDULES in the OPTIONS of the TASKS setting."
    if celery_settings.task_annotations:
        hints["Workers ignore Celery's task_annotations."] = "Move the options to the tasks' decorators."
    if rate := celery_settings.task_default_rate_limit:
        message = f"Workers ignore Celery's task_default_rate_limit of {rate!r}."
        hints[message] = "Pass native_options={'rate': Rate(...)} to each task that needs a limit."
    if (zone := celery_settings.timezone) and str(zone) != (default_zone := get_default_timezone_name()):
        message = f"Schedules use the TIME_ZONE {default_zone!r}, not Celery's timezone {str(zone)!r}."
        hints[message] = f"Pass tz={str(zone)!r} to each crontab(), and remove Celery's setting."
    return [checks.Warning(message, hint=hint, id="django_pgqueue.W030") for message, hint in hints.items()]
