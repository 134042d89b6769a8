"""The columns of the lists."""

import re
from collections.abc import Callable
from datetime import timedelta

import pytest
from django.db import connection
from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Event, Job, Rejection, Worker
from tests.admin.reading import cells, text_of

BASE = "/admin/django_pgqueue/"
JOBS = f"{BASE}job/"
MakeJob = Callable[..., Job]


def test_the_list_says_how_old_a_job_is_and_since_when(boss: Client, make_job: MakeJob) -> None:
    now = timezone.now()
    waiting = make_job("ready", run_after=now - timedelta(minutes=5))
    due = make_job("scheduled", run_after=now + timedelta(hours=2, seconds=30))
    running = make_job("running", last_attempted_at=now - timedelta(seconds=70))
    ended = make_job("done", finished_at=now - timedelta(days=2, hours=3))
    page = boss.get(JOBS)
    assert cells(page, waiting)["age"].startswith("waiting 5 min")
    assert cells(page, due)["age"] == "due in 2 h 0 min"
    assert cells(page, running)["age"].startswith("running 1 min 1")
    assert cells(page, ended)["age"] == "finished 2 d 3 h ago"


def test_the_list_shows_attempts_generation_lease_and_the_last_worker(
    boss: Client, make_job: MakeJob
) -> None:
    now = timezone.now()
    held = make_job("running", lease_until=now + timedelta(seconds=25, milliseconds=900))
    lost = make_job(
        "running",
        lease_until=now - timedelta(seconds=40),
        attempts=2,
        generation=7,
        worker_ids=["a:1", "b:2"],
    )
    page = boss.get(JOBS)
    assert re.fullmatch(r"2\d s left", cells(page, held)["lease"])
    row = cells(page, lost)
    assert re.fullmatch(r"expired 4\d s ago", row["lease"])
    assert (row["attempts"], row["generation"], row["last_worker"]) == ("2 of 5", "7", "b:2")


def test_leases_are_judged_by_the_databases_clock(
    boss: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = make_job("running")
    wrong = timezone.now() + timedelta(hours=5)
    monkeypatch.setattr("django.utils.timezone.now", lambda: wrong)
    client = Client()
    client.force_login(boss.get(JOBS).wsgi_request.user)
    row = cells(client.get(JOBS), job)
    assert row["lease"].endswith("s left")
    assert row["age"].startswith("running")


def test_a_state_of_a_newer_version_is_shown_as_it_is(boss: Client, make_job: MakeJob) -> None:
    """Report 137."""
    job = make_job()
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_job DROP CONSTRAINT pgqueue_job_state")
        cursor.execute("UPDATE django_pgqueue_job SET state = 'paused', run_after = run_after")
    assert cells(boss.get(JOBS), job)["state"] == "paused"
    assert "paused" in text_of(boss.get(f"{JOBS}{job.pk}/change/"))


def test_times_name_their_zone(boss: Client, make_job: MakeJob) -> None:
    job = make_job("done", finished_at="2026-07-01T10:00:00.123456Z")
    with timezone.override("Europe/Berlin"):
        pages = [boss.get(address).content.decode() for address in (JOBS, f"{JOBS}{job.pk}/change/")]
    assert [page.count("2026-07-01 12:00:00.123 CEST") for page in pages] == [1, 2]


def test_a_record_whose_job_is_gone_names_it_without_a_link(boss: Client, make_job: MakeJob) -> None:
    job = make_job()
    for job_id in (job.pk, 987654):
        Event.objects.create(job_id=job_id, generation=1, kind="released")
        Rejection.objects.create(job_id=job_id, generation=1, action="complete", verdict="superseded")
    for model in (Event, Rejection):
        address = f"{BASE}{model._meta.model_name}/"
        for page in (boss.get(address), boss.get(f"{address}{model.objects.latest('pk').pk}/change/")):
            assert "987654 (deleted)" in text_of(page)
            assert "/job/987654/" not in page.content.decode()
        assert f"/job/{job.pk}/change/" in boss.get(address).content.decode()


def test_a_job_leads_to_its_worker_as_long_as_that_is_known(boss: Client, make_job: MakeJob) -> None:
    job = make_job("running", worker_ids=["gone", "box:1"])
    address = f"{BASE}worker/box_3A1/change/"
    assert address not in boss.get(JOBS).content.decode()
    Worker.objects.create(id="box:1", host="h", pid=1, concurrency=1)
    for page in (JOBS, f"{JOBS}{job.pk}/change/"):
        assert address in boss.get(page).content.decode()
