"""Tests that the dashboard stays still when its charts gain a minute."""

from collections.abc import Callable
from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.admin import charts, dashboard
from tests.support.task_stats import BUSY, record_attempts

from .checker import PageChecker
from .test_refresh import DASHBOARD_URL, SELECT_JS, get_top, refresh

pytestmark = pytest.mark.browser


@pytest.fixture
def pass_minute(checker: PageChecker, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Fill both charts, and return a function that refreshes the dashboard with the charts a minute later."""
    until = timezone.now() - timedelta(minutes=2)
    record_attempts(BUSY, range(65), seconds=1, claimed=10, wait_seconds=5, wait_max=1)
    monkeypatch.setattr(
        dashboard,
        "build_charts",
        lambda points, period, **_: charts.build_charts(points, period, until=until),
    )

    def pass_minute() -> None:
        nonlocal until
        until += timedelta(minutes=1)
        newest = checker.page.locator(".pgqueue-chart tbody th").first
        before = newest.text_content()
        refresh(checker.page)
        assert newest.text_content() != before

    return pass_minute


@pytest.mark.nightly_variants
@pytest.mark.parametrize("width", [390, 1280])
@pytest.mark.parametrize("tables", ["closed", "open", "selected"])
def test_page_does_not_scroll_at_a_change_of_minute(
    checker: PageChecker, pass_minute: Callable[[], None], width: int, tables: str
) -> None:
    page = checker.page
    page.set_viewport_size({"width": width, "height": 600})
    checker.open(DASHBOARD_URL)
    if tables != "closed":
        page.locator(".pgqueue-chart details").evaluate_all("all => all.forEach(each => each.open = true)")
    if tables == "selected":
        page.locator(".pgqueue-chart tbody th").first.evaluate(SELECT_JS, "UTC")
    page.locator(".pgqueue-plot").first.evaluate("plot => plot.scrollIntoView()")
    position = page.evaluate("scrollY")
    assert position > 0
    for _ in range(2):
        pass_minute()
        assert page.evaluate("scrollY") == position
    assert checker.problems == []


def test_scrolled_table_keeps_its_rows_in_place(
    checker: PageChecker, pass_minute: Callable[[], None]
) -> None:
    page = checker.page
    checker.open(DASHBOARD_URL)
    table = page.locator(".pgqueue-chart details").first
    table.evaluate("table => table.open = true")
    row = table.locator(f"[data-key='{table.locator('tbody tr').nth(20).get_attribute('data-key')}']")
    row.evaluate("row => row.scrollIntoView({block: 'center'})")
    before = get_top(row), get_top(table)
    pass_minute()
    assert (get_top(row), get_top(table)) == pytest.approx(before, abs=1)
