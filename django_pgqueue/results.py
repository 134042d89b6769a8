"""Jobs as `django.tasks` results: also for a task whose code or queue is gone."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields
from functools import lru_cache
from types import FunctionType
from typing import Any, TypeVar, overload

from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from .carried import carried_in
from .compat import InvalidTask, Task, TaskError, TaskResult, TaskResultStatus, task_backends
from .conf import raw_options, read_options
from .handles import JobResult, LastWorkers, R_co
from .keys import KeyRule, key_of
from .lease import Lease
from .models import Failure, Job
from .paths import import_named, imported_task_at, task_at
from .payloads import arguments_in, readable, times_in
from .progress import progress_of
from .states import State
from .tasks import PgTask

Made = TypeVar("Made")
STATUS = {
    State.SCHEDULED: TaskResultStatus.READY,
    State.BLOCKED: TaskResultStatus.READY,
    State.READY: TaskResultStatus.READY,
    State.RUNNING: TaskResultStatus.RUNNING,
    State.DONE: TaskResultStatus.SUCCESSFUL,
    State.FAILED: TaskResultStatus.FAILED,
    State.CANCELLED: TaskResultStatus.FAILED,
}


class JobError(TaskError):
    """An error whose class is imported only from where a task may be: its path has come from a row."""

    __slots__ = ()

    @property
    def exception_class(self) -> type[BaseException]:
        """The class. Raises ImportError, naming TASK_MODULES, for one of a module that is not imported here."""
        found = import_named(self.exception_class_path)
        if not (isinstance(found, type) and issubclass(found, BaseException)):
            raise ValueError(f"{self.exception_class_path!r} does not reference a valid exception.")
        return found


_NOTHING_YET = {"enqueued_at": None, "started_at": None, "finished_at": None, "last_attempted_at": None}


def result_of(
    job: Job,
    failures: Iterable[Failure] = (),
    kind: type[JobResult[Any]] = JobResult,
    *,
    import_task: bool = True,
) -> TaskResult:
    """Return the job as a TaskResult of that kind, with one TaskError per failed attempt.

    A state that a newer version wrote counts as not finished. See `task_of()` for `import_task`.
    """
    args, kwargs = arguments_in(job.payload)
    return make_result(
        task_of(job, import_task=import_task),
        job.pk,
        args,
        kwargs,
        status=STATUS.get(job.state, TaskResultStatus.READY),  # type: ignore[call-overload]  # a State is a str
        enqueued_at=job.enqueued_at,
        started_at=job.started_at,
        finished_at=job.finished_at,
        last_attempted_at=job.last_attempted_at,
        errors=[
            JobError(
                exception_class_path=failure.exception_class or "django_pgqueue.exceptions.LeaseLost",
                traceback=failure.traceback or failure.message,
            )
            for failure in failures
        ],
        worker_ids=LastWorkers(job.worker_ids, claims=job.generation, progress=progress_of(job)),
        value=job.result,
        kind=kind,
    )


def task_of(job: Job, *, import_task: bool = True) -> Task:
    """Return the job's task as it was enqueued: with the job's queue, priority and time, unchecked.

    The task has a placeholder function if it no longer exists, or if `import_task` is false and its module has
    not been imported.
    """
    task = task_at(job.task) if import_task else imported_task_at(job.task)
    # Without a time in its payload only plain SQL has scheduled a job; later the row's time is that of a retry.
    at = job.run_after if job.state == State.SCHEDULED and not job.generation else None
    changes: dict[str, Any] = {
        "priority": job.priority,
        "queue_name": job.queue,
        "backend": job.backend,
        "unique_key": _key_rule(job, task),
        "unique_until": "start" if job.unique_until_start else "end",
        "headers": job.headers,
        **(times_in(job.payload) or {"run_after": at, "run_in": None}),
        **carried_in(job.payload),
    }
    if not isinstance(task, PgTask) or job.max_attempts != (task.max_attempts or _attempts(job.backend)):
        changes["max_attempts"] = job.max_attempts
    return unchecked(task, **changes) if task else unchecked(None, func=_lost_function(job.task), **changes)


def _key_rule(job: Job, task: Task | None) -> KeyRule | None:
    """Return the task's own rule if that makes the job's key: for other arguments it makes others.

    Not if it is a function: whoever reads a row would run a user's code.
    """
    if isinstance(task, PgTask) and isinstance(task.unique_key, str):
        with suppress(InvalidTask):
            if key_of(task.unique_key, task, *arguments_in(job.payload)) == job.unique_key:
                return task.unique_key
    return job.unique_key


@lru_cache(maxsize=32)
def _attempts(alias: str) -> int | None:
    """Return the MAX_ATTEMPTS of a backend, None if its options cannot be read."""
    try:
        return read_options(alias, raw_options(alias)).max_attempts
    except (ImproperlyConfigured, LookupError):
        return None


def unchecked(task: Task | None, **changes: Any) -> Task:
    """Copy a task with changes, without asking the backend whether it may be enqueued that way today."""
    cls = type(task) if task is not None else PgTask
    values = {}
    for item in fields(cls):
        if item.name in changes:
            value = changes[item.name]
        elif task is not None:
            value = getattr(task, item.name)
        else:
            value = None if item.default is MISSING else item.default
        values[item.name] = value
    return _made(cls, values)


def _lost_function(path: str) -> FunctionType:
    def lost(*args: Any, **kwargs: Any) -> None:
        raise ImportError(f"the task {path} no longer exists")

    module, _, name = path.rpartition(".")
    lost.__module__, lost.__qualname__, lost.__name__ = module, name, name
    return lost  # type: ignore[return-value]


@lru_cache(maxsize=32)
def sender_of(alias: str) -> type | None:
    """Return the backend class of an alias, the sender of the signals of `django.tasks`; None if it is gone."""
    return type(task_backends[alias]) if alias in task_backends else None


def _forget_senders(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        sender_of.cache_clear()
        _attempts.cache_clear()


setting_changed.connect(_forget_senders, dispatch_uid="django_pgqueue.results")


def result_of_lease(lease: Lease, *, task: Task | None = None, **more: Any) -> TaskResult:
    """Return a leased job as a TaskResult without asking the database; `more` is as for `make_result`."""
    payload = readable(lease.payload)
    args, kwargs = arguments_in(payload)
    changes = {
        "priority": lease.priority,
        "queue_name": lease.queue,
        "backend": lease.backend,
        "headers": None if lease.headers is None else readable(lease.headers),
        **(times_in(payload) or {}),
        **carried_in(payload),
    }
    return make_result(
        unchecked(task, **changes) if task else unchecked(None, func=_lost_function(lease.task), **changes),
        lease.job_id,
        args,
        kwargs,
        enqueued_at=lease.enqueued_at,
        started_at=lease.started_at,
        last_attempted_at=lease.claimed_at,
        worker_ids=LastWorkers(lease.worker_ids, claims=lease.generation),
        **more,
    )


def make_result(
    task: Task,
    job_id: int,
    args: list[Any],
    kwargs: dict[str, Any],
    *,
    status: TaskResultStatus,
    value: Any = None,
    kind: type[JobResult[Any]] = JobResult,
    **more: Any,
) -> TaskResult:
    """Return a TaskResult; `more` are its times, errors and workers, as far as there are any.

    The arguments are plain already: `django.tasks` would walk through them again.
    """
    given = {"task": task, "id": str(job_id), "status": status, "backend": task.backend}
    given |= {"args": args, "kwargs": kwargs, "_return_value": value, "errors": [], "worker_ids": []}
    return _made(kind, given | _NOTHING_YET | more)


def _made(kind: type[Made], values: Mapping[str, Any]) -> Made:
    """Return a frozen dataclass of these values, as they are."""
    made = object.__new__(kind)
    for name, value in values.items():
        object.__setattr__(made, name, value)
    return made


def standing(result: TaskResult) -> TaskResult:
    """Say of a result that its job was there already, and return it."""
    object.__setattr__(result, "_existing", True)
    return result


class EnqueuedMany(Sequence[JobResult[R_co]]):
    """The results of jobs that were enqueued together, in order; each is read when it is looked at.

    In async code: `async for result in results`.
    """

    def __init__(self, ids: Sequence[int], existing: Sequence[int], get_result: Callable[[str], Any]) -> None:
        self._ids = ids
        self._existing = existing  # a 1 for each job that was there already; empty if none was
        self._get_result = get_result

    def __len__(self) -> int:
        return len(self._ids)

    @property
    def ids(self) -> Sequence[int]:
        """The ids of the jobs, in order."""
        return self._ids

    def new(self) -> Iterator[JobResult[R_co]]:
        """Give the results of those that were not there already."""
        return (self[index] for index in range(len(self)) if not (self._existing and self._existing[index]))

    async def __aiter__(self) -> AsyncIterator[JobResult[R_co]]:
        for index in range(len(self)):
            yield await sync_to_async(self.__getitem__, thread_sensitive=True)(index)

    @overload
    def __getitem__(self, index: int) -> JobResult[R_co]: ...

    @overload
    def __getitem__(self, index: slice) -> EnqueuedMany[R_co]: ...

    def __getitem__(self, index: int | slice) -> JobResult[R_co] | EnqueuedMany[R_co]:
        if isinstance(index, slice):
            return EnqueuedMany(self._ids[index], self._existing[index], self._get_result)
        result: JobResult[R_co] = self._get_result(str(self._ids[index]))
        if self._existing and self._existing[index]:
            standing(result)
        return result


class FlowResults(EnqueuedMany[Any]):
    """The results of a flow's jobs in the order of its steps."""

    @property
    def last(self) -> JobResult[Any]:
        """The result of the last step."""
        return self[len(self) - 1]
