"""Waking a job costs the same however many jobs are waiting or have been answered."""

import pytest
from django.db import connection

from django_pgqueue import send_answer
from django_pgqueue.jobs.amend import PASS_ON_SAVED_WORK
from django_pgqueue.maintenance.promote import NEXT_DUE, PROMOTE
from tests.support.buffers import count_buffers

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.django_db]

FILL = """
    WITH jobs AS (
        INSERT INTO django_pgqueue_job (task, state, run_after)
        SELECT 'waits', 'scheduled', now() + '1 day' FROM generate_series(1, 20000) RETURNING id, run_after)
    INSERT INTO django_pgqueue_answer (key, job_id, deadline, sent_at)
    SELECT 'key-' || number, id, CASE WHEN number % 2 = 0 THEN run_after END, CASE WHEN number % 2 = 1 THEN now() END
    FROM (SELECT *, row_number() OVER () AS number FROM jobs) AS numbered
"""


@pytest.mark.parametrize("is_analyzed", [False, True])
def test_wake_up_reads_only_the_answered_job(is_analyzed: bool) -> None:
    promote = PROMOTE % {"limit": 1000}
    with connection.cursor() as cursor:
        cursor.execute(FILL)
        if is_analyzed:
            cursor.execute("ANALYZE django_pgqueue_job, django_pgqueue_answer")
    assert count_buffers([NEXT_DUE, promote]) <= 20
    send_answer("key-10000")
    assert count_buffers([NEXT_DUE, promote]) <= 100
    assert count_buffers([PASS_ON_SAVED_WORK % {"source": 0, "target": 0}]) <= 20
