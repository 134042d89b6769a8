"""Tasks whose limit keys are ordered."""

from __future__ import annotations

from datetime import timedelta

from django_pgqueue import JobContext, Retry, task

from .notes import note, wait_for_gate


@task(takes_context=True, limit="{endpoint}", ordered=True)
def deliver(context: JobContext, endpoint: str, number: int) -> None:
    """Hang in the first attempt of job 3, and fail the first attempt of every fifth job."""
    if context.generation == 1 and number == 3:
        note("hanging")
        wait_for_gate("resume")
    if context.generation == 1 and number % 5 == 4:
        raise Retry(after=timedelta(seconds=0.1))
    with context.complete():
        note("delivered", endpoint=endpoint, number=number)


@task
def enqueue_deliveries(count: int) -> None:
    """Enqueue `count` jobs for each of two endpoints, with rising priorities."""
    for number in range(count):
        deliver.using(priority=number).enqueue_many([("a", number), ("b", number)])
