"""Tasks for the workflow parity cases."""

from typing import Any

from django.db import transaction

from django_pgqueue import JobContext, chain, task

from .tasks import NO_BACKOFF, SampleError, record, record_start


@task(takes_context=True)
def collect_results(context: JobContext, case: str, label: str) -> list[Any]:
    """Return the label followed by the results of the prerequisites."""
    record(case, label)
    return [label, *context.results]


@task(max_attempts=2, backoff=NO_BACKOFF)
def fail_first(case: str) -> int:
    if record_start(case) == 1:
        raise SampleError
    return 2


@task(max_attempts=1)
def fail() -> None:
    raise SampleError


@task(unique_key="{case}")
def build(case: str) -> str:
    return "built"


@task
def enqueue_workflow(case: str) -> None:
    with transaction.atomic():
        chain(collect_results.s(case, "a"), collect_results.s(case, "b")).enqueue()
        record(case, "parent")


@task(takes_context=True, max_attempts=1)
async def read_results(context: JobContext, *, awaits: bool) -> list[Any]:
    return await context.aresults() if awaits else context.results
