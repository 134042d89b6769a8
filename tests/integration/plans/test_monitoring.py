"""Query plans of the health checks and the autoscaling metric with two million jobs."""

from datetime import timedelta
from functools import partial

import pytest
from django.db import connection

from django_pgqueue.monitoring import ages, stalls
from django_pgqueue.monitoring.counts import MAX_COUNT
from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue
from tests.integration.plans.explain import explain, explain_all

FILL = """
    SET LOCAL jit = off;
    SET LOCAL statement_timeout = 0;
    TRUNCATE django_pgqueue_job CASCADE;
    INSERT INTO django_pgqueue_job (task, state) SELECT 't', 'failed' FROM generate_series(1, 20000);
    INSERT INTO django_pgqueue_failure (job_id, generation, kind, worker, exception_class, message, traceback)
    SELECT id, 1, 'error', '', '', '', '' FROM django_pgqueue_job;
    INSERT INTO django_pgqueue_schedule (name, task, rule, last_job_id)
    SELECT id, 't', '0 3 * * *', id FROM django_pgqueue_job LIMIT 100;
    INSERT INTO django_pgqueue_job (task, state) SELECT 't', 'done' FROM generate_series(1, 1160000);
    INSERT INTO django_pgqueue_job (task) SELECT 't' FROM generate_series(1, 200000);
    INSERT INTO django_pgqueue_job (task, state) SELECT 't', 'scheduled' FROM generate_series(1, 200000);
    INSERT INTO django_pgqueue_job (task, state, awaits_prerequisites)
    SELECT 't', 'blocked', true FROM generate_series(1, 100000);
    INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position)
    SELECT id, id - 1, 0 FROM django_pgqueue_job WHERE awaits_prerequisites;
    INSERT INTO django_pgqueue_job (task, state, limit_key)
    SELECT 't', 'blocked', CASE WHEN n <= 1000 THEN n ELSE 1 END FROM generate_series(1, 300000) AS n;
    INSERT INTO django_pgqueue_job (task, state, limit_key, last_attempted_at, lease_until)
    SELECT 't', 'running', n, now() - interval '1 day' / n, now() + interval '1 day'
    FROM generate_series(1, 20000) AS n;
    INSERT INTO django_pgqueue_limitstate (key, concurrency) SELECT n, 2 - n % 2 FROM generate_series(1, 1000) AS n;
    ANALYZE django_pgqueue_job, django_pgqueue_failure, django_pgqueue_prerequisite, django_pgqueue_limitstate
"""


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.django_db
def test_monitoring_queries_read_bounded_number_of_rows_among_two_million_jobs() -> None:
    with connection.cursor() as cursor:
        cursor.execute(FILL)
    for query, max_buffers in (
        (stalls.fetch_longest_running_jobs, 1_000),  # This and the next query read all 20,000 running jobs.
        (partial(stalls.fetch_hung_jobs, timedelta(0)), 1_000),
        (partial(ages.fetch_oldest_blocked_jobs, sample_only=True), 1_000),
        (partial(ages.fetch_ready_ages, ["default"], sample_only=True), 1_000),
        (partial(stalls.fetch_stalled_limits, timedelta(0)), 15_000),
        (partial(stalls.fetch_due_or_failing_schedules, schedules_enabled=True), 600),
        (fetch_worker_demand_by_queue, 15_000),
    ):
        plan = explain(partial(query, using="default"), using="default")
        most_rows = max(node["Actual Rows"] + node.get("Rows Removed by Filter", 0) for node in plan.nodes())
        is_count = getattr(query, "func", None) is stalls.fetch_stalled_limits
        max_rows = MAX_COUNT + 1 if is_count else 50_000
        assert plan.buffers <= max_buffers, plan
        assert most_rows <= max_rows, plan
    # The exact ages read the 200,000 ready and the 400,000 blocked jobs, but not the 1,160,000 that are done.
    for query, max_buffers in (
        (partial(ages.fetch_ready_ages, ["default"]), 8_000),
        (ages.fetch_oldest_blocked_jobs, 16_000),
    ):
        [(_statement, plan)] = explain_all(partial(query, using="default"), using="default")
        assert plan.buffers <= max_buffers, plan
