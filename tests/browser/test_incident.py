"""Tests that the dashboard answers an on-call engineer's questions without scrolling."""

import re
from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.models import Failure, Job, LimitState, Schedule, Worker
from tests.support.incident import BEHIND, DEAD, SAME_FAILURES, STUCK, SYNC, UNSERVED, Incident
from tests.support.known_tasks import define_task

from .checker import DESKTOP, PHONE, PageChecker

pytestmark = pytest.mark.browser
NIGHTLY = {"name": "nightly summary", "task": "testproject.shop.tasks.summarize_orders", "rule": "0 3 * * *"}
# Returns the text that is visible without scrolling.
VISIBLE_TEXT_JS = """() => [...document.querySelectorAll("#content :is(li, tr, p)")]
    .filter(item => item.checkVisibility() && item.getBoundingClientRect().bottom <= innerHeight)
    .map(item => item.innerText.replace(/\\s+/g, " "))"""


def test_dashboard_shows_current_problems_without_scrolling(
    sample_incident: Incident, checker: PageChecker
) -> None:
    checker.page.set_viewport_size({"width": DESKTOP[0], "height": DESKTOP[1]})
    checker.open("/admin/django_pgqueue/")
    lines = checker.page.evaluate(VISIBLE_TEXT_JS)
    answers = {
        "Is a worker alive?": [
            "Workers 2 2 alive, 1 draining, 1 dead",
            rf"stopped sending heartbeats.*{DEAD}",
        ],
        "What is stuck?": [rf"{UNSERVED}.*unserved", rf"{STUCK}.*stuck.*3 jobs"],
        "Did a job run twice?": ["Rejected completions 1 in the last hour"],
        "Which queue is behind?": [rf"{BEHIND}.*behind.*(18|19|20) min"],  # The sample ages.
        "What failed in the last hour, and is it one kind?": [
            rf"{SAME_FAILURES}.*{SYNC}|{SYNC}.*{SAME_FAILURES}"
        ],
    }
    unanswered = [
        (question, pattern)
        for question, patterns in answers.items()
        for pattern in patterns
        if not any(re.search(pattern, line) for line in lines)
    ]
    assert unanswered == [], "\n".join(lines)


def follow_alert(checker: PageChecker, pattern: str) -> None:
    """Assert that the dashboard shows a matching alert without scrolling, then follow the alert's link."""
    for width, height in (PHONE, DESKTOP):
        checker.page.set_viewport_size({"width": width, "height": height})
        checker.open("/admin/django_pgqueue/")
        lines = checker.page.evaluate(VISIBLE_TEXT_JS)
        assert any(re.search(pattern, line) for line in lines), "\n".join(lines)
    with checker.page.expect_navigation():
        checker.page.locator(".pgqueue-alerts li", has_text=re.compile(pattern)).get_by_role("link").click()


def test_dashboard_shows_alert_for_hung_job_that_blocks_other_jobs(checker: PageChecker) -> None:
    now = timezone.now()
    start = now - timedelta(minutes=24)
    fields = {"task": "shop.tasks.export", "limit_key": "exports", "enqueued_at": start, "run_after": start}
    Worker.objects.create(id="web-1", host="web", pid=1, concurrency=4, running=1)
    LimitState.objects.create(key="exports", concurrency=1)
    hung = Job.objects.create(
        **fields, state="running", generation=1, attempts=1, worker_ids=["web-1"],
        started_at=start, last_attempted_at=start, lease_until=now + timedelta(minutes=5),
    )  # fmt: skip
    Job.objects.bulk_create(Job(**fields, state="blocked") for _ in range(40))
    follow_alert(checker, r"limit exports for 2\d\smin.*blocking 40 jobs")
    assert checker.page.url.endswith(f"/job/{hung.pk}/change/")


def test_overdue_schedule_without_workers_is_on_first_screen(checker: PageChecker) -> None:
    Schedule.objects.create(**NIGHTLY, next_run_at=timezone.now() - timedelta(hours=1))
    follow_alert(checker, r"overdue by 1\sh.*nightly summary")
    assert "nightly summary" in checker.page.inner_text("#result_list")


def test_nightly_job_that_failed_two_hours_ago_is_on_first_screen(checker: PageChecker) -> None:
    at = timezone.now() - timedelta(hours=2)
    job = Job.objects.create(task=NIGHTLY["task"], state="failed", generation=1, attempts=1, finished_at=at)
    Failure.objects.create(job=job, generation=1, kind="error", message="The disk is full", created_at=at)
    Schedule.objects.create(**NIGHTLY, last_job_id=job.pk, last_run_at=at, next_run_at=at + timedelta(days=1))
    follow_alert(checker, r"nightly summary.*failed 2\sh")
    assert "The disk is full" in checker.page.inner_text("#content")


def test_failed_job_is_found_by_email_address_in_its_arguments(
    sample_incident: Incident, checker: PageChecker, monkeypatch: pytest.MonkeyPatch
) -> None:
    define_task(monkeypatch, SYNC)
    page, job_id, email = checker.page, sample_incident.one_of_the_failed, "grace@example.com"
    Job.objects.filter(pk=job_id).update(payload={"args": [], "kwargs": {"to": email}})
    checker.open("/admin/django_pgqueue/")
    with page.expect_navigation():
        page.get_by_role("link", name="Failed", exact=True).click()
    page.fill("#searchbar", email)
    with page.expect_navigation():
        page.keyboard.press("Enter")
    (checkbox,) = page.locator("#result_list [name=_selected_action]").all()
    assert checkbox.get_attribute("value") == str(job_id)
    assert email in page.inner_text("#result_list")
