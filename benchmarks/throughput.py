"""Measure how fast workers process a backlog, and check that no job ran twice."""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import NamedTuple

import psycopg

from testproject.lab.processes import Process
from testproject.lab.waiting import until

from .project import TIMEOUT_SECONDS, Project
from .server import connect

# Near the end of a backlog, some workers are idle while others still have prefetched jobs.
MAX_BACKLOG_FRACTION = 0.9


class BacklogTooSmall(Exception):
    """Raised if the jobs run out before the end of a sample."""


class Window(NamedTuple):
    """The period that a sample covers. `start` is a Unix time."""

    start: float
    seconds: float

    @property
    def end(self) -> float:
        """The Unix time at which the period ends."""
        return self.start + self.seconds

    def calculate_rate(self, times: Sequence[float]) -> float:
        """Return the events per second in this period, given the times of all events."""
        return sum(self.start < timestamp <= self.end for timestamp in times) / self.seconds


def measure_orm_jobs(
    project: Project,
    count: int,
    *,
    options: str,
    workers: int = 1,
    warm_up_seconds: float,
    seconds: float,
    must_drain: bool = False,
) -> float:
    """Run a project's backlog of `count` jobs that insert a row, and return the jobs per second.

    The rate comes from the timestamps of the inserted rows, so it is measured in the same way for every
    library. The warm-up starts when every worker has started a job. The sample follows, and lasts `seconds`, or
    with `must_drain` until the last job.
    """
    with connect(project.url) as connection:

        def count_rows() -> int:
            return fetch_value(connection, "SELECT count(*) FROM benchmarks_note")

        with project.run_workers(options, workers) as processes:
            wait_for(lambda: project.count_active_workers() == workers or count_rows() >= count, processes)
            now = fetch_value(connection, "SELECT date_part('epoch', now())")
            window = Window(now + warm_up_seconds, seconds)
            time.sleep(warm_up_seconds + seconds)
            wait_for(lambda: not must_drain or count_rows() >= count, processes)
        times = fetch_insert_times(connection)
    if sum(timestamp <= window.end for timestamp in times) > count * MAX_BACKLOG_FRACTION:
        raise BacklogTooSmall
    if must_drain:
        window = Window(window.start, max(times) - window.start)
    if not (rate := window.calculate_rate(times)):
        raise RuntimeError(f"No job finished during the sample:\n{processes[0].last_lines}")
    return rate


def fetch_insert_times(connection: psycopg.Connection) -> list[float]:
    """Return the times at which notes were inserted. Raise RuntimeError if a job inserted its note twice."""
    rows = connection.execute("SELECT text, date_part('epoch', created_at) FROM benchmarks_note").fetchall()
    if duplicates := len(rows) - len({text for text, _ in rows}):
        raise RuntimeError(f"{duplicates} jobs ran twice.")
    return [created_at for _, created_at in rows]


def fetch_value(connection: psycopg.Connection, query: str) -> float:
    """Return the result of a query that selects one value."""
    return connection.execute(query).fetchone()[0]


def check_workers(workers: Sequence[Process]) -> None:
    """Raise RuntimeError if a worker has exited."""
    for worker in workers:
        if worker.returncode is not None:
            raise RuntimeError(f"A worker exited with status {worker.returncode}:\n{worker.last_lines}")


def wait_for(condition: Callable[[], object], workers: Sequence[Process]) -> None:
    """Wait until `condition()` is true. Raise RuntimeError if a worker has exited by then."""
    until(
        condition,
        lambda: f"the workers have run their jobs\n{workers[0].last_lines}",
        within=timedelta(seconds=TIMEOUT_SECONDS),
        every=timedelta(milliseconds=100),
        on_poll=lambda: check_workers(workers),
    )
    check_workers(workers)
