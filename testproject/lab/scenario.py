"""Classes for defining and registering lab scenarios."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .context import ScenarioContext


class Skip(Exception):
    """Raised to skip a scenario. The message is recorded as the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """A named fault test. If `by_default` is false, it runs only when selected with --only."""

    name: str
    title: str
    group: str
    run: Callable[[ScenarioContext], None]
    by_default: bool = True


class Scenarios:
    """A registry of one module's scenarios, in definition order."""

    def __init__(self, group: str) -> None:
        self.group = group
        self.all: list[Scenario] = []

    def add(
        self, name: str, title: str, *, by_default: bool = True
    ) -> Callable[[Callable[[ScenarioContext], None]], Callable[[ScenarioContext], None]]:
        """Return a decorator that registers a function as a scenario."""

        def wrap(run: Callable[[ScenarioContext], None]) -> Callable[[ScenarioContext], None]:
            self.all.append(
                Scenario(name=name, title=title, group=self.group, run=run, by_default=by_default)
            )
            return run

        return wrap
