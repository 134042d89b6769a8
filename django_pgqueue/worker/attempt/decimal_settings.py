"""Give each job the `decimal` settings that importing its task's module would give a management command.

`decimal` keeps its settings in a context variable, and Python runs a module only once. If a job or a worker's thread is
the first to import a module, no other job would get what the module sets. The worker therefore records those settings
by module, and the executor repeats them for each task that imports the module, directly or not.

Any thread can add to `_settings_by_module`, and does so before Python lets other threads use the new module.
"""

from __future__ import annotations

import ast
import decimal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import resolve_name
from types import ModuleType
from typing import Any

from ...tasks.registry import get_project_module_prefixes

_ATTRIBUTES = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")

Settings = dict[Any, Any]  # By the name of a context's attribute, or by the signal of a trap.
_settings_by_module: dict[str, Settings] = {}


def watch_imports() -> None:
    """Record the settings of the project's modules that are imported from now on. Earlier ones apply to all jobs."""
    _finder.prefixes = get_project_module_prefixes()
    if _finder not in sys.meta_path and PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _finder)


def apply_module_settings(function: Callable[..., Any]) -> None:
    """Change the current `decimal` context as the imports of a task's module and function would in a new process."""
    if _settings_by_module:
        _apply(_collect_settings(function.__module__, function.__name__, len(sys.modules)))


class _Finder:
    """Finds the project's modules as Python does, but loads them with `_Loader`."""

    prefixes: tuple[str, ...] = ()

    def is_watched(self, name: str) -> bool:
        return f"{name}.".startswith(self.prefixes) and not f"{name}.".startswith(
            ("django.", "django_pgqueue.")
        )

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if self.is_watched(name) else None
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.loader.path)
        return spec


_finder = _Finder()


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        outer = decimal.getcontext()
        before, context = _read(outer), _RecordingContext(outer)
        decimal.setcontext(context)
        try:
            super().exec_module(module)
            after = _read(decimal.getcontext())
        finally:
            decimal.setcontext(outer)
        settings = {
            name: value for name, value in after.items() if name in context.assigned or value != before[name]
        }
        if settings:
            _settings_by_module[self.name] = settings
            _apply(settings)


class _RecordingContext(decimal.Context):
    """A copy of a context that notices an assignment even if the importer already has that value."""

    assigned: set[str]

    def __init__(self, original: decimal.Context) -> None:
        super().__init__(
            traps=original.traps.copy(), **{name: getattr(original, name) for name in _ATTRIBUTES}
        )
        vars(self)["assigned"] = set()

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        vars(self).setdefault("assigned", set()).add(name)

    def __reduce__(self) -> Any:
        return self.copy().__reduce__()  # A module that pickles or copies its context gets an ordinary one.


def _read(context: decimal.Context) -> Settings:
    return {**{name: getattr(context, name) for name in _ATTRIBUTES}, **context.traps.copy()}


def _apply(settings: Settings) -> None:
    context = decimal.getcontext()
    for name, value in settings.items():
        if isinstance(name, str):
            setattr(context, name, value)
        else:
            context.traps[name] = value


@lru_cache(maxsize=4096)
def _collect_settings(module: str, function: str, module_count: int) -> Settings:
    """Combine the settings of a module and of those that it imports. `module_count` outdates the cache."""
    ordered: list[str] = []  # Each module follows its imports, so that its own settings take precedence.
    seen, stack = {module}, [(module, _iter_dependencies(module, function))]
    while stack:
        name = next((each for each in stack[-1][1] if each not in seen and _finder.is_watched(each)), None)
        if name is None:
            ordered.append(stack.pop()[0])
        else:
            seen.add(name)
            stack.append((name, _iter_dependencies(name)))
    return {key: value for name in ordered for key, value in _settings_by_module.get(name, {}).items()}


def _iter_dependencies(name: str, function: str = "") -> Iterator[str]:
    yield name.rpartition(".")[0]
    spec = getattr(sys.modules.get(name), "__spec__", None)
    if spec is not None and spec.has_location:
        yield from _read_imports(spec.origin, spec.parent, function)


@lru_cache(maxsize=4096)
def _read_imports(path: str, package: str, function: str) -> tuple[str, ...]:
    """Return the names that a module's source imports, at the top level, and in the function with this name."""
    with suppress(ImportError, OSError, SyntaxError, ValueError), open(path, "rb") as source:
        return tuple(_iter_imports(ast.parse(source.read()), package, function))
    return ()


def _iter_imports(tree: ast.AST, package: str, function: str) -> Iterator[str]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parent = resolve_name("." * node.level + (node.module or ""), package)
            yield from (f"{parent}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name != function:
            continue
        elif isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING"):
            yield from _iter_imports(ast.Module(node.orelse, []), package, function)
        elif not isinstance(node, ast.expr):
            yield from _iter_imports(node, package, function)
