"""Tasks that hold a lock while a test suspends their worker."""

import ctypes
import os
import signal
from contextlib import closing
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_pgqueue import task

from .notes import note, wait_for_gate


def write_and_wait(context, how=""):
    """Update a row that every generation needs. The first generation then waits with its lock."""
    with connection.cursor() as cursor:
        if how == "advisory":
            cursor.execute("SELECT pg_advisory_lock(1)")
        else:
            cursor.execute("UPDATE ledger SET generations = generations || %s::int", [context.generation])
        note("locked", job=context.job_id, generation=context.generation)
        if context.generation > 1:
            return
        if how == "query":
            cursor.execute("SELECT pg_sleep(600)")
        elif how == "gil":
            ctypes.PyDLL(None).sleep(12)
        elif how == "suspend":
            os.kill(os.getpid(), signal.SIGSTOP)
        wait_for_gate("resume", seconds=110)


@task(takes_context=True)
def complete(context, how=""):
    with context.complete():
        write_and_wait(context, how)


@task(takes_context=True)
def fence(context):
    with context.fence():
        write_and_wait(context)


@task(takes_context=True, transactional=True)
def transactional(context):
    write_and_wait(context)


@task(takes_context=True)
def atomic(context):
    with transaction.atomic():
        write_and_wait(context)


@task(takes_context=True)
def advisory(context):
    write_and_wait(context, "advisory")


@task(takes_context=True)
async def acomplete(context):
    await sync_to_async(complete.func)(context)


@task(takes_context=True)
async def atomic_in_thread(context):
    await sync_to_async(atomic.func, thread_sensitive=False)(context)


@task(takes_context=True, transactional=True, lease=timedelta(minutes=5))
def long_lease(context):
    write_and_wait(context)


@task(takes_context=True)
def advisory_elsewhere(context):
    with closing(connection.copy()) as other:
        other.settings_dict["NAME"] = "postgres"
        other.cursor().execute("SELECT pg_advisory_lock(hashtext(%s))", [connection.settings_dict["NAME"]])
        note("locked", job=context.job_id, generation=context.generation)
        if context.generation == 1:
            wait_for_gate("resume", seconds=110)


@task(takes_context=True)
def in_pipeline(context):
    with transaction.atomic(), connection.connection.pipeline():
        connection.cursor().execute("SELECT 1 FROM ledger FOR UPDATE").fetchall()
        write_and_wait(context)


@task(takes_context=True)
def after_iterator(context):
    with transaction.atomic():
        connection.chunked_cursor().execute("SELECT 1 FROM ledger FOR UPDATE").fetchall()
        write_and_wait(context)
