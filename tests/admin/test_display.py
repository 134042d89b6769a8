"""Tests for the changelist columns."""

import re
from collections.abc import Callable
from datetime import datetime, timedelta

import pytest
from django.db import connection
from django.db.models import Value
from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Job, Rejection, Worker
from tests.admin.helpers import get_page_text, get_row_cells
from tests.admin.paths import JOBS
from tests.monitoring.overview import add_worker

BASE = "/admin/django_pgqueue/"
MakeJob = Callable[..., Job]


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> datetime:
    """Stop the clock from which the admin measures ages, and return its time."""
    moment = timezone.now()
    monkeypatch.setattr("django_pgqueue.admin.base.Now", lambda: Value(moment))
    return moment


def test_age_column_depends_on_job_state(superuser_client: Client, make_job: MakeJob, now: datetime) -> None:
    waiting = make_job("ready", enqueued_at=now - timedelta(minutes=5), run_after=now - timedelta(days=1))
    due = make_job("scheduled", run_after=now + timedelta(hours=2, seconds=29))
    running = make_job("running", last_attempted_at=now - timedelta(seconds=70))
    ended = make_job("done", finished_at=now - timedelta(days=2, hours=3))
    page = superuser_client.get(JOBS)
    assert get_row_cells(page, waiting)["age"].startswith("waiting 5 min")
    assert get_row_cells(page, due)["age"] == "due in 2 h 0 min"
    assert get_row_cells(page, running)["age"].startswith("running 1 min 10 s")
    assert get_row_cells(page, ended)["age"] == "finished 2 d 3 h ago"


def test_job_list_shows_attempt_and_lease_details(
    superuser_client: Client, make_job: MakeJob, now: datetime
) -> None:
    held = make_job("running", lease_until=now + timedelta(seconds=25))
    lost = make_job(
        "running",
        lease_until=now - timedelta(seconds=40),
        attempts=2,
        generation=7,
        worker_ids=["a:1", "b:2"],
    )
    add_worker("live", lease=timedelta(seconds=30))
    in_transaction = make_job("running", lease_until=lost.lease_until, worker_ids=["live"])
    page = superuser_client.get(JOBS)
    assert get_row_cells(page, in_transaction)["task_summary"].endswith("lease: held by a transaction")
    assert re.search(r"lease: 25 s left$", get_row_cells(page, held)["task_summary"])
    row = get_row_cells(page, lost)
    assert re.search(r" b:2 lease: expired 40 s ago$", row["task_summary"])
    assert (row["attempts"], row["generation"]) == ("2 of 5", "7")


def test_lease_column_uses_database_clock(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = make_job("running")
    wrong = timezone.now() + timedelta(hours=5)
    monkeypatch.setattr("django.utils.timezone.now", lambda: wrong)
    client = Client()
    client.force_login(superuser_client.get(JOBS).wsgi_request.user)
    row = get_row_cells(client.get(JOBS), job)
    assert row["task_summary"].endswith("s left")
    assert row["age"].startswith("running")


def test_unknown_state_is_displayed_verbatim(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job()
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_job DROP CONSTRAINT pgqueue_job_state")
        cursor.execute("UPDATE django_pgqueue_job SET state = 'paused', run_after = run_after")
    assert get_row_cells(superuser_client.get(JOBS), job)["state"] == "paused"
    assert "paused" in get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))


def test_timestamps_include_time_zone(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("done", finished_at="2026-07-01T10:00:00.123456Z")
    with timezone.override("Europe/Berlin"):
        pages = [superuser_client.get(url).content.decode() for url in (JOBS, f"{JOBS}{job.pk}/change/")]
    assert [page.count("2026-07-01 12:00:00.123 CEST") for page in pages] == [1, 2]


def test_deleted_job_is_shown_without_link(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job()
    for job_id in (job.pk, 987654):
        Rejection.objects.create(job_id=job_id, generation=1, action="complete", verdict="superseded")
    url = f"{BASE}rejection/"
    for page in (
        superuser_client.get(url),
        superuser_client.get(f"{url}{Rejection.objects.latest('pk').pk}/change/"),
    ):
        assert "987654 (deleted)" in get_page_text(page)
        assert "/job/987654/" not in page.content.decode()
    assert f"/job/{job.pk}/change/" in superuser_client.get(url).content.decode()


def test_job_links_to_worker_only_if_registered(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("running", worker_ids=["gone", "box:1"])
    url = f"{BASE}worker/box_3A1/change/"
    assert url not in superuser_client.get(JOBS).content.decode()
    Worker.objects.create(id="box:1", host="h", pid=1, concurrency=1)
    for page in (JOBS, f"{JOBS}{job.pk}/change/"):
        assert url in superuser_client.get(page).content.decode()
