"""The tasks of test_answers.py."""

import asyncio
import os
import signal
from datetime import timedelta

from django.db import connection, transaction

from django_pgqueue import Backoff, JobContext, task

from .notes import FILES, note, wait_for_gate

DAY = timedelta(days=1)


@task(takes_context=True)
def remind(context: JobContext, key: str) -> list[str]:
    context.once("ask", note, "asked", job=context.job_id)
    first = context.receive_answer(key, timeout=timedelta(seconds=0.3), default="timeout")
    context.once("remind", note, "reminded", job=context.job_id)
    return [first, context.receive_answer(key, timeout=DAY)]


@task(takes_context=True, timeout=timedelta(minutes=1))
async def aremind(context: JobContext, key: str) -> list[str]:
    await context.aonce("ask", note, "asked", job=context.job_id)
    first = await context.areceive_answer(key, timeout=timedelta(seconds=0.3), default="timeout")
    await context.aonce("remind", note, "reminded", job=context.job_id)
    async with asyncio.TaskGroup() as group:
        second = group.create_task(context.areceive_answer(key, timeout=DAY))
    return [first, second.result()]


@task(takes_context=True, limit="{key}", ordered=True)
def wait_a_week(context: JobContext, key: str) -> None:
    context.receive_answer(key, timeout=7 * DAY)


async def call_slowly(step: str) -> None:
    note(step)
    while not (FILES / f"gate-{step}").exists():
        await asyncio.sleep(0.05)


def call_slowly_in_thread(step: str) -> None:
    note(step)
    wait_for_gate(step)


@task(takes_context=True)
async def amake_call(context: JobContext) -> None:
    await context.aonce("nested", call_slowly, "nested")


@task(takes_context=True)
async def amake_calls(context: JobContext) -> None:
    await context.aonce("first", call_slowly, "first")
    await context.aonce("second", call_slowly, "second")
    await context.areceive_answer(f"early-{context.job_id}", timeout=DAY)
    await amake_call.acall()


@task(takes_context=True)
def make_call(context: JobContext) -> None:
    context.once("nested", call_slowly_in_thread, "nested")


@task(takes_context=True)
def make_calls(context: JobContext) -> None:
    context.once("first", call_slowly_in_thread, "first")
    context.once("second", call_slowly_in_thread, "second")
    context.receive_answer(f"early-{context.job_id}", timeout=DAY)
    make_call.call()


@task(takes_context=True)
def select_schema_before_each_query(context: JobContext) -> None:
    def select_schema(execute, sql, params, many, details):
        details["cursor"].cursor.execute("SET search_path TO public")
        return execute(sql, params, many, details)

    with connection.execute_wrapper(select_schema):
        context.once("step", int)
        with context.complete():
            pass


@task(takes_context=True, backoff=Backoff(base=timedelta(milliseconds=1)))
def grant_and_die(context):
    """Die before the commit in the first attempt, and right after it in the second."""

    def die():
        os.kill(os.getpid(), signal.SIGKILL)

    def grant():
        connection.cursor().execute("INSERT INTO credits DEFAULT VALUES")
        return die() if context.attempt == 1 else transaction.on_commit(die)

    context.fence_once("credit", grant)
