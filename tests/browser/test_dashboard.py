"""Tests for the dashboard's automatic refresh and charts."""

import re

import pytest

from django_pgqueue.models import Job
from tests.support.incident import UNSERVED, Incident

from .checker import PageChecker

pytestmark = pytest.mark.browser
DASHBOARD_URL = "/admin/django_pgqueue/"
SET_HIDDEN_JS = """hidden => {
    Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


def test_dashboard_refreshes_only_while_visible_and_not_paused(
    transactional_db: None, checker: PageChecker
) -> None:
    page, requests = checker.page, []
    page.on(
        "request", lambda request: requests.append(request.url) if request.resource_type == "fetch" else None
    )
    page.clock.install()
    checker.open(DASHBOARD_URL)

    def time_shown() -> str:
        return page.locator("#pgqueue-dashboard time").first.get_attribute("datetime") or ""

    def wait_for_new_time(old: str) -> None:
        page.wait_for_function(
            "old => document.querySelector('#pgqueue-dashboard time').dateTime !== old", arg=old
        )

    first = time_shown()
    with page.expect_response(f"**{DASHBOARD_URL}"):
        page.clock.run_for(11_000)
    wait_for_new_time(first)

    page.evaluate(SET_HIDDEN_JS, True)
    before = len(requests)
    page.clock.run_for(60_000)
    assert len(requests) == before
    second = time_shown()
    with page.expect_response(f"**{DASHBOARD_URL}"):
        page.evaluate(SET_HIDDEN_JS, False)
    wait_for_new_time(second)  # A click is lost if the refresh replaces the button.

    page.locator(".pgqueue-refresh").click()
    assert page.locator(".pgqueue-refresh").inner_text() == "Resume refreshing"
    before = len(requests)
    page.clock.run_for(60_000)
    assert len(requests) == before
    assert checker.problems == []


def test_failed_refresh_shows_warning_until_next_success(checker: PageChecker) -> None:
    page = checker.page
    checker.open(DASHBOARD_URL)
    warning = page.get_by_text("Could not refresh")
    for is_offline, state in ((True, "visible"), (False, "hidden")):
        page.context.set_offline(is_offline)
        page.evaluate(SET_HIDDEN_JS, False)
        warning.wait_for(state=state)


def test_refresh_keeps_chart_period_and_expanded_alert(
    sample_incident: Incident, checker: PageChecker
) -> None:
    page = checker.page
    checker.open(DASHBOARD_URL)
    with page.expect_navigation():
        page.get_by_role("link", name="Last day").click()
    page.locator("summary", has_text="behind").click()
    Job.objects.filter(queue=UNSERVED).delete()  # Removes the first alert, which moves the expanded one up.
    page.evaluate(SET_HIDDEN_JS, False)
    page.locator("summary", has_text=UNSERVED).wait_for(state="detached")
    assert page.get_by_text("Start more workers").is_visible()
    assert page.get_by_text("attempts per 15 minutes").is_visible()


def test_hovering_over_chart_shows_values(sample_incident: Incident, checker: PageChecker) -> None:
    checker.open(DASHBOARD_URL)
    tooltip = checker.page.locator(".pgqueue-tooltip:visible")
    assert tooltip.count() == 0
    checker.page.locator(".pgqueue-plot").first.hover()
    assert re.fullmatch(r"\d\d:\d\d done 3\d retried 0 failed \d", " ".join(tooltip.inner_text().split()))


def test_queue_states_have_distinct_colors(sample_incident: Incident, checker: PageChecker) -> None:
    checker.open(DASHBOARD_URL)
    states = ("idle", "paused", "behind", "stuck")
    badges = [checker.page.get_by_text(state, exact=True).first for state in states]
    colors = {badge.evaluate("badge => getComputedStyle(badge).backgroundColor") for badge in badges}
    assert len(colors) == len(states)
