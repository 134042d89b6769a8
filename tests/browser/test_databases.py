"""Tests for the admin's database selector in a browser."""

from typing import Any

import pytest

from django_pgqueue.models import Job
from tests.databases.shards import ALIASES, ROUTERS, build_tasks_setting

from .checker import PageChecker

pytestmark = [pytest.mark.browser, pytest.mark.django_db(databases=ALIASES, transaction=True)]


def test_job_is_retried_in_the_selected_database(checker: PageChecker, settings: Any) -> None:
    settings.TASKS, settings.DATABASE_ROUTERS = build_tasks_setting(), ROUTERS
    for alias in ALIASES:
        Job.objects.using(alias).create(
            pk=1, task=f"shop.{alias}", state="cancelled", finished_at="2026-01-01T00:00Z"
        )
    page = checker.page
    checker.open("/admin/django_pgqueue/job/")
    page.click(".pgqueue-databases summary")
    page.click(".pgqueue-databases a:text('other')")
    page.click("#result_list tbody th a")
    page.click("button:text('Retry')")
    page.wait_for_selector(".messagelist")
    assert [Job.objects.using(alias).get().state for alias in ALIASES] == ["cancelled", "ready"]
    page.click(".pgqueue-databases summary")
    checker.check_page()
    assert checker.problems == []
