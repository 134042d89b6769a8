"""Tests that waiting jobs are listed in execution order using partial indexes."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.test import Client
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring import counts
from tests.admin.helpers import capture_queries, get_page_text
from tests.admin.paths import JOBS
from tests.support.buffers import count_buffers

MakeJob = Callable[..., Job]


def get_listed_ids(client: Client, query: str) -> list[int]:
    """Return the job IDs in the changelist, in display order."""
    return [job.pk for job in client.get(f"{JOBS}?{query}").context["cl"].result_list]


def test_ready_jobs_are_listed_in_claim_order(superuser_client: Client, make_job: MakeJob) -> None:
    last, first, second = make_job(priority=-1), make_job(priority=5), make_job()
    other = make_job(queue="a-queue")
    assert get_listed_ids(superuser_client, "state=ready&queue=default") == [first.pk, second.pk, last.pk]
    assert get_listed_ids(superuser_client, "state=ready") == [other.pk, first.pk, second.pk, last.pk]
    text = get_page_text(superuser_client.get(f"{JOBS}?state=ready"))
    assert "by queue, in the order in which each queue will start them." in text and "paused" not in text
    operations.pause_queue("a-queue")
    text = get_page_text(superuser_client.get(f"{JOBS}?state=ready"))
    assert "No jobs start in these paused queues: a-queue." in text and "run next" not in text


def test_scheduled_jobs_are_listed_by_due_time(superuser_client: Client, make_job: MakeJob) -> None:
    late, soon = (make_job("scheduled", run_after=timezone.now() + timedelta(days=day)) for day in (2, 1))
    elsewhere = make_job("scheduled", queue="other")
    assert get_listed_ids(superuser_client, "state=scheduled") == [elsewhere.pk, soon.pk, late.pk]
    assert get_listed_ids(superuser_client, "state=scheduled&queue=default") == [soon.pk, late.pk]


def test_blocked_filter_lists_jobs_waiting_for_another_job_or_a_limit(
    superuser_client: Client, make_job: MakeJob
) -> None:
    blocked: dict[str, Any] = {"state": "blocked", "finished_at": None}
    dependent = make_job(**blocked, awaits_prerequisites=True, limit_key="k")
    limited, high_priority = (
        make_job(**blocked, limit_key="k"),
        make_job(**blocked, limit_key="k", priority=1),
    )
    other = make_job(**blocked, limit_key="other", queue="other")
    assert get_listed_ids(superuser_client, "state=blocked") == [
        high_priority.pk,
        limited.pk,
        other.pk,
        dependent.pk,
    ]
    assert get_listed_ids(superuser_client, "state=blocked&queue=other") == [other.pk]
    assert dependent.pk in get_listed_ids(superuser_client, "limit_key=k")
    assert get_listed_ids(superuser_client, "blocked_by=k&state=blocked") == [high_priority.pk, limited.pk]
    LimitState.objects.create(key="k", concurrency=1)
    assert "?blocked_by=k&amp;state=blocked" in superuser_client.get("/admin/django_pgqueue/limitstate/").text


@pytest.mark.slow
def test_listing_waiting_jobs_does_not_scan_finished_jobs(
    superuser_client: Client, insert_jobs: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The query must use the state's partial index instead of the primary key, as it would on a large table."""
    monkeypatch.setattr(counts, "MAX_COUNT", 100)
    with connection.cursor() as cursor:  # Dead rows from earlier tests would add to the cost.
        cursor.execute(
            "TRUNCATE django_pgqueue_job, django_pgqueue_rejection, django_pgqueue_failure,"
            " django_pgqueue_event CASCADE"
        )
    insert_jobs(3_000, "ready")
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE django_pgqueue_job SET finished_at = NULL, state = CASE mod(id, 4) WHEN 0 THEN 'scheduled'"
            " WHEN 1 THEN 'blocked' WHEN 2 THEN 'blocked' ELSE 'ready' END,"
            " limit_key = CASE WHEN mod(id, 4) = 1 THEN 'k' END,"
            " awaits_prerequisites = CASE WHEN mod(id, 4) = 2 THEN true END"
        )
    insert_jobs(20_000, "done")
    with connection.cursor() as cursor:
        # Without statistics, PostgreSQL searches the index of the empty event table once for each listed job.
        cursor.execute("ANALYZE django_pgqueue_job, django_pgqueue_event")
    queues = ["", "&queue=queue-1", "&queue=nowhere"]
    cost = {
        query: max(
            count_buffers([statement])
            for statement in capture_queries(superuser_client, f"{JOBS}?{query}")
            # Without a filter, the page also counts the done jobs for their tab.
            if "queue" in query or not (statement.startswith("SELECT COUNT") and "'done'" in statement)
        )
        for state in ("ready", "scheduled", "blocked")
        for query in (f"state={state}{queue}" for queue in queues)
    }
    assert max(cost.values()) <= 400, cost
