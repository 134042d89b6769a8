"""Tests for the job changelist filters."""

from collections.abc import Callable
from datetime import timedelta

import pytest
from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Job
from tests.admin.helpers import get_page_text
from tests.admin.paths import JOBS
from tests.monitoring.overview import add_worker

MakeJob = Callable[..., Job]


def test_jobs_are_filtered_by_state_and_queue(superuser_client: Client, make_job: MakeJob) -> None:
    wanted = make_job("failed", queue="mail")
    make_job("failed", queue="other")
    make_job("done", queue="mail")
    listed = superuser_client.get(f"{JOBS}?state=failed&queue=mail").context["cl"].result_list
    assert [job.pk for job in listed] == [wanted.pk]


def test_jobs_whose_lease_has_expired_have_a_filter(superuser_client: Client, make_job: MakeJob) -> None:
    make_job("running")
    lost = make_job("running", lease_until=timezone.now() - timedelta(seconds=1))
    add_worker("live", lease=timedelta(seconds=30))
    make_job(
        "running", lease_until=lost.lease_until, worker_ids=["live"]
    )  # Its transaction blocks the renewal.
    assert [job.pk for job in superuser_client.get(f"{JOBS}?state=expired").context["cl"].result_list] == [
        lost.pk
    ]


def test_queue_filter_offers_configured_and_recently_used_queues(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.admin.filters.SAMPLED_ROWS", 1)
    make_job("done", queue="long-ago")
    make_job("ready", queue="ready-one")
    make_job("done", queue="recent")
    page = get_page_text(superuser_client.get(JOBS))
    for name in ("default", "receipts", "reports", "ready-one", "recent"):
        assert f" {name} " in f"{page} "
    assert "queue=long-ago" in superuser_client.get(f"{JOBS}?state=done").content.decode()
    markup = superuser_client.get(f"{JOBS}?state=ready").content.decode()
    assert "queue=long-ago" not in markup and "Only recent values are listed" in markup
    assert len(superuser_client.get(f"{JOBS}?queue=long-ago").context["cl"].result_list) == 1


def listed(client: Client, query: str) -> list[int]:
    """Return the job IDs in the changelist, in display order."""
    return [job.pk for job in client.get(f"{JOBS}?{query}").context["cl"].result_list]


def test_jobs_can_be_filtered_by_task_and_run_count(superuser_client: Client, make_job: MakeJob) -> None:
    once = make_job("done", task="shop.tasks.mail", generation=1)
    again = make_job("failed", task="shop.tasks.mail", generation=2)
    other = make_job("done", task="shop.tasks.print", generation=3)
    assert listed(superuser_client, "task=shop.tasks.mail") == [again.pk, once.pk]
    assert listed(superuser_client, "ran=more-than-once") == [other.pk, again.pk]
    assert listed(superuser_client, "ran=more-than-once&task=shop.tasks.mail") == [again.pk]
    assert "?task=shop.tasks.print" in superuser_client.get(JOBS).content.decode()


def test_age_filter_matches_the_age_shown_in_the_job_list(
    superuser_client: Client, make_job: MakeJob
) -> None:
    now = timezone.now()
    long_ago, recently = now - timedelta(hours=2), now - timedelta(minutes=2)
    old = [
        make_job("ready", enqueued_at=long_ago, run_after=long_ago),
        make_job("running", last_attempted_at=long_ago),
        make_job("done", finished_at=long_ago),
    ]
    make_job("scheduled", run_after=now + timedelta(days=1))
    young = [
        make_job("ready", enqueued_at=recently, run_after=long_ago),
        make_job("failed", finished_at=recently, run_after=long_ago),
    ]
    assert listed(superuser_client, "age=over-1h") == [job.pk for job in reversed(old)]
    assert listed(superuser_client, "age=1h") == [job.pk for job in reversed(young)]
    assert listed(superuser_client, "age=over-1h&state=ready") == [old[0].pk]
    assert len(listed(superuser_client, "age=24h")) == 5
    assert len(listed(superuser_client, "age=what")) == 6


def test_worker_filter_lists_jobs_in_any_state(superuser_client: Client, make_job: MakeJob) -> None:
    """The filter matches only the worker that claimed the job most recently."""
    mine = [make_job("running", worker_ids=["b", "a"]), make_job("running", worker_ids=["a"])]
    make_job("running", worker_ids=["a", "b"])
    done = make_job("done", worker_ids=["a"])
    assert listed(superuser_client, "worker=a") == [done.pk, mine[1].pk, mine[0].pk]
    assert listed(superuser_client, "worker=a&state=running") == [job.pk for job in mine]
    assert "?worker=b" in superuser_client.get(JOBS).content.decode()
    assert "in the order in which they were enqueued." in get_page_text(
        superuser_client.get(f"{JOBS}?state=running")
    )


def test_choosing_a_filter_resets_pagination(superuser_client: Client, make_job: MakeJob) -> None:
    make_job()
    page = superuser_client.get(f"{JOBS}?before=99&state=ready").content.decode()
    assert "?state=done" in page
    assert "before=99&amp;state=done" not in page


@pytest.mark.parametrize(
    "lookup",
    ["payload__kwargs__password__startswith=h", "task__regex=.*", "failures__message__contains=x", "pk=1"],
)
def test_lookups_outside_list_filters_are_rejected(lookup: str, superuser_client: Client) -> None:
    """Arbitrary lookups would let a user guess redacted values."""
    assert superuser_client.get(f"{JOBS}?{lookup}").status_code == 400


def test_worker_filter_accepts_a_host(superuser_client: Client) -> None:
    workers = ("web1-7-aa", "web1-8-bb", "web10-7-cc")
    first, second, _ = (Job.objects.create(task="t", worker_ids=[worker]) for worker in workers)
    assert listed(superuser_client, "worker=web1") == [second.pk, first.pk]
