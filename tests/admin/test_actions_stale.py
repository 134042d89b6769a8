"""Tests for admin actions whose rows change after a page has shown them."""

import re
from collections.abc import Callable
from html import unescape
from typing import Any

import pytest
from django.test import Client
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job, Schedule, Worker
from tests.admin.helpers import get_form_data, get_page_text
from tests.admin.paths import JOBS
from tests.support.jobs import claim_one

MakeJob = Callable[..., Job]
RunAction = Callable[..., list[str]]


def select_all(client: Client, url: str, action: str) -> Any:
    return client.post(url, {"action": action, "index": "0", "select_across": "1", "_selected_action": "1"})


def submit(client: Client, url: str, page: Any, **data: Any) -> list[str]:
    response = client.post(url, {**get_form_data(page), **data}, follow=True)
    return [str(message) for message in response.context["messages"]]


@pytest.mark.parametrize(("tab", "is_skipped"), [("ready", True), ("unfinished", False), ("", False)])
def test_cancel_skips_a_job_that_started_if_the_tab_has_no_running_jobs(
    superuser_client: Client, make_job: MakeJob, tab: str, is_skipped: bool
) -> None:
    make_job(), make_job()
    url = f"{JOBS}?state={tab}" if tab else JOBS
    page = select_all(superuser_client, url, "cancel_jobs")
    claim_one()
    messages = submit(superuser_client, url, page)
    skipped = "1 skipped: the job has started since it was selected."
    assert (skipped in messages, Job.objects.get(state="running").cancel_requested_at is None) == (
        is_skipped,
    ) * 2
    assert Job.objects.filter(state="cancelled").count() == 1


def test_checked_job_that_has_left_the_tab_is_skipped(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    assert run_action(superuser_client, "cancel_jobs", make_job("running"), query="?state=ready") == [
        "1 skipped: the job has started since it was selected."
    ]
    assert run_action(superuser_client, "delete_selected", make_job("ready"), query="?state=failed") == [
        "1 skipped: the job has been retried since it was selected."
    ]


@pytest.mark.parametrize("way", ["?state=failed", "", "button"])
def test_delete_skips_a_job_that_was_retried_before_the_confirmation(
    superuser_client: Client, make_job: MakeJob, way: str
) -> None:
    job = make_job("failed")
    url = f"{JOBS}{job.pk}/delete/" if way == "button" else JOBS + way
    page = (
        superuser_client.get(url) if way == "button" else select_all(superuser_client, url, "delete_selected")
    )
    operations.retry(job)
    assert submit(superuser_client, url, page) == [
        "1 skipped: the job has been retried since it was selected."
    ]
    assert Job.objects.get().state == "ready"


@pytest.mark.parametrize("query", ["", "?_changelist_filters=state%3Dfailed"])
def test_delete_link_skips_a_job_that_was_retried_after_its_page_was_shown(
    superuser_client: Client, make_job: MakeJob, query: str
) -> None:
    job = make_job("failed")

    def get_link() -> str:
        page = superuser_client.get(f"{JOBS}{job.pk}/change/{query}")
        return unescape(re.findall(r'href="([^"]+/delete/[^"]*)"', page.text)[0])

    stale_link = get_link()
    operations.retry(job)
    assert "retried since it was selected" in superuser_client.get(stale_link, follow=True).text
    link = get_link()
    submit(superuser_client, link, superuser_client.get(link))
    assert not Job.objects.exists()


@pytest.mark.parametrize(
    ("action", "state", "outcome"),
    [
        ("cancel", "running", "1 job changed (1 cancellation requested)"),
        ("retry", "failed", "skipped: the job has been claimed again"),
        ("retry", "done", "skipped: the job has been claimed again"),
    ],
)
def test_button_of_a_job_that_was_claimed_after_its_page_was_shown(
    superuser_client: Client, make_job: MakeJob, action: str, state: str, outcome: str
) -> None:
    job = make_job(state, generation=2, max_attempts=3)
    page = superuser_client.post(f"{JOBS}{job.pk}/{action}/", {"seen_generation": "1"}, follow=True)
    assert outcome in page.text


@pytest.mark.parametrize(
    ("action", "state", "change", "reason"),
    [
        ("retry_jobs", "failed", {"generation": 2}, "claimed again"),
        ("delete_selected", "failed", {"state": "ready", "finished_at": None}, "retried since"),
    ],
)
def test_checked_job_is_compared_with_the_list_that_showed_it(
    superuser_client: Client, make_job: MakeJob, action: str, state: str, change: Any, reason: str
) -> None:
    job = make_job(state, max_attempts=3)
    page = superuser_client.get(JOBS)
    Job.objects.update(**change)
    (message,) = submit(superuser_client, JOBS, page, action=action, index="0", _selected_action=job.pk)
    assert reason in message


def test_cancel_confirmation_leaves_out_requested_cancellations(
    superuser_client: Client, make_job: MakeJob
) -> None:
    make_job("running"), make_job("running", cancel_requested_at=timezone.now())
    text = get_page_text(select_all(superuser_client, JOBS, "cancel_jobs"))
    assert "Cancel 1 job?" in text and "1 skipped: cancellation was already requested." in text


def test_worker_that_starts_before_the_confirmation_is_not_drained(superuser_client: Client) -> None:
    url = "/admin/django_pgqueue/worker/"
    Worker.objects.create(id="old", host="h", pid=1, concurrency=1)
    page = select_all(superuser_client, url, "drain_workers")
    Worker.objects.create(id="new", host="h", pid=2, concurrency=1)
    submit(superuser_client, url, page)
    assert Worker.objects.get(drain_requested_at=None).pk == "new"


def test_schedule_that_is_added_before_the_confirmation_is_not_run(superuser_client: Client) -> None:
    url = "/admin/django_pgqueue/schedule/"
    columns = {"task": "testproject.shop.tasks.echo", "rule": "every day", "arguments": {"args": ["a"]}}
    Schedule.objects.create(name="old", **columns)
    page = select_all(superuser_client, url, "run_schedules")
    Schedule.objects.create(name="new", **columns)
    submit(superuser_client, url, page)
    assert Job.objects.count() == 1


@pytest.mark.parametrize("action", ["cancel_jobs", "delete_selected"])
def test_job_that_is_deleted_before_the_confirmation_is_mentioned(
    superuser_client: Client, make_job: MakeJob, action: str
) -> None:
    first, second, third = make_job(), make_job(), make_job()
    data = {**get_form_data(superuser_client.get(JOBS)), "_selected_action": [first.pk, second.pk, third.pk]}
    first.delete()
    page = superuser_client.post(JOBS, {**data, "action": action, "index": "0"})
    assert "1 skipped: the job no longer exists." in get_page_text(page)
    second.delete()
    changed, skipped = submit(superuser_client, JOBS, page, _selected_action=third.pk)
    assert changed.startswith("1 job ") and skipped == "1 skipped: the job no longer exists."


def test_worker_that_exits_before_the_confirmation_is_mentioned(superuser_client: Client) -> None:
    url = "/admin/django_pgqueue/worker/"
    Worker.objects.create(id="old", host="h", pid=1, concurrency=1)
    page = select_all(superuser_client, url, "drain_workers")
    Worker.objects.all().delete()
    assert submit(superuser_client, url, page) == [
        "1 selected row was left out, because it is no longer in the list."
    ]
