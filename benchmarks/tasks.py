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
    """Record the job's enqueue time and start time."""
    record_timestamps(sent)


@task
def nap(text=""):
    """Sleep for 10 ms and record the start and end times."""
    began = time.time()
    threading.Event().wait(NAP_SECONDS)
    record_timestamps(began)


@task
async def anap(text):
    """Sleep asynchronously for 10 ms and record the start and end times."""
    began = time.time()
    await asyncio.sleep(NAP_SECONDS)
    record_timestamps(began)
