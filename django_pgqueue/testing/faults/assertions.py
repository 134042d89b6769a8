"""`assert_idempotent()` and related helpers, with which a project tests that a task is idempotent.

The job runs without faults first, then again for each fault at each injection point. A failed assertion names
the fault, its location, the difference in effects and a possible fix.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ...compat import Task, get_signature, is_task
from ...constants import State
from ..worker import Turns, options_of_all
from .injection import Crash, InjectionPoint
from .runs import ROUNDS, Rival, Scene
from .snapshots import Difference, Effect, Seen

# How often each fault strikes: a task with hundreds of statements, whose runs take longer, at fewer of its points.
MOST, LEAST = 20, 5
_MANY_POINTS = 500

FAULTS = {
    "lose_lease": "another worker took the job there and ran it whole; then the first one went on, without its lease",
    "run_twice": "another worker took the job there and came as far; the first one went on to its end, then the other",
    "crash": "the worker died there; what was committed stayed, and another one ran the job again",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultReport:
    """A summary of the faults that `assert_idempotent()` injected.

    Attributes:
        points: All injection points found in the task.
        points_tested: The number of points at which at least one fault was injected.
        faults_injected: The total number of faults.
    """

    points: Sequence[InjectionPoint]
    points_tested: int
    faults_injected: int

    def __str__(self) -> str:
        """Say it in one line."""
        return f"one effect after {self.faults_injected} faults at {self.points_tested} of {len(self.points)} points"


def assert_idempotent(
    task: Task,
    /,
    *args: Any,
    observe: Callable[[], Any] | None = None,
    rows: bool = True,
    faults: Collection[str] = tuple(FAULTS),
    at: str = "",
    max_points: int | None = None,
    **kwargs: Any,
) -> FaultReport:
    """Assert that a crash, a lost lease or a concurrent run does not change a task's effect.

    The task first runs normally, then once for each fault at each selected injection point. The database
    changes of each run are undone.

    Args:
        task: The task to test.
        *args: The task's positional arguments.
        observe: A function that returns an additional effect to compare, such as the idempotency keys that
            an external service received.
        rows: Whether to compare the rows that the task writes. `False` requires `observe`.
        faults: Any of `"lose_lease"`, `"run_twice"` and `"crash"`. Defaults to all three.
        at: Use only points whose description contains this text, such as a line number or an SQL keyword.
        max_points: The maximum number of evenly spaced points per fault. Defaults to between 5 and 20,
            with fewer for tasks that have many points.
        **kwargs: The task's keyword arguments.

    Returns:
        A summary of the injected faults.

    Raises:
        AssertionError: If the effect differs between runs, or the task has no observable effect.
        TypeError: If `task` is not a task, or has a parameter named like an option that was passed.
        ValueError: If an option is invalid, or no injection point matches `at`.
    """
    _refuse_misuse(
        task, faults, {"observe": observe, "rows": rows is not True, "at": at, "max_points": max_points}
    )
    scene = Scene(task, args, kwargs, afterwards=observe is not None)
    with scene.opened():
        trial = Trial(scene, observe=observe, rows=rows)
        points = trial.run_undisturbed()
        if max_points is None:
            max_points = max(LEAST, min(MOST, _MANY_POINTS // len(points)))
        chosen = {fault: _chosen(points, fault, at, max_points) for fault in faults}
        if not any(chosen.values()):
            known = "\n".join(map(str, points))
            raise ValueError(
                f"{' or '.join(faults)} can strike {task.name} at no point with {at!r} in it:\n{known}"
            )
        for fault, numbers in chosen.items():
            for number in numbers:
                trial.strike(fault, number, points[number - 1])
    numbers = [number for some in chosen.values() for number in some]
    return FaultReport(points=points, points_tested=len(set(numbers)), faults_injected=len(numbers))


def lose_lease(task: Task, /, *args: Any, **kwargs: Any) -> FaultReport:
    """Like `assert_idempotent()`, with one fault: another worker completes the job before the first resumes."""
    return assert_idempotent(task, *args, faults=("lose_lease",), **kwargs)


def run_twice(task: Task, /, *args: Any, **kwargs: Any) -> FaultReport:
    """Like `assert_idempotent()`, with one fault: a second run starts during the first, and both finish."""
    return assert_idempotent(task, *args, faults=("run_twice",), **kwargs)


def crash(task: Task, /, *args: Any, **kwargs: Any) -> FaultReport:
    """Like `assert_idempotent()`, with one fault: the worker crashes and the job runs again."""
    return assert_idempotent(task, *args, faults=("crash",), **kwargs)


def _chosen(points: Sequence[InjectionPoint], fault: str, at: str, max_points: int) -> list[int]:
    """Return the 1-based indexes of up to `max_points` evenly spaced points that allow `fault`."""
    fit = [
        number
        for number, point in enumerate(points, 1)
        if (point.can_crash if fault == "crash" else point.can_reclaim) and at in str(point)
    ]
    if len(fit) <= max_points:
        return fit
    return [fit[index * (len(fit) - 1) // max(max_points - 1, 1)] for index in range(max_points)]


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
    if options["rows"] and options["observe"] is None:
        raise ValueError("rows=False: give observe=, which returns what counts instead")
    if options["max_points"] is not None and options["max_points"] < 1:
        raise ValueError(f"max_points={options['max_points']}: give 1 or more")


class Trial:
    """What the runs of a scene show: first the undisturbed one, then struck ones against it."""

    def __init__(self, scene: Scene, *, observe: Callable[[], Any] | None, rows: bool) -> None:
        self._scene = scene
        self._path = scene.task.module_path
        self._turns, self._others = Turns(using=scene.using), Turns(using=scene.using)
        self._effect = Effect(scene.using, job_id=scene.job_id, observe=observe, rows=rows)
        self._has_observer = observe is not None
        self._expected = self._effect.nothing

    def run_undisturbed(self) -> list[InjectionPoint]:
        """Note what a run shows that nothing disturbs; return its points. Raises AssertionError if it shows nothing."""
        points: list[InjectionPoint] = []
        self._expected = self._run(points)
        self._refuse_nothing()
        if varies := self._vary():
            raise AssertionError(
                f"{self._path} shows another effect on each run, though nothing disturbs it:\n{varies}\n"
                "Say by observe= what must stay the same, without generated ids and times, and by rows=False that only "
                "that counts. What has an effect elsewhere passes on context.idempotency_key, and no key that each run "
                "makes anew."
            )
        return points

    def strike(self, fault: str, number: int, point: InjectionPoint) -> None:
        """Let a fault strike a run at its point of that number, and the job then come to its end.

        Raises AssertionError if it leaves another effect than the undisturbed run.
        """
        rival = Rival(self._scene, self._others, pause_at=number if fault == "run_twice" else None)
        left = number

        def meet(_: InjectionPoint) -> bool:
            nonlocal left
            left -= 1
            if left != 0:
                return False
            if fault == "crash":
                raise Crash
            rival.move()
            return True

        try:
            for _ in range(ROUNDS):
                if left <= 0 or not self._scene.attempt(self._turns, meet):
                    break
            if fault == "run_twice":
                with suppress(Crash):
                    rival.move()
        finally:
            rival.give_up()
        if rival.error is not None:
            raise rival.error
        self._scene.finish(self._turns, _pass)
        state = self._scene.state
        failure = "" if state == State.DONE else self._scene.last_failure
        seen = self._effect.look(self._scene.set_back)
        difference = self._effect.difference(seen, self._expected)
        if difference:
            self._vary()  # what the clock has changed since is no fault's
            difference = self._effect.difference(seen, self._expected)
        if difference or state != State.DONE:
            raise AssertionError(accuse(self._path, fault, point, difference, failure))

    def _refuse_nothing(self) -> None:
        done = self._effect.difference(self._expected, self._effect.nothing)
        if self._has_observer and not done.value:
            raise AssertionError(
                f"{self._path} was run undisturbed, and `observe` returned {self._expected.value!r} "
                "after it as before. "
                "Let it return what the task has done, or leave it out if only rows count."
            )
        if not done:
            raise AssertionError(
                f"{self._path} was run undisturbed, and the database shows nothing of it. Give it arguments with which "
                "it has something to do, or say by observe= where its effect can be seen."
            )

    def _vary(self) -> Difference:
        """Run it undisturbed as a second attempt, and learn what may vary; return what varies all the same."""
        self._scene.take(self._turns)
        again = self._run([])
        self._effect.learn(self._expected, again)
        return self._effect.difference(again, self._expected)

    def _run(self, points: list[InjectionPoint]) -> Seen:
        def note(point: InjectionPoint) -> bool:
            points.append(point)
            return False

        self._scene.finish(self._turns, note)
        if self._scene.state != State.DONE:
            raise AssertionError(
                f"{self._path} does not end done, though nothing disturbs it: "
                f"{self._scene.last_failure or self._scene.state}"
            )
        return self._effect.look(self._scene.set_back)


def _pass(_: InjectionPoint) -> bool:
    return False


_TWICE = (
    "Write all of it inside one `with context.complete():`, which commits it with the job's end or not at all; or so "
    "that a second time changes nothing: get_or_create() on a unique constraint, update() to a fixed value."
)
_LOST = (
    "What was not done was to be done after something had been committed that ends the job, or that tells the next "
    "run that all is done. Write both in one `with context.complete():`."
)
_STUCK = (
    "Each later attempt stumbles over what an earlier one has left. Let it find that (get_or_create(), a look before), "
    "or write all of it inside `with context.complete():`."
)
_OUTSIDE_TWICE = (
    "What is outside the database (a mail, a payment) can happen twice, in whatever block it stands: a worker may die "
    "between the call and the commit. Give `context.idempotency_key` to the receiver, which drops the second call, and "
    "let `observe` count distinct keys. `context.once()` saves repeated calls, but not after a crash before the save."
)
_OUTSIDE_LOST = (
    "What is outside the database (a mail, a payment) never happens if the worker dies after the commit that ends the "
    "job, or that tells the next run that all is done. Do it before that, with `context.idempotency_key`, or let a job "
    "of its own do it, enqueued in the same block."
)


def accuse(path: str, fault: str, point: InjectionPoint, difference: Difference, failure: str) -> str:
    """Return the message: `difference` is what there is too much or lacks, `failure` why the job fails."""
    lines = [f"{path} {_SINS[bool(difference)]} after the fault {fault!r}.", f"At {point}: {FAULTS[fault]}."]
    if difference.rows:
        lines.append(f"The database shows, against a run that nothing disturbs:\n{difference.rows}")
    if difference.value:
        lines.append(f"Against a run that nothing disturbs, {difference.value}.")
    if failure:
        lines.append(f"Each later attempt fails: {failure}")
    return "\n".join([*lines, *(f"Cure: {cure}" for cure in _cures(difference, failure))])


_SINS = {True: "has not one effect", False: "does not end any more"}


def _cures(difference: Difference, failure: str) -> list[str]:
    cures = []
    if failure:
        cures.append(_STUCK)
    elif not difference.is_outside:
        cures.append(_LOST if _is_lost(difference) else _TWICE)
    if difference.value:
        cures.append(_OUTSIDE_LOST if difference.is_less else _OUTSIDE_TWICE)
    return cures


def _is_lost(difference: Difference) -> bool:
    if not difference.rows:
        return difference.is_less
    is_less = any(word in difference.rows for word in (", missing:", ", still there:"))
    is_more = any(word in difference.rows for word in (", too much:", " instead of "))
    return is_less and not is_more
