"""Tests that a refresh of the dashboard does not disturb its reader."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from django.contrib.sessions.models import Session
from django.db import OperationalError

from django_pgqueue.admin import dashboard
from django_pgqueue.models import Failure, Job
from tests.support.incident import UNSERVED, Incident

from .checker import PageChecker

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

pytestmark = pytest.mark.browser
DASHBOARD_URL = "/admin/django_pgqueue/"
REFRESH_JS = "document.dispatchEvent(new Event('visibilitychange'))"
SELECT_JS = """(element, text) => {
    const texts = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
    while (!texts.nextNode().data.includes(text));
    const node = texts.currentNode, start = node.data.indexOf(text);
    getSelection().setBaseAndExtent(node, start, node, start + text.length);
}"""
DESCRIBE_JS = """html => {
    const root = html ? new DOMParser().parseFromString(html, "text/html") : document;
    return [...root.querySelectorAll("#pgqueue-dashboard > :not(.pgqueue-toolbar)")].map(block => block.outerHTML);
}"""


def refresh(page: Page) -> str:
    """Refresh the dashboard, wait until it shows the new time, and return the response's HTML."""
    old = page.locator(".pgqueue-toolbar time").get_attribute("datetime")
    with page.expect_response(lambda response: response.request.resource_type == "fetch") as response:
        page.evaluate(REFRESH_JS)
    page.locator(f".pgqueue-toolbar time:not([datetime='{old}'])").wait_for()
    return response.value.text()


def add_failures(exception: str, count: int, task: str = "shop.tasks.charge") -> None:
    job = Job.objects.create(task=task, state="failed")
    Failure.objects.bulk_create(
        Failure(job=job, generation=1, kind="error", task=task, exception_class=exception)
        for _ in range(count)
    )


def get_top(element: Locator) -> float:
    return float(element.evaluate("element => element.getBoundingClientRect().top"))


def check_position_is_kept(page: Page, element: Locator) -> None:
    """Check that the element stays in its place while alerts appear and disappear above it."""
    top = get_top(element)
    add_failures("First", 500)
    add_failures("Second", 400)
    refresh(page)
    assert get_top(element) == pytest.approx(top, abs=1)
    Job.objects.filter(task="shop.tasks.charge").delete()
    Job.objects.filter(queue=UNSERVED).update(state="done")
    for _ in range(2):
        refresh(page)
        assert get_top(element) == pytest.approx(top, abs=1)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("width", [390, 1280])
def test_scrolled_text_stays_in_place(sample_incident: Incident, checker: PageChecker, width: int) -> None:
    checker.page.set_viewport_size({"width": width, "height": 400})
    checker.open(DASHBOARD_URL)
    heading = checker.page.locator("#pgqueue-workers")
    heading.evaluate("heading => heading.scrollIntoView()")
    check_position_is_kept(checker.page, heading)
    assert checker.problems == []


@pytest.mark.nightly_variants
@pytest.mark.parametrize("selector", ["#pgqueue-workers >> xpath=../.. >> a", ".pgqueue-chart summary"])
def test_focus_stays_on_its_element_and_in_place(
    sample_incident: Incident, checker: PageChecker, selector: str
) -> None:
    """The chart is on the first screen, where the page cannot scroll up to make up for a resolved alert."""
    checker.page.set_viewport_size({"width": 1280, "height": 1000})
    checker.open(DASHBOARD_URL)
    element = checker.page.locator(selector).first
    element.focus()
    check_position_is_kept(checker.page, element)
    assert element.evaluate("element => element === document.activeElement")
    assert checker.problems == []


def test_alerts_of_one_task_keep_their_own_state_order_and_selection(checker: PageChecker) -> None:
    add_failures("First", 30)
    add_failures("Second", 20)
    page = checker.page
    checker.open(DASHBOARD_URL)
    alerts = page.locator(".pgqueue-alerts details")
    second = alerts.filter(has_text="Second")
    second.locator("summary").click()
    second.evaluate(SELECT_JS, "attempts failed")
    add_failures("Second", 100)
    refresh(page)
    assert alerts.evaluate_all("all => all.map(each => each.open)") == [False, True]
    assert "120 attempts failed" in alerts.last.inner_text()
    assert page.evaluate("getSelection().toString()") == "attempts failed"
    assert second.locator("summary").evaluate("element => element === document.activeElement")

    page.get_by_role("heading", name="Dashboard").click()
    refresh(page)
    assert alerts.evaluate_all("all => all.map(each => each.open)") == [True, False]
    assert "Second" in alerts.first.inner_text()


def test_refreshed_page_equals_the_response(checker: PageChecker, request: pytest.FixtureRequest) -> None:
    checker.open(DASHBOARD_URL)
    for change in (
        lambda: request.getfixturevalue("sample_incident"),
        lambda: add_failures("First", 500),
        lambda: Job.objects.filter(state="ready").update(state="failed"),
        lambda: Job.objects.all().delete(),
    ):
        change()
        html = refresh(checker.page)
        assert checker.page.evaluate(DESCRIBE_JS) == checker.page.evaluate(DESCRIBE_JS, html)
    assert checker.problems == []


def test_figures_stay_and_are_marked_after_a_timeout_or_an_expired_login(
    sample_incident: Incident, checker: PageChecker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(**kwargs: object) -> None:
        raise OperationalError("canceling statement due to statement timeout")

    page = checker.page
    checker.open(DASHBOARD_URL)
    figures, notice = page.locator(".pgqueue-figures"), page.locator(".pgqueue-stale")
    before = figures.inner_text(), get_top(figures)
    with monkeypatch.context() as patch:
        patch.setattr(dashboard, "overview", time_out)
        page.evaluate(REFRESH_JS)
        notice.get_by_text("statement timeout").wait_for()
    assert "These figures are stale" in notice.inner_text() and "Log in" not in notice.inner_text()
    assert (figures.inner_text(), get_top(figures)) == before
    refresh(page)
    assert notice.is_hidden()

    Session.objects.all().delete()
    page.evaluate(REFRESH_JS)
    notice.get_by_role("link", name="Log in again").wait_for()
    assert figures.is_visible()
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)
    notice.get_by_role("link").click()
    page.wait_for_url(f"**/login/?next={DASHBOARD_URL}")


def test_page_that_opened_with_an_error_recovers(
    checker: PageChecker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(**kwargs: object) -> None:
        raise OperationalError("the server is restarting")

    with monkeypatch.context() as patch:
        patch.setattr(dashboard, "overview", fail)
        checker.open(DASHBOARD_URL)
    checker.page.evaluate(REFRESH_JS)
    checker.page.locator(".pgqueue-figures").wait_for()
    assert "restarting" not in checker.page.content()


def test_refreshing_stays_stopped_after_a_change_of_period(checker: PageChecker) -> None:
    page, requests = checker.page, []
    page.on("request", lambda request: requests.append(request.resource_type))
    page.clock.install()
    checker.open(DASHBOARD_URL)
    page.get_by_role("button", name="Stop refreshing").click()
    with page.expect_navigation():
        page.get_by_role("link", name="Last day").click()
    button = page.get_by_role("button", name="Resume refreshing")
    button.wait_for()
    page.clock.run_for(120_000)
    assert "fetch" not in requests
    with page.expect_response("**?period=day"):
        button.click()
