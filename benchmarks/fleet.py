"""Measure the load that a fleet of mostly idle workers puts on the database.

Statements and buffers are counted with pg_stat_statements. The counts include the enqueuing process, and
exclude transaction control statements.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta

import psycopg

from testproject.lab.waiting import until

from .bench import BenchmarkRun
from .project import ROOT, Project
from .server import connect, count_statements

JOBS_PER_SECOND = 20
# Workers learn the size of the fleet from their heartbeat, which runs every 10 seconds.
WARM_UP_SECONDS = 13
# Long enough for every worker to become idle again between two single jobs.
SINGLE_JOB_INTERVAL_SECONDS = 3.0
TIMEOUT = timedelta(minutes=10)

TOTALS = """
    SELECT COALESCE(sum(calls), 0)::bigint, COALESCE(sum(shared_blks_hit + shared_blks_read), 0)::bigint
    FROM pg_stat_statements
    WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND query !~* '^\\s*(BEGIN|COMMIT|ROLLBACK|SAVEPOINT|RELEASE)'
"""
WORKER_CONNECTIONS = """
    SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'pgqueue %'
"""
UNFINISHED_JOBS = "SELECT count(*) FROM django_pgqueue_job WHERE state <> 'done' AND queue = 'default'"
WAIT_PERCENTILES = """
    SELECT percentile_cont(ARRAY[0.5, 0.95])
        WITHIN GROUP (ORDER BY extract(epoch FROM started_at - enqueued_at) * 1000)
    FROM (SELECT * FROM django_pgqueue_job ORDER BY id DESC LIMIT %s) AS latest
"""


@dataclass(frozen=True, slots=True)
class Load:
    """The statements and buffers that the database counted over a number of seconds."""

    statements: int
    buffers: int
    seconds: float

    @property
    def statements_per_second(self) -> float:
        """The average number of statements per second."""
        return self.statements / self.seconds


def measure_fleet(bench: BenchmarkRun) -> None:
    """Measure each fleet size, a worker of an idle queue, and a fleet under an old snapshot."""
    for workers in bench.sizes.fleets:
        measure_fleet_size(bench, workers)
    measure_idle_queue(bench)
    measure_old_snapshot(bench)


def measure_fleet_size(bench: BenchmarkRun, workers: int) -> None:
    """Count the statements of `workers` workers when idle, for single jobs, and for a steady stream of jobs."""
    seconds, name = bench.sizes.fleet_seconds, f"fleet/{workers} workers"
    with run_fleet(bench, workers) as (project, connection):
        idle = measure_idle_load(connection, seconds)
        bench.results.add(f"{name}, idle", idle.statements_per_second / workers, "statements/s per worker")

        (count,) = connection.execute(WORKER_CONNECTIONS).fetchone()
        bench.results.add(f"{name}, connections", count, "connections")

        jobs = round(seconds / SINGLE_JOB_INTERVAL_SECONDS)
        load = measure_enqueuing(project, connection, jobs, SINGLE_JOB_INTERVAL_SECONDS, spacing="even")
        extra_statements = load.statements - idle.statements_per_second * load.seconds
        bench.results.add(f"{name}, one enqueue", extra_statements / jobs, "statements")

        jobs = seconds * JOBS_PER_SECOND
        load = measure_enqueuing(project, connection, jobs, 1 / JOBS_PER_SECOND)
        bench.results.add(f"{name}, steady", load.statements / jobs, "statements/job")
        wait_until_jobs_are_done(connection)
        p50, p95 = connection.execute(WAIT_PERCENTILES, [jobs]).fetchone()[0]
        bench.results.add(f"{name}, wait p50", p50, "ms")
        bench.results.add(f"{name}, wait p95", p95, "ms")


def measure_idle_queue(bench: BenchmarkRun) -> None:
    """Count the statements of a worker whose queue is empty, with and without jobs arriving in another queue."""
    seconds = bench.sizes.fleet_seconds
    with run_fleet(bench, 1, "--queue-name", "reports") as (project, connection):
        idle = measure_idle_load(connection, seconds)
        busy = measure_enqueuing(
            project, connection, seconds * JOBS_PER_SECOND, 1 / JOBS_PER_SECOND, count_producer=False
        )
    bench.results.add("fleet/idle queue, no jobs", idle.statements_per_second, "statements/s")
    bench.results.add("fleet/idle queue, jobs in another queue", busy.statements_per_second, "statements/s")


def measure_old_snapshot(bench: BenchmarkRun) -> None:
    """Count the buffers per job after two workers have run many jobs while a transaction stayed open."""
    jobs = bench.sizes.fleet_seconds * JOBS_PER_SECOND
    with run_fleet(bench, 2) as (project, connection), connect(project.url) as holder:
        holder.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM pg_class")
        project.call("fill", bench.sizes.snapshot_jobs, "noop")
        wait_until_jobs_are_done(connection)
        load = measure_enqueuing(project, connection, jobs, 1 / JOBS_PER_SECOND)
        wait_until_jobs_are_done(connection)
        _, p95 = connection.execute(WAIT_PERCENTILES, [jobs]).fetchone()[0]
    bench.results.add("fleet/old snapshot", load.buffers / jobs, "buffers/job")
    bench.results.add("fleet/old snapshot, wait p95", p95, "ms")


@contextmanager
def run_fleet(bench: BenchmarkRun, workers: int, *flags: str) -> Iterator[tuple[Project, psycopg.Connection]]:
    """Start workers on a new database. Yield its project, and a connection whose statements are not counted."""
    project = Project("pgqueue", bench.copy("fleet"))
    if not count_statements(project.url):
        raise RuntimeError("The fleet benchmark needs pg_stat_statements in shared_preload_libraries.")
    arguments = [*project.configurations["defaults"], *flags]
    with connect(project.url) as connection, project.run_workers(arguments, workers):
        until(
            lambda: connection.execute("SELECT count(*) FROM django_pgqueue_worker").fetchone()[0] == workers,
            "the workers have started",
            within=TIMEOUT,
        )
        time.sleep(WARM_UP_SECONDS)
        yield project, connection


def measure_idle_load(connection: psycopg.Connection, seconds: float) -> Load:
    """Return the load on the database while no jobs are enqueued."""
    before = read_totals(connection)
    time.sleep(seconds)
    return read_totals(connection, since=before)


def measure_enqueuing(
    project: Project,
    connection: psycopg.Connection,
    jobs: int,
    interval: float,
    *,
    spacing: str = "random",
    count_producer: bool = True,
) -> Load:
    """Return the load on the database while another process enqueues jobs, `interval` seconds apart on average."""
    environment = project.environment()
    if not count_producer:
        environment["PGOPTIONS"] = "-c pg_stat_statements.track=none"
    command = [project.python, "-m", "benchmarks.producer", str(jobs), str(interval), spacing]
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE) as producer:
        producer.stdout.readline()
        before = read_totals(connection)
        producer.stdout.readline()
        load = read_totals(connection, since=before)
    if producer.returncode:
        raise RuntimeError(f"The producer exited with status {producer.returncode}.")
    return load


def read_totals(connection: psycopg.Connection, since: Load | None = None) -> Load:
    """Return the database's counters, or their increase since an earlier reading."""
    statements, buffers = connection.execute(TOTALS).fetchone()
    since = since or Load(0, 0, 0.0)
    return Load(statements - since.statements, buffers - since.buffers, time.monotonic() - since.seconds)


def wait_until_jobs_are_done(connection: psycopg.Connection) -> None:
    """Wait until the workers have finished every job in the default queue."""
    until(
        lambda: not connection.execute(UNFINISHED_JOBS).fetchone()[0],
        "the jobs are done",
        within=TIMEOUT,
        every=timedelta(seconds=1),
    )
