"""Measure how fast workers process a backlog, and check that no job ran twice."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import NamedTuple

import psycopg

from testproject.lab.processes import Process
from testproject.lab.waiting import until

from .project import Project
from .server import connect

SETTLE_SECONDS = 0.4
MIN_JOBS = 100
WARM_UP_FRACTION = 0.1
# Sessions are named "worker NUMBER", or "pgqueue WORKER_ID job SLOT".
COUNT_BLOCKED_WORKERS = """
    SELECT count(DISTINCT split_part(application_name, ' ', 2)) FROM pg_stat_activity
    WHERE datname = current_database() AND wait_event = 'relation'
"""


class Sample(NamedTuple):
    """A rate in jobs per second, and the number of seconds over which it was measured."""

    rate: float
    seconds: float


def measure_orm_jobs(
    project: Project,
    count: int,
    *,
    task_name: str = "insert_note",
    options: str = "",
    workers: int = 1,
    seconds: float,
) -> Sample:
    """Enqueue `count` jobs that insert a row, and return how many the workers run per second.

    The rate comes from the timestamps of the inserted rows, so it is measured in the same way for every
    library. The workers are stopped when all rows exist or when the sample has lasted `seconds`.
    """
    project.call("fill", count, task_name)
    with connect(project.url) as connection, connect(project.url) as gate:
        analyze_tables(connection)
        # Block the first jobs until all workers have started.
        gate.execute("BEGIN; LOCK TABLE benchmarks_note IN EXCLUSIVE MODE")
        with project.run_workers(project.get_worker_arguments(options), workers) as processes:
            wait_for(lambda: fetch_value(connection, COUNT_BLOCKED_WORKERS) >= workers, processes)
            time.sleep(SETTLE_SECONDS)
            gate.execute("COMMIT")
            deadline = time.monotonic() + seconds / (1 - WARM_UP_FRACTION)

            def is_finished() -> bool:
                rows = fetch_value(connection, "SELECT count(*) FROM benchmarks_note")
                if rows >= count:
                    return True
                is_due = time.monotonic() >= deadline and rows >= MIN_JOBS
                return is_due and get_insert_rate(connection).seconds >= seconds

            wait_for(is_finished, processes)
            return get_insert_rate(connection)


def get_insert_rate(connection: psycopg.Connection) -> Sample:
    """Return the rate at which notes were inserted. Raise RuntimeError if a job inserted its note twice."""
    rows = connection.execute("SELECT text, date_part('epoch', created_at) FROM benchmarks_note").fetchall()
    if duplicates := len(rows) - len({text for text, _ in rows}):
        raise RuntimeError(f"{duplicates} jobs ran twice.")
    return calculate_rate([created_at for _, created_at in rows])


def calculate_rate(times: Sequence[float]) -> Sample:
    """Return the events per second, given their times. The first tenth is a warm-up and does not count."""
    start = sorted(times)[int(len(times) * WARM_UP_FRACTION)]
    seconds = max(times) - start
    return Sample(sum(timestamp > start for timestamp in times) / seconds, seconds)


def analyze_tables(connection: psycopg.Connection) -> None:
    """Update the planner's statistics for the tables that contain rows, as autovacuum eventually would."""
    tables = "SELECT relid::regclass::text FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 0"
    for (table,) in connection.execute(tables).fetchall():
        connection.execute(f"ANALYZE {table}")


def fetch_value(connection: psycopg.Connection, query: str) -> int:
    """Return the result of a query that selects one value."""
    return connection.execute(query).fetchone()[0]


def wait_for(condition: Callable[[], object], workers: Sequence[Process]) -> None:
    """Wait until `condition()` is true. Raise RuntimeError if a worker exits first."""

    def check_workers() -> None:
        for worker in workers:
            if worker.returncode is not None:
                raise RuntimeError(f"A worker exited with status {worker.returncode}:\n{worker.last_lines}")

    until(
        condition,
        lambda: f"the workers have run their jobs\n{workers[0].last_lines}",
        within=timedelta(minutes=3),
        every=timedelta(milliseconds=100),
        on_poll=check_workers,
    )
