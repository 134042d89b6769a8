"""Tasks of many kinds, for the tests of `django_pgqueue.testing`."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from threading import Event
from typing import Any

from asgiref.sync import sync_to_async
from django.db import close_old_connections, connections, transaction

from django_pgqueue import Backoff, DoNotRetry, JobContext, Snooze, consumer, task
from django_pgqueue.operations import transitions
from testproject.shop.models import Order

said: list[Any] = []  # what tasks have said, outside of any transaction


def place(number: str) -> None:
    """Place an order."""
    Order.objects.create(number=number, amount=1)


@task
def order(number: str) -> str:
    """Place an order, and say so once it is committed."""
    with transaction.atomic(durable=True):
        place(number)
        transaction.on_commit(lambda: said.append(number))
    return f"ordered {number}"


@task
async def order_async(number: str) -> str:
    """Do so on an event loop."""
    await sync_to_async(place)(number)
    return f"ordered {number}"


@task(max_attempts=3, backoff=Backoff(base=timedelta(minutes=10), jitter=0))
def stumble(times: int) -> None:
    """Fail so many times."""
    said.append("stumble")
    if said.count("stumble") <= times:
        raise ValueError(f"attempt {said.count('stumble')}")


@task
def give_up() -> None:
    """Fail for good."""
    raise DoNotRetry("no use")


@task
def leave(code: int) -> None:
    """Try to end the process."""
    raise SystemExit(code)


@task(takes_context=True)
def snooze(context: JobContext, hours: int) -> None:
    """Come back later, once."""
    if context.generation == 1:
        raise Snooze(timedelta(hours=hours))


@task
def follow(number: str) -> None:
    """Place an order by another job."""
    order.enqueue(number)


@task(transactional=True)
def in_one(number: str, error: bool = False) -> str:
    """Place an order in the transaction that ends the job."""
    place(number)
    if error:
        raise ValueError("rolled back")
    return number


@task(takes_context=True)
def by_itself(context: JobContext, number: str) -> None:
    """Use all that a context has for one's writes."""
    key = context.once("key", lambda: f"{number}-{len(said)}")
    with context.fence():
        place(f"{key} kept")
    with context.complete() as completion:
        place(f"{key} done")
        completion.result = context.once.__name__


@task
def interrupt() -> None:
    """Be interrupted by whoever runs the tests."""
    raise KeyboardInterrupt


@task
def nothing() -> None:
    """Do nothing."""


@task
def poll(minutes: int) -> None:
    """Come back again and again."""
    raise Snooze(timedelta(minutes=minutes))


@task
def later(number: str, hours: int) -> None:
    """Place an order after so many hours, by a job for each."""
    if hours:
        later.using(run_after=timedelta(hours=1)).enqueue(number, hours - 1)
    else:
        place(number)


@task
def duplicate(number: str) -> None:
    """Place the same order twice, and leave the broken transaction to others."""
    place(number)


@task(timeout=timedelta(milliseconds=100))
def slow() -> None:
    """Take longer than allowed."""
    Event().wait(0.11)


@task(takes_context=True)
async def by_itself_async(context: JobContext, number: str) -> None:
    """Do as `by_itself` on an event loop."""
    key = await context.aonce("key", sync_to_async(lambda: number))
    async with context.fence():
        await sync_to_async(place)(f"{key} kept")
    async with context.complete(result=key):
        await Order.objects.acreate(number=f"{key} done", amount=1)


@task(transactional=True)
async def in_one_async(number: str, error: bool = False) -> str:
    """Do as `in_one` on an event loop."""
    await sync_to_async(place)(number)
    if error:
        raise ValueError("rolled back")
    return number


@task(takes_context=True)
def lose(context: JobContext) -> None:
    """Lose the job, and write on in the middle of a transaction."""
    consumer.release(context.claimed_job.lease)
    with transaction.atomic():
        place("in the block")
        with context.fence():
            place("fenced")


@task
def elsewhere(number: str) -> None:
    """Place an order in another database, and one that is rolled back."""
    with transaction.atomic(using="other", durable=True):
        Order.objects.using("other").create(number=number, amount=1)
    with suppress(ValueError), transaction.atomic(using="other"):
        Order.objects.using("other").create(number="lost", amount=1)
        raise ValueError


@task
def again(left: int) -> None:
    """Enqueue itself under the unique key that it has, and tidy up as old code does."""
    said.append(again.using(unique_key="one").enqueue(left - 1).id)
    connections.close_all()
    close_old_connections()


@task(takes_context=True)
def stop_when_told(context: JobContext, by: str) -> None:
    """Look whether it is cancelled, before and after somebody asks for that."""
    context.check()
    transitions.cancel(context.job_id, by=by)
    context.check()
    said.append("it went on")


@task(takes_context=True)
async def stop_when_told_async(context: JobContext, by: str) -> None:
    """Do so on an event loop."""
    context.check()
    await sync_to_async(transitions.cancel)(context.job_id, by=by)
    context.check()
    said.append("it went on")
