"""Tests that a new job's limit is checked soon, however many other keys have blocked jobs."""

import pytest

from django_pgqueue import task
from django_pgqueue.db import notify
from django_pgqueue.models import Job, LimitState
from django_pgqueue.policies.limit_scans import BlockedJobScanner
from tests.support.jobs import new_job, new_jobs

pytestmark = pytest.mark.django_db(transaction=True)


@task(limit="{key}", concurrency=1)
def limited(key: str) -> None:
    """Do nothing."""


def add_blocked_job(key: str) -> int:
    return new_job(state="blocked", limit_key=key, limit_concurrency=1)


def start_scan(found: list[str]) -> BlockedJobScanner:
    """Return a scanner that is near the start of many pages of full limits."""
    for number in range(30):
        add_blocked_job(f"full {number:02}")
        LimitState.objects.create(key=f"full {number:02}", concurrency=1, concurrency_override=0)
    scanner = BlockedJobScanner(using="default", on_capacity=found.extend, page_size=4)
    scanner.run_once()
    scanner.run_once()
    return scanner


@pytest.mark.parametrize("key", ["a", "z"])
def test_scan_finds_key_of_new_job_before_reaching_its_page(key: str) -> None:
    found: list[str] = []
    scanner = start_scan(found)
    add_blocked_job(key)
    new_jobs(20)  # Jobs without a limit do not hide it.
    scanner.run_once()
    assert found == [key]
    scanner.run_once()
    assert found == [key]


def test_scan_finds_new_job_that_commits_after_a_later_one() -> None:
    found: list[str] = []
    scanner = start_scan(found)
    late = Job.objects.get(pk=add_blocked_job("late"))
    Job.objects.filter(pk=late.pk).delete()
    add_blocked_job("prompt")
    scanner.run_once()
    late.save(force_insert=True)
    scanner.run_once()
    assert found == ["prompt", "late"]


def test_enqueue_many_names_a_limit_key_in_its_notification(monkeypatch) -> None:
    payloads: list[str] = []
    monkeypatch.setattr(notify, "_sent_at", {})
    monkeypatch.setattr(notify, "_send_notification", lambda channel, connection, text: payloads.append(text))
    limited.enqueue_many([("a",), ("a",)])
    assert [notify.parse_notification_payload(each) for each in payloads] == [
        ("default", Job.objects.earliest("pk").limit_key)
    ]
