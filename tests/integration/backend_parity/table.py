"""The table of behaviours: each case enqueues, yields while jobs run, and then looks at results and at the database."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from django_pgqueue.compat import TaskResult, TaskResultStatus, task_backends

# What a case is called in its notes is the name of its function.
Case = Callable[[str], Iterator[None]]
CASES: dict[str, Case] = {}

DONE, FAILED = TaskResultStatus.SUCCESSFUL, TaskResultStatus.FAILED


def case(function: Case) -> Case:
    """Add a case to the table."""
    assert function.__name__ not in CASES
    CASES[function.__name__] = function
    return function


def start(name: str) -> Iterator[None]:
    """Begin a case: its jobs are enqueued, and wait to be run."""
    running = CASES[name](name)
    next(running)
    return running


def finish(running: Iterator[None]) -> None:
    """Let a case look at what its jobs have done."""
    with pytest.raises(StopIteration):
        next(running)


def reload_result(result: TaskResult) -> TaskResult:
    """Return a result as it is by now."""
    return task_backends["default"].get_result(result.id)


def errors(result: TaskResult) -> list[str]:
    """Return the classes of a result's errors."""
    return [error.exception_class_path.rpartition(".")[2] for error in reload_result(result).errors]
