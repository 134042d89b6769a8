"""Tasks that are still running at the shutdown timeout, and that record when they start and end."""

import asyncio
import fcntl
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import count

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_pgqueue import JobContext, task
from django_pgqueue.models import Job

from .notes import FILES, note, wait_for_gate

# Longer than another worker needs to start a job, and well within the second that a task has for its cleanup.
CLEANUP_SECONDS = 0.3
EMAILS = 80


def write(context: JobContext, number: int) -> None:
    connection.cursor().execute("INSERT INTO process_audit VALUES (%s, %s)", [context.job_id, number])


@contextmanager
def record_run(context: JobContext) -> Iterator[None]:
    note("started", job=context.job_id)
    try:
        yield
    finally:
        time.sleep(CLEANUP_SECONDS)
        note("ended", job=context.job_id)


@task(takes_context=True)
def work_unless_locked(context: JobContext) -> str:
    """Use a lock as many Celery tasks use `cache.add()`."""
    try:
        (FILES / "lock").touch(exist_ok=False)
    except FileExistsError:
        return "skipped"
    try:
        with record_run(context):
            if context.generation == 1:
                wait_for_gate("never")
            return "worked"
    finally:
        (FILES / "lock").unlink()


@task(takes_context=True, concurrency=1)
def run_alone(context: JobContext) -> None:
    with record_run(context):
        wait_for_gate("end")


@task(takes_context=True, concurrency=1)
async def arun_alone(context: JobContext) -> None:
    with record_run(context):
        await asyncio.sleep(60)


@task(takes_context=True, concurrency=1)
def run_subprocess_alone(context: JobContext) -> None:
    """Leave a lock to a subprocess, which holds it until it is killed."""
    with (FILES / "lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return note("overlapped")
        command = [sys.executable, "-c", "import time; time.sleep(60)"]
        process = subprocess.Popen(command, pass_fds=[file.fileno()])
    with record_run(context):
        process.wait()


@task
def report_failure(job_id: str) -> None:
    note("callback")


@task(takes_context=True, max_attempts=1, on_failure=report_failure)
def run_once(context: JobContext) -> None:
    with record_run(context):
        wait_for_gate("never")


@task(takes_context=True, max_attempts=1, on_failure=report_failure)
def clean_up_forever(context: JobContext) -> None:
    try:
        note("started", job=context.job_id)
        wait_for_gate("never")
    finally:
        note("cleaning")
        with suppress(SystemExit):
            wait_for_gate("never")
        note("outlived its outcome")


@task(takes_context=True)
def clean_up_at_gate(context: JobContext) -> None:
    try:
        note("started", job=context.job_id)
        wait_for_gate("never")
    finally:
        note("cleaning", job=context.job_id)
        wait_for_gate("clean")
        note("ended", job=context.job_id)


def run_long_query(context: JobContext, block: str) -> None:
    enter = {"": nullcontext, "atomic": transaction.atomic}.get(block) or getattr(context, block)
    with enter():
        connection.cursor().execute("SELECT pg_sleep(60)")


@task(takes_context=True)
def clean_up_after_query(context: JobContext, block: str) -> None:
    try:
        run_long_query(context, block)
    finally:
        write(context, 0)


@task(takes_context=True)
async def aclean_up_after_query(context: JobContext, block: str) -> None:
    def query() -> None:
        try:
            run_long_query(context, block)
        except SystemExit:
            note("interrupted twice")
            raise

    try:
        await sync_to_async(query)()
    finally:
        await sync_to_async(write)(context, 0)


@task(takes_context=True)
def clean_up_inside_block(context: JobContext, block: str) -> None:
    with getattr(context, block)():
        try:
            note("started", job=context.job_id)
            wait_for_gate("never")
        finally:
            note("cleaned up", job=Job.objects.get(pk=context.job_id).pk)


@task(takes_context=True)
def commit_with_callbacks(context: JobContext, has_own_atomic: bool) -> None:
    def callback(number: int) -> None:
        time.sleep(0.02)  # The loop spends most of its time here.
        note("callback", job=context.job_id, number=number)

    for number in count():
        with transaction.atomic() if has_own_atomic else nullcontext(), context.fence():
            write(context, number)
            transaction.on_commit(partial(callback, number))


@task(takes_context=True)
def send_emails(context: JobContext) -> None:
    def send(number: int) -> None:
        if context.generation == 1:
            time.sleep(0.1)
        note("sent", number=number)

    try:
        (FILES / "lock").touch(exist_ok=False)
    except FileExistsError:
        return
    try:
        for number in range(EMAILS):
            context.once(f"email {number}", send, number)
    finally:
        (FILES / "lock").unlink()


def swallow_interruption(context: JobContext) -> str:
    with suppress(BaseException):
        note("started", job=context.job_id)
        wait_for_gate("never")
    note("swallowed", job=context.job_id)
    return "unfinished"


async def aswallow_interruption(context: JobContext) -> str:
    with suppress(BaseException):
        note("started", job=context.job_id)
        await asyncio.sleep(60)
    note("swallowed", job=context.job_id)
    return "unfinished"


@task(takes_context=True)
def swallow(context: JobContext, then: str) -> str:
    if then == "save":
        return context.once("effect", swallow_interruption, context)
    result = swallow_interruption(context)
    with context.complete(result) if then == "complete" else nullcontext():
        return result


@task(takes_context=True)
async def aswallow(context: JobContext, then: str) -> str:
    if then == "save":
        return await context.aonce("effect", aswallow_interruption, context)
    return await aswallow_interruption(context)


@task(takes_context=True)
def ignore_every_interruption(context: JobContext) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    while True:
        note("running", job=context.job_id)
        time.sleep(0.05)


@task(takes_context=True)
def work_after_completion(context: JobContext) -> None:
    with context.complete():
        pass
    with record_run(context):
        wait_for_gate("never")
