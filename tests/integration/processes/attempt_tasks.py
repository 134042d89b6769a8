"""Tasks for the table of attempts. Each records that its function has started, and misbehaves in its first run."""

import asyncio
import atexit
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import OperationalError, connection

from django_pgqueue import Backoff, DoNotRetry, JobContext, Middleware, Retry, Snooze, task
from django_pgqueue.tasks.middleware import RunningAttempt

from .notes import note, wait_for_gate

NO_DELAY = Backoff(base=timedelta(0))


def connect_to_unavailable_database() -> None:
    other = connection.copy("other")
    other.settings_dict.update(HOST="127.0.0.1", PORT=1)
    other.ensure_connection()


def raise_deadlock() -> None:
    with connection.cursor() as cursor:
        cursor.execute("DO $$ BEGIN RAISE 'a deadlock' USING ERRCODE = '40P01'; END $$")


def misbehave(context: JobContext, how: str) -> None:
    note("started", job=context.job_id)
    if how == "snooze, then no connection":
        how = "snooze" if context.generation == 1 else "always no connection"
    if context.generation > 1 and not how.startswith("always "):
        return
    match how.removeprefix("always "):
        case "error":
            raise ValueError("on purpose")
        case "exit":
            raise SystemExit(1)
        case "retry":
            raise Retry(after=timedelta(0))
        case "do not retry":
            raise DoNotRetry
        case "snooze":
            raise Snooze(timedelta(0))
        case "hang":
            while True:
                context.check()
                time.sleep(0.02)
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "deadlock":
            raise_deadlock()
        case "deadlock in complete" | "deadlock in fence":
            with getattr(context, how.rpartition(" ")[2])():
                raise_deadlock()
        case "no connection":
            connect_to_unavailable_database()
        case "no second connection":
            connection.cursor().execute("SELECT 1")
            connect_to_unavailable_database()


@task(takes_context=True, backoff=NO_DELAY)
def plain(context: JobContext, how: str) -> None:
    misbehave(context, how)


@task(takes_context=True, backoff=NO_DELAY)
async def asynchronous(context: JobContext, how: str) -> None:
    if how == "hang":
        note("started", job=context.job_id)
        await asyncio.sleep(60)
    await sync_to_async(misbehave)(context, how)


@task(takes_context=True, backoff=NO_DELAY, transactional=True)
def transactional(context: JobContext, how: str) -> None:
    misbehave(context, how)


@task(takes_context=True, backoff=NO_DELAY, timeout=timedelta(seconds=0.5))
def with_timeout(context: JobContext, how: str) -> None:
    misbehave(context, how)


@task(takes_context=True, no_retry_on=(OperationalError,))
def with_no_retry_on(context: JobContext, how: str) -> None:
    misbehave(context, how)


@task(takes_context=True, backoff={OperationalError: None})
def with_policy(context: JobContext, how: str) -> None:
    misbehave(context, how)


class MisbehaveBeforeFunction(Middleware):
    @contextmanager
    def wrap_attempt(self, attempt: RunningAttempt) -> Iterator[None]:
        context = attempt.context
        if context.generation == 1:
            note("preparing", job=context.job_id)
            if context.task_result.args == ["hang"]:
                wait_for_gate("never")
            connect_to_unavailable_database()
        yield


@task(takes_context=True, middleware=[MisbehaveBeforeFunction])
def with_middleware(context: JobContext, how: str) -> None:
    note("started", job=context.job_id)


@task
def wait_at_exit() -> None:
    atexit.register(wait_for_gate, "exit")
    atexit.register(note, "exiting")


@task(timeout=timedelta(seconds=0.5), timeout_grace=timedelta(0))
async def block_event_loop(when: str) -> None:
    try:
        if when == "in its cleanup":
            await asyncio.sleep(60)
    finally:
        await asyncio.sleep(0.05)
        note("blocking")
        wait_for_gate("never")
