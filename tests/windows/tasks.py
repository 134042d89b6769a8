import asyncio
import signal
import sys
from importlib import import_module

from asgiref.sync import sync_to_async
from celery import shared_task
from django.contrib.auth.models import Group
from django.db import connection

from django_pgqueue import task

GATE = 1  # The key of an advisory lock that a test holds to keep a job running.


@task(takes_context=True)
def create_group(context) -> None:
    context.check()
    context.progress(0.5)
    with context.complete():
        Group.objects.create(name="sync")


@task(takes_context=True)
async def acreate_group(context) -> None:
    def complete() -> None:
        with context.complete():
            Group.objects.create(name="async")

    await asyncio.sleep(0.01)
    await sync_to_async(complete)()


@shared_task
def create_celery_group() -> None:
    Group.objects.create(name="celery")


@task
def wait_at_gate() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", [GATE])


@task(max_attempts=1)
def print_line() -> None:
    sys.stdout.write("A line.\n")


@task
def press_ctrl_break() -> None:
    signal.raise_signal(signal.SIGBREAK)


@task
def read_version() -> int:
    return import_module("watched").VERSION
