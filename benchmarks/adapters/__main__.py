"""python -m benchmarks.adapters NAME describe|setup|fill COUNT KIND|one COUNT|pickup COUNT SHORTEST LONGEST."""

import json
import os
import random
import sys
import threading
import time
from importlib import import_module

from . import TEXT

WARM_UP = 50


def describe(adapter):
    """Return the adapter's settings, tables, queries and worker commands."""
    names = ("TABLES", "LEFT", "CHECK", "MARK", "WORKERS")
    if hasattr(adapter, "DATABASES"):
        settings = f"`CONN_MAX_AGE={adapter.DATABASES['default'].get('CONN_MAX_AGE', 0)}`"
    else:
        settings = getattr(adapter, "SETTINGS", "")
    return {"settings": settings, **{name.lower(): getattr(adapter, name, "SELECT 0") for name in names}}


def setup(adapter):
    """Create the tables."""
    adapter.setup()


def fill(adapter, count, kind):
    """Time a bulk enqueue."""
    began = time.perf_counter()
    adapter.fill(int(count), kind)
    return {"seconds": time.perf_counter() - began}


def enqueue_individually(adapter, count):
    """Enqueue one by one, each in its own transaction."""
    for _ in range(WARM_UP):
        adapter.enqueue(TEXT)
    began = time.perf_counter()
    for _ in range(int(count)):
        adapter.enqueue(TEXT)
    return {"seconds": time.perf_counter() - began}


def pickup(adapter, count, shortest, longest):
    """Enqueue timestamp jobs at random intervals. Return the start and end time of each call."""
    calls = []
    for _ in range(int(count)):
        threading.Event().wait(random.uniform(float(shortest), float(longest)))
        sent = time.time()
        adapter.stamp(sent)
        calls.append((sent, time.time()))
    return calls


def main(name, command, *arguments):
    """Run one command and print its answer as the last line."""
    module = f"benchmarks.adapters.{name}"
    if "DJANGO_SETTINGS_MODULE" not in os.environ and name in ("pgqueue", "django_tasks_db", "django_ox"):
        os.environ["DJANGO_SETTINGS_MODULE"] = module
    adapter = import_module(module)
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        import django

        django.setup()
    commands = {
        "describe": describe,
        "setup": setup,
        "fill": fill,
        "one": enqueue_individually,
        "pickup": pickup,
    }
    answer = commands[command](adapter, *arguments)
    print(json.dumps(answer))


main(*sys.argv[1:])
