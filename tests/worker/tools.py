"""What the tests of real workers share: the tasks that these run, and what is left of them."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress

import psutil

from tests.support.stage import Stage, Worker

TASKS = "tests.worker.tasks"
LONG_LEASE_FLAGS = ("--lease", "60")  # far more than a test takes

StartWorker = Callable[..., Worker]


def enqueue(stage: Stage, task: str, *args: object, **columns: object) -> int:
    """Enqueue a job of one of `TASKS`."""
    return stage.enqueue(f"{TASKS}.{task}", *args, **columns)


def enqueue_with_followers(stage: Stage, task: str, args: list[object], *, behind: int) -> int:
    """Enqueue a job and others that `mark`, all in one commit, so that one claim takes them; return the first's id."""
    rows = stage.sql(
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


def get_effects(stage: Stage, job: int) -> list[str]:
    """Return what the job has done to the database, in order."""
    rows = stage.sql("SELECT text FROM pool_effect WHERE job_id = %s ORDER BY ctid", job)
    return [row["text"] for row in rows]


def start_process_worker(stage: Stage, *flags: str, **kwargs: object) -> Worker:
    """Start a worker whose jobs run in two child processes."""
    return stage.worker("--pool", "processes", "--concurrency", "2", *flags, **kwargs)


def get_pool_children(worker: Worker) -> list[psutil.Process]:
    """Return the children that run jobs (multiprocessing has a helper of its own)."""
    found = []
    for child in psutil.Process(worker.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):  # it may end while it is looked at
            if "spawn_main" in " ".join(child.cmdline()):
                found.append(child)
    return found


def is_running(pid: int) -> bool:
    """Return whether the process is there and has not ended, reaped or not."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
