"""The registry of parity cases. Each case enqueues jobs, yields while they run, and then checks the results."""

from collections.abc import Callable, Iterator

import pytest
from django.tasks import TaskResultStatus, task_backends

from django_pgqueue.compat import TaskResult

# Each case receives its function name, which identifies its database records.
Case = Callable[[str], Iterator[None]]
CASES: dict[str, Case] = {}

DONE, FAILED = TaskResultStatus.SUCCESSFUL, TaskResultStatus.FAILED


def case(function: Case) -> Case:
    """Add a case to the table."""
    assert function.__name__ not in CASES
    CASES[function.__name__] = function
    return function


def start(name: str) -> Iterator[None]:
    """Run a case up to its yield, which enqueues its jobs."""
    running = CASES[name](name)
    next(running)
    return running


def finish(running: Iterator[None]) -> None:
    """Resume a case to run its assertions."""
    with pytest.raises(StopIteration):
        next(running)


def reload_result(result: TaskResult) -> TaskResult:
    """Fetch the current result from the backend."""
    return task_backends["default"].get_result(result.id)


def errors(result: TaskResult) -> list[str]:
    """Return the classes of a result's errors."""
    return [error.exception_class_path.rpartition(".")[2] for error in reload_result(result).errors]
