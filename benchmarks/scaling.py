"""Measure what emails, many queues and many waiting limit keys cost, in statements and CPU time.

The CPU time is that of the worker, its children and their PostgreSQL sessions. It needs Linux and a local server.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import psycopg

from testproject.lab.processes import Process
from testproject.lab.proxy import Proxy
from testproject.lab.target import Target

from .bench import BenchmarkRun
from .mail_server import run_mail_server
from .project import Project, list_process_tree
from .server import analyze_tables, connect
from .throughput import wait_for

EMAILS = 300
# The small number of waiting workflows, and of the steps of failed workflows.
IDLE_WORKFLOWS = {"waiting_workflows": 2_000, "failed_steps": 10_000}
WARM_UP_JOBS = 20
QUEUED_JOBS = 5000
QUEUE_COUNTS = (1, 200, 2000)
WAITING_KEYS = 10_000


def measure_emails(bench: BenchmarkRun) -> None:
    """Compare the delivery of a backlog of emails with sending each one directly."""
    bench.run_rounds({"emails": partial(measure_email_backlog, bench)}, bench.sizes.scaling_rounds)


def measure_email_backlog(bench: BenchmarkRun) -> None:
    count, url = round(EMAILS * bench.sizes.backlog_scale), bench.copy("emails")
    with (
        run_mail_server(reply_seconds=0) as server,
        Proxy(Target.from_url(url)) as proxy,
        connect(url) as session,
    ):
        project = Project("pgqueue", proxy.target.url)
        project.extra_environment = {"BENCHMARK_SMTP_PORT": str(server.port), "BENCHMARK_SMTP_PLAIN": "1"}
        direct_seconds = project.call("scaling", "time_direct_emails", count)
        with project.run_workers() as (worker,):
            for size in (WARM_UP_JOBS, count):
                project.call("scaling", "hold_emails", size)
                statements = proxy.statement_count
                seconds = run_held_jobs(session, worker)
                statements = proxy.statement_count - statements
    bench.results.add("emails/statements", statements / count, "statements per email")
    bench.results.add("emails/cpu", seconds * 1000 / count, "ms per email")
    bench.results.add("emails/cpu/ratio", seconds / direct_seconds, "times direct SMTP")


def measure_queues(bench: BenchmarkRun) -> None:
    """Run the same number of empty jobs from one queue and from many."""
    cases = {f"queues/{count}": partial(measure_queue_backlog, bench, count) for count in QUEUE_COUNTS}
    bench.run_rounds(cases, bench.sizes.scaling_rounds)


def measure_queue_backlog(bench: BenchmarkRun, queues: int) -> None:
    project = bench.create_project("pgqueue")
    with project.run_workers() as (worker,), connect(project.url) as session:
        for size in (WARM_UP_JOBS, round(QUEUED_JOBS * bench.sizes.backlog_scale)):
            project.call("scaling", "hold_empty_jobs", size, queues if size > WARM_UP_JOBS else 1)
            seconds = run_held_jobs(session, worker)
        # A claim gives all its jobs the time of its statement.
        [(claims,)] = session.execute(
            "SELECT count(DISTINCT last_attempted_at) FROM django_pgqueue_job WHERE id > %s", [WARM_UP_JOBS]
        )
    bench.results.add(f"queues/{queues}/claims", claims, "claims")
    bench.results.add(f"queues/{queues}/cpu", seconds, "s")


def measure_waiting_keys(bench: BenchmarkRun) -> None:
    """Compare an idle worker beside many limit keys that have a blocked job and no token, and beside none."""
    bench.run_rounds({"waiting-keys": partial(measure_idle_pair, bench)}, bench.sizes.scaling_rounds)


def measure_idle_pair(bench: BenchmarkRun) -> None:
    none, many = (measure_idle_second(bench, keys) for keys in (0, WAITING_KEYS))
    with_enqueues = measure_idle_second(bench, WAITING_KEYS, enqueues=True)
    bench.results.add("waiting-keys/0/cpu", none * 1000, "ms per second")
    bench.results.add(f"waiting-keys/{WAITING_KEYS}/cpu", many * 1000, "ms per second")
    bench.results.add("waiting-keys/ratio", many / none, "times")
    bench.results.add("waiting-keys/enqueues/ratio", with_enqueues / none, "times")


def measure_idle_second(bench: BenchmarkRun, keys: int, *, enqueues: bool = False) -> float:
    """With `enqueues`, one of the keys gets another job each second."""
    project, seconds = bench.create_project("pgqueue"), round(bench.sizes.idle_seconds / 2)
    project.call("scaling", "block_keys", keys)
    project.call("fill", 1, "record_start")
    analyze_tables(project.url)
    with project.run_workers() as (worker,), connect(project.url) as session:
        wait_for(project.read_records, [worker])
        time.sleep(bench.sizes.idle_warm_up_seconds * 1.2)
        wait = partial(project.call, "scaling", "enqueue_each_second") if enqueues else time.sleep
        started_at = time.monotonic()
        return measure_cpu_seconds(session, worker, partial(wait, seconds)) / (time.monotonic() - started_at)


def measure_waiting_workflows(bench: BenchmarkRun) -> None:
    """Compare the buffers that an idle worker reads beside waiting and failed workflows, at two sizes."""
    cases = {
        f"{name}/{count}": partial(
            measure_idle_buffers, bench, name, round(count * bench.sizes.backlog_scale)
        )
        for name, small in IDLE_WORKFLOWS.items()
        for count in (small, 10 * small)
    }
    bench.sample_rounds(cases, "buffers per minute", rounds=bench.sizes.scaling_rounds)


def measure_idle_buffers(bench: BenchmarkRun, name: str, count: int) -> float:
    project, seconds = bench.create_project("pgqueue"), 2 * bench.sizes.idle_seconds
    project.call("scaling", f"add_{name}", count, timeout=600)
    analyze_tables(project.url)
    statement = "SELECT blks_hit + blks_read FROM pg_stat_database WHERE datname = current_database()"
    with project.run_workers(), connect(project.url) as session:
        time.sleep(4 * bench.sizes.idle_warm_up_seconds)  # A new worker reads every row once.
        [(before,)] = session.execute(statement)
        time.sleep(seconds)
        [(after,)] = session.execute(statement)
    return (after - before) * 60 / seconds


def run_held_jobs(session: psycopg.Connection, worker: Process) -> float:
    """Make the scheduled jobs ready together, and return the CPU seconds until they are done."""

    def count_unfinished() -> int:
        return session.execute("SELECT count(*) FROM django_pgqueue_job WHERE state <> 'done'").fetchone()[0]

    def run() -> None:
        session.execute(
            "UPDATE django_pgqueue_job SET state = 'ready', run_after = now() WHERE state = 'scheduled';"
            " ANALYZE django_pgqueue_job; NOTIFY django_pgqueue_ready"
        )
        wait_for(lambda: not count_unfinished(), [worker])

    return measure_cpu_seconds(session, worker, run)


def measure_cpu_seconds(session: psycopg.Connection, worker: Process, action: Callable[[], object]) -> float:
    """Return the CPU seconds of the worker and of the database's other sessions during `action`."""

    def read_clocks() -> dict[int, float]:
        sessions = session.execute(
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
            " AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )
        clocks = {}
        for pid in [*(pid for (pid,) in sessions), *(each.pid for each in list_process_tree(worker.pid))]:
            with suppress(OSError):  # Linux's clock_getcpuclockid(). psutil counts only whole ticks.
                clocks[pid] = time.clock_gettime(~pid << 3 | 2)
        return clocks

    before = read_clocks()
    action()
    return sum(seconds - before.get(pid, 0) for pid, seconds in read_clocks().items())
