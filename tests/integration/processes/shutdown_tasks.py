"""Tasks that are in a fenced block at the shutdown timeout. Their writes are rows of `process_audit`."""

import ctypes
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_pgqueue import JobContext, task

from .notes import note, wait_for_gate


def write(context: JobContext, number: int = 0) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO process_audit VALUES (%s, %s)", [context.job_id, number])
    note("written", job=context.job_id, is_stopping=context.should_stop)


@task(takes_context=True)
def wait_in_block(context: JobContext, block: str = "fence") -> None:
    with getattr(context, block)():
        write(context)
        wait_for_gate("end")


@task(takes_context=True, transactional=True)
def run_long_query(context: JobContext) -> None:
    write(context)
    connection.cursor().execute("SELECT pg_sleep(60)")


@task(takes_context=True)
async def await_block(context: JobContext) -> None:
    await sync_to_async(wait_in_block.func)(context, "complete")


@task(takes_context=True)
def wait_in_outer_transaction(context: JobContext) -> None:
    with transaction.atomic():
        with context.fence():
            write(context)
        wait_for_gate("end")


@task(takes_context=True)
def wait_in_block_on_own_thread(context: JobContext) -> None:
    with ThreadPoolExecutor(1) as executor:
        executor.submit(wait_in_block.func, context).result()


@task(takes_context=True)
def commit_and_wait(context: JobContext) -> None:
    with context.fence():
        write(context)
    wait_for_gate("never")


@task(takes_context=True)
def commit_outer_transaction(context: JobContext) -> None:
    with transaction.atomic(), context.fence():
        write(context)


@task(takes_context=True)
def hold_gil_in_block(context: JobContext) -> None:
    with context.fence():
        write(context)
        ctypes.PyDLL(None).sleep(60)


@task(takes_context=True)
def loop_over_blocks(context: JobContext) -> None:
    for number in count(context.generation * 1_000_000):
        try:
            with context.fence():
                write(context, number)
                connection.cursor().execute("SELECT pg_sleep(0.05)")
        except Exception:
            note("skipped")
