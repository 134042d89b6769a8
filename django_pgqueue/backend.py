"""The `django.tasks` backend, which Django calls to enqueue jobs and fetch their results.

The backend validates each call and turns it into a request, which `jobs.enqueue`, `jobs.bulk` or
`policies.workflows` inserts. `testing.backend` overrides the `_insert*()` and `_find()` methods to keep jobs in memory.

Modules that import models are imported inside methods, so that `@task` works in any `models.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, TypeVar

from django.apps import apps
from django.core.checks import CheckMessage
from django.utils import timezone
from django.utils.asyncio import async_unsafe

from .checks import check_backend, require_app
from .compat import BaseTaskBackend, InvalidTask, Task, TaskResult, TaskResultDoesNotExist, TaskResultStatus
from .conf import Options, backend_aliases, read_options
from .constants import parse_id
from .db.routing import routed_database
from .exceptions import InvalidPayload
from .monitoring.tracing import traced
from .serialization import encode_headers, encode_payload, plain_arguments, write_payload
from .tasks.arguments import key_of, spread
from .tasks.base import PgTask, check_path, check_task, to_carry
from .tasks.limits import rule_of

if TYPE_CHECKING:
    from .jobs.bulk import Many
    from .jobs.enqueue import Enqueued, Request
    from .jobs.results import WorkflowResults
    from .operations.base import OperationResult
    from .policies.workflows import Link
    from .tasks.workflows import Workflow

Made = TypeVar("Made")


class PgQueueBackend(BaseTaskBackend):
    """Enqueues jobs as rows of the queue's table, in the caller's transaction."""

    task_class = PgTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True
    # Whether its jobs are in the queue's tables, and wait there for a worker.
    has_workers = True

    @cached_property
    def conf(self) -> Options:
        """The backend's options. Raises ImproperlyConfigured, naming the option that is wrong."""
        return read_options(self.alias, self.options)

    @property
    def database(self) -> str:
        """Alias of the queue's database: DATABASE, or what the routers say."""
        return self.conf.database or routed_database()

    def validate_task(self, task: Task) -> None:
        """Refuse a task that this backend cannot run. Raises InvalidTask, naming the option and its value."""
        require_app(self.alias)
        check_task(task)
        if self.queues and task.queue_name not in self.queues:
            raise InvalidTask(
                f"Queue {task.queue_name!r} is not valid for backend. Add it to QUEUES in TASKS[{self.alias!r}], where "
                "an empty list allows every name."
            )
        super().validate_task(task)
        check_path(task)

    @async_unsafe("In async code write `await task.aenqueue(...)`, not `task.enqueue(...)`.")
    @traced
    def enqueue(  # type: ignore[override]  # of any task
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskResult:
        """Insert a job and return its result, or that of the live job with the same unique key.

        Arguments are normalised as `django.tasks` does. Raises InvalidPayload before any SQL for what JSON or
        PostgreSQL cannot hold.
        """
        from .jobs.reporting import tell_enqueued
        from .jobs.results import make_result, result_of, standing, unchecked

        self.validate_task(task)
        own_args, own_kwargs = plain_arguments(args, kwargs)
        request = self.request_of(task, own_args, own_kwargs)
        new = self._insert(request)
        while new.existing:
            found = self._find(new.job_id)
            if found is not None:
                return standing(result_of(*found))
            new = self._insert(request)  # it has ended, and was pruned already
        result = make_result(
            task if task.backend == self.alias else unchecked(task, backend=self.alias),
            new.job_id,
            own_args,
            own_kwargs,
            status=TaskResultStatus.READY,
            enqueued_at=new.enqueued_at,
        )
        tell_enqueued(type(self), [result])
        return result

    @async_unsafe("In async code write `await task.aenqueue_many(...)`, not `task.enqueue_many(...)`.")
    @traced
    def enqueue_many(self, task: Task, calls: Iterable[Any]) -> Sequence[TaskResult]:
        """Insert a job for each call, a few thousand per round trip, all or nothing; return results in order.

        A call is a tuple of positional arguments, a dict of keyword arguments, or a single argument. `calls`
        may be a generator. It is read in batches, unless the task has a unique key, a limit or an expiry time, in
        which case all calls are held in memory. Results are fetched on access. A call whose unique key is already
        held gets the result of the existing job.
        """
        from .jobs.reporting import tell_enqueued
        from .jobs.results import EnqueuedMany

        self.validate_task(task)
        request = self._request(task, "")
        more = beside(task)
        results: EnqueuedMany[Any]
        if isinstance(task, PgTask) and not task.is_plain_but_for_headers:

            def make(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Request:
                args, kwargs = plain_arguments(args, kwargs)
                payload = write_payload(args, kwargs, **more)
                return request._replace(payload=payload, **beyond(task, args, kwargs))

            results = EnqueuedMany(*self._insert_each(_of_each(calls, make)), self.get_result)
        else:
            ids = self._insert_many(request, _of_each(calls, partial(encode_payload, **more)))
            results = EnqueuedMany(ids, (), self.get_result)
        tell_enqueued(type(self), results.new())
        return results

    @async_unsafe("In async code write `await workflow.aenqueue()`, not `workflow.enqueue()`.")
    @traced
    def enqueue_workflow(self, workflow: Workflow) -> WorkflowResults:
        """Insert a workflow's jobs on behalf of `Workflow.enqueue()`."""
        from .jobs.reporting import tell_enqueued
        from .jobs.results import WorkflowResults

        results = WorkflowResults(*self._insert_flow(self._links(workflow)), self.get_result)
        tell_enqueued(type(self), results.new())
        return results

    @async_unsafe(
        "In async code write `await task.aget_result(id)` and `await result.arefresh()`, and read the results of "
        "`aenqueue_many` by `async for`."
    )
    def get_result(self, result_id: str) -> TaskResult:
        """Return the job as a result. Raises TaskResultDoesNotExist for an id that no job has."""
        from .jobs.results import result_of

        job_id = parse_id(result_id)
        found = None if job_id is None else self._find(job_id)
        if found is None:
            raise TaskResultDoesNotExist(result_id)
        return result_of(*found)

    def cancel(self, result: TaskResult, *, force: bool = False, by: str = "") -> OperationResult:
        """Cancel a job on behalf of `JobResult.cancel()`.

        Args:
            result: The job's result.
            force: Interrupt a running job, as a timeout does.
            by: The actor to record in the job's events.

        Returns:
            An `OperationResult` that says what was done, or why the job could not be cancelled.
        """
        from .operations import cancel

        return cancel(result, force=force, by=by)

    def check(self, **kwargs: Any) -> list[CheckMessage]:
        """Return the problems of the settings, unless the app's own check does: it must be installed for that."""
        is_covered = apps.is_installed("django_pgqueue") and self.alias in backend_aliases()
        return [] if is_covered else check_backend(self.alias)

    def request_of(self, task: Task, args: list[Any], kwargs: dict[str, Any]) -> Request:
        """Build the enqueue request for a validated task, with arguments normalized by `plain_arguments()`."""
        request = self._request(task, write_payload(args, kwargs, **beside(task)))
        if isinstance(task, PgTask) and not task.is_plain:
            return request._replace(**beyond(task, args, kwargs))
        return request

    def _request(self, task: Task, payload: str) -> Request:
        from .jobs.enqueue import Request

        own = task if isinstance(task, PgTask) else None
        return Request(
            task=task.module_path,
            payload=payload,
            queue=task.queue_name,
            priority=int(task.priority),  # 3.0 is as good as 3
            max_attempts=(own and own.max_attempts) or self.conf.max_attempts,
            backend=self.alias,
            run_after=aware(task.run_after),
            delay=max(own.run_in, timedelta(0)) if own and own.run_in is not None else None,
            headers=encode_headers(own.headers) if own and own.headers else None,
        )

    def _links(self, workflow: Workflow) -> list[Link]:
        from .policies.workflows import Link

        valid: dict[Task, PgQueueBackend] = {}
        links = []
        for stage in workflow.stages:
            requests = []
            for step in stage.steps:
                if step.task not in valid:
                    valid[step.task] = self._backend_in_flow(step.task)
                arguments = plain_arguments(step.args, step.kwargs)
                requests.append(valid[step.task].request_of(step.task, *arguments))
            links.append(Link(requests, stage.allow_failure))
        return links

    def _backend_in_flow(self, task: Task) -> PgQueueBackend:
        backend = task.get_backend()
        if type(backend) is not type(self) or backend.database != self.database:
            raise InvalidTask(
                f"{task.name} cannot be in a workflow with tasks of {self.alias!r}:"
                f" its backend {task.backend!r} keeps its"
                " jobs elsewhere"
            )
        backend.validate_task(task)
        return backend

    def _insert(self, request: Request) -> Enqueued:
        from .jobs.enqueue import enqueue

        return enqueue(request, hint=self.conf.listen, using=self.database)

    def _insert_many(self, request: Request, payloads: Iterable[str]) -> Sequence[int]:
        from .jobs.bulk import enqueue_many

        return enqueue_many(request, payloads, hint=self.conf.listen, using=self.database)

    def _insert_each(self, requests: Iterable[Request]) -> Many:
        from .jobs.bulk import enqueue_each

        return enqueue_each(requests, hint=self.conf.listen, using=self.database)

    def _insert_flow(self, links: Sequence[Link]) -> Many:
        from .policies.workflows import enqueue_workflow

        return enqueue_workflow(links, hint=self.conf.listen, using=self.database)

    def _find(self, job_id: int) -> tuple[Any, ...] | None:
        """Return the arguments of `result_of`: a job and its failures."""
        from .models import Failure, Job

        job = Job.objects.using(self.database).filter(pk=job_id).first()
        if job is None:
            return None
        return job, Failure.objects.using(self.database).filter(job_id=job.pk).order_by("id")


def _of_each(
    calls: Iterable[Any], make: Callable[[Sequence[Any], Mapping[str, Any]], Made]
) -> Iterator[Made]:
    """Give what is made of the arguments of each call. Errors name the call by its index."""
    for index, call in enumerate(calls):
        try:
            yield make(*spread(call))
        except (InvalidPayload, InvalidTask) as error:
            raise type(error)(f"calls[{index}]: {error}") from None


def beyond(task: PgTask[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return what only some jobs have: keys, a limit, a time to expire."""
    key = None if task.unique_key is None else key_of(task.unique_key, task, args, kwargs)
    limit = rule_of(task, args, kwargs)
    return {
        "unique_key": key,
        "unique_until_start": True if task.unique_key is not None and task.unique_until == "start" else None,
        "limit_key": limit and limit.key,
        "limit_concurrency": limit and limit.concurrency,
        "limit_rate": limit and limit.rate,
        "limit_burst": limit and limit.burst,
        "expires_in": task.expires,
        "replaces": True if task.unique_key is not None and task.on_duplicate == "replace" else None,
    }


def aware(value: datetime | None) -> datetime | None:
    """Return the instant in UTC; a naive datetime (only possible without USE_TZ) is in the current time zone.

    Raises InvalidTask for an instant outside the years 1 to 9999 of UTC, which no worker could read back.
    """
    if value is None:
        return None
    try:
        instant = value if timezone.is_aware(value) else timezone.make_aware(value)
        return instant.astimezone(UTC)
    except OverflowError:
        raise InvalidTask(f"run_after is outside the years 1 to 9999 of UTC: {value!r}.") from None


def beside(task: Task) -> dict[str, Any]:
    """Return what a payload tells beside the arguments: the time as it was given, and options of this job alone."""
    if not isinstance(task, PgTask):
        return {"run_after": task.run_after}
    return {
        "run_after": task.run_after,
        "run_in": task.run_in,
        "using": to_carry(task) if task.carried else None,
    }
