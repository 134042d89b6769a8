"""The jobs: ordinary tasks, the same ones for every queue that runs `django.tasks`."""

import asyncio
import threading
import time

from .stamps import record_timestamps

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

NAP_SECONDS = 0.01


@task
def noop(text):
    """Do nothing, with an argument of some length."""


@task
async def anoop(text):
    """Do nothing, as a coroutine."""


@task
def nothing():
    """Do nothing."""


@task
def stamp(sent):
    """Note when the job was sent, and when it runs."""
    record_timestamps(sent)


@task
def nap(text=""):
    """Take 10 ms, and note when that began and ended."""
    began = time.time()
    threading.Event().wait(NAP_SECONDS)
    record_timestamps(began)


@task
async def anap(text):
    """The same as a coroutine."""
    began = time.time()
    await asyncio.sleep(NAP_SECONDS)
    record_timestamps(began)
