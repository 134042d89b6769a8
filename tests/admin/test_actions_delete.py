"""Tests for deleting jobs in the admin and reporting those that were skipped."""

import time
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from django.db import connection
from django.test import Client

from django_pgqueue.models import Failure, Job, Rejection

JOBS = "/admin/django_pgqueue/job/"
MakeJob = Callable[..., Job]
RunAction = Callable[..., list[str]]


def test_deleting_job_removes_its_failures_but_keeps_rejected_write_records(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job, other = make_job("failed"), make_job("failed")
    Failure.objects.bulk_create(Failure(job=job, generation=n, kind="error") for n in range(1_200))
    Failure.objects.create(job=other, generation=1, kind="error")
    Rejection.objects.create(job_id=job.pk, generation=1, action="complete", verdict="superseded")
    page = superuser_client.get(f"{JOBS}{job.pk}/delete/").content.decode()
    assert "1000+ failures" in page
    assert len(page) < 30_000
    superuser_client.post(f"{JOBS}{job.pk}/delete/", {"post": "yes"})
    assert list(Job.objects.all()) == [other]
    assert Failure.objects.count() == 1
    assert Rejection.objects.count() == 1


def test_deleting_running_job_shows_warning(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("running")
    assert (
        "1 job is running. It may keep running"
        in superuser_client.get(f"{JOBS}{job.pk}/delete/").content.decode()
    )
    data = {"action": "delete_selected", "index": "0", "_selected_action": str(job.pk)}
    assert "1 job is running. It may keep running" in superuser_client.post(JOBS, data).content.decode()
    assert Job.objects.count() == 1
    superuser_client.post(f"{JOBS}{job.pk}/delete/", {"post": "yes"})
    assert Job.objects.count() == 0


@pytest.mark.django_db(transaction=True)
@pytest.mark.slow
def test_bulk_delete_across_pages_needs_one_confirmation(
    superuser_client: Client, insert_jobs: Callable[..., None], make_job: MakeJob, run_action: RunAction
) -> None:
    insert_jobs(5_000)
    kept = make_job("done")
    Failure.objects.bulk_create(
        Failure(job_id=pk, generation=1, kind="error")
        for pk in Job.objects.filter(state="failed").values_list("pk", flat=True)[:2_000]
    )
    selected = list(Job.objects.filter(state="failed").order_by("-pk")[:50])
    url = f"{JOBS}?state=failed"
    data: dict[str, Any] = {
        "action": "delete_selected",
        "index": "0",
        "select_across": "1",
        "_selected_action": [str(job.pk) for job in selected],
    }
    page = superuser_client.post(url, data)
    text = page.content.decode()
    assert "delete 5000 jobs with their failures" in text
    assert text.count('name="_selected_action"') == 1
    assert len(text) < 30_000
    started = time.monotonic()
    confirmed = {
        "action": "delete_selected",
        "post": "yes",
        "select_across": "1",
        "_selected_action": page.context["selected_ids"],
    }
    response = superuser_client.post(url, confirmed, follow=True)
    assert time.monotonic() - started < 20
    assert [str(message) for message in response.context["messages"]] == ["5000 jobs deleted."]
    assert list(Job.objects.all()) == [kept]
    assert Failure.objects.count() == 0


@pytest.mark.django_db(transaction=True)
def test_delete_skips_and_reports_locked_job(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    held, free = make_job("running"), make_job("running")
    with psycopg.connect(**connection.get_connection_params()) as session:
        session.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [held.pk])
        assert run_action(superuser_client, "delete_selected", held, free, post="yes") == [
            "1 job deleted.",
            "1 job not deleted: locked by another transaction; try again.",
        ]
        response = superuser_client.post(f"{JOBS}{held.pk}/delete/", {"post": "yes"}, follow=True)
        assert "The job is locked by another transaction. Try again." in map(
            str, response.context["messages"]
        )
    assert list(Job.objects.all()) == [held]


def test_only_selected_jobs_are_deleted(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    first, second, third = (make_job("done") for _ in range(3))
    assert run_action(superuser_client, "delete_selected", first, third, post="yes") == ["2 jobs deleted."]
    assert list(Job.objects.all()) == [second]


@pytest.mark.django_db(transaction=True)
def test_delete_skips_and_reports_job_referenced_by_foreign_key(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    """Django does not check foreign keys that use DO_NOTHING or belong to a table without a model."""
    jobs = [make_job("done") for _ in range(3)]
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE upload (job_id bigint REFERENCES django_pgqueue_job DEFERRABLE INITIALLY DEFERRED);"
            f"INSERT INTO upload VALUES ({jobs[1].pk})"
        )
    try:
        page = superuser_client.post(f"{JOBS}{jobs[1].pk}/delete/", {"post": "yes"}, follow=True)
        assert "The job cannot be deleted because other objects reference it." in page.content.decode()
        messages = " ".join(run_action(superuser_client, "delete_selected", *jobs, post="yes"))
        assert (
            "2 jobs deleted" in messages
            and "1 job not deleted: referenced by protected related objects" in messages
        )
        assert list(Job.objects.all()) == [jobs[1]]
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE upload")
