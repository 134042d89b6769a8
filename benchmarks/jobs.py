"""The code that jobs run. Each library's tasks call these functions."""

import asyncio
import os
import time
from functools import cache

from .models import Note

QUERIES = 20
STEPS = 10


@cache
def report_active_worker():
    """Tell `Project.count_active_workers()` that this worker has started a job."""
    with open(os.environ["BENCHMARK_ACTIVE_WORKERS"], "a") as file:
        file.write(f"{os.environ['BENCHMARK_WORKER']}\n")


def record_time(value):
    """Append a number and the current time to the file that `Project.read_records()` reads."""
    now = time.time()
    report_active_worker()
    with open(os.environ["BENCHMARK_RECORDS"], "a") as file:
        file.write(f"{value} {now}\n")


def insert_note(text):
    """Insert one row with the ORM."""
    report_active_worker()
    Note.objects.create(text=text)


def edit_note(text):
    """Run five queries with the ORM: an insert, three reads by primary key and an update."""
    report_active_worker()
    pk = Note.objects.create(text=text).pk
    note = Note.objects.get(pk=pk)
    Note.objects.filter(pk=pk - 1).exists()
    list(Note.objects.order_by("-pk")[:10])
    note.save(update_fields=["text"])


def wait(milliseconds):
    """Record the job's length and its start, and sleep."""
    record_time(milliseconds)
    time.sleep(float(milliseconds) / 1000)


async def wait_async(milliseconds):
    """Record the job's length and its start, and sleep without blocking the event loop."""
    record_time(milliseconds)
    await asyncio.sleep(float(milliseconds) / 1000)


def run_queries(_):
    """Run small queries, and record when they started and ended."""
    started_at = time.time()
    for number in range(QUERIES):
        Note.objects.filter(pk=number).first()
    record_time(started_at)


def compute(_):
    """Run Python code for longer than any sample lasts."""
    report_active_worker()
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        sum(number * number for number in range(1000))
