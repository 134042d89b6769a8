"""Tests for deleting jobs in the admin and reporting those that were skipped."""

import time
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import psycopg
import pytest
from django.contrib.admin.models import DELETION, LogEntry
from django.db import connection
from django.test import Client

from django_pgqueue import chain, operations
from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Event, Failure, Job, Prerequisite, Rejection
from testproject.shop.tasks import echo
from tests.admin.paths import JOBS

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
    assert "delete 1 job with its failures" in page
    assert len(page) < 30_000
    superuser_client.post(f"{JOBS}{job.pk}/delete/", {"post": "yes"})
    assert list(Job.objects.all()) == [other]
    assert Failure.objects.count() == 1
    assert Rejection.objects.count() == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("way", ["button", "action", "operation"])
def test_every_way_cancels_dependents_and_refuses_running_jobs(
    superuser_client: Client,
    make_job: MakeJob,
    run_action: RunAction,
    caplog: pytest.LogCaptureFixture,
    way: str,
) -> None:
    def delete(job: Job) -> str:
        if way == "button":
            return superuser_client.post(f"{JOBS}{job.pk}/delete/", {"post": "yes"}, follow=True).text
        if way == "action":
            return run_action(superuser_client, "delete_selected", job, post="yes")[0]
        return operations.delete(job, by="boss").message

    caplog.set_level("INFO", "django_pgqueue")
    steps = chain(*(echo.s(text) for text in "abcd")).enqueue()
    job = Job.objects.get(pk=steps[1].id)
    Event.objects.create(job_id=job.pk, generation=0, kind="released")
    Rejection.objects.create(job_id=job.pk, generation=0, action="complete", verdict="superseded")
    delete(job)
    assert "the job is running: cancel it" in delete(make_job("running"))
    states = Job.objects.order_by("pk").values_list("state", flat=True)
    assert list(states) == ["ready", "cancelled", "cancelled", "running"]
    assert not Prerequisite.objects.filter(job_id=job.pk).exists()
    assert caplog.messages.count("1 jobs deleted by boss") == 1
    is_admin = way != "operation"
    assert Event.objects.exists() == Rejection.objects.exists() == is_admin
    entries = LogEntry.objects.values_list("object_id", "object_repr", "action_flag")
    assert list(entries) == ([(str(job.pk), str(job), DELETION)] if is_admin else [])


def test_running_job_has_no_delete_button_or_confirmation(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    job = make_job("running")
    page = superuser_client.get(f"{JOBS}{job.pk}/delete/", follow=True).text
    assert "the job is running: cancel it" in page and "/delete/" not in page
    assert "the job is running: cancel it" in run_action(superuser_client, "delete_selected", job)[0]


def test_only_the_jobs_that_the_confirmation_counted_are_deleted(
    superuser_client: Client, make_job: MakeJob
) -> None:
    done, running = make_job("done"), make_job("running", has_dependents=True)
    data = {"action": "delete_selected", "select_across": "1", "_selected_action": done.pk}
    page = superuser_client.post(JOBS, data)
    assert "delete 1 job with" in page.text and "1 skipped: the job is running" in page.text
    assert "Dependent jobs" not in page.text
    Job.objects.update(state="done", lease_until=None)
    superuser_client.post(JOBS, {**data, **page.context["hidden"], "post": "yes"})
    assert list(Job.objects.all()) == [running]


def test_confirmation_mentions_dependents(superuser_client: Client) -> None:
    first, _ = chain(echo.s("a"), echo.s("b")).enqueue()
    data = {"action": "delete_selected", "_selected_action": first.id}
    for page in (superuser_client.get(f"{JOBS}{first.id}/delete/"), superuser_client.post(JOBS, data)):
        assert "This also cancels 1 later step." in page.text


def test_deletion_in_a_popup_closes_the_popup(superuser_client: Client, make_job: MakeJob) -> None:
    url = f"{JOBS}{make_job().pk}/delete/?_to_field=id&_popup=1"
    assert 'name="_popup"' in superuser_client.get(url).text
    assert "popup_response.js" in superuser_client.post(url, {"post": "yes", "_popup": "1"}).text


@pytest.mark.django_db(transaction=True)
def test_failed_batch_leaves_earlier_batches_deleted(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.operations.transitions.BATCH_SIZE", 1)
    first, second = make_job(), make_job()
    with (
        patch.object(JobAdmin, "log_deletions", side_effect=[None, RuntimeError]),
        pytest.raises(RuntimeError),
    ):
        run_action(superuser_client, "delete_selected", first, second, post="yes")
    assert list(Job.objects.all()) == [second]


def test_deletion_stops_at_the_time_limit(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.operations.transitions.BATCH_SIZE", 1)
    clock = SimpleNamespace(monotonic=time.monotonic)
    monkeypatch.setattr("django_pgqueue.operations.batching.time", clock)
    monkeypatch.setattr(JobAdmin, "log_deletions", lambda *args: setattr(clock, "monotonic", lambda: 1e12))
    assert run_action(superuser_client, "delete_selected", make_job(), make_job(), post="yes") == [
        "1 job changed (1 deleted).",
        "1 skipped: not processed within the time limit; run the action again.",
    ]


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
    assert "delete 5,000 jobs with their failures" in text
    assert text.count('name="_selected_action"') == 1
    assert len(text) < 30_000
    confirmed = {
        "action": "delete_selected",
        "post": "yes",
        "select_across": "1",
        "_selected_action": page.context["selected_ids"],
    }
    response = superuser_client.post(url, confirmed, follow=True)
    assert [str(message) for message in response.context["messages"]] == [
        "5,000 jobs changed (5,000 deleted)."
    ]
    assert list(Job.objects.all()) == [kept]
    assert Failure.objects.count() == 0


@pytest.mark.django_db(transaction=True)
def test_delete_skips_and_reports_locked_job(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.operations.batching.LOCK_WAIT", timedelta(milliseconds=10))
    monkeypatch.setattr("django_pgqueue.admin.jobs.actions.LOCK_TIMEOUT", timedelta(milliseconds=10))
    held, free = make_job("ready"), make_job("ready")
    with psycopg.connect(**connection.get_connection_params()) as session:
        session.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [held.pk])
        assert run_action(superuser_client, "delete_selected", held, free, post="yes") == [
            "1 job changed (1 deleted).",
            "1 skipped: the job's row is locked; try again.",
        ]
        response = superuser_client.post(f"{JOBS}{held.pk}/delete/", {"post": "yes"}, follow=True)
        assert "1 skipped: the job's row is locked; try again." in map(str, response.context["messages"])
    assert list(Job.objects.all()) == [held]


def test_only_selected_jobs_are_deleted(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    first, second, third = (make_job("done") for _ in range(3))
    assert run_action(superuser_client, "delete_selected", first, third, post="yes") == [
        "2 jobs changed (2 deleted)."
    ]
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
        assert "1 skipped: a foreign key protects the job from deletion" in page.content.decode()
        messages = " ".join(run_action(superuser_client, "delete_selected", *jobs, post="yes"))
        assert (
            "2 jobs changed (2 deleted)" in messages
            and "1 skipped: a foreign key protects the job from deletion" in messages
        )
        assert list(Job.objects.all()) == [jobs[1]]
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE upload")
