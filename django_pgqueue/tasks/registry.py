"""Resolve the path stored in a job or schedule to its task, for workers, results and checks.

The lookup avoids importing modules that cannot contain a task. The former paths of renamed tasks are
registered with `@task(aliases=[...])`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from django.apps import apps
from django.utils.module_loading import import_string

from ..compat import InvalidTask, Task, is_task
from ..conf import project_modules
from ..db.errors import first_line
from ..exceptions import INTERRUPTIONS
from ..log import log_extra, logger

_ALIASES: dict[str, str] = {}


def find_task(path: str) -> Task:
    """Return the task at a dotted path, or the one that has it among its `aliases`.

    Raises ImportError if there is neither, TypeError for what is no task, and whatever the module raises.
    """
    try:
        return _import_task(path)
    except INTERRUPTIONS:
        raise
    except BaseException:
        if resolve_alias(path) is None:
            discover_tasks()
        renamed = resolve_alias(path)
        if renamed is None:
            raise
    return _import_task(renamed)


def _import_task(path: str) -> Task:
    candidate = import_allowed_path(path)
    if not is_task(candidate):
        raise TypeError(f"{path} is a {type(candidate).__name__}, not a task; was @task removed?")
    return candidate


def import_allowed_path(path: str) -> Any:
    """Return what stands at a path that has come from a row: it decides nothing about what is imported.

    Raises ImportError, naming the option, for a module that is neither imported yet nor of this project.
    """
    if not is_dotted_path(path):
        raise ImportError(f"{path!r} is no path of a task")
    if is_outside_project(path):
        module = path.rpartition(".")[0]
        raise ImportError(
            f"{path} is not imported: {module} belongs to no installed app, nor to the package of the settings or of"
            " ROOT_URLCONF; if its code is yours, add it to TASK_MODULES in the OPTIONS of TASKS"
        )
    return import_string(path)


def is_outside_project(path: str) -> bool:
    """Whether a task's module is neither imported nor of this project: then nobody here can say what is in it."""
    module = path.rpartition(".")[0]
    return module not in sys.modules and not _is_project_module(module)


def _is_project_module(module: str) -> bool:
    roots = {*(config.name for config in apps.get_app_configs()), *project_modules()}
    return any(module == root or module.startswith(f"{root}.") for root in roots)


# The modules that `discover` has tried, with what they raised.
_IMPORT_RESULTS: dict[str, str] = {}


def discover_tasks(*extra_modules: str) -> dict[str, str]:
    """Import the `tasks` module of each installed app, once: tasks have their aliases and schedules there.

    So are `more` modules that rows name, as far as they are the project's. Returns what raised, by the module's name:
    it is a line in the log too, and its tasks are unknown.
    """
    app_modules = [f"{config.name}.tasks" for config in apps.get_app_configs()]
    for name in (*app_modules, *filter(_is_project_module, extra_modules)):
        if name not in _IMPORT_RESULTS:
            _IMPORT_RESULTS[name] = _try_import(name)
    return {name: problem for name, problem in _IMPORT_RESULTS.items() if problem}


def _try_import(name: str) -> str:
    """Import a module; say what it has raised, or nothing if all is well or there is no such module."""
    try:
        import_module(name)
    except INTERRUPTIONS:
        raise
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            return ""
        problem = f"{type(error).__name__}: {first_line(error)}"
        logger.warning(
            "%s cannot be imported, and its tasks are unknown here: %s",
            *(name, problem),
            extra=log_extra("tasks_not_imported"),
        )
        return problem
    return ""


def find_task_or_none(path: str) -> Task | None:
    """Return the task at a dotted path, None if there is none any more."""
    try:
        return find_task(path)
    except (Exception, SystemExit):  # the user's module may raise anything while it is imported
        return None


def find_imported_task(path: str) -> Task | None:
    """Do as `task_at`, but import nothing: None also for a module that nobody has imported yet, or not to its end."""
    for task_path in (path, resolve_alias(path)):
        module_name, _, name = (task_path or "").rpartition(".")
        module = sys.modules.get(module_name)
        if module is not None and not getattr(module.__spec__, "_initializing", False):
            candidate = getattr(module, name, None)
            if is_task(candidate):
                return candidate
    return None


def validate_aliases(aliases: object) -> tuple[str, ...]:
    """Return the aliases of one task. Raises InvalidTask for what can be no path."""
    if not isinstance(aliases, list | tuple) or not all(map(is_dotted_path, aliases)):
        raise InvalidTask(
            f"aliases must be a list of the task's former paths, such as ['shop.tasks.old_name'], not {aliases!r}."
        )
    return tuple(aliases)


def is_dotted_path(text: object) -> bool:
    """Return whether a task could stand at this path: a module's name, a dot and a function's name."""
    return isinstance(text, str) and "." in text and all(part.isidentifier() for part in text.split("."))


def register_aliases(path: str, aliases: tuple[str, ...]) -> None:
    """Let jobs under these former paths run the task at `path`. Raises InvalidTask if another task has one of them."""
    for alias in aliases:
        other = _ALIASES.get(alias, path)
        if other != path:
            raise InvalidTask(
                f"Both {other} and {path} have the alias {alias!r}: let only one of them have it."
            )
        if alias == path:
            raise InvalidTask(f"{path} is no former path of this task but its own: leave it out of aliases.")
    _ALIASES.update(dict.fromkeys(aliases, path))


def resolve_alias(path: str) -> str | None:
    """Return the path of the task that has `path` as an alias, None if no imported one has it."""
    return _ALIASES.get(path)


def all_aliases() -> Iterator[tuple[str, str]]:
    """Give each alias with the path of its task."""
    yield from sorted(_ALIASES.items())
