"""Waking a job costs the same however many jobs are waiting or have been answered."""

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import send_answer
from django_pgqueue.db.connections import enable_prepared_statements
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.jobs.amend import PASS_ON_SAVED_WORK
from django_pgqueue.maintenance.promote import NEXT_DUE, PROMOTE, promote_and_look_ahead
from django_pgqueue.maintenance.prune_history import HistoryRecordPruner
from django_pgqueue.models import Answer
from tests.support.buffers import count_buffers
from tests.support.concurrency import session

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


READ_ROWS = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid))::int FROM pg_class WHERE relname LIKE '%pgqueue%'
"""


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("analyzed_rows", [None, 0, 10, 300])
def test_plans_that_the_loop_prepared_on_small_tables_suit_large_ones(analyzed_rows) -> None:
    with session() as other:
        other.autocommit = True
        other.execute("TRUNCATE django_pgqueue_job, django_pgqueue_answer CASCADE")
        if analyzed_rows is not None:
            other.execute(FILL.replace("20000", str(analyzed_rows)).replace("'key-'", "'old-'"))
            other.execute("VACUUM ANALYZE django_pgqueue_job, django_pgqueue_answer")
        try:
            assert enable_prepared_statements("default")
            promote_and_look_ahead(using="default")
            other.execute(FILL)
            other.execute("UPDATE django_pgqueue_answer SET sent_at = now() WHERE key = 'key-10000'")
            other.execute("INSERT INTO django_pgqueue_job (task, state) VALUES ('due', 'scheduled')")
            with transaction.atomic():
                [(before,)] = fetch_all(READ_ROWS, None, "default")
                assert len(promote_and_look_ahead(using="default")[0]) == 2
                assert fetch_all(READ_ROWS, None, "default")[0][0] - before < 100
        finally:
            connection.close()


def test_old_unclaimed_answer_does_not_make_the_pruner_read_the_done_jobs() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "TRUNCATE django_pgqueue_job, django_pgqueue_answer CASCADE;"  # Other tests have left dead rows.
            "INSERT INTO django_pgqueue_job (task, state, finished_at, workflow_id)"
            " SELECT 'done', 'done', now(), number / 10 FROM generate_series(1, 50000) AS number;"
            "INSERT INTO django_pgqueue_job (task, workflow_id) VALUES ('ready', 7);"
            "INSERT INTO django_pgqueue_answer (key, created_at) VALUES ('old', now() - interval '30 days');"
            "ANALYZE django_pgqueue_job, django_pgqueue_answer"
        )
        pruner = HistoryRecordPruner(records=Answer, using="default", keep=timedelta(days=1))
        with CaptureQueriesContext(connection) as queries, transaction.atomic():
            assert pruner.run_once() == 1
            transaction.set_rollback(True)
    statements = [query["sql"] for query in queries if "django_pgqueue_answer" in query["sql"]]
    assert len(statements) == 2 and count_buffers(statements) <= 100
