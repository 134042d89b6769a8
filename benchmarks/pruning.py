"""Measure the cost of pruning a large job history."""

from __future__ import annotations

import threading
import time
from datetime import timedelta

from testproject.lab.waiting import until

from .bench import BenchmarkRun
from .drain import drain
from .memory import REST_SECONDS, read_memory_usage
from .project import Project
from .rows import insert
from .server import connect

GONE_WITHIN = timedelta(minutes=20)
OLD = "SELECT NOT EXISTS (SELECT FROM django_pgqueue_job WHERE id <= %s)"


def pruning(bench: BenchmarkRun) -> None:
    """Compare throughput with and without prunable jobs, then measure pruning on an idle worker."""
    count = bench.sizes.history
    for name, age in (("kept", timedelta(hours=1)), ("due", timedelta(days=2))):
        queue = Project("pgqueue", bench.copy("pruning"))
        insert(queue.url, {"done": count}, age=age)
        defaults = queue.configurations["defaults"]
        bench.results.add_drain(f"pruning/{name}", drain(queue, defaults, bench.sizes.jobs, keep=True))
    with connect(queue.url) as session:
        (left,) = session.execute(
            "SELECT count(*) FROM django_pgqueue_job WHERE id <= %s", [count]
        ).fetchone()
        bench.results.add("pruning/deleted during the drain", count - left, "rows")
        session.execute(f"TRUNCATE {', '.join(queue.tables)} RESTART IDENTITY CASCADE")
        insert(queue.url, {"done": count}, age=timedelta(days=2))
        with queue.run_workers(defaults) as (worker,):
            threading.Event().wait(REST_SECONDS)  # Wait for the worker's imports.
            before, began = read_memory_usage(worker.pid)["RSS"], time.monotonic()
            until(
                lambda: session.execute(OLD, [count]).fetchone()[0],
                "the old jobs are gone",
                within=GONE_WITHIN,
            )
            seconds = time.monotonic() - began
            after = read_memory_usage(worker.pid)["RSS"]
        bench.results.add("pruning/rate of an idle worker", count / seconds, "rows/s")
        bench.results.add("pruning/growth of that worker", after - before, "MB")
