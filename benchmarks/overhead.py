"""Measure what `complete()`, `max_attempts=1` and `expires` cost a short job."""

from functools import partial

from .bench import BenchmarkRun
from .libraries import Tuning

ONE_SLOT = Tuning(workers=1, options="--concurrency 1")
FOUR_SLOTS = Tuning(workers=1, options="--concurrency 4")
BACKLOG = 8_000
CASES = {
    "insert": (ONE_SLOT, "insert_note"),
    "atomic": (ONE_SLOT, "insert_note_atomically"),
    "complete": (ONE_SLOT, "insert_note_and_complete"),
    "at most once": (ONE_SLOT, "insert_note_at_most_once"),
    "insert/4": (FOUR_SLOTS, "insert_note"),
    "at most once/4": (FOUR_SLOTS, "insert_note_at_most_once"),
    "expires/4": (FOUR_SLOTS, "insert_note_before_expiry"),
}


def measure_overhead(bench: BenchmarkRun) -> None:
    """Measure each task next to its baseline in every round, with Django's default settings."""
    measure = partial(bench.measure_throughput, "pgqueue", jobs=BACKLOG)
    bench.sample_rounds({f"overhead/{name}": partial(measure, *case) for name, case in CASES.items()})
