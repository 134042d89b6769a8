"""Browser tests for the forms on status pages, and for the history of a row that has gone."""

from datetime import timedelta

import pytest
from django.contrib.admin.models import LogEntry
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.models import Job, LimitState, Queue, Schedule
from tests.admin.paths import QUEUES, SCHEDULES, get_schedule_url
from tests.admin.schedules import create_schedule
from tests.admin.test_limits import LIMITS

from .checker import PageChecker

pytestmark = pytest.mark.browser


def click(checker: PageChecker, name: str, role: str = "button") -> None:
    with checker.page.expect_navigation():
        checker.page.get_by_role(role, name=name, exact=True).click()


@pytest.mark.nightly_variants
@pytest.mark.parametrize("is_own_pause", [True, False])
def test_saving_after_back_keeps_a_pause(checker: PageChecker, is_own_pause: bool) -> None:
    checker.open(f"{QUEUES}default/change/")
    if is_own_pause:
        click(checker, "Pause")
    else:
        checker.open(QUEUES)
        operations.pause_queue("default", until=timedelta(hours=1))
    pause = Queue.objects.values_list("paused_at", "resume_at").get()
    checker.page.go_back()
    checker.page.locator("#id_concurrency").fill("3")
    click(checker, "Save")
    assert Queue.objects.values_list("paused_at", "resume_at", "concurrency").get() == (*pause, 3)


def test_saving_after_back_keeps_a_colleagues_changes_to_a_schedule(checker: PageChecker) -> None:
    checker.open(get_schedule_url(create_schedule()))
    checker.open(SCHEDULES)
    changes = {"enabled": False, "overlap": "skip", "arguments": {"args": [7], "kwargs": {}}}
    Schedule.objects.update(**changes)
    checker.page.go_back()
    checker.page.locator("#id_rule").fill("0 4 * * *")
    click(checker, "Save")
    assert Schedule.objects.values("rule", *changes).get() == {"rule": "0 4 * * *", **changes}


def test_run_now_saves_edited_arguments_and_enter_only_saves(checker: PageChecker) -> None:
    checker.open(get_schedule_url(create_schedule()))
    click(checker, "Run now")
    assert LogEntry.objects.count() == 1
    checker.page.locator("#id_arguments").fill('{"kwargs": {"days": 7}}')
    click(checker, "Run now")
    with checker.page.expect_navigation():
        checker.page.locator("#id_rule").press("Enter")
    assert [job.payload["kwargs"] for job in Job.objects.order_by("pk")] == [{}, {"days": 7}]
    assert Schedule.objects.get().arguments["kwargs"] == {"days": 7}


def test_paused_key_is_resumed_and_stays_in_the_history(checker: PageChecker) -> None:
    key = "warehouse.integrations.tasks.synchronize_inventory_with_marketplaces:shop-42"
    job = Job.objects.create(
        task="t", state="scheduled", limit_key=key, generation=1, run_after=Now() + timedelta(hours=2)
    )
    LimitState.objects.create(
        key=key, rate=2, paused_until=Now() + timedelta(hours=2), paused_by_job_id=job.pk
    )
    operations.set_limit(key, concurrency=3, by="anna")
    checker.open(f"{LIMITS}?state=paused")
    with checker.page.expect_navigation():
        checker.page.locator("#result_list th a").click()
    checker.check_page()
    click(checker, "Resume")
    assert LimitState.objects.values_list("paused_until", "concurrency_override").get() == (None, 3)
    LimitState.objects.all().delete()
    checker.open(LIMITS)
    click(checker, "History", role="link")
    checker.check_page()
    assert "Resumed" in checker.page.locator("#content table").inner_text()
    assert not checker.problems, "\n".join(checker.problems)
