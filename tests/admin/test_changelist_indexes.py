"""Tests that waiting jobs are listed in execution order using partial indexes."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Job
from tests.admin.helpers import get_page_text

JOBS = "/admin/django_pgqueue/job/"
MakeJob = Callable[..., Job]


def get_listed_ids(client: Client, query: str) -> list[int]:
    """Return the job IDs in the changelist, in display order."""
    return [job.pk for job in client.get(f"{JOBS}?{query}").context["cl"].result_list]


def test_ready_jobs_are_listed_in_claim_order(superuser_client: Client, make_job: MakeJob) -> None:
    last, first, second = make_job(priority=-1), make_job(priority=5), make_job()
    other = make_job(queue="a-queue")
    assert get_listed_ids(superuser_client, "state=ready&queue=default") == [first.pk, second.pk, last.pk]
    assert get_listed_ids(superuser_client, "state=ready") == [other.pk, first.pk, second.pk, last.pk]
    assert "The jobs that will run next are listed first." in get_page_text(
        superuser_client.get(f"{JOBS}?state=ready")
    )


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
    assert get_listed_ids(superuser_client, "state=blocked&limit_key=k") == [
        high_priority.pk,
        limited.pk,
        dependent.pk,
    ]
