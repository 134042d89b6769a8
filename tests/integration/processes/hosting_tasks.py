"""Tasks that leave something behind in their process: a thread, a connection, a lock or an event loop."""

import asyncio
import atexit
import multiprocessing.util
import threading
import time
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import connection

from django_pgqueue import JobContext, task

from .notes import note


def query() -> None:
    connection.cursor().execute("SELECT 1")


def print_forever() -> None:
    while True:
        print(end=" ", flush=True)  # noqa: T201


def sleep_in_executor(executor: Executor) -> None:
    with executor:
        executor.submit(time.sleep, 300)
        note("started")


@task
def register_exit_handlers() -> None:
    """Register a handler that takes a while, as sending buffered events does."""
    atexit.register(note, "exit handler")
    atexit.register(time.sleep, 0.2)
    # As if the settings had registered them, the handlers run after the one that waits for subprocesses.
    atexit.unregister(multiprocessing.util._exit_function)
    atexit.register(multiprocessing.util._exit_function)


@task
def leave_thread_running() -> None:
    threading.Thread(target=time.sleep, args=[300], daemon=False).start()
    note("started")


@task
def run_forever(activity: str) -> None:
    if activity in ("threads", "processes"):
        sleep_in_executor(ThreadPoolExecutor() if activity == "threads" else ProcessPoolExecutor(1))
    else:
        note("started")
        print_forever() if activity == "print" else time.sleep(300)


@task
async def arun_forever() -> None:
    note("started")
    await sync_to_async(time.sleep)(300)


@task
def use_database() -> None:
    query()


@task
def leak_connections(count: int) -> int:
    """Connect on `count` threads that never close their connections, and return how many have succeeded."""
    leaked = []

    def connect() -> None:
        query()
        leaked.append(connection.connection)

    for _ in range(count):
        thread = threading.Thread(target=connect)
        thread.start()
        thread.join()
    return len(leaked)


@task(takes_context=True, timeout=timedelta(seconds=0.3))
def time_out(context: JobContext) -> None:
    while True:
        context.check()
        time.sleep(0.01)


def start_loop_and_fail() -> None:
    """Do what `sync_playwright().start()` does to its thread, and never stop the loop."""
    loop = asyncio.new_event_loop()
    loop.close()
    asyncio._set_running_loop(loop)
    raise LookupError("no such element")


@task
def leak_loop() -> None:
    query()
    start_loop_and_fail()


@task(transactional=True)
def leak_loop_in_transaction() -> None:
    start_loop_and_fail()


@task
async def aleak_loop(is_thread_sensitive: bool) -> None:
    await sync_to_async(start_loop_and_fail, thread_sensitive=is_thread_sensitive)()


@task
async def ause_database() -> None:
    await sync_to_async(query)()
    await asyncio.to_thread(query)


@task
def measure(text: str = "") -> None:
    """Take longer for a large argument, as real work does, so that prefetched jobs accumulate."""
    if text:
        time.sleep(0.001)


_LARGE_TEXT = "x" * 1_000_000


@task
def return_text(is_large: bool = False) -> str:
    """Return a result faster than a worker can save it."""
    return _LARGE_TEXT if is_large else ""
