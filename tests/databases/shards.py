"""A sharded project: a router that reads a context variable, its settings and its tasks."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django_pgqueue import task

ALIASES = ["default", "other"]
ROUTERS = ["django_pgqueue.QueueRouter", f"{__name__}.ShardRouter"]

_shard = ContextVar("shard", default="default")


class ShardRouter:
    """Send every query to the current shard, ignoring Django's hints."""

    def db_for_write(self, model: Any, **hints: Any) -> str:
        """Return the current shard."""
        return _shard.get()

    db_for_read = db_for_write


@contextmanager
def shard(alias: str) -> Iterator[None]:
    """Make `alias` the current shard."""
    token = _shard.set(alias)
    try:
        yield
    finally:
        _shard.reset(token)


def build_tasks_setting(**options: Any) -> dict[str, Any]:
    """Return a TASKS setting whose backend lists both databases."""
    backend = {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": []}
    return {"default": {**backend, "OPTIONS": {"DATABASES": ALIASES, **options}}}


@task
def echo(value: Any = None) -> Any:
    return value


@task
def enqueue_child() -> None:
    echo.enqueue("child")


@task
async def aenqueue_child() -> None:
    await echo.aenqueue("child")


@task(takes_context=True)
def describe_database(context: Any) -> list[str]:
    return [context.database, context.task_result.database]


@task
def read_failed_job(job_id: str) -> list[Any]:
    return fail.get_result(job_id).args


@task(max_attempts=1, on_failure=read_failed_job)
def fail(value: str) -> None:
    raise ValueError(value)


@task(unique_key="key", unique_until="start")
def refresh(value: str) -> None: ...
