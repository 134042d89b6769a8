"""Measure throughput while a long-running transaction prevents vacuuming."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from . import buffers
from .bench import BenchmarkRun
from .drain import drain


def snapshot(bench: BenchmarkRun) -> None:
    """Compare throughput with and without an old snapshot open on another connection."""
    queue, jobs = bench.main, bench.sizes.snapshot_jobs
    worker = queue.configurations["defaults"]
    bench.results.add_drain("snapshot/none", drain(queue, worker, jobs))

    @contextmanager
    def held() -> Iterator[None]:
        with psycopg.connect(queue.url, application_name="benchmarks") as holder:
            holder.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            holder.execute("SELECT count(*) FROM pg_class")
            yield
            queue.call("fill", 100, "noop")
            buffers.record_buffers(bench, queue.url, "under_snapshot")

    bench.results.add_drain("snapshot/held", drain(queue, worker, jobs, around=held))
