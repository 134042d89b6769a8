"""Measure the peak memory of a worker whose jobs have large arguments or results."""

import sys
from contextlib import suppress
from datetime import timedelta
from functools import partial

import psutil

from testproject.lab.waiting import until

from .bench import BenchmarkRun
from .project import list_process_tree
from .server import connect
from .throughput import check_workers, fetch_value

POOLS = ("processes", "threads")
JOBS = 12
# The title of each case, its task and the argument.
CASES = {
    "small": ("Small arguments and results", "return_text", 1),
    "text-argument": ("16 MiB of text as an argument", "receive_text", 2**24 - 100),
    "text-result": ("16 MiB of text as the result", "return_text", 2**24 - 100),
    "dictionaries": ("12 MiB of small dictionaries as the result", "return_dictionaries", 500_000),
}


def measure_large_values(bench: BenchmarkRun) -> None:
    """Measure each case in both pools."""
    if sys.platform != "linux":
        print("  Skipped, because only Linux reports the proportional set size.")
        return
    cases = {
        f"values/{name}/{pool}": partial(measure_peak, bench, name, pool) for name in CASES for pool in POOLS
    }
    bench.run_rounds(cases, bench.sizes.scaling_rounds)


def measure_peak(bench: BenchmarkRun, name: str, pool: str) -> None:
    """Record the highest total PSS of a worker's processes while they run a backlog."""
    _, task_name, size = CASES[name]
    project = bench.create_project("pgqueue")
    project.call("scaling", "enqueue_large_values", task_name, round(size * bench.sizes.backlog_scale), JOBS)
    totals = []
    with connect(project.url) as session, project.run_workers(f"--pool {pool} --concurrency 4") as (worker,):

        def sample_until_done() -> bool:
            check_workers([worker])
            with suppress(psutil.NoSuchProcess):
                totals.append(sum(each.memory_full_info().pss for each in list_process_tree(worker.pid)))
            return (
                fetch_value(session, "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'") == JOBS
            )

        until(
            sample_until_done,
            "the jobs are done",
            within=timedelta(minutes=3),
            every=timedelta(milliseconds=10),
        )
    bench.results.add(f"values/{name}/{pool}", max(totals) / 2**20, "MiB")
