"""Tests for grouping failures by cause and retrying a group's jobs."""

import re
from collections.abc import Callable
from datetime import timedelta
from html import unescape
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection, transaction
from django.test import Client
from django.utils import timezone

from django_pgqueue.admin import failure_groups, filters
from django_pgqueue.models import Event, Failure, Job
from tests.admin.factories import CONNECTION_ERROR, create_failure
from tests.admin.helpers import get_page_text
from tests.admin.paths import FAILURES, GROUPS

SEND_TASK, PRINT_TASK = "shop.tasks.send_receipt", "shop.tasks.print_label"
MakeJob = Callable[..., Job]


@pytest.fixture
def outage(make_job: MakeJob) -> list[Job]:
    """Return three jobs that failed with a connection error.

    Two more jobs had the same error: one later succeeded, and one later failed with KeyError.
    """
    jobs = [make_job("failed") for _ in range(3)]
    for job in jobs:
        create_failure(job)
        create_failure(job, generation=2)
    create_failure(make_job("done"))
    other = make_job("failed", task=PRINT_TASK)
    create_failure(other)
    create_failure(other, "builtins.KeyError", generation=2)
    return jobs


def get_retry_urls(page: Any) -> list[str]:
    """Return the URLs of the retry forms on the page."""
    return [unescape(url) for url in re.findall(r'<form method="post" action="([^"]+)"', page.content.decode())
            if "retry" in url]  # fmt: skip


def test_failures_are_grouped_by_task_and_exception(superuser_client: Client, outage: list[Job]) -> None:
    page = superuser_client.get(GROUPS)
    groups = [
        (row.group.task, row.group.cause, row.group.count, row.group.jobs, row.failed)
        for row in page.context["rows"]
    ]
    assert groups == [
        (SEND_TASK, CONNECTION_ERROR, 7, 4, 3),
        (PRINT_TASK, "builtins.KeyError", 1, 1, 1),
        (PRINT_TASK, CONNECTION_ERROR, 1, 1, 0),
    ]
    assert len(get_retry_urls(page)) == 2
    listed = superuser_client.get(page.context["rows"][0].url).context["cl"]
    assert listed.result_count == 7
    assert {failure.task for failure in listed.result_list} == {SEND_TASK}


def test_groups_are_shown_if_their_failures_are_pruned_during_the_request(
    superuser_client: Client, outage: list[Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    fetch_groups = failure_groups.fetch_failure_groups

    def fetch_and_prune(*args: Any, **kwargs: Any) -> Any:
        groups = fetch_groups(*args, **kwargs)
        Failure.objects.all().delete()
        return groups

    monkeypatch.setattr(failure_groups, "fetch_failure_groups", fetch_and_prune)
    assert [row.group.count for row in superuser_client.get(GROUPS).context["rows"]] == [7, 1, 1]


def test_retrying_failure_group_retries_jobs_with_same_task_and_exception(
    superuser_client: Client, outage: list[Job]
) -> None:
    first = get_retry_urls(superuser_client.get(f"{GROUPS}?over=24h"))[0]
    confirmation = superuser_client.post(first, {"select_across": "1"})
    assert f"Retry 3 jobs of {SEND_TASK} that failed with {CONNECTION_ERROR}?" in get_page_text(confirmation)
    assert Job.objects.filter(state="ready").count() == 0
    done = superuser_client.post(first, {"select_across": "1", "post": "yes"}, follow=True)
    assert done.redirect_chain == [(f"{GROUPS}?over=24h", 302)]
    assert [str(message) for message in done.context["messages"]] == ["3 jobs changed (3 ready)."]
    assert set(Job.objects.filter(state="ready")) == set(outage)
    assert LogEntry.objects.count() == Event.objects.filter(kind="retried", actor="boss").count() == 3
    assert [row.failed for row in done.context["rows"]] == [0, 1, 0]
    again = superuser_client.post(first, {"post": "yes"}, follow=True)
    assert "This group has no failed jobs left to retry." in get_page_text(again)


def count_rows_read() -> int:
    """Return how many rows the current transaction has read from tables."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables")
        return int(cursor.fetchone()[0])


@pytest.mark.django_db(transaction=True)  # A rollback would leave the statistics to later tests.
def test_grouping_reads_each_row_a_few_times_despite_stale_statistics(
    superuser_client: Client, make_job: MakeJob
) -> None:
    """After a burst of failures, PostgreSQL still expects the tables to be empty until it analyzes them."""
    with transaction.atomic():
        create_failure(make_job("failed")).job.delete()
        connection.cursor().execute("ANALYZE django_pgqueue_job, django_pgqueue_failure")
        # With only a few pages, scanning a table would be cheaper than using its index.
        jobs = Job.objects.bulk_create(Job(task=SEND_TASK, state="failed") for _ in range(2000))
        Failure.objects.bulk_create(Failure(job=job, generation=1, kind="error") for job in jobs)
        before = count_rows_read()
        page = superuser_client.get(GROUPS)
        rows_read = count_rows_read() - before
    assert [row.failed for row in page.context["rows"]] == [len(jobs)]
    assert len(jobs) <= rows_read <= 10 * len(jobs)


def test_period_filter_excludes_older_failures(superuser_client: Client, make_job: MakeJob) -> None:
    now = timezone.now()
    for age in (timedelta(minutes=50), timedelta(hours=23), timedelta(days=6), timedelta(days=8)):
        create_failure(make_job("failed"), created_at=now - age)
    counts = {
        span: superuser_client.get(f"{GROUPS}?over={span}").context["rows"][0].group.count
        for span in filters.PERIODS
    }
    assert counts == {"1h": 1, "24h": 2, "7d": 3}
    assert superuser_client.get(f"{GROUPS}?over=x&before=x").context["rows"][0].group.count == 1
    listed = {
        span: superuser_client.get(f"{FAILURES}?over={span}").context["cl"].result_count for span in counts
    }
    assert listed == counts


def test_filtered_failure_summary_links_to_unfiltered_summary(
    superuser_client: Client, outage: list[Job]
) -> None:
    """Links from the overview filter the page by task and exception class."""
    page = superuser_client.get(f"{GROUPS}?task={PRINT_TASK}&exception_class=builtins.KeyError")
    assert [row.group.cause for row in page.context["rows"]] == ["builtins.KeyError"]
    assert len(superuser_client.get(page.context["all_url"]).context["rows"]) == 3


def test_truncated_failure_groups_link_to_older_failures(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_groups, "MAX_GROUPED_FAILURES", 4)
    jobs = [make_job("failed") for _ in range(6)]
    for job in jobs:
        create_failure(job)
    page = superuser_client.get(GROUPS)
    assert "Only the newest 4 failures are included." in get_page_text(page)
    older = superuser_client.get(page.context["older_url"])
    assert [row.failed for row in (*page.context["rows"], *older.context["rows"])] == [4, 2]
    assert not older.context["older_url"]
    superuser_client.post(get_retry_urls(older)[0], {"post": "yes"})
    assert set(Job.objects.filter(state="ready")) == set(jobs[:2])


def test_retrying_failure_group_requires_permissions(
    make_staff_client: Callable[..., Client], outage: list[Job]
) -> None:
    authorized_client = make_staff_client("view_failure", "view_job", "retry_job")
    address = get_retry_urls(authorized_client.get(GROUPS))[0]
    for permissions in (
        ["view_failure", "view_job"],
        ["view_failure", "retry_job"],
        ["view_job", "retry_job"],
    ):
        client = make_staff_client(*permissions)
        assert client.post(address, {"post": "yes"}).status_code == 403
        assert client.get(GROUPS).status_code == (200 if "view_failure" in permissions else 403)
    assert get_retry_urls(make_staff_client("view_failure", "view_job").get(GROUPS)) == []
    assert authorized_client.get(address).url == GROUPS
    filtered = get_retry_urls(authorized_client.get(f"{GROUPS}?over=24h"))[0]
    assert authorized_client.get(filtered).url == f"{GROUPS}?over=24h"
    assert Job.objects.filter(state="ready").count() == 0
    authorized_client.post(address, {"post": "yes"})
    assert Job.objects.filter(state="ready").count() == 3


def test_groups_page_accepts_a_page_parameter(superuser_client: Client, outage: list[Job]) -> None:
    assert superuser_client.get(GROUPS, {"page": 2}).context["rows"]
