"""Test a switchover and a killed primary on a real Patroni cluster, while workers run jobs.

Two groups of workers run at the same time, each in its own database. One group lists all three hosts in its
connection settings, and the other connects through PgBouncer and HAProxy. The killed primary is the first
listed host, and its port then stops replying. The exit code is 1 if any check fails.

Run `.ci/nightly patroni`, which installs the programs. All logs are copied to `build/patroni`.
"""

import json
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import psycopg

from testproject.lab import tables
from testproject.lab.processes import ROOT, Children, WorkerProcess, environment, migrate
from testproject.lab.servers import get_server_user, make_shared_directory, pop_libpq_variables
from testproject.lab.target import Target
from testproject.lab.waiting import until

from .cluster import CONNECT_TIMEOUT_SECONDS, EVERY, WITHIN, Cluster, Node

PACKAGE = "tests.project.nightly.patroni_failover"
LOGS = ROOT / "build" / "patroni"
MULTI_HOST, POOLED = "multi_host", "pooled"
RESUME_WITHIN_SECONDS = 5.0
# Shorter than the failover after a crash, so that every lease expires and other workers could reclaim the jobs.
LEASE_SECONDS = 10
SLOTS = 3
# A name, the options of runworker, and whether jobs reuse connections.
WORKERS = (
    ("threads", ("--concurrency", str(SLOTS), "--pool", "threads"), True),
    ("processes", ("--concurrency", str(SLOTS), "--pool", "processes"), True),
    ("no-reuse", ("--concurrency", str(SLOTS), "--pool", "threads"), False),
    # The job that waits for the gate fills this worker, so its main loop has nothing to claim or save.
    ("full", ("--concurrency", "1"), True),
)
LOAD_TASKS = ("testproject.lab.tasks.transactional", "testproject.lab.tasks.fenced")
ENQUEUE_INTERVAL_SECONDS = 0.4
JOB_SECONDS = 0.1
JOBS_AFTER_RECOVERY = 15  # For each worker.

ENQUEUE = """
    INSERT INTO django_pgqueue_job (task, payload, max_attempts, queue)
    SELECT %s, %s, 100, unnest(%s::text[]) RETURNING id
"""
COUNT_UNFINISHED = "SELECT count(*) FROM django_pgqueue_job WHERE state IN ('scheduled', 'ready', 'running')"
# The completion time and the duration of each job that a worker claimed after a given time.
COMPLETIONS = """
    SELECT date_part('epoch', finished_at), date_part('epoch', finished_at - last_attempted_at)
    FROM django_pgqueue_job
    WHERE state = 'done' AND worker_ids[cardinality(worker_ids)] = %s AND last_attempted_at > to_timestamp(%s)
    ORDER BY finished_at
"""
NOT_COMPLETED_ONCE = """
    SELECT id FROM django_pgqueue_job AS j
    WHERE state <> 'done'
       OR (SELECT count(*) FROM lab_history WHERE job_id = j.id AND state = 'done') <> 1
       OR (SELECT count(*) FROM lab_effects WHERE job_id = j.id AND kind <> 'fenced') <> 1
"""


@dataclass
class Route:
    """A database, and the workers that reach it in one particular way."""

    database: str
    target: Target
    workers: list[WorkerProcess] = field(default_factory=list)
    committed_ids: list[int] = field(default_factory=list)  # Jobs whose commit the primary acknowledged.


@dataclass(frozen=True)
class Outage:
    """The phases of an outage, as `time.time()` values."""

    name: str
    fault_at: float
    first_failure_at: float
    last_failure_at: float  # No server was writable before this time.
    writable_at: float  # The new primary acknowledged its first commit.
    connect_delay: float  # The seconds for which an unresponsive first host delays each new connection.


class Producer(threading.Thread):
    """Enqueues one job per worker at regular intervals, and records when the cluster accepts writes.

    The producer connects to each running node directly, so an unresponsive host does not delay it.
    """

    def __init__(self, cluster: Cluster, routes: list[Route]) -> None:
        super().__init__(daemon=True)
        self._cluster, self._routes = cluster, routes
        self._stopping = threading.Event()
        self.primary = cluster.nodes[0]
        self.failed_at: list[float] = []
        self.committed_at: list[float] = []

    def run(self) -> None:
        while not self._stopping.is_set():
            started_at = time.time()
            for node in sorted(self._cluster.nodes, key=lambda node: node is not self.primary):
                if node.patroni is not None:
                    with suppress(psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction):
                        self._enqueue_until_error(node)
            if not self.committed_at or self.committed_at[-1] < started_at:
                self.failed_at.append(started_at)
                self._stopping.wait(0.1)

    def stop(self) -> None:
        self._stopping.set()
        self.join(30)

    def _enqueue_until_error(self, node: Node) -> None:
        payload = json.dumps({"args": [], "kwargs": {"seconds": JOB_SECONDS}})
        queues = [name for name, _, _ in WORKERS]
        with ExitStack() as stack:
            sessions = [
                stack.enter_context(node.target(route.database).connect(target_session_attrs="read-write"))
                for route in self._routes
            ]
            for number in count():
                for route, session in zip(self._routes, sessions, strict=True):
                    rows = session.execute(ENQUEUE, [LOAD_TASKS[number % len(LOAD_TASKS)], payload, queues])
                    route.committed_ids += [job_id for (job_id,) in rows]
                    self.primary = node
                    self.committed_at.append(time.time())
                if self._stopping.wait(ENQUEUE_INTERVAL_SECONDS):
                    return


class FailoverTest:
    """Injects the faults, and prints the result of each check."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.failed_checks = 0
        self._folder, self._cleanup = folder, cleanup
        self._cluster = Cluster(folder, cleanup)
        self._routes = [
            Route(MULTI_HOST, self._cluster.multi_host_target(MULTI_HOST, first=self._cluster.nodes[1])),
            Route(POOLED, self._cluster.pgbouncer_target(POOLED)),
        ]
        self._producer = Producer(self._cluster, self._routes)

    def run(self) -> None:
        first, second, _ = self._cluster.nodes
        self._cluster.start()
        self._start_workers()
        self._producer.start()
        self._cleanup.callback(self._producer.stop)

        def switch_over() -> None:
            body = {"leader": first.name, "candidate": second.name}
            threading.Thread(target=first.request, args=("/switchover", body), daemon=True).start()

        def kill_primary() -> None:
            second.kill()
            self._cluster.make_unresponsive(second)

        self._test_fault("switchover", switch_over)
        self._cluster.wait_for_standbys(second)
        self._test_fault("killed primary", kill_primary, connect_delay=CONNECT_TIMEOUT_SECONDS)
        self._producer.stop()
        for route in self._routes:
            self._check_nothing_lost_or_duplicated(route)

    def _start_workers(self) -> None:
        children = Children(self._folder / "workers")
        self._cleanup.callback(children.close)
        for route in self._routes:
            self._query("postgres", f"CREATE DATABASE {route.database}")
            direct = self._producer.primary.target(route.database)
            migrate(direct, self._folder)
            with direct.connect() as session:
                tables.create(session)
            for name, flags, reuse in WORKERS:
                options = {"lease": LEASE_SECONDS, "reuse_connections": reuse}
                env = environment(route.target, route.target, options)
                env["DJANGO_SETTINGS_MODULE"] = f"{PACKAGE}.settings"
                flags = (*flags, "--queue-name", f"{name},shared", "--interval", "1")
                route.workers.append(children.worker(f"{route.database}-{name}", *flags, env=env))
            for worker in route.workers:
                worker.wait_for(lambda worker=worker: worker.is_ready, WITHIN.total_seconds())

    def _test_fault(self, name: str, inject_fault: Callable[[], None], *, connect_delay: float = 0) -> None:
        """Cause an outage, let one job of each worker enter `complete()` during it, and check the recovery."""
        producer, old_primary = self._producer, self._producer.primary
        self._wait_for_completions(since=time.time(), jobs=5)
        folders = {route.database: self._folder / name / route.database for route in self._routes}
        waiting_ids = {
            route.database: self._start_waiting_jobs(route, folders[route.database]) for route in self._routes
        }

        fault_at = time.time()
        producer.failed_at.clear()
        inject_fault()
        until(lambda: producer.failed_at, "the primary is unavailable", within=WITHIN)
        for folder in folders.values():
            (folder / "gate").touch()
        until(
            lambda: producer.primary is not old_primary and producer.committed_at[-1] > producer.failed_at[0],
            "another node accepts writes",
            within=WITHIN,
        )
        writable_at = next(moment for moment in producer.committed_at if moment > producer.failed_at[0])
        failed_at = [moment for moment in producer.failed_at if moment < writable_at]
        outage = Outage(name, fault_at, failed_at[0], failed_at[-1], writable_at, connect_delay)
        report(f"{name}: {producer.primary.name} is writable after {writable_at - failed_at[0]:.1f} s")
        self._wait_for_completions(since=outage.last_failure_at, jobs=JOBS_AFTER_RECOVERY)

        for route in self._routes:
            self._check_waiting_jobs(route, outage, waiting_ids[route.database], folders[route.database])
            for worker in route.workers:
                self._check_recovery(route, worker, outage)
                self._check_outage_logs(route, worker, outage)

    def _start_waiting_jobs(self, route: Route, folder: Path) -> list[int]:
        """Start a job on each worker that waits for the gate in `folder`, and return the job IDs."""
        folder.mkdir(parents=True)
        payload = json.dumps({"args": [str(folder)], "kwargs": {}})
        queues = [name for name, _, _ in WORKERS]
        rows = self._query(route.database, ENQUEUE, f"{PACKAGE}.tasks.complete_after_gate", payload, queues)
        job_ids = [job_id for (job_id,) in rows]
        route.committed_ids += job_ids
        until(lambda: len(list(folder.glob("started-*"))) == len(job_ids), "the waiting jobs have started")
        # Let the other workers reclaim these jobs if a lease is not renewed in time.
        self._query(
            route.database, "UPDATE django_pgqueue_job SET queue = 'shared' WHERE id = ANY (%s)", job_ids
        )
        return job_ids

    def _wait_for_completions(self, *, since: float, jobs: int) -> None:
        def has_completed_jobs(route: Route, worker: WorkerProcess) -> bool:
            return len(self._query(route.database, COMPLETIONS, worker.id, since)) >= jobs

        for route in self._routes:
            for worker in route.workers:
                until(
                    partial(has_completed_jobs, route, worker),
                    f"{worker.name} has completed {jobs} jobs",
                    within=WITHIN,
                    every=EVERY,
                )

    def _check_waiting_jobs(self, route: Route, outage: Outage, job_ids: list[int], folder: Path) -> None:
        subject = f"{outage.name}, {route.database}"
        entered_at = max((folder / f"entering-{job_id}").stat().st_mtime for job_id in job_ids)
        self._check(f"{subject}: jobs entered complete() during the outage", entered_at < outage.writable_at)
        statement = "SELECT state, attempts, generation FROM django_pgqueue_job WHERE id = ANY (%s)"
        rows = self._query(route.database, statement, job_ids)
        self._check(
            f"{subject}: waiting to enter complete() used no attempt",
            rows == [("done", 1, 1)] * len(job_ids),
            rows,
        )

    def _check_recovery(self, route: Route, worker: WorkerProcess, outage: Outage) -> None:
        subject = f"{outage.name}, {worker.name}"
        completions = self._query(route.database, COMPLETIONS, worker.id, outage.last_failure_at)
        resumed = f"{subject}: completed a new job {completions[0][0] - outage.writable_at:.1f} s later"
        if route.database != MULTI_HOST:  # The delay depends on the timers of HAProxy and PgBouncer.
            report(resumed)
            return
        # After the worker's loop has reconnected, the job opens its own connection.
        self._check(
            resumed, completions[0][0] - outage.writable_at <= RESUME_WITHIN_SECONDS + outage.connect_delay
        )
        # A slot's first job may wait for a standby to confirm its commit, or for a connection. Without reuse, every
        # job waits for one connection.
        limit = CONNECT_TIMEOUT_SECONDS + (outage.connect_delay if worker.name.endswith("no-reuse") else 0)
        delayed = sum(seconds >= limit for _, seconds in completions)
        self._check(
            f"{subject}: {delayed} of {len(completions)} jobs took at least {limit:g} s",
            delayed < len(completions) / 2,
        )

    def _check_outage_logs(self, route: Route, worker: WorkerProcess, outage: Outage) -> None:
        records = [
            (float(moment), event, message)
            for moment, event, message in re.findall(r"^([\d.]+) (outage\w*) (.*)", worker.output, re.M)
            if float(moment) > outage.fault_at
        ]
        starts = [message for _, event, message in records if event == "outage"]
        ends = [(moment, message) for moment, event, message in records if event == "outage_over"]
        downtime = outage.last_failure_at - outage.first_failure_at
        is_long = downtime > LEASE_SECONDS  # A full worker may run no query during a short outage.
        # PgBouncer can hold the main loop's query until the outage is over. Only the heartbeat then notices.
        warnings = "outage" if route.database == MULTI_HOST else "outage|heartbeat_failed|statement_stuck"
        warned_at = map(float, re.findall(rf"^([\d.]+) (?:{warnings}) ", worker.output, re.M))
        logged_seconds = sum(float(re.findall(r"after ([\d.]+) s", message)[0]) for _, message in ends)
        problems = {
            "the outage was not logged": is_long
            and not any(outage.fault_at < moment < outage.writable_at for moment in warned_at),
            "the outage was blamed on the queries": any("is unavailable" not in text for text in starts),
            "the recovery was not logged": records and records[-1][1] != "outage_over",
            "a recovery was logged during the outage": any(
                outage.first_failure_at < moment < outage.last_failure_at for moment, _ in ends
            ),
            "the logged duration is too short": is_long
            and ends
            and logged_seconds < downtime - LEASE_SECONDS / 2,
            "a connection error omits some hosts": route.database == MULTI_HOST
            and any(
                not all(str(node.port) in text for node in self._cluster.nodes)
                for text in starts
                if re.search("connection (failed|timeout)", text)
            ),
        }
        found = [problem for problem, is_found in problems.items() if is_found]
        self._check(f"{outage.name}, {worker.name}: the log describes the outage", not found, found, *records)

    def _check_nothing_lost_or_duplicated(self, route: Route) -> None:
        query = partial(self._query, route.database)
        until(lambda: query(COUNT_UNFINISHED) == [(0,)], "all jobs have finished", within=WITHIN, every=EVERY)
        stored_ids = {job_id for (job_id,) in query("SELECT id FROM django_pgqueue_job")}
        lost_ids = set(route.committed_ids) - stored_ids
        self._check(
            f"{route.database}: none of {len(route.committed_ids)} committed jobs was lost",
            # A lost job could also hide behind a later job that received the same ID.
            not lost_ids and len(set(route.committed_ids)) == len(route.committed_ids),
            lost_ids,
        )
        wrong = query(NOT_COMPLETED_ONCE)
        self._check(f"{route.database}: each job completed and wrote its row exactly once", not wrong, wrong)
        for worker in route.workers:
            worker.stop()
        exit_codes = [worker.wait() for worker in route.workers]
        self._check(f"{route.database}: the workers shut down normally", not any(exit_codes), exit_codes)

    def _query(self, database: str, statement: str, *params: object) -> list[Any]:
        with self._producer.primary.target(database).connect(connect_timeout=30) as session:
            cursor = session.execute(statement, params or None)
            return cursor.fetchall() if cursor.description else []

    def _check(self, text: str, has_passed: bool, *details: object) -> None:
        self.failed_checks += not has_passed
        report(f"ok    {text}" if has_passed else "\n      ".join([f"FAIL  {text}", *map(str, details)]))


def report(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def copy_logs(folder: Path) -> None:
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    for log in (*folder.glob("*.log"), *folder.glob("workers/*.log")):
        shutil.copy(log, LOGS)


def main() -> None:
    """Run the test in a temporary directory."""
    pop_libpq_variables()
    with ExitStack() as cleanup:
        folder = make_shared_directory(get_server_user(), "patroni-")
        cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        cleanup.callback(copy_logs, folder)
        test = FailoverTest(folder, cleanup)
        test.run()
    if test.failed_checks:
        sys.exit(f"{test.failed_checks} checks failed. The logs are in {LOGS}.")


if __name__ == "__main__":
    main()
