"""Tasks whose limit keys are ordered, are paused or take turns."""

import time
from datetime import timedelta

from django_pgqueue import JobContext, Retry, Snooze, task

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


@task(concurrency=1)
def call_banned_api() -> None:
    """Pause the task's limit for an hour."""
    note("called")
    raise Snooze(timedelta(hours=1), pause_limit=True)


@task
def enqueue_banned_calls() -> None:
    """Enqueue three jobs that share a limit."""
    call_banned_api.enqueue_many([()] * 3)


@task(takes_context=True, concurrency=1)
def call_api_once_banned(context: JobContext) -> None:
    """Wait for a gate in the first attempt, and then pause the task's limit for an hour."""
    if context.generation == 1:
        note("hanging")
        wait_for_gate("resume")
        raise Snooze(timedelta(hours=1), pause_limit=True)


@task
def enqueue_once_banned_call() -> None:
    """Enqueue one job with a limit."""
    call_api_once_banned.enqueue()


@task(takes_context=True, limit="{tenant}", concurrency=1)
def import_orders(context: JobContext, tenant: str, number: int) -> None:
    """Hang in the first attempt of one job."""
    if context.generation == 1 and (tenant, number) == ("a", 1):
        note("hanging")
        wait_for_gate("resume")
    note("imported", tenant=tenant)


@task
def enqueue_imports(tenants: str, count: int) -> None:
    """Enqueue `count` jobs for each letter."""
    import_orders.enqueue_many([(tenant, number) for number in range(count) for tenant in tenants])


@task(limit="{endpoint}", ordered=True)
def deliver_slowly(endpoint: str, number: int) -> None:
    """Record when the job starts and ends."""
    note("delivery", endpoint=endpoint, number=number)
    time.sleep(0.01)
    note("delivery", endpoint=endpoint, number=number)


@task(unique_key="export")
def export(name: str) -> None:
    """Clean up slowly after a cancellation."""
    note("export", step=f"start {name}")
    try:
        wait_for_gate(name)
    finally:
        note("export", step=f"clean {name}")
        wait_for_gate("cleaned")
        note("export", step=f"end {name}")
