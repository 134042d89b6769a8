"""Check the Tasks page and a task's page in a browser."""

import pytest

from tests.support.incident import Incident
from tests.support.task_stats import SLOW, record_slow_deploy

from .checker import PageChecker

pytestmark = pytest.mark.browser


def test_slower_task_leads_to_its_chart_and_pages_pass_checks(
    sample_incident: Incident, checker: PageChecker
) -> None:
    record_slow_deploy()
    checker.open("/admin/django_pgqueue/taskstats/")
    checker.check_page()
    with checker.page.expect_navigation():
        checker.page.locator(".pgqueue-findings li", has_text="30x slower").get_by_role("link").click()
    assert checker.page.inner_text("#content h1") == SLOW
    assert checker.page.get_by_role("img", name="Duration").is_visible()
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)
