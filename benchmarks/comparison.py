"""Compare the libraries' throughput for a job that uses the ORM, and their pick-up latency."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import median, quantiles

from .bench import BenchmarkRun
from .libraries import LIBRARIES, Tuning
from .project import Project
from .server import run_redis
from .throughput import measure_orm_jobs, wait_for

DEFAULTS = Tuning(workers=1, options="")
WARM_UP_JOBS = 3


def measure_comparison(bench: BenchmarkRun) -> None:
    """Measure each library with default options and with the fastest of its tunings."""
    with run_redis() as bench.results.facts["Redis"]:
        tuned = {library: choose_tuning(bench, library) for library in LIBRARIES}
        for library, tuning in tuned.items():
            bench.results.facts[f"{library} tuning"] = f"{tuning.workers} × `{tuning.options}`"
        configurations = {"defaults": dict.fromkeys(LIBRARIES, DEFAULTS), "tuned": tuned}
        for _ in range(bench.sizes.rounds):
            for label, tunings in configurations.items():
                for library, tuning in tunings.items():
                    rate = measure_throughput(bench, library, tuning)
                    bench.results.add(f"orm/{library}/{label}", rate, "jobs/s")
        for label, tunings in configurations.items():
            for library, samples in measure_latencies(bench, tunings).items():
                p95 = quantiles(samples, n=20, method="inclusive")[-1]
                bench.results.add(f"latency/{library}/{label}/p50", median(samples), "ms")
                bench.results.add(f"latency/{library}/{label}/p95", p95, "ms")


def choose_tuning(bench: BenchmarkRun, library: str) -> Tuning:
    """Try each of a library's tunings once, and return the fastest."""
    if not bench.sizes.try_all_tunings:
        return LIBRARIES[library].tunings[1]
    rates = {}
    for tuning in LIBRARIES[library].tunings:
        rates[tuning] = measure_throughput(bench, library, tuning)
        bench.results.add(f"tuning/{library}/{tuning.workers} x {tuning.options}", rates[tuning], "jobs/s")
    return max(rates, key=rates.__getitem__)


def measure_throughput(bench: BenchmarkRun, library: str, tuning: Tuning) -> float:
    """Return how many ORM jobs a library runs per second."""
    return measure_orm_jobs(
        bench.create_project(library, is_tuned=tuning != DEFAULTS),
        round(bench.sizes.orm_jobs * LIBRARIES[library].backlog_fraction),
        options=tuning.options,
        workers=tuning.workers,
        max_seconds=bench.sizes.orm_seconds,
    )


def measure_latencies(bench: BenchmarkRun, tunings: dict[str, Tuning]) -> dict[str, list[float]]:
    """Return each library's milliseconds from the call that enqueues a job to the start of the task.

    Each library has one worker. The workers are almost always idle, so they are measured at the same time.
    """
    count = WARM_UP_JOBS + bench.sizes.latency_samples
    with ExitStack() as stack, ThreadPoolExecutor(len(tunings)) as executor:
        projects, workers = [], []
        for library, tuning in tunings.items():
            project = bench.create_project(library, is_tuned=tuning != DEFAULTS)
            project.call("fill", 1, "record_start")  # This job shows when the worker is ready.
            workers += stack.enter_context(project.run_workers(project.get_worker_arguments(tuning.options)))
            projects.append(project)
        wait_for(lambda: all(project.read_starts() for project in projects), workers)
        list(executor.map(lambda project: project.call("trickle", count), projects))
        wait_for(lambda: all(len(project.read_starts()) > count for project in projects), workers)
    return {project.library: get_latencies(project)[1 + WARM_UP_JOBS :] for project in projects}


def get_latencies(project: Project) -> list[float]:
    """Return each job's pick-up latency in milliseconds, in the order of enqueueing."""
    return [(started_at - enqueued_at) * 1000 for enqueued_at, started_at in sorted(project.read_starts())]
