"""Measure what `complete()` and `max_attempts=1` cost a short job."""

from __future__ import annotations

from functools import partial

from .bench import BenchmarkRun
from .libraries import Tuning

ONE_SLOT = Tuning(workers=1, options="--concurrency 1")
BACKLOG = 8_000
TASKS = {
    "insert": "insert_note",
    "atomic": "insert_note_atomically",
    "complete": "insert_note_and_complete",
    "at most once": "insert_note_at_most_once",
}


def measure_overhead(bench: BenchmarkRun) -> None:
    """Measure each task next to its baseline in every round, with Django's default settings."""
    measure = partial(bench.measure_throughput, "pgqueue", ONE_SLOT, jobs=BACKLOG)
    bench.sample_rounds({f"overhead/{name}": partial(measure, task) for name, task in TASKS.items()})
