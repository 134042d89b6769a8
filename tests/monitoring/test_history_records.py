"""Tests that loading a job's history does not scan other jobs' records."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tests.support.buffers import count_buffers
from tests.support.history import load_job_history
from tests.support.jobs import new_job

FAILURES = """
    INSERT INTO django_pgqueue_failure (job_id, generation, kind, worker, exception_class, message, traceback)
    SELECT %s, i, 'error', 'w', 'E', repeat('m', %s), 't' FROM generate_series(1, %s) AS i
"""


@pytest.mark.slow
@pytest.mark.compat
@pytest.mark.django_db
def test_loading_job_history_does_not_scan_failures_of_other_jobs() -> None:
    job_id = new_job(generation=60, worker_ids=["w"] * 60)
    with connection.cursor() as cursor:
        cursor.execute(FAILURES, [job_id, 100, 5_000])
        cursor.execute(FAILURES, [new_job(), 100, 40_000])
        cursor.execute("ANALYZE django_pgqueue_failure")
    with CaptureQueriesContext(connection) as captured:
        history = load_job_history(job_id)
    assert len(captured) == 5
    assert len(history.attempts) == 50
    assert history.has_more == {"failures"}
    assert count_buffers([each["sql"] for each in captured.captured_queries]) < 500
