"""Failures by cause: one look says whether it is one thing, one button retries what it ended."""

import re
from collections.abc import Callable
from datetime import timedelta
from html import unescape
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.test import Client
from django.utils import timezone

from django_pgqueue.admin import failures, filters
from django_pgqueue.models import Event, Failure, Job
from tests.admin.reading import text_of

FAILURES = "/admin/django_pgqueue/failure/"
GROUPS = f"{FAILURES}groups/"
SENDING, PRINTING = "shop.tasks.send_receipt", "shop.tasks.print_label"
REFUSED = "builtins.ConnectionRefusedError"
MakeJob = Callable[..., Job]


def fail(job: Job, exception: str = REFUSED, **fields: Any) -> Failure:
    """Record that an attempt of the job failed."""
    told = {"generation": 1, "kind": "error", "task": job.task, "exception_class": exception, "message": "no"}
    return Failure.objects.create(job=job, **{**told, **fields})


@pytest.fixture
def outage(make_job: MakeJob) -> list[Job]:
    """Return three jobs that an outage ended; it also hit one that has run since, and a fourth broke otherwise."""
    jobs = [make_job("failed") for _ in range(3)]
    for job in jobs:
        fail(job)
        fail(job, generation=2)
    fail(make_job("done"))
    other = make_job("failed", task=PRINTING)
    fail(other)
    fail(other, "builtins.KeyError", generation=2)
    return jobs


def buttons(page: Any) -> list[str]:
    """Return the addresses of the page's retries."""
    return [unescape(url) for url in re.findall(r'<form method="post" action="([^"]+)"', page.content.decode())
            if "retry" in url]  # fmt: skip


def test_failures_are_counted_by_task_and_exception_the_most_frequent_first(
    boss: Client, outage: list[Job]
) -> None:
    page = boss.get(GROUPS)
    groups = [
        (row.group.task, row.group.cause, row.group.count, row.group.jobs, row.failed)
        for row in page.context["rows"]
    ]
    assert groups == [
        (SENDING, REFUSED, 7, 4, 3),
        (PRINTING, "builtins.KeyError", 1, 1, 1),
        (PRINTING, REFUSED, 1, 1, 0),
    ]
    assert len(buttons(page)) == 2
    listed = boss.get(page.context["rows"][0].url).context["cl"]
    assert listed.result_count == 7
    assert {failure.task for failure in listed.result_list} == {SENDING}


def test_one_button_retries_what_a_kind_of_failure_has_ended(boss: Client, outage: list[Job]) -> None:
    first = buttons(boss.get(f"{GROUPS}?over=24h"))[0]
    asked = boss.post(first, {"select_across": "1"})
    assert f"Retry 3 jobs of {SENDING} that failed with {REFUSED}?" in text_of(asked)
    assert Job.objects.filter(state="ready").count() == 0
    done = boss.post(first, {"select_across": "1", "post": "yes"}, follow=True)
    assert done.redirect_chain == [(f"{GROUPS}?over=24h", 302)]
    assert [str(message) for message in done.context["messages"]] == ["Retry: 3 jobs changed: ready."]
    assert set(Job.objects.filter(state="ready")) == set(outage)
    assert LogEntry.objects.count() == Event.objects.filter(kind="retried", actor="boss").count() == 3
    assert [row.failed for row in done.context["rows"]] == [0, 1, 0]
    again = boss.post(first, {"post": "yes"}, follow=True)
    assert "This group has no failed jobs left to retry." in text_of(again)


def test_older_failures_are_no_part_of_a_shorter_span(boss: Client, make_job: MakeJob) -> None:
    now = timezone.now()
    for age in (timedelta(minutes=50), timedelta(hours=23), timedelta(days=6), timedelta(days=8)):
        fail(make_job("failed"), created_at=now - age)
    counts = {
        span: boss.get(f"{GROUPS}?over={span}").context["rows"][0].group.count for span in filters.PERIODS
    }
    assert counts == {"1h": 1, "24h": 2, "7d": 3}
    assert boss.get(f"{GROUPS}?over=x&before=x").context["rows"][0].group.count == 1
    listed = {span: boss.get(f"{FAILURES}?over={span}").context["cl"].result_count for span in counts}
    assert listed == counts


def test_the_page_of_one_kind_leads_to_the_others(boss: Client, outage: list[Job]) -> None:
    """The overview names a kind in its link."""
    page = boss.get(f"{GROUPS}?task={PRINTING}&exception_class=builtins.KeyError")
    assert [row.group.cause for row in page.context["rows"]] == ["builtins.KeyError"]
    assert len(boss.get(page.context["all_url"]).context["rows"]) == 3


def test_failures_beyond_those_looked_at_are_a_link_away(
    boss: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failures, "MAX_GROUPED_FAILURES", 4)
    jobs = [make_job("failed") for _ in range(6)]
    for job in jobs:
        fail(job)
    page = boss.get(GROUPS)
    assert "Only the newest 4 failures are included." in text_of(page)
    older = boss.get(page.context["older_url"])
    assert [row.failed for row in (*page.context["rows"], *older.context["rows"])] == [4, 2]
    assert not older.context["older_url"]
    boss.post(buttons(older)[0], {"post": "yes"})
    assert set(Job.objects.filter(state="ready")) == set(jobs[:2])


def test_a_group_is_retried_only_by_those_who_may(staff: Callable[..., Client], outage: list[Job]) -> None:
    may = staff("view_failure", "view_job", "retry_job")
    address = buttons(may.get(GROUPS))[0]
    for rights in (["view_failure", "view_job"], ["view_failure", "retry_job"], ["view_job", "retry_job"]):
        client = staff(*rights)
        assert client.post(address, {"post": "yes"}).status_code == 403
        assert client.get(GROUPS).status_code == (200 if "view_failure" in rights else 403)
    assert buttons(staff("view_failure", "view_job").get(GROUPS)) == []
    assert may.get(address).status_code == 405
    assert Job.objects.filter(state="ready").count() == 0
    may.post(address, {"post": "yes"})
    assert Job.objects.filter(state="ready").count() == 3
