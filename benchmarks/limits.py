"""Compare a worker with raw SQL on jobs that have concurrency limits."""

from __future__ import annotations

from .bench import BenchmarkRun
from .drain import drain
from .targets import LIMITS


def limits(bench: BenchmarkRun) -> None:
    """Measure each limit workload with a default worker, and with raw SQL before and after."""
    raw, queue, sizes, results = bench.raw, bench.main, bench.sizes, bench.results
    for title, limit in LIMITS.items():
        jobs = sizes.jobs if limit.keys * limit.concurrency > 1 else sizes.single_jobs
        if limit.keys > sizes.jobs:
            jobs = sizes.own_keys
        before = drain(raw, raw.configurations["limits"], jobs, kind=str(limit))
        drained = drain(queue, queue.configurations["defaults"], jobs, kind=str(limit))
        after = drain(raw, raw.configurations["limits"], jobs, kind=str(limit))
        results.add_drain(f"limits/raw, {title}", before, after)
        results.add_drain(f"limits/{title}", drained)
