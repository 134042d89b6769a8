"""Proves that a task has one effect: a job of it is run undisturbed, and then again for each fault at each point."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from ...compat import Task, get_signature, is_task
from ..backends import options_of_all
from .points import Point
from .runs import Scene
from .trial import Trial
from .words import FAULTS

# How often each fault strikes: a task with hundreds of statements, whose runs take longer, at fewer of its points.
MOST, LEAST = 20, 5
_MANY_POINTS = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Proof:
    """What `assert_one_effect` has tried: the task's points, at how many it was struck, and how often in all."""

    points: Sequence[Point]
    struck: int
    strikes: int

    def __str__(self) -> str:
        """Say it in one line."""
        return f"one effect after {self.strikes} faults at {self.struck} of {len(self.points)} points"


def assert_one_effect(
    task: Task,
    /,
    *args: Any,
    shows: Callable[[], Any] | None = None,
    rows: bool = True,
    faults: Collection[str] = tuple(FAULTS),
    at: str = "",
    most: int | None = None,
    **kwargs: Any,
) -> Proof:
    """Run a job of `task` undisturbed, then once for each fault at each point: the effect must be the same.

    The arguments are those of `enqueue`. Every row counts that the task writes, and also what `shows` returns, such as
    the keys that another service has got; with `rows=False` that alone. `faults` are some of "lose_lease", "run_twice"
    and "crash". `at` is a part of the points' names: a line, or a word of the statement. Each fault strikes at up to
    `most` of them, evenly spread: 20, down to 5 for a task with hundreds. Nothing is left of it all.

    Raises AssertionError, which says what was struck where, what differs then, and the cure; ValueError if
    no point has `at` in its name.
    """
    _refuse_misuse(task, faults, {"shows": shows, "rows": rows is not True, "at": at, "most": most})
    scene = Scene(task, args, kwargs, afterwards=shows is not None)
    with scene.opened():
        trial = Trial(scene, shows=shows, rows=rows)
        points = trial.run_undisturbed()
        if most is None:
            most = max(LEAST, min(MOST, _MANY_POINTS // len(points)))
        chosen = {fault: _chosen(points, fault, at, most) for fault in faults}
        if not any(chosen.values()):
            known = "\n".join(map(str, points))
            raise ValueError(
                f"{' or '.join(faults)} can strike {task.name} at no point with {at!r} in it:\n{known}"
            )
        for fault, numbers in chosen.items():
            for number in numbers:
                trial.strike(fault, number, points[number - 1])
    numbers = [number for some in chosen.values() for number in some]
    return Proof(points=points, struck=len(set(numbers)), strikes=len(numbers))


def lose_lease(task: Task, /, *args: Any, **kwargs: Any) -> Proof:
    """Do as `assert_one_effect` with one fault: another worker takes the job and runs it whole; the first goes on."""
    return assert_one_effect(task, *args, faults=("lose_lease",), **kwargs)


def run_twice(task: Task, /, *args: Any, **kwargs: Any) -> Proof:
    """Do as `assert_one_effect` with one fault: a second run begins in the middle of the first, and both finish."""
    return assert_one_effect(task, *args, faults=("run_twice",), **kwargs)


def crash(task: Task, /, *args: Any, **kwargs: Any) -> Proof:
    """Do as `assert_one_effect` with one fault: the run stops dead, and the job is run again."""
    return assert_one_effect(task, *args, faults=("crash",), **kwargs)


def _chosen(points: Sequence[Point], fault: str, at: str, most: int) -> list[int]:
    """Return the numbers of up to `most` points where a fault can strike, evenly spread, first and last included."""
    fit = [
        number
        for number, point in enumerate(points, 1)
        if (point.can_crash if fault == "crash" else point.is_free) and at in str(point)
    ]
    if len(fit) <= most:
        return fit
    return [fit[index * (len(fit) - 1) // max(most - 1, 1)] for index in range(most)]


def _refuse_misuse(task: object, faults: Collection[str], options: dict[str, Any]) -> None:
    if not is_task(task):
        raise TypeError(
            f"give a task and the arguments that its enqueue() takes, not {task!r}; is @task missing?"
        )
    options_of_all()
    if isinstance(faults, str) or not faults or not set(faults) <= FAULTS.keys():
        raise ValueError(f"faults={faults!r}: give a list of some of {', '.join(map(repr, FAULTS))}")
    for name in get_signature(task.func).parameters:
        if options.get(name):
            raise TypeError(f"{task.name} has an argument {name!r} of its own: give that one by its position")
    if options["rows"] and options["shows"] is None:
        raise ValueError("rows=False: give shows=, which returns what counts instead")
    if options["most"] is not None and options["most"] < 1:
        raise ValueError(f"most={options['most']}: give 1 or more")
