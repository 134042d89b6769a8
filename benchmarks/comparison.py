"""Compare the libraries' throughput for a job that uses the ORM, and their pick-up latency."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from statistics import median, quantiles

from .bench import BenchmarkRun
from .libraries import LIBRARIES, Tuning
from .project import Project
from .server import run_redis
from .throughput import Sample, measure_orm_jobs, wait_for

DEFAULTS = Tuning(workers=1, options="")
WARM_UP_JOBS = 3
# Both of Celery's workers use a pool of child processes by default.
CELERY_POOL = Tuning(workers=1, options="--concurrency 2")
CELERY_TASKS = {"acks_late=False": "insert_note", "acks_late=True": "insert_note_and_ack_late"}


def measure_comparison(bench: BenchmarkRun) -> None:
    """Measure each library with default options, with its fastest tuning, and tuned for remote servers."""
    with run_redis() as bench.results.facts["Redis"]:
        configurations = {
            "defaults": dict.fromkeys(LIBRARIES, DEFAULTS),
            "tuned": choose_tunings(bench, "tuned"),
            "remote": choose_tunings(bench, "remote"),
        }
        for label, fact in (("tuned", "tuning"), ("remote", "remote tuning")):
            for library, tuning in configurations[label].items():
                bench.results.facts[f"{library} {fact}"] = f"{tuning.workers} × `{tuning.options}`"
        measurements = {
            f"orm/{library}/{label}": partial(
                measure_throughput, bench, library, tuning, is_remote=label == "remote"
            )
            for label, tunings in configurations.items()
            for library, tuning in tunings.items()
        }
        bench.measure_rates(measurements, bench.sizes.rounds)
        for label in ("defaults", "tuned"):
            for library, samples in measure_latencies(bench, configurations[label]).items():
                p95 = quantiles(samples, n=20, method="inclusive")[-1]
                bench.results.add(f"latency/{library}/{label}/p50", median(samples), "ms")
                bench.results.add(f"latency/{library}/{label}/p95", p95, "ms")


def measure_celery(bench: BenchmarkRun) -> None:
    """Measure Celery's tasks on Redis and on this queue, with equal pools and persistent connections."""
    measurements = {
        f"celery/{library}/{option}": partial(
            measure_throughput, bench, library, CELERY_POOL, task_name=task_name
        )
        for library in ("celery", "celery-pgqueue")
        for option, task_name in CELERY_TASKS.items()
    }
    with run_redis():
        bench.measure_rates(measurements, bench.sizes.rounds)


def choose_tunings(bench: BenchmarkRun, label: str) -> dict[str, Tuning]:
    """Try all tunings for the configuration "tuned" or "remote", and return each library's fastest."""
    if not bench.sizes.tuning_rounds:
        return {name: library.tunings[1] for name, library in LIBRARIES.items()}

    def get_sample_name(library: str, tuning: Tuning) -> str:
        return f"tuning/{library}/{label}/{tuning.workers} x {tuning.options}"

    def get_fastest_tuning(library: str) -> Tuning:
        return max(
            LIBRARIES[library].tunings,
            key=lambda tuning: bench.results.median(get_sample_name(library, tuning)),
        )

    measurements = {
        get_sample_name(name, tuning): partial(
            measure_throughput, bench, name, tuning, is_remote=label == "remote"
        )
        for name, library in LIBRARIES.items()
        for tuning in library.tunings
    }
    bench.measure_rates(measurements, bench.sizes.tuning_rounds)
    return {name: get_fastest_tuning(name) for name in LIBRARIES}


def measure_throughput(
    bench: BenchmarkRun,
    library: str,
    tuning: Tuning,
    scale: float = 1,
    *,
    is_remote: bool = False,
    task_name: str = "insert_note",
) -> Sample:
    """Return how many ORM jobs a library runs per second."""
    # By default, PgQueuer claims the whole backlog. Stopping it early would time claims whose jobs never count.
    must_drain = library == "pgqueuer" and tuning == DEFAULTS
    return measure_orm_jobs(
        bench.create_project(library, is_tuned=tuning != DEFAULTS, is_remote=is_remote),
        round(bench.sizes.orm_jobs * LIBRARIES[library].backlog_fraction * scale),
        task_name=task_name,
        options=tuning.options,
        workers=tuning.workers,
        seconds=math.inf if must_drain else bench.sizes.min_sample_seconds,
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
