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
from ..worker import InlineWorker, get_options_by_backend
from .injection import SimulatedCrash, InjectionPoint
from .runs import ATTEMPTS_PER_RUN, CompetingWorker, FaultFixture
from .snapshots import EffectDifference, EffectTracker, EffectSnapshot

# How often each fault strikes: a task with hundreds of statements, whose runs take longer, at fewer of its points.
MAX_DEFAULT_POINTS, MIN_DEFAULT_POINTS = 20, 5
_POINT_BUDGET = 500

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
    _validate_arguments(
        task, faults, {"observe": observe, "rows": rows is not True, "at": at, "max_points": max_points}
    )
    fixture = FaultFixture(task, args, kwargs, inject_after_writes=observe is not None)
    with fixture.activate():
        checker = IdempotencyChecker(fixture, observe=observe, rows=rows)
        points = checker.run_baseline()
        if max_points is None:
            max_points = max(MIN_DEFAULT_POINTS, min(MAX_DEFAULT_POINTS, _POINT_BUDGET // len(points)))
        points_by_fault = {fault: _select_points(points, fault, at, max_points) for fault in faults}
        if not any(points_by_fault.values()):
            available = "\n".join(map(str, points))
            raise ValueError(
                f"{' or '.join(faults)} can strike {task.name} at no point with {at!r} in it:\n{available}"
            )
        for fault, numbers in points_by_fault.items():
            for number in numbers:
                checker.inject_fault(fault, number, points[number - 1])
    numbers = [number for indexes in points_by_fault.values() for number in indexes]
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


def _select_points(points: Sequence[InjectionPoint], fault: str, at: str, max_points: int) -> list[int]:
    """Return the 1-based indexes of up to `max_points` evenly spaced points that allow `fault`."""
    candidates = [
        number
        for number, point in enumerate(points, 1)
        if (point.can_crash if fault == "crash" else point.can_reclaim) and at in str(point)
    ]
    if len(candidates) <= max_points:
        return candidates
    return [candidates[index * (len(candidates) - 1) // max(max_points - 1, 1)] for index in range(max_points)]


def _validate_arguments(task: object, faults: Collection[str], options: dict[str, Any]) -> None:
    if not is_task(task):
        raise TypeError(
            f"give a task and the arguments that its enqueue() takes, not {task!r}; is @task missing?"
        )
    get_options_by_backend()
    if isinstance(faults, str) or not faults or not set(faults) <= FAULTS.keys():
        raise ValueError(f"faults={faults!r}: give a list of some of {', '.join(map(repr, FAULTS))}")
    for name in get_signature(task.func).parameters:
        if options.get(name):
            raise TypeError(f"{task.name} has an argument {name!r} of its own: give that one by its position")
    if options["rows"] and options["observe"] is None:
        raise ValueError("rows=False: give observe=, which returns what counts instead")
    if options["max_points"] is not None and options["max_points"] < 1:
        raise ValueError(f"max_points={options['max_points']}: give 1 or more")


class IdempotencyChecker:
    """What the runs of a scene show: first the undisturbed one, then struck ones against it."""

    def __init__(self, fixture: FaultFixture, *, observe: Callable[[], Any] | None, rows: bool) -> None:
        self._fixture = fixture
        self._path = fixture.task.module_path
        self._worker, self._second_worker = InlineWorker(using=fixture.using), InlineWorker(using=fixture.using)
        self._tracker = EffectTracker(fixture.using, job_id=fixture.job_id, observe=observe, rows=rows)
        self._has_observer = observe is not None
        self._expected = self._tracker.initial

    def run_baseline(self) -> list[InjectionPoint]:
        """Note what a run shows that nothing disturbs; return its points. Raises AssertionError if it shows nothing."""
        points: list[InjectionPoint] = []
        self._expected = self._run_without_faults(points)
        self._assert_has_effect()
        if variation := self._rerun_baseline():
            raise AssertionError(
                f"{self._path} shows another effect on each run, though nothing disturbs it:\n{variation}\n"
                "Say by observe= what must stay the same, without generated ids and times, and by rows=False that only "
                "that counts. What has an effect elsewhere passes on context.idempotency_key, and no key that each run "
                "makes anew."
            )
        return points

    def inject_fault(self, fault: str, number: int, point: InjectionPoint) -> None:
        """Let a fault strike a run at its point of that number, and the job then come to its end.

        Raises AssertionError if it leaves another effect than the undisturbed run.
        """
        competitor = CompetingWorker(self._fixture, self._second_worker, pause_at=number if fault == "run_twice" else None)
        points_remaining = number

        def on_point(_: InjectionPoint) -> bool:
            nonlocal points_remaining
            points_remaining -= 1
            if points_remaining != 0:
                return False
            if fault == "crash":
                raise SimulatedCrash
            competitor.run_until_paused()
            return True

        try:
            for _ in range(ATTEMPTS_PER_RUN):
                if points_remaining <= 0 or not self._fixture.run_attempt(self._worker, on_point):
                    break
            if fault == "run_twice":
                with suppress(SimulatedCrash):
                    competitor.run_until_paused()
        finally:
            competitor.abort()
        if competitor.error is not None:
            raise competitor.error
        self._fixture.run_until_finished(self._worker, _ignore_point)
        state = self._fixture.state
        failure = "" if state == State.DONE else self._fixture.last_failure
        snapshot = self._tracker.capture_and_rollback(self._fixture.rollback)
        difference = self._tracker.difference(snapshot, self._expected)
        if difference:
            self._rerun_baseline()  # what the clock has changed since is no fault's
            difference = self._tracker.difference(snapshot, self._expected)
        if difference or state != State.DONE:
            raise AssertionError(format_fault_failure(self._path, fault, point, difference, failure))

    def _assert_has_effect(self) -> None:
        effect = self._tracker.difference(self._expected, self._tracker.initial)
        if self._has_observer and not effect.value:
            raise AssertionError(
                f"{self._path} was run undisturbed, and `observe` returned {self._expected.value!r} "
                "after it as before. "
                "Let it return what the task has done, or leave it out if only rows count."
            )
        if not effect:
            raise AssertionError(
                f"{self._path} was run undisturbed, and the database shows nothing of it. Give it arguments with which "
                "it has something to do, or say by observe= where its effect can be seen."
            )

    def _rerun_baseline(self) -> EffectDifference:
        """Run it undisturbed as a second attempt, and learn what may vary; return what varies all the same."""
        self._fixture.force_claim(self._worker)
        snapshot = self._run_without_faults([])
        self._tracker.ignore_varying_columns(self._expected, snapshot)
        return self._tracker.difference(snapshot, self._expected)

    def _run_without_faults(self, points: list[InjectionPoint]) -> EffectSnapshot:
        def record_point(point: InjectionPoint) -> bool:
            points.append(point)
            return False

        self._fixture.run_until_finished(self._worker, record_point)
        if self._fixture.state != State.DONE:
            raise AssertionError(
                f"{self._path} does not end done, though nothing disturbs it: "
                f"{self._fixture.last_failure or self._fixture.state}"
            )
        return self._tracker.capture_and_rollback(self._fixture.rollback)


def _ignore_point(_: InjectionPoint) -> bool:
    return False


_DUPLICATE_WRITE_HINT = (
    "Write all of it inside one `with context.complete():`, which commits it with the job's end or not at all; or so "
    "that a second time changes nothing: get_or_create() on a unique constraint, update() to a fixed value."
)
_MISSING_WRITE_HINT = (
    "What was not done was to be done after something had been committed that ends the job, or that tells the next "
    "run that all is done. Write both in one `with context.complete():`."
)
_FAILING_RETRY_HINT = (
    "Each later attempt stumbles over what an earlier one has left. Let it find that (get_or_create(), a look before), "
    "or write all of it inside `with context.complete():`."
)
_DUPLICATE_EXTERNAL_HINT = (
    "What is outside the database (a mail, a payment) can happen twice, in whatever block it stands: a worker may die "
    "between the call and the commit. Give `context.idempotency_key` to the receiver, which drops the second call, and "
    "let `observe` count distinct keys. `context.once()` saves repeated calls, but not after a crash before the save."
)
_MISSING_EXTERNAL_HINT = (
    "What is outside the database (a mail, a payment) never happens if the worker dies after the commit that ends the "
    "job, or that tells the next run that all is done. Do it before that, with `context.idempotency_key`, or let a job "
    "of its own do it, enqueued in the same block."
)


def format_fault_failure(path: str, fault: str, point: InjectionPoint, difference: EffectDifference, failure: str) -> str:
    """Return the message: `difference` is what there is too much or lacks, `failure` why the job fails."""
    lines = [f"{path} {_FAILURE_SUMMARIES[bool(difference)]} after the fault {fault!r}.", f"At {point}: {FAULTS[fault]}."]
    if difference.rows:
        lines.append(f"The database shows, against a run that nothing disturbs:\n{difference.rows}")
    if difference.value:
        lines.append(f"Against a run that nothing disturbs, {difference.value}.")
    if failure:
        lines.append(f"Each later attempt fails: {failure}")
    return "\n".join([*lines, *(f"Cure: {hint}" for hint in _suggest_fixes(difference, failure))])


_FAILURE_SUMMARIES = {True: "has not one effect", False: "does not end any more"}


def _suggest_fixes(difference: EffectDifference, failure: str) -> list[str]:
    hints = []
    if failure:
        hints.append(_FAILING_RETRY_HINT)
    elif not difference.is_external:
        hints.append(_MISSING_WRITE_HINT if _is_effect_missing(difference) else _DUPLICATE_WRITE_HINT)
    if difference.value:
        hints.append(_MISSING_EXTERNAL_HINT if difference.is_smaller else _DUPLICATE_EXTERNAL_HINT)
    return hints


def _is_effect_missing(difference: EffectDifference) -> bool:
    if not difference.rows:
        return difference.is_smaller
    has_missing = any(word in difference.rows for word in (", missing:", ", still there:"))
    has_extra = any(word in difference.rows for word in (", too much:", " instead of "))
    return has_missing and not has_extra
