"""`assert_idempotent()`, with which a project tests that a task is idempotent.

The job runs without faults first, then again for each fault at each injection point. A failed assertion names
the fault, its location, the difference in effects and a possible fix.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ...compat import Task, get_signature, is_task
from ...constants import State
from ..worker import InlineWorker, get_options_by_backend
from .injection import InjectionPoint, SimulatedCrash
from .runs import ATTEMPTS_PER_RUN, CompetingWorker, IdempotencyTestJob
from .snapshots import SideEffectDifference, SideEffectSnapshot, SideEffectTracker

# Bounds for the default `max_points`. Tasks with many statements are slower, so they are tested at fewer
# points.
MAX_DEFAULT_POINTS, MIN_DEFAULT_POINTS = 20, 5
_POINT_BUDGET = 500

FAULTS = {
    "lose_lease": "a second worker reclaimed and finished the job, then the first continued without its lease",
    "run_twice": "a second worker reclaimed the job and ran to the same point, then both workers finished in turn",
    "crash": "the worker crashed, its committed writes remained, and a second worker ran the job again",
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
        return (
            f"Effect unchanged after {self.faults_injected} faults at {self.points_tested} of "
            f"{len(self.points)} points"
        )


def assert_idempotent(
    task: Task,
    /,
    *args: Any,
    results: Sequence[Any] | None = None,
    observe: Callable[[], Any] | None = None,
    rows: bool = True,
    outbox: bool = True,
    faults: Collection[str] = tuple(FAULTS),
    at: str = "",
    max_points: int | None = None,
    **kwargs: Any,
) -> FaultReport:
    """Assert that a crash, a lost lease or a concurrent run does not change a task's side effects.

    The task first runs normally, then once for each fault at each selected write or commit. The database
    changes and emails of each run are compared, and then undone.

    Args:
        task: The task to test.
        *args: The task's positional arguments.
        results: For a workflow step, the list that `context.results` returns, with one value per preceding step.
        observe: A function that returns an additional effect to compare, such as the idempotency keys that
            an external service received.
        rows: Whether to compare the rows that the task writes. With `False`, only `observe` is compared.
        outbox: Whether to compare the number, subjects and recipients of the emails in `mail.outbox`.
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
        ValueError: If an option is invalid, no injection point matches `at`, or the task needs `results`.

    Example::

        def test_discount_is_applied_once(order):
            assert_idempotent(apply_discount, order.pk)
    """
    _validate_arguments(
        task,
        faults,
        {
            "results": results is not None,
            "observe": observe,
            "rows": rows is not True,
            "outbox": outbox is not True,
            "at": at,
            "max_points": max_points,
        },
    )
    if not isinstance(results, list | tuple | None):
        raise ValueError(f"results must be a list with one value per preceding step, got {results!r:.100}.")
    fixture = IdempotencyTestJob(task, args, kwargs, inject_after_writes=observe is not None)
    with fixture.enqueue_in_temporary_transaction(results):
        checker = IdempotencyChecker(fixture, observe=observe, rows=rows, outbox=outbox and rows)
        points = checker.record_side_effects_without_faults()
        if max_points is None:
            max_points = max(MIN_DEFAULT_POINTS, min(MAX_DEFAULT_POINTS, _POINT_BUDGET // len(points)))
        points_by_fault = {fault: _select_injection_points(points, fault, at, max_points) for fault in faults}
        if not any(points_by_fault.values()):
            available = "\n".join(map(str, points))
            raise ValueError(
                f"Cannot inject {' or '.join(faults)} into {task.name}: no suitable point matches at={at!r}. "
                f"Injection points:\n{available}"
            )
        for fault, numbers in points_by_fault.items():
            for number in numbers:
                checker.inject_fault(fault, number, points[number - 1])
    numbers = [number for indexes in points_by_fault.values() for number in indexes]
    return FaultReport(points=points, points_tested=len(set(numbers)), faults_injected=len(numbers))


def _select_injection_points(
    points: Sequence[InjectionPoint], fault: str, at: str, max_points: int
) -> list[int]:
    """Choose up to `max_points` evenly spaced places in the task at which to inject `fault`.

    Return their 1-based indexes in `points`. Only points whose description contains `at` are considered.
    """
    candidates = [
        number
        for number, point in enumerate(points, 1)
        if (point.can_crash if fault == "crash" else point.can_reclaim) and at in str(point)
    ]
    if len(candidates) <= max_points:
        return candidates
    return [
        candidates[index * (len(candidates) - 1) // max(max_points - 1, 1)] for index in range(max_points)
    ]


def _validate_arguments(task: object, faults: Collection[str], options: dict[str, Any]) -> None:
    if not is_task(task):
        raise TypeError(f"Expected a task as the first argument, got {task!r}. Is @task missing?")
    get_options_by_backend()
    if isinstance(faults, str) or not faults or not set(faults) <= FAULTS.keys():
        raise ValueError(f"faults must list one or more of {', '.join(map(repr, FAULTS))}, got {faults!r}.")
    for name in get_signature(task.func).parameters:
        if options.get(name):
            raise TypeError(
                f"The parameter {name!r} of {task.name} conflicts with an option of assert_idempotent(). "
                "Pass the task's argument by position."
            )
    if options["rows"] and options["observe"] is None:
        raise ValueError("rows=False requires observe=, a function that returns the effect to compare.")
    if options["max_points"] is not None and options["max_points"] < 1:
        raise ValueError(f"max_points={options['max_points']} is invalid. It must be at least 1.")


class IdempotencyChecker:
    """Check that a job has the same side effects after a crash or a lost lease as in a normal run."""

    def __init__(
        self, fixture: IdempotencyTestJob, *, observe: Callable[[], Any] | None, rows: bool, outbox: bool
    ) -> None:
        self._fixture = fixture
        self._path = fixture.task.module_path
        self._worker = InlineWorker(using=fixture.using)
        self._second_worker = InlineWorker(using=fixture.using)
        self._tracker = SideEffectTracker(
            fixture.using, job_id=fixture.job_id, observe=observe, rows=rows, outbox=outbox
        )
        self._has_observer = observe is not None
        self._expected = self._tracker.initial

    def record_side_effects_without_faults(self) -> list[InjectionPoint]:
        """Run the job normally and record its side effects, for comparison with runs that have faults.

        Return the places in the task where a fault can be injected. Raise AssertionError if the task fails,
        has no side effects, or has different side effects on each run.
        """
        points: list[InjectionPoint] = []
        self._expected = self._run_without_faults(points)
        self._assert_task_has_side_effects()
        if variation := self._rerun_without_faults_and_compare():
            raise AssertionError(
                f"{self._path} has a different effect on each run, even without faults:\n{variation}\n"
                "Pass observe= to return only stable values, without generated IDs or timestamps, and "
                "rows=False to compare only those values. For external calls, use context.idempotency_key "
                "instead of generating a new key on each run."
            )
        return points

    def inject_fault(self, fault: str, number: int, point: InjectionPoint) -> None:
        """Run the job with a simulated fault, such as a crash, at the given point in the task.

        `number` is the 1-based index of `point`. Raise AssertionError if the job does not eventually succeed,
        or if its side effects differ from those of a normal run.
        """
        competitor = CompetingWorker(
            self._fixture, self._second_worker, pause_at=number if fault == "run_twice" else None
        )
        points_remaining = number

        def inject_fault_at_target_point(_: InjectionPoint) -> bool:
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
                if points_remaining <= 0 or not self._fixture.run_attempt(
                    self._worker, inject_fault_at_target_point
                ):
                    break
            if fault == "run_twice":
                with suppress(SimulatedCrash):
                    competitor.run_until_paused()
        finally:
            competitor.abort()
        if competitor.error is not None:
            raise competitor.error
        self._fixture.run_until_finished(self._worker, lambda point: False)
        state = self._fixture.state
        failure = "" if state == State.DONE else self._fixture.last_failure
        snapshot = self._tracker.capture_changes_and_roll_back(self._fixture.rollback)
        difference = self._tracker.compare_side_effects(snapshot, self._expected)
        if difference:
            self._rerun_without_faults_and_compare()  # Exclude columns that differ only because time has passed.
            difference = self._tracker.compare_side_effects(snapshot, self._expected)
        if difference or state != State.DONE:
            raise AssertionError(
                format_idempotency_failure_message(self._path, fault, point, difference, failure)
            )

    def _assert_task_has_side_effects(self) -> None:
        effect = self._tracker.compare_side_effects(self._expected, self._tracker.initial)
        if self._has_observer and not effect.value:
            raise AssertionError(
                f"`observe` returned {self._expected.value!r} both before and after {self._path} ran "
                "without faults. Make it return the task's effect, or omit it to compare only database rows."
            )
        if not effect:
            raise AssertionError(
                f"{self._path} made no database changes in a run without faults. Pass arguments that cause "
                "a change, or pass observe= to check an effect outside the database."
            )

    def _rerun_without_faults_and_compare(self) -> SideEffectDifference:
        """Run the job without faults again, and return how its side effects differ from the first run.

        Columns that vary between the two runs, such as timestamps, are ignored in this and later comparisons.
        """
        self._fixture.force_claim(self._worker)
        snapshot = self._run_without_faults([])
        self._tracker.ignore_nondeterministic_columns(self._expected, snapshot)
        return self._tracker.compare_side_effects(snapshot, self._expected)

    def _run_without_faults(self, points: list[InjectionPoint]) -> SideEffectSnapshot:
        def record_injection_point(point: InjectionPoint) -> bool:
            points.append(point)
            return False

        self._fixture.run_until_finished(self._worker, record_injection_point)
        if self._fixture.state != State.DONE:
            raise AssertionError(
                f"{self._path} does not succeed, even without faults: "
                f"{self._fixture.last_failure or self._fixture.state}"
            )
        return self._tracker.capture_changes_and_roll_back(self._fixture.rollback)


_WRITE_HINT = (
    "Put all writes in one `with context.complete():` block, which commits them atomically with the job's "
    "completion, or commit an earlier step with `context.fence_once()`. If a write is repeated, you can instead make "
    "that harmless: use get_or_create() with a unique constraint, or update() with a fixed value."
)
_FAILING_RETRY_HINT = (
    "Retries fail on data that an earlier attempt committed. Handle existing data, for example with "
    "get_or_create(), or put all writes in one `with context.complete():` block."
)
_EXTERNAL_HINT = (
    "An effect outside the database, such as an email or a webhook, can happen twice, because a worker may "
    "crash between the call and the commit. Pass `context.idempotency_key` to the service so that it drops "
    "duplicates, and make `observe` count distinct keys. `context.once()` avoids repeated calls only after "
    "it has saved the result. If the effect is missing instead, make the call before the commit that completes "
    "the job or makes the next attempt skip the work, or enqueue a separate job for it in that transaction."
)
_EMAIL_HINT = (
    "An email is sent again if the worker stops between sending it and the next commit, even in `context.once()`. "
    "To send it at most once, register it with `transaction.on_commit()` inside `with context.complete():`. If a "
    "rare duplicate is acceptable, pass outbox=False. If your project uses the queue's email backend, send inside "
    "that block instead, and restore that backend in the test: see docs/topics/email.md. If the email is missing "
    "instead, send it before the commit that makes the next attempt skip the work."
)


def format_idempotency_failure_message(
    path: str, fault: str, point: InjectionPoint, difference: SideEffectDifference, failure: str
) -> str:
    """Build the message for a failed `assert_idempotent()`, with the fault and hints for a fix."""
    lines = [
        f"{path} {_FAILURE_SUMMARIES[bool(difference)]} after the fault {fault!r}.",
        f"At {point}: {FAULTS[fault]}.",
    ]
    if difference.rows:
        lines.append(f"Database differences from a run without faults:\n{difference.rows}")
    if difference.emails:
        lines.append(f"Compared with a run without faults, {difference.emails}")
    if difference.value:
        lines.append(f"Compared with a run without faults, {difference.value}.")
    if failure:
        lines.append(f"Each later attempt fails: {failure}")
    return "\n".join([*lines, *(f"Hint: {hint}" for hint in _suggest_fixes(difference, failure))])


_FAILURE_SUMMARIES = {True: "has a different effect", False: "no longer succeeds"}


def _suggest_fixes(difference: SideEffectDifference, failure: str) -> list[str]:
    hints = []
    if failure:
        hints.append(_FAILING_RETRY_HINT)
    elif not difference.is_external:
        hints.append(_WRITE_HINT)
    if difference.value:
        hints.append(_EXTERNAL_HINT)
    elif difference.emails:
        hints.append(_EMAIL_HINT)
    return hints
