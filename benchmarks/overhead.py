"""Measure the worker's overhead, by comparing it with the same work done without a worker."""

from __future__ import annotations

from functools import partial

from .bench import BenchmarkRun
from .server import connect
from .throughput import Sample, get_insert_rate, measure_empty_jobs, measure_orm_jobs

PSYCOPG_LOOP = ["-m", "benchmarks.psycopg_loop"]
PGQUEUER_OPTIONS = "--batch-size 250"


def measure_overhead(bench: BenchmarkRun) -> None:
    """Measure each workload next to its baseline in every round, with Django's default settings."""
    measurements = {
        "overhead/insert in a loop": partial(measure_plain_loop, bench),
        "overhead/insert": partial(measure_one_slot, bench, "insert_note"),
        "overhead/complete": partial(measure_one_slot, bench, "insert_note_and_complete"),
        "overhead/at most once": partial(measure_one_slot, bench, "insert_note_at_most_once"),
        "overhead/empty in psycopg": partial(measure_psycopg_loop, bench),
        "overhead/empty": partial(measure_empty_worker, bench, "pgqueue"),
        "overhead/empty in PgQueuer": partial(
            measure_empty_worker, bench, "pgqueuer", options=PGQUEUER_OPTIONS
        ),
    }
    bench.measure_rates(measurements, bench.sizes.rounds)


def measure_plain_loop(bench: BenchmarkRun, scale: float) -> Sample:
    """Return how often per second the ORM job's function runs without a queue."""
    project = bench.create_project()
    project.call("loop", round(bench.sizes.orm_jobs * scale))
    with connect(project.url) as connection:
        return get_insert_rate(connection)


def measure_one_slot(bench: BenchmarkRun, task_name: str, scale: float) -> Sample:
    """Return how many jobs that insert a row a worker with one slot runs per second."""
    return measure_orm_jobs(
        bench.create_project(),
        round(bench.sizes.orm_jobs * scale),
        task_name=task_name,
        options="--concurrency 1",
        seconds=bench.sizes.min_sample_seconds,
    )


def measure_psycopg_loop(bench: BenchmarkRun, scale: float) -> Sample:
    """Return how many jobs the plain psycopg loop claims and completes per second."""
    return measure_empty_jobs(bench.create_project(), round(bench.sizes.empty_jobs * scale), PSYCOPG_LOOP)


def measure_empty_worker(bench: BenchmarkRun, library: str, scale: float, *, options: str = "") -> Sample:
    """Return how many empty jobs one of a library's workers runs per second."""
    project = bench.create_project(library)
    return measure_empty_jobs(
        project, round(bench.sizes.empty_jobs * scale), project.get_worker_arguments(options)
    )
