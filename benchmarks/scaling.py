"""Measure how throughput scales with table size, queues, priorities, threads and workers."""

from __future__ import annotations

from statistics import median

from .adapters import QueueWorkload
from .bench import BenchmarkRun
from .drain import drain
from .rows import LATER
from .work import concurrency_option

THREADS = (1, 4, 16, 64)
WORKERS = (1, 2, 4, 8)
# Repeat each thread count, because the slowest of four single measurements mostly reflects noise.
REPETITIONS = 3


def measure_large_tables(bench: BenchmarkRun) -> None:
    """Measure throughput on prefilled tables. The baseline is `drain/1 worker, defaults`."""
    for state, project in bench.prefilled_projects.items():
        arguments = [*project.configurations["defaults"], "--exclude-queues", LATER]
        drained = drain(project, arguments, bench.sizes.jobs, keep=True)
        bench.results.add_drain(f"beside/{state} jobs", drained)


def measure_scaling(bench: BenchmarkRun) -> None:
    """Measure throughput with more queues, priorities, threads and workers."""
    queue, jobs, results = bench.main, bench.sizes.jobs, bench.results
    worker = queue.configurations
    for title, kind in (
        ("50 queues", QueueWorkload(queues=50)),
        ("10 priorities", QueueWorkload(priorities=10)),
    ):
        results.add_drain(f"growth/{title}", drain(queue, worker["defaults"], jobs, kind=str(kind)))
    rates: dict[int, list[float]] = {threads: [] for threads in THREADS}
    for _ in range(REPETITIONS):
        for threads, samples in rates.items():
            drained = drain(queue, [*worker["defaults"], *concurrency_option(threads)], jobs)
            results.add_drain(f"growth/`--concurrency {threads}`", drained)
            samples.append(drained.rate)
    middle = [median(samples) for samples in rates.values()]
    results.add("growth/slowest of these, of the fastest", min(middle) / max(middle), "×")
    for workers in WORKERS:
        drained = drain(queue, worker["tuned"], jobs, workers=workers)
        results.add_drain(f"growth/workers: {workers}, tuned", drained)
