"""`JobResult`, which the backend returns for a job, and the functions that build it.

A result can be built even if its task or queue no longer exists. `wait()` polls the job's row at increasing
intervals.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields
from datetime import timedelta
from functools import lru_cache
from types import FunctionType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, overload

from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db import connections
from django.utils.asyncio import async_unsafe
from django.utils.module_loading import import_string

from ..compat import (
    InvalidTask,
    Task,
    TaskError,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
    task_backends,
)
from ..conf import BACKEND_PATH, raw_options, read_options
from ..constants import FINISHED_STATES, State, parse_id
from ..db.connections import in_test_transaction
from ..db.routing import queue_database
from ..models import Failure, Job
from ..serialization import get_payload_arguments, load_json_lenient, freeze_headers, get_payload_timing
from ..tasks.arguments import KeyRule, build_key
from ..tasks.base import PgTask, decode_overrides
from ..tasks.registry import import_allowed_path, find_imported_task, find_task_or_none
from .lease import Lease
from .progress import Progress, get_job_progress

if TYPE_CHECKING:
    from ..backend import PgQueueBackend
    from ..operations.base import OperationResult

R_co = TypeVar("R_co", covariant=True)
T = TypeVar("T")


class JobResult(TaskResult, Generic[R_co]):
    """The `TaskResult` that `enqueue()` returns, with methods to wait for the job and to cancel it.

    Like any `TaskResult`, it is a snapshot. Call `refresh()` to load the job's current status.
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
        return freeze_headers(getattr(self.task, "headers", None))

    @async_unsafe("In async code write `await result.acancel()`, not `result.cancel()`.")
    def cancel(self, *, force: bool = False, by: str = "") -> OperationResult:
        """Cancel the job, or ask it to stop if it is running.

        Args:
            force: Interrupt a running job, as a timeout does.
            by: The actor to record in the job's events.

        Returns:
            An `OperationResult` that says what was done, or why the job could not be cancelled.
        """
        return _get_queue_backend(self.backend).cancel(self, force=force, by=by)

    async def acancel(self, *, force: bool = False, by: str = "") -> OperationResult:
        """Do as `cancel`."""
        return await sync_to_async(self.cancel)(force=force, by=by)

    @async_unsafe("In async code write `await result.await_()`, not `result.wait()`.")
    def wait(self, timeout: timedelta | float | None = None) -> Self:
        """Return this result, refreshed, once the job has ended in whatever way; None waits for as long as it takes.

        `timeout` is a timedelta or a number of seconds. Raises TimeoutError, which names the job's state;
        RuntimeError inside the transaction that enqueued the job, where no worker can see it; and
        TaskResultDoesNotExist if the job was deleted.
        """
        poller = self._create_poller(timeout)
        while (pause := poller.poll()) is not None:
            threading.Event().wait(pause)
        self.refresh()
        return self

    async def await_(self, timeout: timedelta | float | None = None) -> Self:
        """Do as `wait`, in a coroutine; with an underscore, for `await` is a word of Python's own."""
        poller = self._create_poller(timeout)
        while (pause := await sync_to_async(poller.poll)()) is not None:
            await asyncio.sleep(pause)
        await self.arefresh()
        return self

    def _create_poller(self, timeout: timedelta | float | None) -> ResultPoller:
        job_id = parse_id(self.id)
        if job_id is None:
            raise TaskResultDoesNotExist(self.id)
        return ResultPoller(job_id, timeout=timeout, using=get_job_database(self))


class RecentWorkerIds(list[str]):
    """The workers of a job's last claims; `claims` is the number of all.

    With the job's `progress`, for `refresh()` copies a fixed list of fields, of which this is one.
    """

    def __init__(
        self, workers: Iterable[str] = (), *, claims: int = 0, progress: Progress | None = None
    ) -> None:
        super().__init__(workers)
        self.claims = claims
        self.progress = progress


def get_job_database(job: TaskResult | Job) -> str:
    """Return the alias of the database that holds a job, by its backend."""
    is_configured = job.backend in task_backends
    return queue_database(getattr(task_backends[job.backend], "database", None) if is_configured else None)


def _get_queue_backend(alias: str) -> PgQueueBackend:
    """Return the backend for `alias`, or a default one if the alias was removed or now names another queue."""
    backend_class: type[PgQueueBackend] = import_string(BACKEND_PATH)
    if alias in task_backends and isinstance(backend := task_backends[alias], backend_class):
        return backend
    return backend_class(alias, {})


class JobError(TaskError):
    """An error whose class is imported only from where a task may be: its path has come from a row."""

    __slots__ = ()

    @property
    def exception_class(self) -> type[BaseException]:
        """The class. Raises ImportError, naming TASK_MODULES, for one of a module that is not imported here."""
        found = import_allowed_path(self.exception_class_path)
        if not (isinstance(found, type) and issubclass(found, BaseException)):
            raise ValueError(f"{self.exception_class_path!r} does not reference a valid exception.")
        return found


STATUS_BY_STATE = {
    State.SCHEDULED: TaskResultStatus.READY,
    State.BLOCKED: TaskResultStatus.READY,
    State.READY: TaskResultStatus.READY,
    State.RUNNING: TaskResultStatus.RUNNING,
    State.DONE: TaskResultStatus.SUCCESSFUL,
    State.FAILED: TaskResultStatus.FAILED,
    State.CANCELLED: TaskResultStatus.FAILED,
}


def result_from_job(
    job: Job,
    failures: Iterable[Failure] = (),
    result_class: type[JobResult[Any]] = JobResult,
    *,
    import_task: bool = True,
) -> TaskResult:
    """Return the job as a TaskResult of that kind, with one TaskError per failed attempt.

    A state that a newer version wrote counts as not finished. See `task_of()` for `import_task`.
    """
    args, kwargs = get_payload_arguments(job.payload)
    return make_result(
        task_from_job(job, import_task=import_task),
        job.pk,
        args,
        kwargs,
        status=STATUS_BY_STATE.get(job.state, TaskResultStatus.READY),  # type: ignore[call-overload]  # a State is a str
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
        worker_ids=RecentWorkerIds(job.worker_ids, claims=job.generation, progress=get_job_progress(job)),
        value=job.result,
        result_class=result_class,
    )


def result_from_lease(lease: Lease, *, task: Task | None = None, **extra_fields: Any) -> TaskResult:
    """Return a leased job as a TaskResult without asking the database; `more` is as for `make_result`."""
    payload = load_json_lenient(lease.payload)
    args, kwargs = get_payload_arguments(payload)
    changes = {
        "priority": lease.priority,
        "queue_name": lease.queue,
        "backend": lease.backend,
        "headers": None if lease.headers is None else load_json_lenient(lease.headers),
        **(get_payload_timing(payload) or {}),
        **decode_overrides(payload),
    }
    return make_result(
        copy_task_unvalidated(task, **changes) if task else copy_task_unvalidated(None, func=_make_placeholder_function(lease.task), **changes),
        lease.job_id,
        args,
        kwargs,
        enqueued_at=lease.enqueued_at,
        started_at=lease.started_at,
        last_attempted_at=lease.claimed_at,
        worker_ids=RecentWorkerIds(lease.worker_ids, claims=lease.generation),
        **extra_fields,
    )


def task_from_job(job: Job, *, import_task: bool = True) -> Task:
    """Return the job's task as it was enqueued: with the job's queue, priority and time, unchecked.

    The task has a placeholder function if it no longer exists, or if `import_task` is false and its module has
    not been imported.
    """
    task = find_task_or_none(job.task) if import_task else find_imported_task(job.task)
    # Without a time in its payload only plain SQL has scheduled a job; later the row's time is that of a retry.
    run_after = job.run_after if job.state == State.SCHEDULED and not job.generation else None
    changes: dict[str, Any] = {
        "priority": job.priority,
        "queue_name": job.queue,
        "backend": job.backend,
        "unique_key": _get_unique_key_rule(job, task),
        "unique_until": "start" if job.unique_until_start else "end",
        "headers": job.headers,
        **(get_payload_timing(job.payload) or {"run_after": run_after, "run_in": None}),
        **decode_overrides(job.payload),
    }
    if not isinstance(task, PgTask) or job.max_attempts != (task.max_attempts or _get_backend_max_attempts(job.backend)):
        changes["max_attempts"] = job.max_attempts
    return copy_task_unvalidated(task, **changes) if task else copy_task_unvalidated(None, func=_make_placeholder_function(job.task), **changes)


def _get_unique_key_rule(job: Job, task: Task | None) -> KeyRule | None:
    """Return the task's own rule if that makes the job's key: for other arguments it makes others.

    Not if it is a function: whoever reads a row would run a user's code.
    """
    if isinstance(task, PgTask) and isinstance(task.unique_key, str):
        with suppress(InvalidTask):
            if build_key(task.unique_key, task, *get_payload_arguments(job.payload)) == job.unique_key:
                return task.unique_key
    return job.unique_key


@lru_cache(maxsize=32)
def _get_backend_max_attempts(alias: str) -> int | None:
    """Return the MAX_ATTEMPTS of a backend, None if its options cannot be read."""
    try:
        return read_options(alias, raw_options(alias)).max_attempts
    except (ImproperlyConfigured, LookupError):
        return None


def copy_task_unvalidated(task: Task | None, **changes: Any) -> Task:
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
    return _create_without_init(cls, values)


def _make_placeholder_function(path: str) -> FunctionType:
    def placeholder(*args: Any, **kwargs: Any) -> None:
        raise ImportError(f"the task {path} no longer exists")

    module, _, name = path.rpartition(".")
    placeholder.__module__, placeholder.__qualname__, placeholder.__name__ = module, name, name
    return placeholder  # type: ignore[return-value]


@lru_cache(maxsize=32)
def get_signal_sender(alias: str) -> type | None:
    """Return the backend class of an alias, the sender of the signals of `django.tasks`; None if it is gone."""
    return type(task_backends[alias]) if alias in task_backends else None


def _clear_backend_caches(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        get_signal_sender.cache_clear()
        _get_backend_max_attempts.cache_clear()


setting_changed.connect(_clear_backend_caches, dispatch_uid="django_pgqueue.jobs.results")


_NO_TIMESTAMPS = {"enqueued_at": None, "started_at": None, "finished_at": None, "last_attempted_at": None}


def make_result(
    task: Task,
    job_id: int,
    args: list[Any],
    kwargs: dict[str, Any],
    *,
    status: TaskResultStatus,
    value: Any = None,
    result_class: type[JobResult[Any]] = JobResult,
    **extra_fields: Any,
) -> TaskResult:
    """Return a TaskResult; `more` are its times, errors and workers, as far as there are any.

    The arguments are plain already: `django.tasks` would walk through them again.
    """
    values = {"task": task, "id": str(job_id), "status": status, "backend": task.backend}
    values |= {"args": args, "kwargs": kwargs, "_return_value": value, "errors": [], "worker_ids": []}
    return _create_without_init(result_class, values | _NO_TIMESTAMPS | extra_fields)


def _create_without_init(cls: type[T], values: Mapping[str, Any]) -> T:
    """Return a frozen dataclass of these values, as they are."""
    instance = object.__new__(cls)
    for name, value in values.items():
        object.__setattr__(instance, name, value)
    return instance


def mark_as_existing(result: TaskResult) -> TaskResult:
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
            mark_as_existing(result)
        return result


class WorkflowResults(EnqueuedMany[Any]):
    """The results of a flow's jobs in the order of its steps."""

    @property
    def last(self) -> JobResult[Any]:
        """The result of the last step."""
        return self[len(self) - 1]


FIRST_POLL_SECONDS = 0.02
MAX_POLL_SECONDS = 1.0

# Takes no lock. Index: primary key.
POLL_STATE = "SELECT state, queue FROM django_pgqueue_job WHERE id = %(id)s"

# Inside a transaction: whether the row as it is now is that transaction's own work, which nobody else sees, and whether
# the transaction sees what others commit. `xmin` is the writer's number without its epoch, that of a present one.
_XMIN_OFFSET = "(xmin::text::bigint - newest + 2147483648 & 4294967295) - 2147483648"
POLL_STATE_IN_TRANSACTION = f"""
    SELECT state, queue, CASE WHEN state IN ('scheduled', 'blocked', 'ready', 'running') THEN
               COALESCE(pg_xact_status((newest + {_XMIN_OFFSET})::text::xid8) = 'in progress', false) ELSE false END,
           current_setting('transaction_isolation') = 'read committed'
    FROM django_pgqueue_job, LATERAL (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS newest) AS present
    WHERE id = %(id)s
"""


class ResultPoller:
    """Looks at one job until it has ended, for at most `timeout`, a timedelta or seconds; None is for ever."""

    def __init__(self, job_id: int, *, timeout: timedelta | float | None, using: str) -> None:
        self._job_id = job_id
        self._using = using
        self._timeout_seconds = _timeout_seconds(timeout)
        self._deadline = time.monotonic() + self._timeout_seconds
        self._pause = FIRST_POLL_SECONDS

    def poll(self) -> float | None:
        """Return after how many seconds to look again; None once the job has ended.

        Raises TimeoutError, naming the state, when the time is over; RuntimeError if this transaction can never see the
        end; TaskResultDoesNotExist if the job was deleted.
        """
        state, queue = self._fetch_state()
        if state in FINISHED_STATES:
            return None
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            hint = f"; does a worker serve its queue {queue!r}?" if state == State.READY else ""
            raise TimeoutError(
                f"job {self._job_id} is still {state} after {self._timeout_seconds:g} s{hint}"
            )
        pause, self._pause = self._pause, min(self._pause * 1.5, MAX_POLL_SECONDS)
        return min(pause, remaining)

    def _fetch_state(self) -> tuple[str, str]:
        connection = connections[self._using]
        connection.ensure_connection()
        in_transaction = connection.in_atomic_block or not connection.get_autocommit()
        with connection.cursor() as cursor:
            cursor.execute(POLL_STATE_IN_TRANSACTION if in_transaction else POLL_STATE, {"id": self._job_id})
            row = cursor.fetchone()
        if row is None:
            raise TaskResultDoesNotExist(str(self._job_id))
        state, queue, *visibility = row
        if visibility and state not in FINISHED_STATES:
            self._check_transaction_visibility(*visibility)
        return state, queue

    def _check_transaction_visibility(self, is_uncommitted: bool, is_read_committed: bool) -> None:
        if is_uncommitted and in_test_transaction(connections[self._using]):
            raise RuntimeError(
                f"job {self._job_id} was enqueued in the test case's own transaction, where no worker sees it: run it"
                " with django_pgqueue.testing.run_jobs(), or use TransactionTestCase and a worker."
            )
        if is_uncommitted:
            raise RuntimeError(
                f"job {self._job_id} was enqueued or changed in this transaction on {self._using!r}, so no worker sees"
                " it before the commit: wait after the transaction.atomic() block."
            )
        if not is_read_committed:
            raise RuntimeError(
                f"this transaction on {self._using!r} sees the database as it was at its start, so it would never see"
                f" the end of job {self._job_id}: wait outside of it."
            )


def _timeout_seconds(timeout: timedelta | float | None) -> float:
    if timeout is None:
        return math.inf
    if isinstance(timeout, timedelta):
        return timeout.total_seconds()
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or math.isnan(timeout):
        raise TypeError(f"timeout must be a timedelta, a number of seconds or None, not {timeout!r}")
    return float(timeout)
