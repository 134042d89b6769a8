"""Tasks of many kinds, for the tests of `django_pgqueue.testing`."""

import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

from asgiref.sync import sync_to_async
from django.db import close_old_connections, connections, transaction

from django_pgqueue import Backoff, DoNotRetry, JobContext, Rate, Snooze, operations, task
from testproject import consumer
from testproject.shop.models import Order

log: list[Any] = []  # Values recorded by tasks. Rollbacks do not affect this list.


def create_order(number: str) -> None:
    """Place an order."""
    Order.objects.create(number=number, amount=1)


@task
def order(number: str) -> str:
    """Create an order and log its number on commit."""
    with transaction.atomic(durable=True):
        create_order(number)
        transaction.on_commit(lambda: log.append(number))
    return f"ordered {number}"


@task
async def order_async(number: str) -> str:
    """Create an order from an async task."""
    await sync_to_async(create_order)(number)
    return f"ordered {number}"


@task(max_attempts=3, backoff=Backoff(base=timedelta(minutes=10), jitter=0))
def fail_n_times(times: int) -> None:
    """Fail the first `times` attempts."""
    log.append("stumble")
    if log.count("stumble") <= times:
        raise ValueError(f"attempt {log.count('stumble')}")


@task
def fail_permanently() -> None:
    """Fail without a retry."""
    raise DoNotRetry("no use")


@task
def exit_process(code: int) -> None:
    """Try to end the process."""
    raise SystemExit(code)


@task(takes_context=True)
def snooze(context: JobContext, hours: int) -> None:
    """Snooze on the first run only."""
    if context.generation == 1:
        raise Snooze(timedelta(hours=hours))


@task
def enqueue_order(number: str) -> None:
    """Enqueue another job that creates the order."""
    order.enqueue(number)


@task(transactional=True)
def atomic_order(number: str, error: bool = False) -> str:
    """Create an order in the transaction that completes the job."""
    create_order(number)
    if error:
        raise ValueError("rolled back")
    return number


@task(takes_context=True)
def fenced_order(context: JobContext, number: str) -> None:
    """Create orders using context.once(), fence() and complete()."""
    key = context.once("key", lambda: f"{number}-{len(log)}")
    with context.fence():
        create_order(f"{key} kept")
    with context.complete() as completion:
        create_order(f"{key} done")
        completion.result = context.once.__name__


@task
def interrupt() -> None:
    """Simulate Ctrl-C during a test."""
    raise KeyboardInterrupt


@task
def nothing() -> None:
    """Do nothing."""


@task
def poll(minutes: int) -> None:
    """Snooze on every run."""
    raise Snooze(timedelta(minutes=minutes))


@task
def order_later(number: str, hours: int) -> None:
    """Re-enqueue this task hourly, and create the order after `hours` hours."""
    if hours:
        order_later.using(run_after=timedelta(hours=1)).enqueue(number, hours - 1)
    else:
        create_order(number)


@task
def duplicate(number: str) -> None:
    """Create an order without catching the IntegrityError for a duplicate number."""
    create_order(number)


@task(timeout=timedelta(milliseconds=100))
def slow() -> None:
    """Take longer than allowed."""
    time.sleep(0.11)


@task(takes_context=True)
async def fenced_order_async(context: JobContext, number: str) -> None:
    """Async version of `fenced_order`."""
    key = await context.aonce("key", sync_to_async(lambda: number))

    def write() -> None:
        with context.fence():
            create_order(f"{key} kept")
        with context.complete(result=key):
            Order.objects.create(number=f"{key} done", amount=1)

    await sync_to_async(write)()


@task(takes_context=True)
async def atomic_order_async(context: JobContext, number: str, error: bool = False) -> None:
    """Async version of `atomic_order`."""

    def complete() -> None:
        with context.complete() as completion:
            completion.result = atomic_order.func(number, error)

    await sync_to_async(complete)()


@task(takes_context=True)
def write_after_losing_lease(context: JobContext) -> None:
    """Release the job's lease, then attempt a fenced write inside a transaction."""
    consumer.release(context.claimed_job.lease)
    with transaction.atomic():
        create_order("in the block")
        with context.fence():
            create_order("fenced")


@task
def order_in_other_database(number: str) -> None:
    """Place an order in another database, and one that is rolled back."""
    with transaction.atomic(using="other", durable=True):
        Order.objects.using("other").create(number=number, amount=1)
    with suppress(ValueError), transaction.atomic(using="other"):
        Order.objects.using("other").create(number="lost", amount=1)
        raise ValueError


@task
def reenqueue_itself(number: int) -> None:
    """Enqueue a job with this job's unique key, then close all database connections."""
    log.append(reenqueue_itself.using(unique_key="one").enqueue(number).id)
    connections.close_all()
    close_old_connections()


@task(takes_context=True)
def cancel_itself(context: JobContext, by: str) -> None:
    """Check for cancellation before and after requesting it."""
    context.check()
    operations.cancel(context.job_id, by=by)
    context.check()
    log.append("it went on")


@task(takes_context=True)
async def cancel_itself_async(context: JobContext, by: str) -> None:
    """Async version of `cancel_itself`."""
    context.check()
    await sync_to_async(operations.cancel)(context.job_id, by=by)
    context.check()
    log.append("it went on")


@task(rate=Rate(2, per=timedelta(minutes=1)))
def twice_a_minute(number: int = 0) -> None: ...


def order_numbers() -> list[str]:
    return list(Order.objects.order_by("pk").values_list("number", flat=True))
