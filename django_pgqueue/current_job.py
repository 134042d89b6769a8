"""The job to which the running code belongs, and the helpers that let an interruption reach its task."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Protocol

from .exceptions import INTERRUPTIONS, SOFT_TIMEOUT_ERRORS


class RunningJob(Protocol):
    """The part of `jobs.running.local_job.LocalJob` that lower layers use. They cannot name the attributes' types."""

    using: str
    lease: Any
    options: Any
    connections: Any
    interrupt_scope: Any
    stop_reason: Any
    usage: Any
    log: Any

    @property
    def has_ended(self) -> bool: ...

    def raise_if_interrupted(self, *, query_error: Exception | None = None) -> None: ...


# The job to which the running code belongs, or None. The executor sets this in each attempt's own context.
CURRENT_JOB: ContextVar[RunningJob | None] = ContextVar("django_pgqueue_job", default=None)
# The workers whose jobs run in this process. A thread that a task starts there does not inherit CURRENT_JOB.
WORKERS_IN_PROCESS: set[str] = set()


def reraise_interruption(error: BaseException, *, only_in_task: bool = False) -> None:
    """Raise a caught error again if it stops a task from outside. Code that a task can call must not suppress those.

    Code that the worker calls too passes `only_in_task`, because nothing that a receiver raises may stop the worker.
    """
    job = CURRENT_JOB.get()
    if only_in_task and (job is None or (job.interrupt_scope is None and not job.has_ended)):
        return
    soft_error = (job and job.options.soft_timeout_error) or ()
    if issubclass(type(error), (*INTERRUPTIONS, *SOFT_TIMEOUT_ERRORS, soft_error)):
        raise error


@contextlib.contextmanager
def suppress_errors(*kinds: type[BaseException]) -> Iterator[None]:
    """Like `contextlib.suppress()`, but let an interruption reach the running task."""
    try:
        yield
    except kinds as error:
        reraise_interruption(error, only_in_task=True)
