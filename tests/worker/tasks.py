"""Tasks that the workers of these tests run, in threads, child processes and coroutines."""

import asyncio
import ctypes
import multiprocessing
import os
import re
import signal
import sys
import threading
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import django
from asgiref.sync import sync_to_async
from django.db import connection

from django_pgqueue import Backoff, JobContext, Retry, task
from django_pgqueue.exceptions import JobTimeout, Snooze
from django_pgqueue.models import Job
from tests.integration.processes.notes import note, wait_for_gate

NO_BACKOFF = Backoff(base=timedelta(0), cap=timedelta(0))
SHORT_TIMEOUT = timedelta(seconds=0.5)


class Deliberate(Exception):
    """Raised on purpose."""


class Bare(BaseException):
    """An error that does not inherit from Exception."""


def record_start(context: JobContext, **facts: Any) -> None:
    note("started", job=context.job_id, generation=context.generation, attempt=context.attempt, **facts)


def insert_effect(context: JobContext, text: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO pool_effect (job_id, generation, text) VALUES (%s, %s, %s)",
            [context.job_id, context.generation, text],
        )


@task(takes_context=True)
def add(context: JobContext, one: int, two: int) -> dict[str, int]:
    return {"sum": one + two, "pid": os.getpid()}


@task(takes_context=True)
def begin(context: JobContext) -> None:
    """Record the start and return None."""
    record_start(context)


@task(backoff=Backoff(base=timedelta(seconds=2)))
def fail_with_backoff() -> None:
    """Fail, and retry late enough for the reporter thread to have logged the previous attempt."""
    Job.objects.exists()  # Sentry would name its event after this query.
    fail.func()


@task(backoff=NO_BACKOFF)
def fail() -> None:
    raise Deliberate("always")


@task(takes_context=True, backoff=NO_BACKOFF)
def fail_first(context: JobContext) -> int:
    if context.attempt == 1:
        raise Deliberate("the first time")
    return context.attempt


@task(takes_context=True)
def snooze_first(context: JobContext) -> int:
    if context.generation == 1:
        raise Snooze(timedelta(0))
    return context.attempt


@task(takes_context=True, backoff={Exception: None})
def try_again_once(context: JobContext) -> int:
    if context.attempt == 1:
        try:
            raise Deliberate("the first time")
        except Deliberate as error:
            raise Retry(after=timedelta(0)) from error
    return context.attempt


@task(backoff={LookupError: NO_BACKOFF, KeyError: None})
def raise_key_error() -> None:
    raise KeyError("wrong")


@task(takes_context=True, timeout=SHORT_TIMEOUT, backoff={Exception: None, JobTimeout: NO_BACKOFF})
def spin_the_first_time(context: JobContext) -> int:
    while context.attempt == 1:
        context.check()
    return context.attempt


def _describe_context(context: JobContext) -> dict[str, Any]:
    remaining, deadline = context.remaining, context.deadline
    if remaining is None or deadline is None:
        return {"headers": dict(context.headers), "limits": [remaining, deadline]}
    error = deadline - datetime.now(UTC) - remaining
    return {
        "headers": dict(context.headers),
        "remaining": remaining.total_seconds(),
        "error": abs(error.total_seconds()),
    }


@task(takes_context=True, timeout=timedelta(minutes=10))
def describe_context(context: JobContext) -> dict[str, Any]:
    return _describe_context(context)


@task(takes_context=True, timeout=timedelta(minutes=10))
async def adescribe_context(context: JobContext) -> dict[str, Any]:
    return _describe_context(context)


@task(takes_context=True)
def describe_context_without_timeout(context: JobContext) -> dict[str, Any]:
    return _describe_context(context)


@task(max_attempts=1)
def raise_or_return_object(how: str) -> object:
    match how:
        case "SystemExit":
            raise SystemExit(3)
        case "KeyboardInterrupt":
            raise KeyboardInterrupt
        case "Bare":
            raise Bare("bare")
        case "CancelledError":
            raise asyncio.CancelledError
    return object()


@task(takes_context=True)
def hold(context: JobContext, gate: str) -> int:
    record_start(context)
    wait_for_gate(gate)
    return os.getpid()


@task(takes_context=True)
def hold_and_fail(context: JobContext, gate: str) -> None:
    record_start(context)
    wait_for_gate(gate)
    raise Deliberate("after the gate")


@task(takes_context=True)
def check_until_stopped(context: JobContext) -> None:
    record_start(context)
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        context.check()
        threading.Event().wait(0.02)


@task(takes_context=True)
def spin(context: JobContext) -> None:
    """Run for five minutes without checking for cancellation."""
    record_start(context, pid=os.getpid())
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        threading.Event().wait(0.01)


@task(takes_context=True)
def compute_until_gate_opens(context: JobContext, gate: str) -> None:
    record_start(context)
    while not _is_gate_open(gate):
        sum(number * number for number in range(100_000))


@task(takes_context=True)
async def anap_for_long(context: JobContext) -> None:
    """Sleep until cancelled, and record the cancellation."""
    record_start(context)
    try:
        await asyncio.sleep(300)
    except asyncio.CancelledError:
        note("cancelled", job=context.job_id)
        raise


@task(takes_context=True, timeout=SHORT_TIMEOUT, max_attempts=1)
def spin_too_long(context: JobContext) -> None:
    record_start(context)
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        sum(number for number in range(50))
        context.check()


@task(takes_context=True, timeout=timedelta(seconds=0.1), max_attempts=1)
def spin_until_timeout(context: JobContext) -> None:
    while True:
        time.sleep(0.001)
        context.check()


@task(takes_context=True, timeout=SHORT_TIMEOUT, max_attempts=1)
def sleep_too_long(context: JobContext) -> None:
    """Sleep uninterruptibly past the timeout, then try to write with the lost lease."""
    record_start(context)
    try:
        time.sleep(2.0)
    finally:
        try:
            with context.complete("too late"):
                insert_effect(context, "too late")
        except BaseException as error:
            note("late", job=context.job_id, error=type(error).__name__)
            raise


@task(timeout=SHORT_TIMEOUT, max_attempts=1)
def block_forever() -> None:
    """Open a connection, then block forever in a call that cannot be interrupted."""
    connection.ensure_connection()
    threading.Event().wait()


@task(timeout=SHORT_TIMEOUT, max_attempts=1)
async def ablock_forever() -> None:
    """Block the event loop forever."""
    threading.Event().wait()


@task(takes_context=True, max_attempts=1)
def complete_and_fail(context: JobContext) -> None:
    with context.complete("by itself"):
        insert_effect(context, "once")
    raise Deliberate("after the end")


@task(takes_context=True, max_attempts=1)
def fence_and_fail(context: JobContext) -> None:
    with context.fence():
        insert_effect(context, "kept")
    with context.fence():
        insert_effect(context, "rolled back")
        raise Deliberate("inside the block")


@task(takes_context=True, transactional=True, backoff=NO_BACKOFF)
def write_and_fail_first(context: JobContext) -> None:
    insert_effect(context, f"attempt {context.attempt}")
    if context.attempt == 1:
        raise Deliberate("half way")


@task(takes_context=True, backoff=NO_BACKOFF)
def send_once(context: JobContext) -> Any:
    def send() -> str:
        note("sent", job=context.job_id, generation=context.generation)
        return f"by generation {context.generation}"

    answer = context.once("mail", send)
    if context.attempt == 1:
        raise Deliberate("after the mail")
    return answer


@task(takes_context=True)
def naps(context: JobContext, seconds: float) -> None:
    record_start(context)
    threading.Event().wait(seconds)


# Only for child processes


@task(takes_context=True, backoff=NO_BACKOFF)
def die_first(context: JobContext, how: str) -> int:
    """End the process in the first attempt."""
    record_start(context)
    if context.attempt > 1:
        return os.getpid()
    wait_for_gate(how)
    match how:
        case "exit":
            os._exit(7)
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "segfault":
            signal.signal(signal.SIGSEGV, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGSEGV)
        case "terminate":
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait(60)
    return 0


@task(takes_context=True, max_attempts=1)
def leak_forked_process(context: JobContext, gate: str, dies: bool) -> None:
    """Fork a process that keeps the inherited files open until the gate opens, then return or crash."""
    left = os.fork()
    if left == 0:
        try:
            wait_for_gate(gate)
        finally:
            os._exit(0)
    os.setpgid(left, left)  # Leave the child's process group, which the worker kills.
    record_start(context, left=left)
    if dies:
        os.kill(os.getpid(), signal.SIGKILL)


@task(takes_context=True)
def fork_and_continue(context: JobContext, how: str) -> int:
    """Fork, and let the forked process return from the task or raise SystemExit."""
    insert_effect(context, "before the fork")
    pid = os.getpid()
    left = os.fork()
    if left == 0 and how == "raises":
        raise SystemExit(0)
    if left != 0:
        record_start(context, left=left)
    return pid if left != 0 else -1


@task(takes_context=True)
def complete_and_die(context: JobContext) -> None:
    with context.complete("by itself"):
        insert_effect(context, f"generation {context.generation}")
    record_start(context)
    os.kill(os.getpid(), signal.SIGKILL)


@task()
def length(text: str) -> int:
    return len(text)


@task(takes_context=True)
def hold_gil(context: JobContext, seconds: float) -> str:
    """Stay in one C call that does not release the GIL."""
    record_start(context)
    ctypes.PyDLL(None).usleep(int(seconds * 1_000_000))
    return "kept"


@task(takes_context=True)
def suspend_own_process(context: JobContext) -> None:
    """Suspend the current process with SIGSTOP."""
    record_start(context)
    os.kill(os.getpid(), signal.SIGSTOP)


@task(takes_context=True, lease=timedelta(seconds=60))
def hold_for_a_longer_lease(context: JobContext, gate: str) -> None:
    record_start(context)
    wait_for_gate(gate)


@task(takes_context=True)
def match_regex_forever(context: JobContext) -> None:
    """Stay in one C call that computes, and does not release the GIL."""
    record_start(context)
    re.match(r"(a+)+$", "a" * 40 + "b")


@task(takes_context=True)
async def amatch_regex_forever(context: JobContext) -> None:
    """Hold the GIL in a CPU-bound C call on the event loop."""
    record_start(context)
    re.match(r"(a+)+$", "a" * 40 + "b")


# Async


@task(takes_context=True)
async def anap(context: JobContext, seconds: float) -> list[int]:
    started_at = time.monotonic()
    await asyncio.sleep(seconds)
    note("slept", job=context.job_id, started_at=started_at, ended=time.monotonic())
    return [threading.get_ident(), id(asyncio.get_running_loop())]


@task(takes_context=True)
async def block_the_loop(context: JobContext, seconds: float) -> bool:
    record_start(context)
    time.sleep(seconds)
    return context.lease_lost


@task(takes_context=True, max_attempts=1)
async def meet_inside_a_fence(context: JobContext, mine: str, other: str, fails: bool) -> None:
    """Write inside a fence and stay in it until the gate named `other` opens."""

    def write_and_wait() -> None:
        with context.fence():
            insert_effect(context, mine)
            note(f"inside {mine}")
            wait_for_gate(other)
            if fails:
                raise Deliberate("inside the block")

    await sync_to_async(write_and_wait)()


def _is_gate_open(other: str) -> bool:
    try:
        wait_for_gate(other, seconds=0)
    except TimeoutError:
        return False
    return True


@task(takes_context=True, timeout=SHORT_TIMEOUT, max_attempts=1)
async def anap_too_long(context: JobContext) -> None:
    record_start(context)
    await asyncio.sleep(30)


@task(max_attempts=1)
async def araise_or_return_object(how: str) -> object:
    return raise_or_return_object.func(how)


# Tasks that start processes or threads


def double(number: int) -> int:
    return number * 2


@task()
def compute_in_a_pool() -> list[int]:
    # Only forked processes inherit the app registry, and Python does not fork by default.
    with multiprocessing.Pool(2, initializer=django.setup) as pool:
        return pool.map(double, [1, 2, 3])


@task()
def start_and_terminate() -> int | None:
    """Start a subprocess, terminate it immediately and return its exit code."""
    process = multiprocessing.get_context("fork").Process(target=threading.Event().wait)
    process.start()
    process.terminate()
    process.join(60)
    process.kill()
    return process.exitcode


@task()
def leave_a_thread() -> None:
    threading.Thread(target=threading.Event().wait, daemon=False).start()


@task
def poll(seconds: float) -> None:
    time.sleep(seconds)
    raise Snooze(timedelta(hours=1))


@task
async def apoll(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise Snooze(timedelta(hours=1))


@task(takes_context=True)
async def await_forever(context: JobContext) -> None:
    record_start(context)
    await asyncio.Event().wait()


@task
def get_switch_interval() -> float:
    return sys.getswitchinterval()
