"""Celery's `self.request` object, which gives a running task its ID, arguments and retry count."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from .exceptions import Retry
from .result import ID_PREFIX_HEADER, format_task_id

if TYPE_CHECKING:
    from ... import JobContext

# Marks a job whose first argument is a placeholder for the previous step's "result", or a group's "results".
INPUT_HEADER = "celery_input"

# Attributes of Celery's request that are None here, unless a header has the same name.
_UNSET_ATTRIBUTES = frozenset(
    {
        "callbacks",
        "chain",
        "chord",
        "correlation_id",
        "errbacks",
        "eta",
        "expires",
        "group",
        "origin",
        "parent_id",
        "reply_to",
        "root_id",
        "timelimit",
    }
)
_CRASH_EXCEPTIONS = ("django_pgqueue.exceptions.JobCrashed", "django_pgqueue.exceptions.LeaseLost")


class Request(SimpleNamespace):
    """Information about a task's current execution, available as `self.request` as in Celery.

    Custom headers are available as attributes too.

    Attributes:
        id: The task ID, or None in a direct call.
        retries: The number of earlier retries. Attempts that ended in a worker crash are not counted.
        context: The `JobContext`. Outside a job, its `complete()` is an ordinary transaction.
        called_directly: Whether the task was called as a function, instead of by a worker or `apply()`.
        is_eager: Whether the task was called by `apply()`.
    """

    id: str | None = None
    task: str | None = None
    args: Sequence[Any] = ()
    kwargs: Any = None
    retries = 0
    headers: dict[str, Any] | None = None
    delivery_info: dict[str, Any] | None = None
    hostname: str | None = None
    context: Any = None
    called_directly = True
    is_eager = False
    # The remaining attributes are private to the adapter.
    has_started = False
    is_last_attempt = False
    pending_retry: Retry | None = None

    def __getattr__(self, name: str) -> Any:
        if self.headers and name in self.headers:
            return self.headers[name]
        if name in _UNSET_ATTRIBUTES:
            return None
        raise AttributeError(f"The request has no attribute or header {name!r}.")

    def __repr__(self) -> str:
        """Return a description of the request that omits the task's arguments, which may be sensitive."""
        return f"<Request {self.id}: {self.task}>"

    @property
    def has_timed_out(self) -> bool:
        """Whether the task is running as a job that has exceeded its time limit."""
        return not self.is_eager and getattr(self.context, "remaining", None) == timedelta(0)

    def get(self, name: str, default: Any = None) -> Any:
        """Return an attribute or a header, or `default` if neither exists."""
        return getattr(self, name, default)


def count_crashed_attempts(context: JobContext) -> int:
    """Return how many of a job's earlier attempts ended because their process died or lost its lease."""
    earlier_attempts = context.attempt - 1
    if not earlier_attempts:
        return 0
    errors = context.task_result.task.get_backend().get_result(str(context.job_id)).errors
    # An operator's retry resets the attempt number but keeps the older errors.
    return sum(error.exception_class_path in _CRASH_EXCEPTIONS for error in errors[-earlier_attempts:])


def build_celery_request_for_job(context: JobContext, args: Sequence[Any], **attributes: Any) -> Request:
    """Build Celery's `self.request` object for a running job.

    If the job is part of a chain, the previous task's result becomes its first argument.
    """
    headers = dict(context.headers)
    task_id = format_task_id(context.job_id, headers)
    headers.pop(ID_PREFIX_HEADER, None)
    if input_kind := headers.pop(INPUT_HEADER, None):
        args = (context.results if input_kind == "results" else context.results[0], *args[1:])
    task = context.task_result.task
    return Request(
        id=task_id,
        args=list(args),
        headers=headers or None,
        delivery_info={"routing_key": task.queue_name, "priority": task.priority},
        hostname=socket.gethostname(),
        context=context,
        called_directly=False,
        **attributes,
    )
