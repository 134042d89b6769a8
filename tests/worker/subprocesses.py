"""Helpers for tests that run workers as subprocesses."""

import json
from collections.abc import Callable
from contextlib import suppress

import psutil

from tests.support.harness import ProcessHarness, Worker

TASKS = "tests.worker.tasks"
LONG_LEASE_FLAGS = ("--lease", "60")  # far more than a test takes

StartWorker = Callable[..., Worker]


def enqueue_with_followers(harness: ProcessHarness, task: str, args: list[object], *, behind: int) -> int:
    """Enqueue a job followed by `behind` jobs of the `mark` task, and return the first ID.

    All jobs are committed together, so that a single claim can take them.
    """
    rows = harness.sql(
        "INSERT INTO django_pgqueue_job (task, payload, priority)"
        " SELECT CASE n WHEN 0 THEN %s ELSE %s END,"
        "        jsonb_build_object('args', CASE n WHEN 0 THEN %s::jsonb ELSE '[]' END, 'kwargs', '{}'::jsonb), -n"
        " FROM generate_series(0, %s) AS n RETURNING id",
        f"tests.integration.processes.tasks.{task}",
        "tests.integration.processes.tasks.mark",
        json.dumps(args),
        behind,
    )
    return min(int(row["id"]) for row in rows)


def get_effects(harness: ProcessHarness, job: int) -> list[str]:
    """Return the side effects that the job committed, in order."""
    rows = harness.sql("SELECT text FROM pool_effect WHERE job_id = %s ORDER BY ctid", job)
    return [row["text"] for row in rows]


def start_process_worker(harness: ProcessHarness, *flags: str, **kwargs: object) -> Worker:
    """Start a worker whose jobs run in two child processes."""
    return harness.worker("--pool", "processes", "--concurrency", "2", *flags, **kwargs)


def get_pool_children(worker: Worker) -> list[psutil.Process]:
    """Return the child processes that run jobs, excluding helpers such as the resource tracker."""
    found = []
    for child in psutil.Process(worker.pid).children():
        with suppress(psutil.NoSuchProcess):  # The child may exit in the meantime.
            if "spawn_main" in " ".join(child.cmdline()):
                found.append(child)
            else:  # Of the worker's other processes, only the fork server has children.
                found += [each for each in child.children() if is_running(each.pid)]
    return found


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
