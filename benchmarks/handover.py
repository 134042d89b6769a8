"""Measure the delay between consecutive jobs under a concurrency limit."""

from __future__ import annotations

from itertools import pairwise

from testproject.lab.waiting import until

from .bench import BenchmarkRun
from .drain import DRAIN_TIMEOUT, POLL_INTERVAL
from .pickup import record_percentiles
from .project import TIMESTAMP_FILE, read_timestamps
from .server import connect

WORKERS = 4
JOBS = """
    INSERT INTO django_pgqueue_job (task, payload, state, limit_key, limit_concurrency)
    SELECT 'benchmarks.tasks.nap', '{"args": [], "kwargs": {}}', 'blocked', 'one at a time', 1
    FROM generate_series(1, %s)
"""
LEFT = "SELECT EXISTS (SELECT FROM django_pgqueue_job WHERE state <> 'done')"


def record_job_times(bench: BenchmarkRun, insert_sql: str, params: list[object], workers: int) -> list:
    """Run the jobs that `insert_sql` creates, and return their (start, end) times in order."""
    queue = bench.main
    with connect(queue.url) as session:
        session.execute(f"TRUNCATE {', '.join(queue.tables)} RESTART IDENTITY CASCADE")
        TIMESTAMP_FILE.write_text("")
        session.execute(insert_sql, params)
        with queue.run_workers(queue.configurations["defaults"], workers):
            until(
                lambda: not session.execute(LEFT).fetchone()[0],
                "all jobs are done",
                within=DRAIN_TIMEOUT,
                every=POLL_INTERVAL,
            )
    return sorted(read_timestamps())


def handover(bench: BenchmarkRun) -> None:
    """Measure the gap between jobs when several workers share one key with a concurrency of 1."""
    times = record_job_times(bench, JOBS, [bench.sizes.handovers], WORKERS)
    record_percentiles(
        bench, "handover/4 workers", [(next_[0] - last[1]) * 1000 for last, next_ in pairwise(times)]
    )
