"""Factories for the failures, payloads and large tables that admin pages show."""

from typing import Any

from django.db import connection

from django_pgqueue.models import Failure, Job
from django_pgqueue.monitoring.stats import BUCKET_COUNT
from django_pgqueue.serialization import to_tagged_json

CONNECTION_ERROR = "builtins.ConnectionRefusedError"


def create_failure(job: Job, exception: str = CONNECTION_ERROR, **fields: Any) -> Failure:
    """Record that an attempt of the job failed."""
    defaults = {
        "generation": 1,
        "kind": "error",
        "task": job.task,
        "exception_class": exception,
        "message": "no",
    }
    return Failure.objects.create(job=job, **{**defaults, **fields})


def build_payload(*args: Any, **kwargs: Any) -> Any:
    return to_tagged_json({"args": list(args), "kwargs": kwargs})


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
