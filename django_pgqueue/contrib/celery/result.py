"""Celery's result classes, and the conversion between job IDs and Celery's UUID task IDs.

A task ID is a random UUID whose last 62 bits are replaced by the job ID. The job's headers store the random half.
The ID therefore fits a `UUIDField`, is found by primary key, and cannot be guessed from another job's ID.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID, uuid4

from django.db import OperationalError

from ...compat import (
    DEFAULT_TASK_BACKEND_ALIAS,
    TaskError,
    TaskResultDoesNotExist,
    TaskResultStatus,
    task_backends,
)
from .blocking import run_in_thread_if_called_from_async
from .exceptions import ChordError, TaskRevokedError
from .options import to_list

if TYPE_CHECKING:
    from ... import JobResult

ID_PREFIX_HEADER = "celery_id_prefix"

# The task ID of the job that the current thread is running.
running_task_id: ContextVar[str | None] = ContextVar("celery_running_task_id", default=None)


def format_task_id(job_id: int | str, headers: Mapping[str, Any]) -> str:
    """Convert a job's integer ID to a Celery-style task ID, which is a UUID string.

    The UUID's first half is a prefix stored in the job's headers, or zeros if there is none.
    """
    prefix = headers.get(ID_PREFIX_HEADER)
    return str(UUID(f"{prefix}{int(job_id):016x}", version=4) if prefix else UUID(int=int(job_id)))


def rebuild_exception(error: TaskError) -> BaseException:
    """Recreate a failed job's exception from the class name and message stored in the database."""
    message = getattr(error, "message", "")  # Django's own TaskError has no message.
    try:
        return error.exception_class(message)
    except Exception:  # The class cannot be imported, or needs arguments that were not stored.
        return Exception(f"{error.exception_class_path}: {message}")


def _find_job(task_id: UUID) -> JobResult[Any] | None:
    """Return the result of the job with this task ID, or None if there is no such job.

    The ID's random prefix identifies the job among all of the backend's databases. An unavailable database
    causes an error only if no other database has the job. An ID without a prefix is as ambiguous as a job ID.
    """
    backend: Any = task_backends[DEFAULT_TASK_BACKEND_ALIAS]
    prefix, job_id = divmod(task_id.int, 2**62)
    aliases = backend.conf.databases if prefix and hasattr(backend, "conf") else ()
    database_error = None
    for options in [{"using": alias} for alias in aliases] or [{}]:
        try:
            job: JobResult[Any] = backend.get_result(str(job_id), **options)
        except TaskResultDoesNotExist:
            continue
        except OperationalError as error:
            database_error = error
            continue
        if format_task_id(job.id, job.headers) == str(task_id):
            return job
    if database_error:
        raise database_error
    return None


class TaskOutcome(NamedTuple):
    """A task's Celery state, with its return value or its exception and traceback."""

    state: str
    value: Any = None
    traceback: str | None = None


class AsyncResult:
    """A Celery-style handle for a job's state and result. Each property access queries the database.

    Args:
        id: The task ID, as a string or a `UUID`. An unknown ID has the state `"PENDING"`.
        app: Ignored.
        parent: The result of the previous step in a chain.
    """

    def __init__(
        self, id: str | UUID | None, *, app: object = None, parent: AsyncResult | GroupResult | None = None
    ) -> None:
        self.id = self.task_id = str(id)
        self.parent = parent

    def __str__(self) -> str:
        return self.id

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.id}>"

    def __eq__(self, other: object) -> bool:
        return self.id == str(other) if isinstance(other, AsyncResult | str) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)

    @property
    @run_in_thread_if_called_from_async
    def native_result(self) -> JobResult[Any] | None:
        """The job's `JobResult`, whose `id` appears in the admin and logs. None if the job does not exist."""
        try:
            task_id = UUID(self.id)
        except ValueError:
            return None
        return _find_job(task_id)

    @property
    def state(self) -> str:
        """The task's Celery state, one of PENDING, STARTED, RETRY, SUCCESS, FAILURE and REVOKED."""
        return self._load_outcome().state

    @property
    def result(self) -> Any:
        """The task's return value, or its exception if it failed. None if there is neither yet."""
        return self._load_outcome().value

    status = state
    info = result

    @property
    def traceback(self) -> str | None:
        """The formatted traceback if the task failed, otherwise None."""
        return self._load_outcome().traceback

    def ready(self) -> bool:
        """Return whether the task succeeded, failed permanently or was revoked."""
        return self.state in ("SUCCESS", "FAILURE", "REVOKED")

    def successful(self) -> bool:
        """Return whether the task succeeded."""
        return self.state == "SUCCESS"

    def failed(self) -> bool:
        """Return whether the task failed permanently."""
        return self.state == "FAILURE"

    @run_in_thread_if_called_from_async
    def get(self, timeout: float | None = None, propagate: bool = True, **options: Any) -> Any:
        """Wait for the task to finish.

        Args:
            timeout: The maximum time to wait, in seconds. By default, wait indefinitely.
            propagate: Whether to raise the task's exception instead of returning it.
            **options: Celery's polling options, which are ignored.

        Returns:
            The task's return value.

        Raises:
            TimeoutError: If the task has not finished within `timeout`.
            TaskRevokedError: If the task was revoked or expired.
            TaskResultDoesNotExist: If the ID is unknown or the job was pruned.
        """
        self._wait(timeout)
        outcome = self._load_outcome()
        if propagate and outcome.state in ("FAILURE", "REVOKED"):
            raise outcome.value
        return outcome.value

    wait = get

    def forget(self) -> None:
        """Do nothing. The result is deleted when its job is pruned."""

    @run_in_thread_if_called_from_async
    def revoke(self, *, terminate: bool = False, **options: Any) -> None:
        """Cancel the job. Do nothing if the job has finished, does not exist or is revoking itself.

        Args:
            terminate: Whether to interrupt the job if it is running. By default, a running job continues.
            **options: Celery's options, such as `signal`, which are ignored.
        """
        job = self.native_result
        # An interruption would race with the task's next statements, which often record why it stopped.
        if job is None or format_task_id(job.id, job.headers) == running_task_id.get():
            return
        # Even without `force`, cancel() kills a job that is running in a child process.
        if terminate or job.status != TaskResultStatus.RUNNING:
            job.cancel(force=terminate)

    def _wait(self, timeout: float | None) -> None:
        if (job := self.native_result) is None:
            raise TaskResultDoesNotExist(f"No job has the task ID {self.id!r}. The job may have been pruned.")
        job.wait(timeout)

    @run_in_thread_if_called_from_async
    def _load_outcome(self) -> TaskOutcome:
        job = self.native_result
        if job is None or (job.status == TaskResultStatus.READY and not job.errors):
            return TaskOutcome("PENDING")
        if job.status == TaskResultStatus.RUNNING:
            return TaskOutcome("STARTED")
        if job.status == TaskResultStatus.SUCCESSFUL:
            return TaskOutcome("SUCCESS", job.return_value)
        error = rebuild_exception(job.errors[-1]) if job.errors else None
        if isinstance(error, ChordError):
            for previous in to_list(self.parent):  # Report the earlier step's error, as Celery does.
                outcome: TaskOutcome = previous._load_outcome()
                if outcome.state in ("FAILURE", "REVOKED"):
                    return outcome
        elif error is None or job.cancelled:
            return TaskOutcome("REVOKED", TaskRevokedError(int(job.id)))
        return TaskOutcome("FAILURE" if job.is_finished else "RETRY", error, job.errors[-1].traceback)


class EagerResult(AsyncResult):
    """The result of a task that ran in the calling process, without a job."""

    def __init__(self, id: str | None, ret_value: Any, state: str, traceback: str | None = None) -> None:
        super().__init__(id)
        self._outcome = TaskOutcome(state, ret_value, traceback)

    @property
    def native_result(self) -> None:
        """Always None, because a task that runs eagerly creates no job in the database."""

    def _wait(self, timeout: float | None) -> None:
        pass

    def _load_outcome(self) -> TaskOutcome:
        return self._outcome


@dataclass
class GroupResult:
    """The results of a group's tasks, in order. The group's `id` is not stored and cannot be looked up."""

    results: list[AsyncResult]
    parent: AsyncResult | GroupResult | None = None
    id: str = field(default_factory=lambda: str(uuid4()))

    def __iter__(self) -> Iterator[AsyncResult]:
        return iter(self.results)

    def __len__(self) -> int:
        return len(self.results)

    def ready(self) -> bool:
        """Return whether every task has finished."""
        return all(result.ready() for result in self)

    def successful(self) -> bool:
        """Return whether every task succeeded."""
        return all(result.successful() for result in self)

    def failed(self) -> bool:
        """Return whether any task failed permanently."""
        return any(result.failed() for result in self)

    def completed_count(self) -> int:
        """Return the number of tasks that have succeeded."""
        return sum(result.successful() for result in self)

    def get(self, timeout: float | None = None, propagate: bool = True, **options: Any) -> list[Any]:
        """Wait up to `timeout` seconds in total, and return each task's value. See `AsyncResult.get()`."""
        start = time.monotonic()
        return [
            result.get(timeout and max(start + timeout - time.monotonic(), 0), propagate) for result in self
        ]

    join = get

    def revoke(self, **options: Any) -> None:
        """Cancel every task. See `AsyncResult.revoke()`."""
        for result in self:
            result.revoke(**options)
