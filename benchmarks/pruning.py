"""Measure whether a busy worker deletes old jobs as fast as it finishes new ones."""

from __future__ import annotations

from .bench import BenchmarkRun
from .server import connect
from .throughput import fetch_value, measure_empty_jobs

# This is also the highest ratio of deleted to finished jobs that can be measured.
OLD_JOBS_PER_NEW_JOB = 3
INSERT_OLD_JOBS = """
    INSERT INTO django_pgqueue_job (task, payload, state, generation, attempts, worker_ids,
                                    enqueued_at, started_at, last_attempted_at, finished_at)
    SELECT 'old', jsonb_build_object('args', jsonb_build_array(repeat('x', 200)), 'kwargs', '{}'::jsonb),
           'done', 1, 1, ARRAY['worker-1-0123abcd'], past, past, past, past
    FROM generate_series(1, %s), (SELECT now() - interval '1 year') AS times (past)
"""


def measure_pruning(bench: BenchmarkRun) -> None:
    """Run a backlog of empty jobs in a table of jobs that are past retention, and count those deleted."""
    new_jobs = bench.sizes.pruning_jobs
    old_jobs = new_jobs * OLD_JOBS_PER_NEW_JOB
    project = bench.create_project()
    with connect(project.url) as connection:
        connection.execute(INSERT_OLD_JOBS, [old_jobs])
        connection.execute("VACUUM django_pgqueue_job")
        finish_rate = measure_empty_jobs(project, new_jobs, project.get_worker_arguments()).rate
        remaining = fetch_value(connection, "SELECT count(*) FROM django_pgqueue_job WHERE task = 'old'")
    bench.results.add("pruning/finished", finish_rate, "jobs/s")
    bench.results.add("pruning/deleted", finish_rate * (old_jobs - remaining) / new_jobs, "jobs/s")
