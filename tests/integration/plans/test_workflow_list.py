"""Query plans of the admin's Workflows page with a million jobs."""

from functools import partial

import pytest
from django.db import connection
from django.test import Client

from django_pgqueue.admin.jobs.workflows import TABS, WORKFLOWS_PER_PAGE
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.monitoring.counts import MAX_COUNT
from django_pgqueue.monitoring.job_story.workflows import MAX_SUMMARIZED_JOBS
from tests.integration.plans.explain import explain_all

# The oldest workflow still waits, and the next has failed. A lone job has the size 1.
FILL = f"""
    SET LOCAL jit = off;
    SET LOCAL statement_timeout = 0;
    TRUNCATE django_pgqueue_job CASCADE;
    INSERT INTO django_pgqueue_job (id, task, state, workflow_id, awaits_prerequisites)
    VALUES (1, 't', 'done', NULL, NULL), (2, 't', 'blocked', 1, true), (3, 't', 'failed', NULL, NULL),
           (4, '{SETTLE_TASK}', 'cancelled', 3, NULL);
    INSERT INTO django_pgqueue_job (id, task, state, workflow_id)
    SELECT 10 + n, CASE mod(n, {{size}}) WHEN 3 THEN '{SETTLE_TASK}' ELSE 't' END, '{{state}}',
           NULLIF(10 + n - mod(n, {{size}}), 10 + n)
    FROM generate_series(0, 999999) AS n;
    ANALYZE django_pgqueue_job
"""


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.django_db
@pytest.mark.parametrize(("size", "state"), [(4, "done"), (1_000_000, "done"), (1, "ready"), (4, "ready")])
def test_workflows_page_reads_a_bounded_number_of_rows(admin_client: Client, size: int, state: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(FILL.format(size=size, state=state))
    for tab in TABS:
        open_page = partial(admin_client.get, "/admin/django_pgqueue/job/workflows/", {"state": tab})
        context = open_page().context
        ids = [row["workflow"].id for row in context["rows"]]
        has_backlog = tab == "unfinished" and state == "ready"
        assert context["is_incomplete"] == has_backlog
        if size == 4 and (has_backlog or not tab):
            assert len(ids) == WORKFLOWS_PER_PAGE
        else:
            assert ids[-1] == (3 if tab in ("failed", "cancelled") else 1)
        max_rows = MAX_COUNT + 1 if has_backlog else MAX_SUMMARIZED_JOBS + 10
        for statement, plan in explain_all(open_page, using="default"):
            scans = [node for node in plan.nodes() if node.get("Relation Name") == "django_pgqueue_job"]
            rows = [
                (node["Actual Rows"] + node.get("Rows Removed by Filter", 0)) * node["Actual Loops"]
                for node in scans
            ]
            assert max(rows) <= max_rows, (tab, statement, str(plan))
            assert plan.buffers <= (2 * MAX_COUNT if has_backlog else 1_000), (tab, statement, str(plan))
