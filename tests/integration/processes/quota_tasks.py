"""Tasks that wait for a quota, make progress between failures, or are debounced."""

import asyncio
import os
import signal
import time
from contextlib import suppress
from datetime import timedelta

from django_pgqueue import Backoff, JobContext, Limit, Rate, Snooze, task

from .notes import note, wait_for_gate
from .reconnect_tasks import record_exception

API = Limit("quota-api", rate=Rate(20, burst=1))
NO_DELAY = Backoff(base=timedelta(milliseconds=1))


@task(takes_context=True)
def spend(context: JobContext, cost: float) -> None:
    note("started", job=context.job_id)
    with record_exception(context):
        context.spend(API, cost)
    note("spent", job=context.job_id)


@task(takes_context=True)
async def aspend(context: JobContext, cost: float) -> None:
    note("started", job=context.job_id)
    with record_exception(context):
        await context.aspend(API, cost)
    note("spent", job=context.job_id)


@task(takes_context=True)
def spend_in_call(context: JobContext, cost: float) -> None:
    spend.call(cost)


@task(takes_context=True)
def spend_and_skip_errors(context: JobContext, cost: float) -> None:
    with suppress(Exception):
        spend.func(context, cost)


@task(takes_context=True)
async def aspend_and_skip_errors(context: JobContext, cost: float) -> None:
    await asyncio.gather(aspend.func(context, cost), context.aspend(API, cost), return_exceptions=True)


@task(takes_context=True)
def spend_and_hang(context: JobContext) -> None:
    context.spend(API)
    note("spent", job=context.job_id, remaining=context.remaining.total_seconds())
    wait_for_gate("never")


@task()
def throttle() -> None:
    raise Snooze(timedelta(hours=1), pause_limit=API)


@task(takes_context=True, backoff=NO_DELAY)
def agent(context: JobContext, how: str) -> int:
    """Save one more value in each of four attempts, and then end the attempt in the given way."""
    if context.attempt == 5:
        return context.attempt
    for number in range(context.attempt):
        context.once(f"step-{number}", int)
    note("saved", job=context.job_id)
    if how == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "hang":
        wait_for_gate("never")
    raise ConnectionError


@task(takes_context=True, backoff=NO_DELAY)
async def aagent(context: JobContext, how: str) -> int:
    if context.attempt == 5:
        return context.attempt
    for number in range(context.attempt):
        await context.aonce(f"step-{number}", int)
    raise ConnectionError


@task(unique_key="doc", on_duplicate="replace", max_delay=timedelta(seconds=1), concurrency=1)
def index(version: int) -> None:
    note("indexed", version=version)
    time.sleep(0.05)


@task(takes_context=True)
def spend_beyond_max_memory(context: JobContext, megabytes: int) -> int:
    ballast = b"x" * megabytes * 1024**2
    while not context.should_stop:
        time.sleep(0.01)
    context.spend(API, 20)
    context.spend(API)  # Waits for a second.
    return len(ballast)


@task(takes_context=True)
def spend_after_completion(context: JobContext) -> None:
    with context.complete():
        pass
    while not context.should_stop:
        time.sleep(0.01)
    context.spend(API, 20)
    context.spend(API)
