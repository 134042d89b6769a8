"""Measure how many job starts per second a rate limit delivers."""

from bisect import bisect_left
from collections.abc import Sequence
from functools import partial

from .bench import BenchmarkRun
from .throughput import Window, wait_for

# Pairs of a rate and a number of workers. `Rate(20)` is the highest rate whose default burst is 1.
CASES = ((100, 1), (100, 4), (20, 1))


def measure_rate_limits(bench: BenchmarkRun) -> None:
    """Measure the mean and the peak start rate of a backlog of rate-limited jobs."""
    cases = {f"rate/{rate}/{workers}": partial(measure_rate, bench, rate, workers) for rate, workers in CASES}
    bench.run_rounds(cases, 1)


def measure_rate(bench: BenchmarkRun, rate: int, workers: int) -> None:
    """Record the peak start rate, and the mean after the warm-up."""
    starts = get_start_times(bench, rate, workers)
    first = starts[bisect_left(starts, starts[0] + bench.sizes.warm_up_seconds)]
    mean = Window(first, starts[-1] - first).calculate_rate(starts)
    bench.results.add(f"rate/{rate}/{workers}/mean", mean, "starts/s")
    bench.results.add(f"rate/{rate}/{workers}/peak", count_busiest_second(starts), "starts/s")


def count_busiest_second(starts: Sequence[float]) -> int:
    """Return the most starts in any one second, given their times in order."""
    return max((bisect_left(starts, start + 1) - index for index, start in enumerate(starts)), default=0)


def get_start_times(bench: BenchmarkRun, rate: int, workers: int) -> list[float]:
    """Run a backlog of jobs with a rate limit, and return their start times in order."""
    count = rate * bench.sizes.rate_seconds
    project = bench.create_project("pgqueue")
    project.call("fill", count, f"rate_{rate}")
    with project.run_workers(count=workers) as processes:
        wait_for(lambda: len(project.read_records()) >= count, processes)
    return sorted(started_at for _, started_at in project.read_records())
