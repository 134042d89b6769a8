"""The `shared_task` decorator, and the `Celery` class that a project's application module instantiates."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import cached_property, partial, wraps
from inspect import iscoroutinefunction, isfunction
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any, ClassVar, NoReturn, overload
from uuid import UUID

from django.apps import apps

from ...tasks.registry import discover_tasks, find_task_or_none, register_aliases
from .config import celery_settings
from .options import UNSUPPORTED_OPTION_HINTS, reject_unsupported_options
from .result import AsyncResult
from .task import Task as BaseTask
from .task import call_with_autoretry

_SCHEDULES_HINT = "Declare periodic tasks in SCHEDULES in the OPTIONS of the TASKS setting."
_UNSUPPORTED_ATTRIBUTE_HINTS = {
    "add_periodic_task": _SCHEDULES_HINT,
    "on_after_configure": _SCHEDULES_HINT,
    "on_after_finalize": _SCHEDULES_HINT,
    "register_task": "Decorate a function with @app.task(base=YourTaskClass).",
}


class Control:
    """The object at `app.control`. Of Celery's remote control commands, it supports only `revoke()`."""

    def revoke(self, task_id: str | UUID | Iterable[str | UUID] | None, **options: Any) -> None:
        """Cancel the jobs with one or several task IDs. See `AsyncResult.revoke()` for the options."""
        for one_id in [task_id] if isinstance(task_id, str | UUID) else task_id or ():
            AsyncResult(one_id).revoke(**options)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"app.control.{name} is not supported. Use `manage.py pgqueue` or django_pgqueue.operations."
        )


class Celery:
    """A replacement for Celery's application object. All instances share their tasks and settings.

    Args:
        main: The application's name.
        task_cls: The default base class of this application's tasks, or its import path.
        **options: Options such as `broker` and `backend`, which are ignored. Jobs use the default backend
            in the `TASKS` setting.
    """

    conf = celery_settings
    control = Control()
    loader = SimpleNamespace(import_default_modules=discover_tasks)
    tasks: ClassVar[dict[str, BaseTask]] = {}
    latest_instance: ClassVar[Celery]

    def __init__(
        self, main: str | None = None, *, task_cls: type[BaseTask] | str = BaseTask, **options: Any
    ) -> None:
        self.main, self._task_class = main, task_cls
        Celery.latest_instance = self

    def __getattr__(self, name: str) -> NoReturn:
        hint = _UNSUPPORTED_ATTRIBUTE_HINTS.get(name, 'See "Migrating from Celery" in the documentation.')
        raise AttributeError(f"app.{name} is not supported by django_pgqueue. {hint}")

    @cached_property
    def Task(self) -> type[BaseTask]:
        """The default base class of this application's tasks."""
        task_class: type[BaseTask] = (
            resolve_name(self._task_class) if isinstance(self._task_class, str) else self._task_class
        )
        return task_class

    def config_from_object(self, obj: object, *, namespace: str | None = None, **options: Any) -> None:
        """Choose where Celery settings are read from. The default is Django's `CELERY_` settings.

        Args:
            obj: An object, a mapping or an import path.
            namespace: The prefix of the setting names, without the underscore.
            **options: Ignored.
        """
        self.conf.set_settings_source(obj, namespace)

    def autodiscover_tasks(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing, because a worker imports each task when it first needs the task."""

    @overload
    def task(self, function: Callable[..., Any], /, **options: Any) -> BaseTask: ...
    @overload
    def task(self, /, **options: Any) -> Callable[[Callable[..., Any]], BaseTask]: ...

    def task(self, function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
        """Turn a function into a task. See `shared_task()`."""
        if function is None:
            return partial(self.task, **options)
        path = f"{function.__module__}.{function.__name__}"
        base, name = options.pop("base", None) or self.Task, options.pop("name", None) or path
        _validate_task_declaration(path, function, base, options)
        options.pop("retry", None)  # This broker option must not replace the retry() method.
        # Options are class attributes, so that a base class's __init__() can read them.
        attributes = {
            **options,
            "name": name,
            "app": self,
            "__name__": function.__name__,
            "__module__": function.__module__,
            "__doc__": function.__doc__,
            "__wrapped__": function if options.get("bind") else staticmethod(function),
            "bind": bool(options.get("bind")),
        }
        task: BaseTask = type(function.__name__, (base,), attributes)()
        vars(task).update(__qualname__=function.__qualname__)
        task.run = wraps(task.__wrapped__)(partial(call_with_autoretry, task))
        self.tasks[name] = task
        if "<locals>" not in function.__qualname__:  # A task defined inside a test can only run eagerly.
            register_aliases(path, () if name == path else (name,))
            if apps.apps_ready:  # An application module is often imported before the settings are loaded.
                task.native_task  # noqa: B018  # Validates the options and registers any schedule.
        return task

    def send_task(self, name: str, args: Any = None, kwargs: Any = None, **options: Any) -> AsyncResult:
        """Enqueue one of this project's tasks by name. See `Task.apply_async()` for the other arguments.

        Raises:
            LookupError: If no task has that name.
        """
        if name not in self.tasks:
            find_task_or_none(name)  # Imports the modules that may declare the task.
        if name not in self.tasks:
            raise LookupError(f"No task is named {name!r}. Import its module before calling send_task().")
        return self.tasks[name].apply_async(args, kwargs, **options)

    AsyncResult = AsyncResult


class CurrentApp:
    """A proxy for the most recently created `Celery` object."""

    def __getattr__(self, name: str) -> Any:
        return getattr(Celery.latest_instance, name)


Celery.latest_instance = Celery()  # Used until the project creates its own application.
current_app = CurrentApp()


def _validate_task_declaration(
    path: str, function: Callable[..., Any], base: type, options: dict[str, Any]
) -> None:
    """Raise TypeError if a Celery-style task uses an unsupported function, base class or option."""
    if iscoroutinefunction(function):
        raise TypeError(f"{path} is async, which Celery tasks cannot be. Use @django_pgqueue.task instead.")
    if not issubclass(base, BaseTask):
        raise TypeError(
            f"The base of {path} must subclass django_pgqueue.contrib.celery.Task, but is {base!r}."
        )
    inherited = {name: getattr(base, name, None) for name in (*UNSUPPORTED_OPTION_HINTS, "serializer")}
    inherited.pop("task_id")  # Only an option of calls. A base class may use the name for something else.
    reject_unsupported_options(
        path,
        inherited | options,
        [
            name
            for name in dir(base)
            if callable(options.get(name)) or not isfunction(getattr(base, name, None))
        ],
        "To use an option of django_pgqueue.task, pass native_options={...} to the decorator. To use a custom "
        "attribute, define it on a base class and pass that class as base=.",
    )
    reject_unsupported_options(
        f"retry_kwargs of {path}",
        options.get("retry_kwargs", base.retry_kwargs),
        ("countdown", "eta", "max_retries"),
    )


@overload
def shared_task(function: Callable[..., Any], /, **options: Any) -> BaseTask: ...
@overload
def shared_task(**options: Any) -> Callable[[Callable[..., Any]], BaseTask]: ...


def shared_task(function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
    """Turn a module-level function into a task with Celery's interface and defaults.

    An exception is retried only if the task asks for it. A job whose worker dies runs again.

    Args:
        function: The function to decorate.
        **options: The Celery options listed in :doc:`/howto/migrating-from-celery`, with durations in seconds.
            `native_options` is a dictionary of additional options for `django_pgqueue.task`.

    Returns:
        A `Task`, or a decorator that creates one if `function` is omitted.

    Raises:
        TypeError: If an option is unsupported.
        InvalidTask: If the value of an option is invalid.

    Example::

        @shared_task(autoretry_for=(ConnectionError,), retry_backoff=True)
        def send_receipt(order_id): ...

        send_receipt.delay(42)
    """
    decorator = Celery.latest_instance.task(**options)
    return decorator if function is None else decorator(function)


def get_task_logger(name: str) -> logging.Logger:
    """Return the standard logger with this name."""
    return logging.getLogger(name)
