"""Tests for the query cost of admin pages with large tables."""

import pytest
from django.db import connection
from django.test import Client

from django_pgqueue.models import Job
from django_pgqueue.monitoring.stats import BUCKET_COUNT
from testproject.shop.tasks import summarize_orders
from tests.admin.helpers import capture_queries

JOBS = "/admin/django_pgqueue/job/"
FAILURES = "/admin/django_pgqueue/failure/"


def fill_tables(job_count: int) -> None:
    """Create jobs, rejections, failures and two days of statistics, with one statement each."""
    with connection.cursor() as cursor:
        # Dead rows from earlier tests would add to the cost.
        cursor.execute(
            "TRUNCATE django_pgqueue_job, django_pgqueue_rejection, django_pgqueue_failure,"
            " django_pgqueue_jobstats CASCADE"
        )
        cursor.execute(
            """
            INSERT INTO django_pgqueue_job
                (task, queue, state, run_after, finished_at, generation, attempts, worker_ids, headers)
            SELECT 'shop.tasks.t' || mod(i, 5), 'queue-' || mod(i, 7), s.state, statement_timestamp(),
                   CASE WHEN s.state IN ('done', 'failed') THEN statement_timestamp() END, 1, 1, ARRAY['box:1:a'],
                   CASE WHEN mod(i, 4) = 1 THEN jsonb_build_object('external_id', 'e' || i, 'parent_job', i / 9) END
            FROM generate_series(1, %s) AS i,
                 LATERAL (SELECT CASE mod(i, 100) WHEN 0 THEN 'failed' WHEN 1 THEN 'ready' WHEN 2 THEN 'scheduled'
                                 ELSE 'done' END) AS s (state)
            """,
            [job_count],
        )
        cursor.execute(
            "INSERT INTO django_pgqueue_rejection (job_id, generation, action, verdict, worker, seen_state)"
            " SELECT id, 1, 'complete', 'superseded', 'w', 'done' FROM django_pgqueue_job WHERE mod(id, 20) = 0"
        )
        cursor.execute(
            "INSERT INTO django_pgqueue_failure"
            " (job_id, generation, kind, task, exception_class, worker, message, traceback)"
            " SELECT id, 1, 'error', task, 'E' || mod(id, 9), 'w', 'm', repeat('x', 1500) FROM django_pgqueue_job"
            " WHERE mod(id, 10) = 0"
        )
        cursor.execute(
            """
            INSERT INTO django_pgqueue_jobstats (minute, queue, task, claimed, done, wait_histogram, run_histogram)
            SELECT date_trunc('minute', now()) - age * interval '1 minute', 'queue-' || mod(i, 7),
                   'shop.tasks.t' || mod(i, 5), %(buckets)s, %(buckets)s, histogram, histogram
            FROM generate_series(0, 48 * 60) AS age, generate_series(1, 35) AS i,
                 array_fill(1, ARRAY[%(buckets)s]) AS histogram
            ORDER BY 1, 2, 3 -- Workers insert statistics in key order.
            """,
            {"buckets": BUCKET_COUNT},
        )
        cursor.execute(
            "ANALYZE django_pgqueue_job, django_pgqueue_rejection, django_pgqueue_failure, django_pgqueue_jobstats"
        )


def count_buffers(statements: list[str]) -> int:
    """Return the number of shared buffers that the queries access. Unlike timing, this is stable under load."""
    buffers = 0
    for statement in statements:
        if statement.lstrip().upper().startswith(("SELECT", "WITH")):
            with connection.cursor() as cursor:
                cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement.replace('%', '%%')}", [])
                (answer,) = cursor.fetchone()[0]
            plan = answer["Plan"]
            buffers += plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]
    return buffers


@pytest.mark.nightly
@pytest.mark.django_db
def test_indexed_lookups_read_few_database_blocks_with_200k_jobs(superuser_client: Client) -> None:
    fill_tables(200_000)
    last = Job.objects.latest("pk").pk
    for page in (f"{last}/change/", "?q=e1", f"?q=%23{last}", "?parent=1", f"?parent={last}"):
        queries = capture_queries(superuser_client, JOBS + page)
        assert count_buffers([sql for sql in queries if not sql.startswith("SELECT COUNT")]) <= 1_000, page
    assert count_buffers(capture_queries(superuser_client, f"{FAILURES}groups/?over=7d")) <= 20_000
    queries = capture_queries(superuser_client, f"{JOBS}enqueue/?task={summarize_orders.module_path}")
    assert len(queries) <= 4 and count_buffers(queries) <= 100
