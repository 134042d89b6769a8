"""Measure the admin's pages and the health checks on a table of two million jobs."""

from __future__ import annotations

import json
import os
import subprocess
import sys

from .bench import BenchmarkRun
from .project import ROOT
from .server import connect

# The percentage of jobs that are waiting. They are the newest jobs, and are ready, scheduled and blocked in turn.
WAITING_PERCENT = {"history": 3, "backlog": 50}
INSERT_JOBS = """
    INSERT INTO django_pgqueue_job
        (task, queue, state, payload, limit_key, run_after, lease_until, last_attempted_at, finished_at)
    SELECT 'shop.tasks.task_' || mod(n, 19), 'queue-' || mod(n, 7), state,
           jsonb_build_object('args', jsonb_build_array(repeat('x', 200)), 'kwargs', '{}'::jsonb),
           CASE WHEN state = 'blocked' THEN 'customer-' || mod(n, 1000) END,
           now() + CASE WHEN state = 'scheduled' THEN interval '1 day' ELSE interval '0' END,
           CASE WHEN state = 'running' THEN now() + interval '1 day' END,
           CASE WHEN n <= %(claimed)s THEN now() END,
           CASE WHEN state IN ('done', 'failed', 'cancelled') THEN now() END
    FROM generate_series(1, %(jobs)s::int) AS n, LATERAL (SELECT CASE
        WHEN n > %(claimed)s THEN (ARRAY['ready', 'scheduled', 'blocked'])[1 + mod(n, 3)]
        WHEN n > %(claimed)s - 100 THEN 'running'
        WHEN mod(n, 200) = 0 THEN 'failed'
        WHEN mod(n, 1000) = 1 THEN 'cancelled'
        ELSE 'done' END) AS states (state)
"""
INSERT_RELATED_ROWS = """
    INSERT INTO django_pgqueue_limitstate (key, concurrency)
    SELECT 'customer-' || n, 1 FROM generate_series(0, 999) AS n;
    INSERT INTO django_pgqueue_failure (job_id, generation, kind, task, exception_class, worker, message, traceback)
    SELECT id, 1, 'error', task, 'ValueError', '', '', '' FROM django_pgqueue_job WHERE state = 'failed';
    INSERT INTO django_pgqueue_jobstats (minute, queue, task, claimed, done, wait_histogram, run_histogram)
    SELECT date_trunc('minute', now()) - age * interval '1 minute', 'queue-' || mod(n, 7), 'shop.tasks.task_' || n,
           22, 22, histogram, histogram
    FROM generate_series(48 * 60, 0, -1) AS age, generate_series(0, 18) AS n, array_fill(1, ARRAY[22]) AS histogram
"""


def measure_monitoring(bench: BenchmarkRun) -> None:
    """Time each page and check before and after VACUUM, which lets PostgreSQL count from an index alone."""
    jobs = bench.sizes.monitored_jobs
    for table, percent in WAITING_PERCENT.items():
        url = bench.copy("monitoring")
        with connect(url) as connection:
            connection.execute("ALTER TABLE django_pgqueue_job SET (autovacuum_enabled = false)")
            connection.execute(INSERT_JOBS, {"jobs": jobs, "claimed": jobs - jobs * percent // 100})
            connection.execute(INSERT_RELATED_ROWS)
            for condition, statement in (("not vacuumed", "ANALYZE"), ("vacuumed", "VACUUM")):
                connection.execute(statement)
                for name, milliseconds in _run_client(url).items():
                    bench.results.add(f"monitoring/{table}, {condition}/{name}", milliseconds, "ms")


def _run_client(url: str) -> dict[str, float]:
    variables = {"DJANGO_SETTINGS_MODULE": "testproject.settings", "PGQUEUE_DATABASE_URL": url, "DEBUG": "0"}
    command = [sys.executable, "-m", "benchmarks.monitoring_client"]
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=os.environ | variables))
