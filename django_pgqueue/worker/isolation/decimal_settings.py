"""Refuse an import that changes the `decimal` context after a process has started to run jobs. Both pools use this.

Every job starts with the context that start-up has left. Python runs a module only once, so a later import would change
the rounding of the first job that needs the module, and of no other.
"""

import decimal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from django.core.exceptions import ImproperlyConfigured

from ...tasks.registry import get_project_module_prefixes

_SETTINGS = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")


@contextmanager
def refuse_decimal_changes_by_imports() -> Iterator[None]:
    """Check the project's modules that any thread imports during the block against the current context."""
    finder = _Finder()
    # An import hook may have replaced PathFinder, and then keeps its precedence.
    sys.meta_path.insert([*sys.meta_path, PathFinder].index(PathFinder), finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)


class _Finder:
    """Finds the project's modules as Python does, but loads them with `_Loader`."""

    def __init__(self) -> None:
        self._prefixes = get_project_module_prefixes()
        self._context = decimal.getcontext().copy()

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if f"{name}.".startswith(self._prefixes) else None
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = loader = _Loader(name, spec.loader.path)
            loader.context = self._context
        return spec


class _Loader(SourceFileLoader):
    context: decimal.Context

    def exec_module(self, module: ModuleType) -> None:
        with decimal.localcontext(self.context):  # The importing job may have changed its own context.
            super().exec_module(module)
            after = decimal.getcontext()
        if any(getattr(after, name) != getattr(self.context, name) for name in _SETTINGS):
            raise ImproperlyConfigured(
                f"Importing {self.name} changes the decimal context after the worker has started, so only one job"
                " would get the change. Import the module in AppConfig.ready(), or use decimal.localcontext()."
            )
