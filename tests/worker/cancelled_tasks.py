"""Tasks without a timeout that react to their cancellation in different ways."""

import asyncio
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import transaction

from django_pgqueue import DoNotRetry, JobCancelled, JobContext, Middleware, Retry, task
from django_pgqueue.tasks.middleware import RunningAttempt
from tests.integration.processes.notes import note, wait_for_gate
from tests.worker.tasks import insert_effect
from tests.worker.timeout_tasks import run_query

OPTIONS = {"takes_context": True, "timeout_grace": timedelta(minutes=5)}


def wait_until_cancelled(context: JobContext) -> None:
    while not context.claimed_job.is_cancel_requested:
        time.sleep(0.01)


ACTIVITIES = {
    "python": lambda context: None,
    "check": JobContext.check,
    "system call": lambda context: time.sleep(300),
    "query": lambda context: run_query(),
    "short queries": lambda context: run_query(0),
    "transaction": lambda context: transaction.atomic(run_query)(),
}


@task(**OPTIONS)
def clean_up(context: JobContext, activity: str) -> None:
    try:
        note("started", job=context.job_id, subprocess=subprocess.Popen(["sleep", "120"]).pid)
        while True:
            ACTIVITIES[activity](context)
    except JobCancelled:
        run_query(0.2)  # A second interruption would arrive meanwhile.
        with context.fence():
            insert_effect(context, "except")
        raise
    finally:
        insert_effect(context, "finally")


@task(**OPTIONS)
async def aclean_up(context: JobContext, activity: str) -> None:
    try:
        note("started", job=context.job_id, subprocess=subprocess.Popen(["sleep", "120"]).pid)
        await (sync_to_async(run_query)() if activity == "query" else asyncio.sleep(300))
    except asyncio.CancelledError:
        await sync_to_async(insert_effect)(context, "except")
        raise
    finally:
        await sync_to_async(insert_effect)(context, "finally")


@task(**OPTIONS)
def react(context: JobContext, reaction: str) -> str:
    with suppress(JobCancelled):
        note("started", job=context.job_id)
        time.sleep(300)
    note("cleaning up", job=context.job_id)
    match reaction:
        case "raise":
            raise LookupError("The cleanup has failed.")
        case "crash":
            os._exit(3)
        case "hang":
            time.sleep(300)
    return "returned"


@task(takes_context=True, timeout_grace=timedelta(seconds=2))
def commit_and_continue(context: JobContext, block: str) -> None:
    def report_cancellation() -> None:
        wait_until_cancelled(context)
        note("cancelled", job=context.job_id)

    threading.Thread(target=report_cancellation).start()
    note("started", job=context.job_id)
    wait_for_gate("commit")
    try:
        with getattr(context, block)():
            insert_effect(context, block)
        wait_for_gate("end")
    except JobCancelled:
        time.sleep(0.5)  # Long enough for the worker to enforce a grace period that has already ended.
        note("cleaned up", job=context.job_id)
        raise
    note("ended", job=context.job_id)


class WaitForCancellation(Middleware):
    @contextmanager
    def wrap_attempt(self, attempt: RunningAttempt) -> Iterator[None]:
        note("started", job=attempt.context.job_id)
        wait_until_cancelled(attempt.context)
        yield


@task(**OPTIONS, middleware=[WaitForCancellation])
def start_late(context: JobContext) -> None:
    note("called", job=context.job_id)


def refund(ending: str) -> None:
    error = LookupError("the refund has failed")
    match ending:
        case "error":
            raise error
        case "Retry":
            raise Retry
        case "Retry with a cause":
            raise Retry from error
        case "DoNotRetry":
            raise DoNotRetry
        case "group":
            raise ExceptionGroup("", [DoNotRetry()])


@task(**OPTIONS)
def refund_finally(context: JobContext, ending: str) -> None:
    try:
        note("started", job=context.job_id)
        wait_until_cancelled(context)
        context.check()
    finally:
        refund(ending)


@task(**OPTIONS)
async def arefund_finally(context: JobContext, ending: str) -> None:
    try:
        note("started", job=context.job_id)
        while True:
            await asyncio.sleep(0.01)
            context.check()
    finally:
        refund(ending)


@task(**OPTIONS)
def save_batches(context: JobContext) -> None:
    note("started", job=context.job_id)
    while True:
        with context.fence():
            time.sleep(0.3)


@task(**OPTIONS)
def refund_without_check(context: JobContext) -> None:
    note("started", job=context.job_id)
    wait_until_cancelled(context)
    refund("error")
