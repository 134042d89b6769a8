"""Benchmarks for workflows and for schedules that are due simultaneously."""

from __future__ import annotations

from testproject.lab.waiting import until

from .adapters import WorkflowWorkload
from .bench import BenchmarkRun
from .drain import DRAIN_TIMEOUT, POLL_INTERVAL, START_TIMEOUT, drain
from .pickup import record_percentiles
from .server import connect

WORKERS = 2
# A daily schedule has exactly one occurrence during the benchmark.
SCHEDULES = """
    INSERT INTO django_pgqueue_schedule (name, task, rule, next_run_at)
    SELECT 'schedule ' || n, 'benchmarks.tasks.nothing', 'every day', clock_timestamp() + interval '3 seconds'
    FROM generate_series(1, %s) AS n
"""
WORKERS_STARTED_SQL = "SELECT count(*) >= %s FROM django_pgqueue_worker"
DONE = "SELECT count(*) >= %s FROM django_pgqueue_job WHERE state = 'done'"
SCHEDULES_ADVANCED_SQL = (
    "SELECT count(*) = 0 FROM django_pgqueue_schedule WHERE next_run_at < clock_timestamp()"
)
START_DELAYS_SQL = """
    SELECT extract(epoch FROM started_at - (headers ->> 'scheduled_for')::timestamptz)::float8 * 1000
    FROM django_pgqueue_job
"""


def measure_workflows(bench: BenchmarkRun) -> None:
    """Compare the throughput of independent jobs, chains and groups on one default worker."""
    queue, _raw, counts = bench.tracked_projects
    sizes, results = bench.sizes, bench.results
    for title, jobs, kind in (
        ("plain jobs", sizes.flow_jobs, None),
        (f"a chain of {sizes.chain:,}", sizes.chain, WorkflowWorkload(sizes.chain, is_chain=True)),
        ("groups of 10, a job after each", sizes.flow_jobs, WorkflowWorkload(10)),
        (f"groups of {sizes.group:,}, a job after each", sizes.flow_jobs, WorkflowWorkload(sizes.group)),
    ):
        many, jobs = (kind.round_job_count(count) if kind else count for count in (sizes.flow_jobs, jobs))
        seconds = queue.call("fill", many, kind or "noop")["seconds"]
        results.add(f"flows/enqueue {title}", many / seconds, "jobs/s")
        drained = drain(
            queue, queue.configurations["defaults"], jobs, kind=str(kind or "noop"), counted=counts
        )
        results.add_drain(f"flows/{title}", drained)


def schedules(bench: BenchmarkRun) -> None:
    """Measure the delay from an occurrence to its job's start with two idle workers, and check for duplicates."""
    queue, count = bench.main, bench.sizes.schedules
    with connect(queue.url) as session:

        def wait(statement: str, *values: int) -> None:
            until(
                lambda: session.execute(statement, values or None).fetchone()[0],
                statement,
                within=DRAIN_TIMEOUT if values == (count,) else START_TIMEOUT,
                every=POLL_INTERVAL,
            )

        session.execute(f"TRUNCATE {', '.join(queue.tables)}, django_pgqueue_worker RESTART IDENTITY CASCADE")
        with queue.run_workers(queue.configurations["defaults"], WORKERS):
            wait(WORKERS_STARTED_SQL, WORKERS)
            session.execute(SCHEDULES, [count])
            wait(DONE, count)
            wait(SCHEDULES_ADVANCED_SQL)
        late = [milliseconds for (milliseconds,) in session.execute(START_DELAYS_SQL)]
        session.execute("TRUNCATE django_pgqueue_schedule")
    record_percentiles(bench, f"schedules/{count} due at once", late)
    bench.results.add(f"schedules/{count} due at once, the last", max(late), "ms")
    if len(late) != count:
        bench.results.wrong["schedules"] = bench.results.wrong.get("schedules", 0) + abs(len(late) - count)
    bench.results.checked_jobs += count
