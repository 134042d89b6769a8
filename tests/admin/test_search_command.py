"""Tests for the command that the job list shows after an incomplete `name=value` search."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.test import Client

from django_pgqueue.admin import JobAdmin
from django_pgqueue.admin.jobs import search
from django_pgqueue.models import Job
from tests.admin.factories import build_payload
from tests.admin.paths import JOBS
from tests.admin.search import BROADER, run_shown_command
from tests.support.known_tasks import define_task

pytestmark = pytest.mark.django_db
MakeJob = Callable[..., Job]


@pytest.fixture(autouse=True)
def stop_after_one_job(monkeypatch: pytest.MonkeyPatch) -> None:
    define_task(monkeypatch, "shop.t")
    monkeypatch.setattr(JobAdmin, "search_time_limit", timedelta(minutes=1))
    monkeypatch.setattr(search, "monotonic", iter(range(0, 10**6, 3600)).__next__)


@pytest.mark.parametrize(
    ("term", "kwargs"),
    [
        ("customer_id = 4713, urgent=true", {"customer_id": 4713, "urgent": True}),
        ('name="O\'Hara  $HOME `id`; <b> *"', {"name": "O'Hara  $HOME `id`; <b> *"}),
        ("-x=-1", {"-x": -1}),
    ],
)
def test_command_finds_the_job_that_the_search_did_not_reach(
    term: str, kwargs: dict[str, Any], superuser_client: Client, make_job: MakeJob
) -> None:
    old, _new = make_job(payload=build_payload(**kwargs)), make_job()
    page = superuser_client.get(JOBS, {"q": term})
    assert page.context["cl"].result_list == []
    assert run_shown_command(page) == [old.pk]


@pytest.mark.parametrize("state", ["ready", "unfinished"])
def test_command_keeps_the_filters(state: str, superuser_client: Client, make_job: MakeJob) -> None:
    columns = {
        "payload": build_payload(a=1),
        "queue": "bulk mail",
        "task": "shop.t",
        "headers": {"parent_job": 7},
    }
    job = make_job(**columns)
    make_job("failed", **columns)
    for difference in ({"queue": "b"}, {"task": "b"}, {"headers": None}, {"payload": build_payload(a=2)}):
        make_job(**columns | difference)
    query = {"q": "a=1", "state": state, "queue": "bulk mail", "task": "shop.t", "parent": "7", "worker": ""}
    page = superuser_client.get(JOBS, query)
    assert run_shown_command(page) == [job.pk] and BROADER not in page.text


@pytest.mark.nightly_variants
@pytest.mark.parametrize("query", [{}, {"q": "a=1 word"}, {"queue": "a,b"}, {"before": 2**62}])
def test_command_lists_more_than_the_newest_matches_and_admits_omitted_filters(
    query: dict[str, Any], superuser_client: Client
) -> None:
    Job.objects.bulk_create(Job(task="shop.t", queue="a,b", payload=build_payload(a=1)) for _ in range(60))
    page = superuser_client.get(JOBS, {"q": "a=1", **query})
    assert len(run_shown_command(page)) == 60
    assert (BROADER in page.text) == bool(query)


def test_command_lists_all_matches_although_the_search_found_none(
    superuser_client: Client, make_job: MakeJob
) -> None:
    Job.objects.bulk_create(Job(task="shop.t", payload=build_payload(a=1)) for _ in range(60))
    make_job()
    assert len(run_shown_command(superuser_client.get(JOBS, {"q": "a=1"}))) == 60


@pytest.mark.parametrize("query", [{"q": "word"}, {"q": "password=a"}, {"q": "a=1", "state": "done"}])
def test_no_command_is_shown_for_words_secrets_or_a_complete_search(
    query: dict[str, str], superuser_client: Client, make_job: MakeJob
) -> None:
    make_job()
    assert "pgqueue jobs list" not in superuser_client.get(JOBS, query).text
