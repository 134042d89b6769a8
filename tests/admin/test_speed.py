"""Tests for the query cost of admin pages with large tables."""

import time

import pytest
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext

from django_pgqueue.models import Job, LimitState, Queue, Worker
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
        cursor.execute("SELECT gin_clean_pending_list('pgqueue_job_headers')")  # Autovacuum does this.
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
def test_admin_pages_read_few_database_blocks_with_200k_jobs(superuser_client: Client) -> None:
    fill_tables(200_000)
    assert_pages_are_within_budget(superuser_client)


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.django_db(transaction=True)
def test_admin_pages_read_few_database_blocks_with_2_million_jobs(superuser_client: Client) -> None:
    fill_tables(2_000_000)
    with connection.cursor() as cursor:
        # Autovacuum processes a table as it grows to this size, which enables index-only scans.
        cursor.execute("VACUUM django_pgqueue_job, django_pgqueue_failure")
    assert_pages_are_within_budget(superuser_client)


def assert_pages_are_within_budget(superuser_client: Client) -> None:
    """Check the query cost of the job list, the dashboard, the queue list and the failure pages."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT min(id), max(id) FROM django_pgqueue_job")
        first, last = cursor.fetchone()
    superuser_client.get(JOBS)  # compiles the templates
    cost: dict[str, int] = {}
    header_queries = (f"{last}/change/", "?q=e1", "?parent=1", f"?parent={last}")
    for query in (
        "",
        "?p=200",
        "?state=failed",
        "?state=ready",
        "?state=scheduled&queue=nowhere",
        "?state=blocked",
        "?state=running",
        "?state=expired",
        "?queue=queue-3",
        "?queue=nowhere",
        f"?q=%23{first}",
        "?task=nowhere",
        "?ran=more-than-once",
        "?age=over-7d",
        "?worker=nobody",
        "?state=ready&task=nowhere",
        f"?before={first + 1000}",
        f"?before={last - 1000}&state=failed",
        *header_queries,
    ):
        with CaptureQueriesContext(connection) as captured:
            started = time.process_time()
            assert superuser_client.get(JOBS + query).status_code == 200
            elapsed = time.process_time() - started
        assert elapsed < 1, query
        assert len(captured) <= 9, query
        cost[query] = count_buffers([each["sql"] for each in captured.captured_queries])
    for url in (
        "/admin/django_pgqueue/",
        "/admin/django_pgqueue/?period=day",
        "/admin/django_pgqueue/queue/",
        f"{FAILURES}groups/?over=7d",
        f"{FAILURES}?task=nowhere",
        f"{FAILURES}?over=1h",
    ):
        cost[url] = count_buffers(capture_queries(superuser_client, url))
    Worker.objects.create(id="box:1:a", host="box", pid=1, concurrency=4)
    Worker.objects.create(id="idle", host="box", pid=2, concurrency=4)
    LimitState.objects.create(key="unused", concurrency=1)
    Queue.objects.create(name="unused", concurrency=1)
    for page in ("worker/box_3A1_3Aa", "worker/idle", "limitstate/unused", "queue/queue-3", "queue/unused"):
        queries = capture_queries(superuser_client, f"/admin/django_pgqueue/{page}/change/")
        cost[page] = count_buffers(queries)
        assert len(queries) <= 20, page
        assert count_buffers([query for query in queries if "scanned AS" in query]) <= 500, page
    Job.objects.filter(pk=last).update(task=summarize_orders.module_path)
    for page in (f"{last}/rerun/", f"enqueue/?task={summarize_orders.module_path}"):
        queries = capture_queries(superuser_client, JOBS + page)
        assert len(queries) <= 4 and count_buffers(queries) <= 100, page
    # A selective filter scans at most MAX_SCANNED_ROWS rows. An unfiltered list scans only the rows that it
    # lists.
    assert max(cost.values()) <= 20_000, cost
    assert max(cost[query] for query in header_queries) <= 1_000, cost
    assert max(cost[query] for query in ("", "?p=200", "?state=running", f"?q=%23{first}")) <= 1_000, cost
