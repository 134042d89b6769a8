"""Tests for the query cost of admin pages with large tables."""

import pytest
from django.test import Client

from django_pgqueue.models import Job
from testproject.shop.tasks import summarize_orders
from tests.admin.factories import fill_tables
from tests.admin.helpers import capture_queries
from tests.admin.paths import FAILURES, JOBS
from tests.support.buffers import count_buffers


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
