"""Tasks that time out and clean up, or that leave subprocesses running."""

import asyncio
import os
import signal
import subprocess
import threading
import time
from contextlib import nullcontext, suppress
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.template import Context, Engine

from django_pgqueue import Backoff, JobContext, JobTimeout, task
from django_pgqueue.current_job import CURRENT_JOB
from tests.integration.processes.notes import note, wait_for_gate
from tests.worker.tasks import insert_effect

OPTIONS = {"takes_context": True, "timeout": timedelta(seconds=0.7), "timeout_grace": timedelta(minutes=5)}
LONG_BACKOFF = Backoff(base=timedelta(hours=1))  # The test decides when the retry starts.


class SoftTimeout(Exception):
    pass


def run_query(seconds: float = 300) -> None:
    connection.cursor().execute("SELECT pg_sleep(%s)", [seconds])


def compute() -> None:
    time.sleep(0.01)
    if threading.current_thread() is not threading.main_thread():  # A child needs no check.
        CURRENT_JOB.get().raise_if_timed_out()


ACTIVITIES = {
    "python": compute,
    "system call": lambda: time.sleep(300),
    "query": run_query,
    "short queries": lambda: run_query(0),
    "transaction": transaction.atomic(run_query),
}


@task(**OPTIONS)
def clean_up(context: JobContext, activity: str) -> None:
    try:
        while True:
            ACTIVITIES[activity]()
    except JobTimeout:
        with context.fence():
            insert_effect(context, "cleanup")
        with suppress(JobTimeout), context.complete():
            insert_effect(context, "completion")


# The query must start before the timeout, or it is not cancelled.
@task(**{**OPTIONS, "timeout": timedelta(seconds=2)})
async def aclean_up(context: JobContext, activity: str) -> None:
    try:
        await (sync_to_async(run_query)() if activity == "query" else asyncio.sleep(300))
    except asyncio.CancelledError:
        await sync_to_async(insert_effect)(context, "cleanup")


@task(**OPTIONS, transactional=True)
def ignore_timeout_in_transaction(context: JobContext) -> None:
    with suppress(JobTimeout):
        run_query()
    insert_effect(context, "completion")


@task(**OPTIONS)
def reach_soft_timeout(context: JobContext, survive: bool) -> None:
    with suppress(SoftTimeout) if survive else nullcontext():
        run_query()
    with context.complete():
        insert_effect(context, "completion")


# Only an integration's own task class has this attribute.
object.__setattr__(reach_soft_timeout, "soft_timeout_error", SoftTimeout)


@task(**OPTIONS)
def clean_up_slowly(context: JobContext) -> None:
    try:
        run_query()
    finally:
        note("cleaning up", job=context.job_id)
        wait_for_gate("never")


@task(**OPTIONS)
def send_reminder(context: JobContext) -> None:
    template = Engine().from_string("{% if customer.debt > 0 %}please pay{% else %}all paid{% endif %}")
    note("sent", job=context.job_id, text=template.render(Context({"customer": {"debt": run_query}})))


@task(**OPTIONS)
def reach_end_of_fence_after_timeout(context: JobContext) -> None:
    with context.fence():
        insert_effect(context, "late")
        while not context.claimed_job.is_stopped_by_timeout:
            time.sleep(0.01)


def call_slow_service(context: JobContext) -> str:
    note("called", job=context.job_id)
    while not context.claimed_job.is_stopped_by_timeout:
        time.sleep(0.01)
    time.sleep(0.2)
    return "receipt"


@task(**OPTIONS)
def commit_late(context: JobContext) -> str:
    with transaction.atomic():
        insert_effect(context, "row")
        return call_slow_service(context)


@task(**OPTIONS, transactional=True)
def complete_late(context: JobContext) -> None:
    insert_effect(context, "row")
    call_slow_service(context)


@task(**OPTIONS, backoff=LONG_BACKOFF)
def charge_late(context: JobContext) -> str:
    return context.once("charge", call_slow_service, context)


@task(**OPTIONS, backoff=LONG_BACKOFF)
async def acharge_late(context: JobContext) -> str:
    return await context.aonce("charge", call_slow_service, context)


def download() -> None:
    time.sleep(3)  # The slow line.


@task(**OPTIONS)
def download_and_query(context: JobContext) -> None:
    download()
    run_query(0)


@task(**{**OPTIONS, "timeout_grace": timedelta(seconds=1)})
def download_past_grace_period(context: JobContext) -> None:
    download()


@task(**OPTIONS)
async def adownload(context: JobContext, how: str) -> None:
    if how == "blocking":
        download()
    elif how == "sync_to_async":
        await sync_to_async(download)()
    await asyncio.sleep(300)  # The slow line.


@task(**OPTIONS, no_retry_on=(Exception,))
def never_retry(context: JobContext) -> None:
    run_query()


@task(**{**OPTIONS, "timeout_grace": timedelta(0)}, no_retry_on=(Exception,))
def never_retry_without_grace(context: JobContext) -> None:
    run_query()


@task(**{**OPTIONS, "timeout_grace": timedelta(0)}, backoff={Exception: None})
def have_no_backoff_without_grace(context: JobContext) -> None:
    run_query()


@task(timeout=timedelta(seconds=0.1), timeout_grace=timedelta(0))
def compute_forever() -> None:
    while True:
        pass


@task
def start_subprocesses(ignores_timeout: bool) -> None:
    program = subprocess.Popen(["sleep", "120"])
    if not (fork := os.fork()):
        time.sleep(120)
        os._exit(0)
    note("started", subprocesses=[program.pid, fork])
    if ignores_timeout:
        with suppress(JobTimeout):
            program.wait()
    program.wait()


def lose_signal() -> None:
    """Wait for a signal, and discard it before its handler can run."""
    signal.sigwait([signal.SIGUSR1])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])


class InterruptedFinalizer:
    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def __del__(self) -> None:
        while signal.SIGUSR1 not in signal.sigpending():
            time.sleep(0.005)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
        time.sleep(self.seconds)


@task(**OPTIONS)
def miss_first_signal(context: JobContext, place: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    try:
        match place:
            case "before a system call":
                lose_signal()
                time.sleep(300)
            case "in a finalizer":
                InterruptedFinalizer(0)
                time.sleep(300)
            case "in a finalizer that blocks":
                InterruptedFinalizer(300)
            case "in a wait that restarts":  # As in C code, the handler does not run in between.
                while signal.sigtimedwait([signal.SIGUSR1], 2):
                    note("signal", job=context.job_id)
                context.check()
    finally:
        time.sleep(0.7)  # All remaining signals would arrive meanwhile.
        note("cleaned up", job=context.job_id)
