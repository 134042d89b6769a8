"""Measure how many job starts per second a rate limit delivers."""

from __future__ import annotations

from bisect import bisect_left

from django_pgqueue import Rate

from .bench import BenchmarkRun
from .handover import record_job_times

JOBS = """
    INSERT INTO django_pgqueue_job (task, state, limit_key, limit_rate, limit_burst)
    SELECT 'benchmarks.tasks.nap', 'blocked', 'rate', %s, %s FROM generate_series(1, %s)
"""


def measure_rate_limit(bench: BenchmarkRun) -> None:
    """Measure the mean and peak start rate of a backlog. `Rate(20)` is the highest rate with a burst of 1."""
    for rate, workers in ((Rate(100), 1), (Rate(100), 4), (Rate(20), 1)):
        params = [rate.per_second, rate.burst, rate.count * bench.sizes.rate_seconds]
        starts = [start for start, _ in record_job_times(bench, JOBS, params, workers)]
        name = f"rate/Rate({rate.count}), {workers} worker(s)"
        bench.results.add(name, (len(starts) - rate.burst) / (starts[-1] - starts[0]), "jobs/s")
        peak = max(bisect_left(starts, start + 1) - index for index, start in enumerate(starts))
        bench.results.add(f"{name}, busiest second", peak, "jobs")
