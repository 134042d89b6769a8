"""The commands that `Project.call()` runs. Each prints its result as JSON."""

import json
import os
import random
import sys
import time
from importlib import import_module
from importlib.metadata import version

import django
from django.core.management import call_command

from benchmarks.libraries import LIBRARIES

django.setup()
library = LIBRARIES[os.environ["BENCHMARK_LIBRARY"]]
adapter = import_module(f"benchmarks.adapters.{library.adapter}")


def make_arguments(count):
    """Return different strings of 200 digits."""
    return [f"{number:0200}" for number in range(int(count))]


def setup():
    """Create the tables and return the library's version."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    if hasattr(adapter, "setup"):
        adapter.setup()
    return version(library.requirement.partition("[")[0]) if library.requirement else ""


def fill(count, task_name):
    """Enqueue a backlog."""
    start = time.perf_counter()
    adapter.enqueue_many(task_name, make_arguments(count))
    return {"seconds": time.perf_counter() - start}


def enqueue_slowly(count):
    """Enqueue jobs at random intervals that let the worker become idle. The argument is the current time."""
    for _ in range(int(count)):
        time.sleep(random.uniform(0.5, 1.1))
        adapter.enqueue("record_start", str(time.time()))


COMMANDS = {
    "setup": setup,
    "fill": fill,
    "trickle": enqueue_slowly,
}

print(json.dumps(COMMANDS[sys.argv[1]](*sys.argv[2:])))
