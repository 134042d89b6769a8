"""The commands that `Project.call()` runs. Each prints its result as JSON."""

import json
import os
import random
import sys
import time
from importlib import import_module
from importlib.metadata import version
from itertools import cycle, islice
from pathlib import Path
from statistics import median

import django
from django.core.management import call_command

from benchmarks.libraries import ALL_LIBRARIES
from benchmarks.records import read_records

RECORDS = Path(os.environ["BENCHMARK_RECORDS"])
SHORT_JOBS = 150
SHORT_JOB_MILLISECONDS = 2
IDLE_SECONDS = 1
ANSWER_PAUSE_SECONDS = (
    0.2  # Long enough for the worker to become idle, and for no notification to be throttled.
)

django.setup()
library = ALL_LIBRARIES[os.environ["BENCHMARK_LIBRARY"]]
adapter = import_module(f"benchmarks.adapters.{library.adapter}")


def setup():
    """Create the tables and return the library's version."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    if hasattr(adapter, "setup"):
        adapter.setup()
    return version(library.requirement.partition("[")[0]) if library.requirement else ""


def fill(count, task_name, *arguments):
    """Enqueue a backlog. The jobs take turns using the arguments, or get different strings of 200 digits."""
    arguments = arguments or [f"{number:0200}" for number in range(int(count))]
    adapter.enqueue_many(task_name, list(islice(cycle(arguments), int(count))))


def enqueue_slowly(count):
    """Enqueue jobs at random intervals that let the worker become idle. The argument is the current time."""
    for _ in range(int(count)):
        time.sleep(random.uniform(0.5, 1.1))
        adapter.enqueue("record_start", str(time.time()))


def run_jobs(count, task_name, argument):
    """Enqueue jobs together, and return their records when each job has written one."""
    RECORDS.write_text("")
    adapter.enqueue_many(task_name, [str(argument)] * count)
    while len(records := read_records(RECORDS)) < count:
        time.sleep(0.02)
    return records


def time_burst(count, seconds):
    """Run short jobs, pause, and return the milliseconds from enqueueing long jobs to the start of the last."""
    run_jobs(SHORT_JOBS, "wait", SHORT_JOB_MILLISECONDS)
    time.sleep(IDLE_SECONDS)
    enqueued_at = time.time()
    records = run_jobs(int(count), "wait", float(seconds) * 1000)
    return (max(started_at for _, started_at in records) - enqueued_at) * 1000


def time_queries(warm_up_seconds, seconds):
    """Run one job with queries at a time, and return the milliseconds that each took after the warm-up."""

    def run_for(seconds):
        records, deadline = [], time.monotonic() + float(seconds)
        while time.monotonic() < deadline:
            records += run_jobs(1, "run_queries", "")
        return [(finished_at - started_at) * 1000 for started_at, finished_at in records]

    run_for(warm_up_seconds)
    return run_for(seconds)


def time_wake_up(count, samples):
    """Return the median milliseconds from sending an answer until its job has it, while `count` other jobs wait."""
    adapter.start_waiting_jobs(int(count))
    return median(adapter.time_wake_up(ANSWER_PAUSE_SECONDS) for _ in range(int(samples)))


COMMANDS = {
    "setup": setup,
    "fill": fill,
    "trickle": enqueue_slowly,
    "burst": time_burst,
    "queries": time_queries,
    "wake-up": time_wake_up,
    # Only the environment of django_pgqueue can import this module.
    "feature": lambda *arguments: import_module("benchmarks.adapters.features").time_case(*arguments),
    "wait": lambda *arguments: import_module("benchmarks.adapters.features").time_wait(*arguments),
    "scaling": lambda name, *arguments: vars(import_module("benchmarks.adapters.scaling"))[name](*arguments),
}

print(json.dumps(COMMANDS[sys.argv[1]](*sys.argv[2:])))
