"""Measure what `complete()` and `max_attempts=1` cost a short job."""

from __future__ import annotations

from functools import partial

from .bench import BenchmarkRun
from .throughput import Sample, measure_orm_jobs


def measure_overhead(bench: BenchmarkRun) -> None:
    """Measure each workload next to its baseline in every round, with Django's default settings."""
    measurements = {
        "overhead/insert": partial(measure_one_slot, bench, "insert_note"),
        "overhead/complete": partial(measure_one_slot, bench, "insert_note_and_complete"),
        "overhead/at most once": partial(measure_one_slot, bench, "insert_note_at_most_once"),
    }
    bench.measure_rates(measurements, bench.sizes.rounds)


def measure_one_slot(bench: BenchmarkRun, task_name: str, scale: float) -> Sample:
    """Return how many jobs that insert a row a worker with one slot runs per second."""
    return measure_orm_jobs(
        bench.create_project(),
        round(bench.sizes.orm_jobs * scale),
        task_name=task_name,
        options="--concurrency 1",
        seconds=bench.sizes.min_sample_seconds,
    )
