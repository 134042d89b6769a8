"""The overview shows itself anew, but only to somebody who looks at it."""

from __future__ import annotations

import pytest

from .visitor import Visitor

pytestmark = pytest.mark.browser
ADDRESS = "/admin/django_pgqueue/"
HIDE = """hidden => {
    Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


def test_the_overview_is_refreshed_while_it_is_looked_at(transactional_db: None, visitor: Visitor) -> None:
    page, asked = visitor.page, []
    page.on("request", lambda request: asked.append(request.url) if "refresh" in request.url else None)
    page.clock.install()
    visitor.open(ADDRESS)

    def time_shown() -> str:
        return page.locator("#pgqueue-overview time").first.get_attribute("datetime") or ""

    first = time_shown()
    with page.expect_response("**/*refresh"):
        page.clock.run_for(11_000)
    page.wait_for_function(
        "first => document.querySelector('#pgqueue-overview time').dateTime !== first", arg=first
    )

    page.evaluate(HIDE, True)
    before = len(asked)
    page.clock.run_for(60_000)
    assert len(asked) == before
    with page.expect_response("**/*refresh"):
        page.evaluate(HIDE, False)

    page.locator(".pgqueue-refresh").click()
    assert page.locator(".pgqueue-refresh").inner_text() == "Resume refreshing"
    before = len(asked)
    page.clock.run_for(60_000)
    assert len(asked) == before
    assert visitor.problems == []
