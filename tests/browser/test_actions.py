"""Tests for the admin's actions where the result depends on what a browser sends, or on its history."""

from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job, Queue, Schedule, Worker
from testproject.shop.tasks import echo

from .checker import PageChecker

pytestmark = pytest.mark.browser
BASE = "/admin/django_pgqueue/"
# Send the form as the first click does, and click while that request is in flight. Its response is discarded,
# because following its redirect could consume the messages.
CLICK_TWICE_JS = """button => {
    const url = button.form.getAttribute("action") || location.href;
    const body = new URLSearchParams(new FormData(button.form));
    fetch(url, {method: "POST", body, keepalive: true, redirect: "manual"});
    button.click();
}"""


def click(checker: PageChecker, name: str, role: Any = "button") -> None:
    with checker.page.expect_navigation():
        checker.page.get_by_role(role, name=name, exact=True).click()


def click_twice(checker: PageChecker, name: str) -> str:
    with checker.page.expect_navigation():
        checker.page.get_by_role("button", name=name, exact=True).evaluate(CLICK_TWICE_JS)
    return checker.page.inner_text(".messagelist")


def test_queue_is_paused_after_a_timed_pause_has_ended(checker: PageChecker) -> None:
    Queue.objects.create(
        name="default", paused_at=timezone.now() - timedelta(hours=1), resume_at=timezone.now()
    )
    checker.open(f"{BASE}queue/default/change/")
    checker.page.check("#id_is_paused")
    click(checker, "Save")
    assert operations.queue_status(["default"])[0].is_paused


def test_pause_button_saves_the_typed_values_and_enter_does_not_pause(checker: PageChecker) -> None:
    page = checker.page
    checker.open(f"{BASE}queue/default/change/")
    page.fill("#id_concurrency", "2")
    with page.expect_navigation():
        page.press("#id_concurrency", "Enter")
    assert Queue.objects.values_list("concurrency", "paused_at").get() == (2, None)
    checker.open(f"{BASE}queue/default/change/")
    page.fill("#id_concurrency", "3")
    page.fill("#id_resume_at_0", "2020-01-31")
    page.fill("#id_resume_at_1", "08:00")
    click(checker, "Pause")
    assert "This time has passed" in page.inner_text("#content")
    page.fill("#id_resume_at_0", "2100-01-31")
    click(checker, "Pause")
    assert "Paused until 2100-01-31 08:00" in page.inner_text(".messagelist")
    queue = Queue.objects.get()
    assert (queue.concurrency, queue.resume_at and queue.resume_at.year) == (3, 2100)
    checker.check_page()
    click(checker, "Resume")
    assert Queue.objects.get().paused_at is None
    assert not checker.problems, "\n".join(checker.problems)


def test_double_clicks_enqueue_one_job_each(checker: PageChecker) -> None:
    checker.open(f"{BASE}job/enqueue/?task={echo.module_path}")
    checker.page.fill("#id_args", '["a"]')
    assert click_twice(checker, "Enqueue") == f"Enqueued job {Job.objects.get().pk}."
    schedule = Schedule.objects.create(
        name="n", task=echo.module_path, rule="every day", arguments={"args": [1]}
    )
    checker.open(f"{BASE}schedule/{schedule.pk}/change/")
    assert click_twice(checker, "Run now").count("Enqueued job") == 1
    assert Job.objects.count() == 2


def test_header_box_asks_first_and_a_double_click_reports_the_change(checker: PageChecker) -> None:
    for number in range(4):
        echo.enqueue(number)
    checker.open(f"{BASE}job/?state=ready")
    checker.page.check("#action-toggle")
    checker.page.select_option("select[name=action]", "cancel_jobs")
    with checker.page.expect_navigation():
        checker.page.click("button[name=index]")
    assert "Cancel 4 jobs?" in checker.page.inner_text("#content")
    assert not Job.objects.filter(state="cancelled").exists()
    assert click_twice(checker, "Yes, I’m sure") == "4 jobs changed (4 cancelled)."


def test_drain_says_what_happens_to_long_jobs(checker: PageChecker) -> None:
    Worker.objects.create(id="w", host="h", pid=1, concurrency=1, running=1)
    checker.open(f"{BASE}worker/w/change/")
    click(checker, "Drain")
    assert "is stopped and runs again" in checker.page.inner_text("#content")
    assert Worker.objects.get().drain_requested_at is None
    checker.check_page()
    click(checker, "Yes, I’m sure")
    assert Worker.objects.get().drain_requested_at is not None
    assert not checker.problems, "\n".join(checker.problems)


def test_button_after_an_expired_login_leads_back_to_the_job(checker: PageChecker) -> None:
    page, job_id = checker.page, echo.enqueue(1).id
    user = User.objects.get()
    checker.open(f"{BASE}job/{job_id}/change/")
    user.set_password("secret")
    user.save()
    Session.objects.all().delete()
    click(checker, "Cancel")
    page.fill("#id_username", user.username)
    page.fill("#id_password", "secret")
    click(checker, "Log in")
    assert page.url.endswith(f"/job/{job_id}/change/")
    assert "Nothing was changed" in page.inner_text(".messagelist")
    assert Job.objects.get().state == "ready"


def test_move_offers_queues_and_leads_back_after_an_error(checker: PageChecker) -> None:
    page, job_id = checker.page, echo.using(priority=7).enqueue(1).id
    checker.open(f"{BASE}job/{job_id}/change/")
    click(checker, "Move")
    assert "default" in page.eval_on_selector(
        "#id_queue", "input => [...input.list.options].map(each => each.value)"
    )
    assert "Currently: default." in page.inner_text("#content") and "Currently: 7." in page.inner_text(
        "#content"
    )
    page.fill("#id_queue", "ty*po")
    click(checker, "Move")
    checker.check_page()
    click(checker, "No, go back")
    assert page.url.endswith(f"/job/{job_id}/change/")
    assert not checker.problems, "\n".join(checker.problems)
