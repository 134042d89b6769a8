"""Tests that English text and identifiers keep their order on right-to-left pages."""

from typing import Any

import pytest

from tests.support.incident import Incident

from .checker import PageChecker

pytestmark = pytest.mark.browser
BASE = "/admin/django_pgqueue/"
# Returns the source order and the visual order of each Latin text node, excluding Django's own controls.
TEXT_ORDER_JS = """() => {
    const found = [];
    const texts = document.createTreeWalker(document.querySelector("#content"), NodeFilter.SHOW_TEXT);
    for (let text; (text = texts.nextNode());) {
        const said = text.data.trim();
        const place = text.parentElement.closest("td, li, p, .readonly, svg");
        const isNone = text.parentElement.closest("title, .paginator, .actions, #toolbar");
        if (!/[a-z]/i.test(said) || /[\\u0590-\\u05ff]/.test(said) || isNone || !place?.checkVisibility()) {
            continue;
        }
        const letters = [];
        const range = document.createRange();
        for (let at = 0; at < text.length; at++) {
            range.setStart(text, at);
            range.setEnd(text, at + 1);
            const [box] = range.getClientRects();
            if (box && text.data[at].trim()) {
                letters.push([Math.round(box.bottom / 8), box.left, text.data[at]]);
            }
        }
        letters.sort(([line, left], [otherLine, otherLeft]) => line - otherLine || left - otherLeft);
        found.push([said.replace(/\\s+/g, ""), letters.map(([, , letter]) => letter).join("")]);
    }
    return found;
}"""


def test_latin_text_keeps_its_order_on_rtl_pages(
    sample_incident: Incident, checker: PageChecker, settings: Any
) -> None:
    settings.LANGUAGE_CODE = "he"
    text_pairs = []
    for url in ("", "job/", f"job/{sample_incident.ran_twice}/change/", "rejection/", "worker/", "schedule/"):
        checker.open(BASE + url)
        assert checker.page.locator("html[dir=rtl]").count() == 1
        text_pairs += checker.page.evaluate(TEXT_ORDER_JS)
    assert ["1of5", "1of5"] in text_pairs
    assert [pair for pair in text_pairs if pair[0] != pair[1]] == []


def test_latin_text_is_reordered_on_rtl_page_without_app_styles(
    sample_incident: Incident, checker: PageChecker, settings: Any
) -> None:
    """Verify that the text order check fails without the app's CSS."""
    settings.LANGUAGE_CODE = "he"
    checker.open(f"{BASE}job/")
    checker.page.evaluate("document.body.classList.remove('app-django_pgqueue')")
    assert ["1of5", "of51"] in checker.page.evaluate(TEXT_ORDER_JS)
