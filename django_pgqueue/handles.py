"""A job in the hands of whoever enqueued it: the result of `django.tasks`, and what can be done with it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from asgiref.sync import sync_to_async
from django.utils.asyncio import async_unsafe
from django.utils.module_loading import import_string

from .compat import TaskResult, TaskResultDoesNotExist, task_backends
from .conf import BACKEND_PATH
from .database import queue_database
from .headers import shown
from .models import Job
from .progress import Progress
from .states import as_id
from .watching import Watch

if TYPE_CHECKING:
    from .backend import PgQueueBackend
    from .outcomes import Reply

R_co = TypeVar("R_co", covariant=True)


class LastWorkers(list[str]):
    """The workers of a job's last claims; `claims` is the number of all.

    With the job's `progress`, for `refresh()` copies a fixed list of fields, of which this is one.
    """

    def __init__(
        self, workers: Iterable[str] = (), *, claims: int = 0, progress: Progress | None = None
    ) -> None:
        super().__init__(workers)
        self.claims = claims
        self.progress = progress


class JobResult(TaskResult, Generic[R_co]):
    """The result of a job, which can also be waited for and cancelled.

    Its `attempts` count every claim, also those whose workers the row no longer tells.
    """

    __slots__ = ("_existing",)  # set where it is true

    if TYPE_CHECKING:  # of the function, also for who has no stubs of Django

        @property
        def return_value(self) -> R_co: ...

    def __repr__(self) -> str:
        """Name the job and its state, never the arguments."""
        return f"<JobResult {self.id}: {self.task.name} is {self.status}>"

    @property
    def attempts(self) -> int:
        """How often the job was claimed."""
        return getattr(self.worker_ids, "claims", len(self.worker_ids))

    @property
    def existing(self) -> bool:
        """Whether this job was there already, and stands for the one that was to be enqueued with its unique key."""
        return getattr(self, "_existing", False)

    @property
    def progress(self) -> Progress | None:
        """How far the job's last attempt said that it was, as `refresh()` found it; None if it has said nothing."""
        return getattr(self.worker_ids, "progress", None)

    @property
    def headers(self) -> Mapping[str, Any]:
        """What `using(headers=…)` gave the job, read-only; empty if nothing."""
        return shown(getattr(self.task, "headers", None))

    @async_unsafe("In async code write `await result.acancel()`, not `result.cancel()`.")
    def cancel(self, *, force: bool = False, by: str = "") -> Reply:
        """Cancel the job, or ask it to stop if it is running.

        Args:
            force: Interrupt a running job, as a timeout does.
            by: The actor to record in the job's events.

        Returns:
            A `Reply` that says what was done, or why the job could not be cancelled.
        """
        return _get_queue_backend(self.backend).cancel(self, force=force, by=by)

    async def acancel(self, *, force: bool = False, by: str = "") -> Reply:
        """Do as `cancel`."""
        return await sync_to_async(self.cancel)(force=force, by=by)

    @async_unsafe("In async code write `await result.await_()`, not `result.wait()`.")
    def wait(self, timeout: timedelta | float | None = None) -> Self:
        """Return this result, refreshed, once the job has ended in whatever way; None waits for as long as it takes.

        `timeout` is a timedelta or a number of seconds. Raises TimeoutError, which names the job's state;
        RuntimeError inside the transaction that enqueued the job, where no worker can see it; and
        TaskResultDoesNotExist if the job was deleted.
        """
        watch = self._watch(timeout)
        while (pause := watch.look()) is not None:
            threading.Event().wait(pause)
        self.refresh()
        return self

    async def await_(self, timeout: timedelta | float | None = None) -> Self:
        """Do as `wait`, in a coroutine; with an underscore, for `await` is a word of Python's own."""
        watch = self._watch(timeout)
        while (pause := await sync_to_async(watch.look)()) is not None:
            await asyncio.sleep(pause)
        await self.arefresh()
        return self

    def _watch(self, timeout: timedelta | float | None) -> Watch:
        job_id = as_id(self.id)
        if job_id is None:
            raise TaskResultDoesNotExist(self.id)
        return Watch(job_id, timeout=timeout, using=database_of(self))


def database_of(job: TaskResult | Job) -> str:
    """Return the alias of the database that holds a job, by its backend."""
    known = job.backend in task_backends
    return queue_database(getattr(task_backends[job.backend], "database", None) if known else None)


def _get_queue_backend(alias: str) -> PgQueueBackend:
    """Return the backend for `alias`, or a default one if the alias was removed or now names another queue."""
    backend_class: type[PgQueueBackend] = import_string(BACKEND_PATH)
    if alias in task_backends and isinstance(backend := task_backends[alias], backend_class):
        return backend
    return backend_class(alias, {})
