"""Measure how soon an answer wakes its job, beside few and many other waiting jobs."""

from functools import partial

from .bench import BenchmarkRun


def measure_answers(bench: BenchmarkRun) -> None:
    """Measure both sizes on a new default worker in each round."""
    cases = {f"answers/{count}": partial(measure_wake_up, bench, count) for count in bench.sizes.waiting_jobs}
    bench.sample_rounds(cases, "ms")


def measure_wake_up(bench: BenchmarkRun, count: int) -> float:
    """Return the median milliseconds from `send_answer()` until the job has the answer."""
    project = bench.create_project("pgqueue")
    with project.run_workers():
        return float(project.call("wake-up", count, bench.sizes.latency_samples, timeout=180))
