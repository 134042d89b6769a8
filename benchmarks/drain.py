"""Measure how long workers that start simultaneously take to drain a backlog."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta

import psycopg

from testproject.lab.processes import Process
from testproject.lab.waiting import until

from . import cpu
from .project import Project
from .server import connect

POLL_INTERVAL = timedelta(milliseconds=200)
SETTLE_SECONDS = 0.5  # for each worker, up to two
DISCONNECT_TIMEOUT = timedelta(seconds=10)
START_TIMEOUT = timedelta(minutes=1)
DRAIN_TIMEOUT = timedelta(minutes=10)
WAITING = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = %s::regclass"
# Count only this database's statements. This excludes WAL from commit records, checkpoints and VACUUM.
STATEMENTS = """
    SELECT COALESCE(sum(calls), 0), COALESCE(sum(shared_blks_hit + shared_blks_read), 0), COALESCE(sum(wal_bytes), 0)
    FROM pg_stat_statements AS s JOIN pg_database AS d ON d.oid = s.dbid
    WHERE d.datname = current_database()
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class StatementStats:
    """Per-job averages from pg_stat_statements."""

    statements: float
    buffers: float
    wal: float


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainResult:
    """The measurements from draining one backlog.

    `incorrect_jobs` counts lost, duplicated and rejected jobs and must be 0. `released` counts jobs released
    before starting. CPU times are in microseconds per job and include child processes.
    """

    jobs: int
    seconds: float
    incorrect_jobs: int
    released: int
    worker_cpu: float
    server_cpu: float
    counted: StatementStats | None

    @property
    def rate(self) -> float:
        """Jobs per second, by the database's clock."""
        return self.jobs / self.seconds


def drain(
    project: Project,
    arguments: Sequence[str],
    jobs: int,
    *,
    workers: int = 1,
    kind: str = "noop",
    keep: bool = False,
    around: Callable[[], AbstractContextManager[object]] = nullcontext,
    watching: Callable[[int], AbstractContextManager[object]] = nullcontext,
    counted: bool = False,
) -> DrainResult:
    """Enqueue a backlog and measure how fast workers process it. Truncate the tables first unless `keep` is
    true.

    The `around` context is entered after enqueueing. The `watching` context receives the first worker's PID
    and covers the timed part.

    A table lock blocks the workers until all have started. Timing uses the database clock and runs from the
    release of that lock until the last job finishes.
    """
    with connect(project.url) as session:
        # A worker left over from an interrupted run would distort the result.
        until(
            lambda: not cpu.get_backend_cpu(session),
            "all other database connections are closed",
            within=DISCONNECT_TIMEOUT,
        )
        if not keep:
            session.execute(f"TRUNCATE {', '.join(project.tables)} RESTART IDENTITY CASCADE")
        session.execute("CHECKPOINT")
        (mark,) = session.execute(project.mark).fetchone()
        project.call("fill", jobs, kind)
        session.execute(f"VACUUM ANALYZE {', '.join(project.tables)}")
        with around():
            return _run(session, project, arguments, jobs, workers, mark, watching, counted)


def _run(
    session: psycopg.Connection,
    project: Project,
    arguments: Sequence[str],
    jobs: int,
    workers: int,
    mark: int,
    watching: Callable[[int], AbstractContextManager[object]],
    counted: bool,
) -> DrainResult:
    gate = connect(project.url)
    gate.autocommit = False
    gate.execute(f"LOCK TABLE {project.tables[0]} IN EXCLUSIVE MODE")
    before = _statements(session) if counted else None
    with project.run_workers(arguments, workers) as processes:
        _wait_until_blocked(session, project.tables[0], workers, processes)
        worker_before, server_before = _worker_seconds(processes), cpu.get_backend_cpu(session)
        with watching(processes[0].pid):
            began: datetime = gate.execute("SELECT clock_timestamp()").fetchone()[0]
            gate.commit()
            wait_until_empty(session, project, processes, mark)
        worker, server = _worker_seconds(processes) - worker_before, cpu.get_backend_cpu(session)
        after = _statements(session) if counted else None
    gate.close()
    right, total, last, *again = session.execute(project.check, {"mark": mark}).fetchone()
    return DrainResult(
        jobs=jobs,
        seconds=(last - began).total_seconds(),
        incorrect_jobs=abs(jobs - right) + abs(total - jobs),
        released=sum(again),
        worker_cpu=worker * 1e6 / jobs,
        server_cpu=sum(now - server_before.get(pid, 0) for pid, now in server.items()) * 1e6 / jobs,
        counted=before
        and after
        and StatementStats(**{name: (after[name] - before[name]) / jobs for name in after}),
    )


def _statements(session: psycopg.Connection) -> dict[str, float]:
    """Return this database's current pg_stat_statements totals."""
    found = session.execute(STATEMENTS).fetchone()
    return dict(zip(("statements", "buffers", "wal"), map(float, found), strict=True))


def _worker_seconds(processes: list[Process]) -> float:
    return sum(cpu.get_process_tree_cpu(process.pid) for process in processes)


def _wait_until_blocked(
    session: psycopg.Connection, table: str, workers: int, processes: list[Process]
) -> None:
    """Wait until the number of connections blocked on the lock is stable and at least the number of workers."""
    seen, since = 0, time.monotonic()
    settled_after = SETTLE_SECONDS * min(workers, 2)

    def settled() -> bool:
        nonlocal seen, since
        (now,) = session.execute(WAITING, [table]).fetchone()
        if now != seen:
            seen, since = now, time.monotonic()
        return seen >= workers and time.monotonic() - since >= settled_after

    until(
        settled,
        lambda: f"{workers} workers are blocked on the table lock (currently {seen})",
        within=START_TIMEOUT,
        every=timedelta(milliseconds=50),
        on_poll=lambda: _check_workers_alive(processes),
    )


def wait_until_empty(
    session: psycopg.Connection, project: Project, processes: list[Process], mark: int = 0
) -> None:
    """Wait until all jobs with an ID above `mark` finish. Raise RuntimeError if a worker exits first."""
    session.execute("SET enable_seqscan = off")  # Polling must not scan finished jobs.
    until(
        lambda: not session.execute(project.pending_sql, {"mark": mark}).fetchone()[0],
        f"{project.adapter} drains",
        within=DRAIN_TIMEOUT,
        every=POLL_INTERVAL,
        on_poll=lambda: _check_workers_alive(processes),
    )


def _check_workers_alive(processes: list[Process]) -> None:
    for process in processes:
        if process.returncode is not None:
            raise RuntimeError(f"A worker exited with status {process.returncode}:\n{process.last_lines}")
