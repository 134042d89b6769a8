"""Every lookup by `external_id` or `parent_job` uses its index, even if all jobs have both headers."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.db import connection, connections

from django_pgqueue.admin.filters import ParentJobFilter
from django_pgqueue.contrib.celery.attempt import CeleryAttempt
from django_pgqueue.contrib.celery.conf import get_backend
from django_pgqueue.contrib.celery.control import COMMANDS, REVOKE_BATCH_SIZE
from django_pgqueue.models import Job
from django_pgqueue.monitoring.failures import fetch_failure_groups
from django_pgqueue.monitoring.job_story.records import fetch_job_with_history_fields
from tests.support.leases import build_job_context
from tests.worker.batches import succeed

from .explain import explain_all

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.django_db(transaction=True)]

FILL_TABLES = """
    WITH job AS (
        INSERT INTO django_pgqueue_job (task, result, headers)
        SELECT 'celery:t', '"RETRY"',
               jsonb_build_object('external_id', 'e' || n, 'parent_job', n / 3, 'external_attempt', 1)
        FROM generate_series(1, 30000) AS n ORDER BY md5(n::text) RETURNING id
    )
    INSERT INTO django_pgqueue_failure (job_id, generation, kind, task, exception_class, worker, message, traceback)
    SELECT max(id), 1, 'error', 'celery:t', 'E', 'w', '', '' FROM job
"""


def assert_uses_index(header, work):
    plan = next(plan for sql, plan in explain_all(work, using="default") if "headers" in sql)
    assert f"pgqueue_job_{header}" in plan.indexes, str(plan)
    assert f"'{header}'" in plan.conditions, str(plan)
    scans = [node for node in plan.nodes() if node.get("Index Name") == f"pgqueue_job_{header}"]
    assert all(node["Plan Rows"] < 10 for node in scans), str(plan)  # Overestimates lead to JIT compilation.
    assert plan.buffers < 600, str(plan)


def test_lookups_by_header_use_an_index(lease):
    with connection.cursor() as cursor:
        cursor.execute(FILL_TABLES)
        cursor.execute("ANALYZE django_pgqueue_job")

    children = ParentJobFilter(None, {"parent": ["7"]}, Job, None).queryset(None, Job.objects.order_by("-pk"))
    assert_uses_index("parent_job", lambda: list(children[:50]))
    assert_uses_index("parent_job", lambda: fetch_job_with_history_fields(lease.job_id, using="default"))

    assert_uses_index("external_id", Job.objects.with_external_id("e7").first)
    assert_uses_index("external_id", lambda: fetch_failure_groups(timedelta(hours=1), using="default"))
    assert_uses_index("external_id", lambda: COMMANDS["revoke"]([f"e{n}" for n in range(REVOKE_BATCH_SIZE)]))

    attempt = CeleryAttempt(build_job_context(lease), SimpleNamespace(backend=object()))
    request = get_backend().build_request(
        succeed.using(headers={"external_id": "e7", "parent_job": 2}), [], {}
    )
    assert_uses_index("external_id", lambda: attempt._enqueue_once(connections["default"], request))
