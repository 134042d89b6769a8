"""The cleanup after a test succeeds although a killed worker commits a job's failure at that moment."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
from django.db import connection

from django_pgqueue.models import Failure, Job
from testproject.lab.waiting import until
from tests.support.tables import empty_tables
from tests.support.tools import new_job

FAIL_JOBS = """
    WITH job AS (UPDATE django_pgqueue_job SET priority = 1 RETURNING id)
    INSERT INTO django_pgqueue_failure (job_id, generation, kind, worker, exception_class, message, traceback)
    SELECT id, 1, 'lease_expired', '', '', '', '' FROM job
"""


def test_row_that_is_committed_during_the_cleanup_is_deleted(database_url: str) -> None:
    new_job()
    pid = connection.connection.info.backend_pid

    def commit_once_the_cleanup_waits() -> None:
        until(lambda: worker.execute("SELECT pg_blocking_pids(%s)", [pid]).fetchone()[0], "the cleanup waits")
        worker.commit()

    with psycopg.connect(database_url) as worker, ThreadPoolExecutor() as executor:
        worker.execute(FAIL_JOBS)
        commit = executor.submit(commit_once_the_cleanup_waits)
        empty_tables(connection)
        commit.result()

    assert (Job.objects.count(), Failure.objects.count()) == (0, 0)
