"""Tests for the automatic refresh of the overview."""

from __future__ import annotations

import pytest

from .checker import PageChecker

pytestmark = pytest.mark.browser
OVERVIEW_URL = "/admin/django_pgqueue/"
SET_HIDDEN_JS = """hidden => {
    Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


def test_overview_refreshes_only_while_visible_and_not_paused(
    transactional_db: None, checker: PageChecker
) -> None:
    page, requests = checker.page, []
    page.on("request", lambda request: requests.append(request.url) if "refresh" in request.url else None)
    page.clock.install()
    checker.open(OVERVIEW_URL)

    def time_shown() -> str:
        return page.locator("#pgqueue-overview time").first.get_attribute("datetime") or ""

    first = time_shown()
    with page.expect_response("**/*refresh"):
        page.clock.run_for(11_000)
    page.wait_for_function(
        "first => document.querySelector('#pgqueue-overview time').dateTime !== first", arg=first
    )

    page.evaluate(SET_HIDDEN_JS, True)
    before = len(requests)
    page.clock.run_for(60_000)
    assert len(requests) == before
    with page.expect_response("**/*refresh"):
        page.evaluate(SET_HIDDEN_JS, False)

    page.locator(".pgqueue-refresh").click()
    assert page.locator(".pgqueue-refresh").inner_text() == "Resume refreshing"
    before = len(requests)
    page.clock.run_for(60_000)
    assert len(requests) == before
    assert checker.problems == []
