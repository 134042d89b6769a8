"""Browser tests for the schedule list's width and a schedule's page."""

from typing import Any

import pytest
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job, Schedule
from tests.admin.paths import SCHEDULES, get_schedule_url
from tests.admin.schedules import create_schedule

from .checker import PageChecker

pytestmark = pytest.mark.browser


@pytest.mark.nightly_variants
@pytest.mark.parametrize("language", ["en", "de"])
def test_schedule_list_is_not_clipped_at_1440_pixels(
    checker: PageChecker, settings: Any, language: str
) -> None:
    settings.LANGUAGE_CODE = language
    checker.page.set_extra_http_headers({"Accept-Language": language})
    path = "warehouse.integrations.tasks.synchronize_inventory_with_all_external_marketplaces"
    create_schedule(path, task=path, time_zone="America/Argentina/Buenos_Aires", error="cannot import")
    operations.run_schedule(create_schedule().name)
    Job.objects.update(state="failed")
    Schedule.objects.update(last_run_at=timezone.now())
    Schedule.objects.filter(name=path).update(last_job_id=1_234_567_890)
    checker.page.set_viewport_size({"width": 1440, "height": 900})
    checker.open(SCHEDULES)
    assert checker.page.locator("html").get_attribute("lang") == language
    assert checker.page.locator("#nav-sidebar").is_visible()
    assert checker.page.locator("#result_list").evaluate("each => each.getBoundingClientRect().right") <= 1440
    assert checker.page.locator(".results").evaluate("each => each.scrollWidth <= each.clientWidth")


def test_manual_run_appears_in_recent_runs(checker: PageChecker) -> None:
    page = checker.page
    checker.open(get_schedule_url(create_schedule()))
    with page.expect_navigation():
        page.get_by_role("button", name="Run now").click()
    assert "manual" in page.get_by_role("group", name="Recent runs").inner_text()
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("language", ["en", "de"])
def test_recent_runs_are_not_clipped_on_a_phone(checker: PageChecker, settings: Any, language: str) -> None:
    settings.LANGUAGE_CODE = language
    checker.page.set_extra_http_headers({"Accept-Language": language})
    schedule = create_schedule()
    operations.run_schedule(schedule.name)
    Job.objects.all().delete()
    checker.page.set_viewport_size({"width": 390, "height": 800})
    checker.open(get_schedule_url(schedule))
    assert checker.page.locator(".pgqueue-scroll").evaluate("each => each.scrollWidth <= each.clientWidth")
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)


def test_rule_of_schedule_with_password_is_previewed_and_saved(checker: PageChecker) -> None:
    page = checker.page
    arguments = {"args": ["https://ada:hunter2@reports.example.com/exports/daily.csv", "hunter2"]}
    checker.open(get_schedule_url(create_schedule(arguments=arguments)))
    assert "hunter2" not in page.content()
    page.locator("#id_rule").fill("0 4 * * *")
    page.locator(".pgqueue-preview").get_by_text("at 04:00 every day").wait_for()
    with page.expect_navigation():
        page.get_by_role("button", name="Save", exact=True).click()
    assert Schedule.objects.values_list("rule", "arguments").get() == ("0 4 * * *", arguments)
    assert not checker.problems, "\n".join(checker.problems)
