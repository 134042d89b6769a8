"""Measure the memory of a worker with child processes, and the CPU time to start it and to replace a child.

Job number n waits for the advisory lock n. Releasing one lock per child at a time makes all children run the same
number of jobs, so they reach `--max-tasks-per-child` together.
"""

import sys
from functools import partial

from .bench import BenchmarkRun
from .project import Project, install_environment, list_process_tree
from .server import connect, run_redis
from .throughput import fetch_value, wait_for

CHILDREN = 4
# The title, library and options of each worker.
WORKERS = {
    "celery": ("Celery with Redis", "celery", "--pool prefork"),
    "preload": ("`runworker --preload`", "celery-pgqueue", "--preload"),
    "no-preload": ("`runworker --no-preload`", "celery-pgqueue", "--no-preload"),
}
REQUIREMENTS = ("wagtail", "pandas", "boto3", "celery[redis]")
COUNT_WAITING_JOBS = """
    SELECT count(*) FROM pg_locks JOIN pg_database AS d ON d.oid = database
    WHERE d.datname = current_database() AND locktype = 'advisory' AND NOT granted
"""


class LargeProject(Project):
    """A project that imports Wagtail, pandas and boto3. It has one virtual environment for all libraries."""

    def __init__(self, library: str, url: str) -> None:
        super().__init__(library, url)
        self.python = install_environment("memory", REQUIREMENTS, pinned=("celery", "kombu", "cronsim"))

    def environment(self) -> dict[str, str]:
        return {**super().environment(), "BENCHMARK_LARGE": "1"}


def measure_memory(bench: BenchmarkRun) -> None:
    """Measure each worker once per round, in a new random order."""
    if sys.platform != "linux":
        print("  Skipped, because only Linux reports the proportional set size.")
        return
    with run_redis() as bench.results.facts["Redis"]:
        cases = {f"memory/{name}": partial(measure_worker, bench, name) for name in WORKERS}
        bench.run_rounds(cases, bench.sizes.memory_rounds)


def measure_worker(bench: BenchmarkRun, name: str) -> None:
    """Start a worker, and follow it until it has replaced each child once."""
    _, library, options = WORKERS[name]
    options += f" --concurrency {CHILDREN} --max-tasks-per-child {bench.sizes.jobs_per_child}"
    count = CHILDREN * (bench.sizes.jobs_per_child + 1)
    project = LargeProject(library, bench.copy("memory", library))
    project.clear_redis()
    project.call("fill", count, "wait_for_lock")
    with connect(project.url) as gate:
        gate.execute("SELECT pg_advisory_lock(n) FROM generate_series(0, %s - 1) AS n", [count])
        locks = iter(range(count))
        with project.run_workers(options) as (worker,):

            def wait_until_children_are_busy() -> None:
                wait_for(lambda: fetch_value(gate, COUNT_WAITING_JOBS) == CHILDREN, [worker])

            def start_next_jobs() -> None:
                for _ in range(CHILDREN):
                    gate.execute("SELECT pg_advisory_unlock(%s)", [next(locks)])
                wait_until_children_are_busy()

            wait_until_children_are_busy()
            start_seconds = get_cpu_seconds(worker.pid)

            for _ in range(bench.sizes.jobs_per_child - 1):
                start_next_jobs()
            processes = list_process_tree(worker.pid)
            pss = sum(process.memory_full_info().pss for process in processes)

            before = get_cpu_seconds(worker.pid)
            start_next_jobs()
            wait_for(lambda: sum(not process.is_running() for process in processes) == CHILDREN, [worker])
            replace_seconds = (get_cpu_seconds(worker.pid) - before) / CHILDREN
    bench.results.add(f"memory/{name}/start", start_seconds, "s")
    bench.results.add(f"memory/{name}/pss", pss / 2**20, "MiB")
    bench.results.add(f"memory/{name}/replace", replace_seconds, "s")


def get_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and all its descendants, including those that have exited."""
    times = [process.cpu_times() for process in list_process_tree(pid)]
    return sum(each.user + each.system + each.children_user + each.children_system for each in times)
