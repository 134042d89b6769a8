"""Async tasks that enter fenced blocks through `sync_to_async()`. Their writes are rows of `process_audit`."""

import asyncio
import threading
import time
from contextlib import suppress
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_pgqueue import Backoff, JobContext, task

from .notes import note, wait_for_gate
from .reconnect_tasks import record_exception
from .shutdown_tasks import write


@task(takes_context=True)
async def save_items_concurrently(context: JobContext, count: int) -> None:
    """Save each item's number in a block, which fails for every third item, and its negative outside any block."""

    def save_in_block(number: int) -> None:
        with context.fence():
            write(context, number)
            transaction.on_commit(lambda: note("committed", number=number))
            if number % 3 == 0:
                raise LookupError

    async def save_item(number: int) -> None:
        with suppress(LookupError):
            await sync_to_async(save_in_block)(number)

    async with asyncio.TaskGroup() as group:
        for number in range(1, count + 1):
            group.create_task(save_item(number))
            group.create_task(sync_to_async(write)(context, -number))


@task(takes_context=True, backoff=Backoff(base=timedelta(0)))
async def stall_in_first_completion(context: JobContext, where: str) -> None:
    """Write the generation in `complete()`. The first generation then stalls in the way that `where` names."""
    is_cancelled = threading.Event()
    stall = {
        "in a query": lambda: connection.cursor().execute("SELECT pg_sleep(60)"),
        "at a gate": lambda: wait_for_gate("resume"),
        "until cancelled": lambda: is_cancelled.wait(60),
    }[where]

    def complete() -> None:
        with record_exception(context), context.complete(context.generation):
            write(context, context.generation)
            if context.generation == 1:
                stall()

    try:
        await sync_to_async(complete)()
    finally:
        is_cancelled.set()


@task(takes_context=True)
async def loop_with_checks(context: JobContext) -> None:
    def loop() -> None:
        note("started", job=context.job_id)
        with record_exception(context):
            while True:
                context.check()
                time.sleep(0.01)

    await sync_to_async(loop)()
