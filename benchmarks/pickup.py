"""Pick-up latency: from enqueue() to the first line of the job, on an idle worker."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import quantiles

from .bench import BenchmarkRun
from .drain import wait_until_empty
from .project import TIMESTAMP_FILE, Project, read_timestamps
from .server import connect
from .targets import POLL_SECONDS

START_SECONDS = 4.0
WARM_UP = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Latencies:
    """Milliseconds until the job's first line: since `enqueue()` was called, and since it returned."""

    from_call: list[float]
    from_return: list[float]


def latencies(
    project: Project, arguments: Sequence[str], count: int, *, shortest: float, longest: float
) -> Latencies:
    """Measure the start latency of `count` jobs enqueued at random intervals, after a warm-up."""
    with connect(project.url) as session:
        session.execute(f"TRUNCATE {', '.join(project.tables)} RESTART IDENTITY CASCADE")
        TIMESTAMP_FILE.write_text("")
        with project.run_workers(arguments) as workers:
            threading.Event().wait(START_SECONDS)
            calls = project.call("pickup", count + WARM_UP, shortest, longest)[WARM_UP:]
            wait_until_empty(session, project, workers)
    started = dict(read_timestamps())
    return Latencies(
        from_call=[(started[called] - called) * 1000 for called, _ in calls],
        from_return=[(started[called] - returned) * 1000 for called, returned in calls],
    )


def record_percentiles(bench: BenchmarkRun, name: str, samples: list[float], unit: str = "ms") -> None:
    """Record the p50, p95 and p99 of one round."""
    cuts = quantiles(samples, n=100, method="inclusive")
    for percent in (50, 95, 99):
        bench.results.add(f"{name}, p{percent}", cuts[percent - 1], unit)


def pickup(bench: BenchmarkRun) -> None:
    """Measure start latency with LISTEN, letting the worker become idle between jobs."""
    queue, sizes = bench.main, bench.sizes
    samples = latencies(queue, queue.configurations["defaults"], sizes.pickups, shortest=0.3, longest=0.9)
    record_percentiles(bench, "pickup/from the return of `enqueue()`", samples.from_return)
    record_percentiles(bench, "pickup/from its call", samples.from_call)


def polling(bench: BenchmarkRun) -> None:
    """Measure start latency with polling only, as behind a connection pooler."""
    queue = bench.main
    arguments = [*queue.configurations["defaults"], "--no-listen", "--interval", str(POLL_SECONDS)]
    shortest, longest = 2 * POLL_SECONDS, 3.5 * POLL_SECONDS
    samples = latencies(queue, arguments, bench.sizes.polls, shortest=shortest, longest=longest)
    record_percentiles(
        bench,
        "pickup/by polling, parts of the interval",
        [part / 1000 / POLL_SECONDS for part in samples.from_call],
        "×",
    )
