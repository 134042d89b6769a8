"""PgQueueBackend subclasses that replace Django's built-in backends in Django's test suite."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property
from typing import Any

from django.core.management import call_command
from django.db import connections
from django.tasks import Task, TaskResult

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.conf import Options
from django_pgqueue.models import Job


class DummyBackendAdapter(PgQueueBackend):
    """A replacement for DummyBackend that stores jobs without running them."""

    @property
    def results(self) -> list[TaskResult]:
        """The results of all jobs, oldest first."""
        return _read(lambda: [super(DummyBackendAdapter, self).get_result(str(pk)) for pk in _ids()])

    def get_result(self, result_id: str) -> TaskResult:
        """Return the job as a result, also inside a coroutine."""
        return _read(lambda: super(DummyBackendAdapter, self).get_result(result_id))

    def clear(self) -> None:
        """Delete all jobs."""
        Job.objects.all().delete()


class ImmediateBackendAdapter(PgQueueBackend):
    """A replacement for ImmediateBackend that runs each job in a worker before enqueue() returns."""

    @cached_property
    def conf(self) -> Options:
        """The backend's options, without a second attempt."""
        return replace(super().conf, max_attempts=1)

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Enqueue a job, let a worker do it, and return its result."""
        result = super().enqueue(task, args, kwargs)
        call_command("runworker", batch=True, backend=self.alias, queue_name=task.queue_name, verbosity=0)
        result.refresh()
        return result


def _ids() -> list[int]:
    return list(Job.objects.order_by("pk").values_list("pk", flat=True))


def _read(read: Callable[[], Any]) -> Any:
    """Call `read`, using a separate thread if an event loop is running.

    Some of Django's async tests read results synchronously, which the ORM forbids in an event loop.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return read()

    def read_and_close() -> Any:
        try:
            return read()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(read_and_close).result()
