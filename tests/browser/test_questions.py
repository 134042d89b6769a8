"""Tests that the lists answer an operator's questions within three clicks of the dashboard."""

from contextlib import nullcontext
from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.models import Failure, Job
from tests.support.task_stats import SLOW, record_slow_deploy

from .checker import DESKTOP, PHONE, PageChecker

pytestmark = [
    pytest.mark.browser,
    pytest.mark.nightly_variants,
    pytest.mark.parametrize("size", [DESKTOP, PHONE], ids=["desktop", "phone"]),
]


def click_from_dashboard(checker: PageChecker, size: tuple[int, int], *selectors: str) -> list[int]:
    """Click up to three links or menus, and return the IDs in the list that they lead to."""
    assert len(selectors) <= 3
    checker.page.set_viewport_size({"width": size[0], "height": size[1]})
    checker.open("/admin/django_pgqueue/")
    for selector in selectors:
        with nullcontext() if selector.startswith("summary") else checker.page.expect_navigation():
            checker.page.click(selector)
    return [int(text) for text in checker.page.locator("tbody .field-row_id").all_inner_texts()]


def test_failures_are_traced_to_one_host(checker: PageChecker, size: tuple[int, int]) -> None:
    job = Job.objects.create(task=SLOW)
    *ids, _other = (
        Failure.objects.create(job=job, generation=1, kind="error", worker=worker).pk
        for worker in ("web2-7-ab", "web2-7-ab", "web2-7-ab", "web1-7-cd")
    )
    links = (
        ".pgqueue-navigation a:text('Failures')",
        "summary:text('Worker')",
        "details a:text('web2-7-ab')",
    )
    assert click_from_dashboard(checker, size, *links) == ids[::-1]


def test_slowest_job_of_a_task_is_listed_first(checker: PageChecker, size: tuple[int, int]) -> None:
    record_slow_deploy()
    now = timezone.now()
    medium, slow, fast, _other = (
        Job.objects.create(
            task=task, state="done", finished_at=now, last_attempted_at=now - timedelta(seconds=seconds)
        ).pk
        for task, seconds in ((SLOW, 9), (SLOW, 80), (SLOW, 1), ("shop.other", 500))
    )
    links = (
        f"#content a[href*='task/?task={SLOW}']",
        "#content a:text-is('Jobs')",
        "thead a:text('Duration')",
    )
    assert click_from_dashboard(checker, size, *links) == [slow, medium, fast]


def test_job_that_restarts_forever_is_listed_first(checker: PageChecker, size: tuple[int, int]) -> None:
    retried, snoozing, new, _done = (
        Job.objects.create(task=SLOW, state=state, generation=generation).pk
        for state, generation in (("ready", 2), ("scheduled", 412), ("ready", 0), ("done", 900))
    )
    links = (".pgqueue-navigation a:text('Jobs')", "a:text('Unfinished')", "thead a:text('Generation')")
    assert click_from_dashboard(checker, size, *links) == [snoozing, retried, new]
    checker.page.click("summary:text('Task')")
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)


def test_value_that_a_menu_omits_can_be_entered(checker: PageChecker, size: tuple[int, int]) -> None:
    click_from_dashboard(checker, size, ".pgqueue-navigation a:text('Jobs')", "a:text('Done')")
    checker.page.click("summary:text('Task')")
    checker.page.fill("details[open] [type=text]", "shop.rare")
    with checker.page.expect_navigation():
        checker.page.keyboard.press("Enter")
    assert checker.page.url.endswith("?state=done&task=shop.rare")
