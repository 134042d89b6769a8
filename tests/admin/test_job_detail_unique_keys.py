"""Tests for displaying and searching unique keys in the job admin."""

from collections.abc import Callable
from itertools import count

import pytest
from django.test import Client

from django_pgqueue.admin.jobs import search
from django_pgqueue.models import Job
from tests.admin.paths import JOBS

MakeJob = Callable[..., Job]


def get_detail_html(client: Client, job_id: int) -> str:
    return client.get(f"{JOBS}{job_id}/change/").content.decode()


def test_detail_page_shows_unique_key_and_when_it_is_released(
    superuser_client: Client, make_job: MakeJob
) -> None:
    ready, until_start = (
        make_job("ready", unique_key="<k>"),
        make_job("ready", unique_key="s", unique_until_start=True),
    )
    assert "&lt;k&gt;</span>" in get_detail_html(
        superuser_client, ready.pk
    ) and "held until the job finishes" in get_detail_html(superuser_client, ready.pk)
    assert "held until the job starts" in get_detail_html(superuser_client, until_start.pk)
    assert "held until" not in get_detail_html(superuser_client, make_job("ready").pk)


def test_retry_conflict_links_to_job_holding_unique_key(superuser_client: Client, make_job: MakeJob) -> None:
    old, holder = make_job("failed", unique_key="k"), make_job("ready", unique_key="k")
    page = superuser_client.post(f"{JOBS}{old.pk}/retry/", follow=True).content.decode()
    assert "another unfinished job has the same unique key" in page
    assert f'Retry is not available while job <a href="{JOBS}{holder.pk}/change/">{holder.pk}</a>' in page
    assert "Retry is not available" not in get_detail_html(superuser_client, holder.pk)
    Job.objects.filter(pk=old.pk).update(unique_until_start=True, started_at=old.finished_at)
    assert "/retry/" in get_detail_html(superuser_client, old.pk)


def test_search_finds_jobs_by_their_unique_key(superuser_client: Client, make_job: MakeJob) -> None:
    wanted = make_job("ready", unique_key="order-42")
    make_job("ready", unique_key="order-4")
    response = superuser_client.get(JOBS, {"q": "order-42"})
    assert [job.pk for job in response.context["cl"].result_list] == [wanted.pk]


def test_search_by_unique_key_finds_unfinished_job_of_any_age(
    superuser_client: Client,
    make_job: MakeJob,
    insert_jobs: Callable[..., None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(search, "monotonic", count(step=3600).__next__)  # Time out after the newest job.
    make_job("done", unique_key="order-42")
    first, second = (make_job("scheduled", unique_key="order-42", task=f"shop.tasks.{name}") for name in "ab")
    make_job("ready", unique_key="order-43", task="shop.tasks.a")
    insert_jobs(30, "done")
    listed = superuser_client.get(JOBS, {"q": "order-42"}).context["cl"].result_list
    assert [job.pk for job in listed] == [second.pk, first.pk]
    assert superuser_client.get(JOBS, {"q": "order-44"}).context["cl"].result_count == 0
