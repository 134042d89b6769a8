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
from ..log import about, logger

_NEW_PATHS: dict[str, str] = {}


def find_task(path: str) -> Task:
    """Return the task at a dotted path, or the one that has it among its `aliases`.

    Raises ImportError if there is neither, TypeError for what is no task, and whatever the module raises.
    """
    try:
        return _task_there(path)
    except INTERRUPTIONS:
        raise
    except BaseException:
        if new_path(path) is None:
            discover()
        renamed = new_path(path)
        if renamed is None:
            raise
    return _task_there(renamed)


def _task_there(path: str) -> Task:
    found = import_named(path)
    if not is_task(found):
        raise TypeError(f"{path} is a {type(found).__name__}, not a task; was @task removed?")
    return found


def import_named(path: str) -> Any:
    """Return what stands at a path that has come from a row: it decides nothing about what is imported.

    Raises ImportError, naming the option, for a module that is neither imported yet nor of this project.
    """
    if not is_path(path):
        raise ImportError(f"{path!r} is no path of a task")
    if is_elsewhere(path):
        module = path.rpartition(".")[0]
        raise ImportError(
            f"{path} is not imported: {module} belongs to no installed app, nor to the package of the settings or of"
            " ROOT_URLCONF; if its code is yours, add it to TASK_MODULES in the OPTIONS of TASKS"
        )
    return import_string(path)


def is_elsewhere(path: str) -> bool:
    """Whether a task's module is neither imported nor of this project: then nobody here can say what is in it."""
    module = path.rpartition(".")[0]
    return module not in sys.modules and not _is_of_project(module)


def _is_of_project(module: str) -> bool:
    roots = {*(config.name for config in apps.get_app_configs()), *project_modules()}
    return any(module == root or module.startswith(f"{root}.") for root in roots)


# The modules that `discover` has tried, with what they raised.
_LOOKED_AT: dict[str, str] = {}


def discover(*more: str) -> dict[str, str]:
    """Import the `tasks` module of each installed app, once: tasks have their aliases and schedules there.

    So are `more` modules that rows name, as far as they are the project's. Returns what raised, by the module's name:
    it is a line in the log too, and its tasks are unknown.
    """
    own = [f"{config.name}.tasks" for config in apps.get_app_configs()]
    for name in (*own, *filter(_is_of_project, more)):
        if name not in _LOOKED_AT:
            _LOOKED_AT[name] = _problem_with(name)
    return {name: problem for name, problem in _LOOKED_AT.items() if problem}


def _problem_with(name: str) -> str:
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
            extra=about("tasks_not_imported"),
        )
        return problem
    return ""


def task_at(path: str) -> Task | None:
    """Return the task at a dotted path, None if there is none any more."""
    try:
        return find_task(path)
    except (Exception, SystemExit):  # the user's module may raise anything while it is imported
        return None


def imported_task_at(path: str) -> Task | None:
    """Do as `task_at`, but import nothing: None also for a module that nobody has imported yet, or not to its end."""
    for each in (path, new_path(path)):
        module_name, _, name = (each or "").rpartition(".")
        module = sys.modules.get(module_name)
        if module is not None and not getattr(module.__spec__, "_initializing", False):
            found = getattr(module, name, None)
            if is_task(found):
                return found
    return None


def checked_aliases(aliases: object) -> tuple[str, ...]:
    """Return the aliases of one task. Raises InvalidTask for what can be no path."""
    if not isinstance(aliases, list | tuple) or not all(map(is_path, aliases)):
        raise InvalidTask(
            f"aliases must be a list of the task's former paths, such as ['shop.tasks.old_name'], not {aliases!r}."
        )
    return tuple(aliases)


def is_path(text: object) -> bool:
    """Return whether a task could stand at this path: a module's name, a dot and a function's name."""
    return isinstance(text, str) and "." in text and all(part.isidentifier() for part in text.split("."))


def note_aliases(path: str, aliases: tuple[str, ...]) -> None:
    """Let jobs under these former paths run the task at `path`. Raises InvalidTask if another task has one of them."""
    for alias in aliases:
        other = _NEW_PATHS.get(alias, path)
        if other != path:
            raise InvalidTask(
                f"Both {other} and {path} have the alias {alias!r}: let only one of them have it."
            )
        if alias == path:
            raise InvalidTask(f"{path} is no former path of this task but its own: leave it out of aliases.")
    _NEW_PATHS.update(dict.fromkeys(aliases, path))


def new_path(path: str) -> str | None:
    """Return the path of the task that has `path` as an alias, None if no imported one has it."""
    return _NEW_PATHS.get(path)


def all_aliases() -> Iterator[tuple[str, str]]:
    """Give each alias with the path of its task."""
    yield from sorted(_NEW_PATHS.items())
