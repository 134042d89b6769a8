"""Tests that tables and cards stay readable with long names, on a desktop and on a phone."""

from typing import Any

import pytest

from django_pgqueue.models import Failure, Job, JobStats
from tests.support.incident import SYNC, UNSERVED, Incident

from .checker import PageChecker

pytestmark = pytest.mark.browser
BASE = "/admin/django_pgqueue/"
LONG_TASK = "billing.tasks." + "recalculate_" * 5 + "every_cent"
FIND_CLIPPED_JS = """() => [...document.querySelectorAll(".pgqueue-scroll, .results")]
    .filter(box => box.scrollWidth > box.clientWidth).map(box => box.innerText.slice(0, 40))"""
# Scrolls each table to its end. Returns whether the name of its first row is in view and leaves room for figures.
SCROLL_TO_END_JS = """boxes => boxes.filter(box => box.scrollWidth > box.clientWidth).map(box => {
    box.scrollLeft = document.dir === "rtl" ? -9999 : 9999;
    const name = box.querySelector("tbody tr > *").getBoundingClientRect(), view = box.getBoundingClientRect();
    return name.left >= view.left - 1 && name.right <= view.right + 1 && name.width < view.width / 2;
})"""


@pytest.fixture
def long_names(sample_incident: Incident) -> None:
    """Give the failing task a name of 84 characters, and give its exception and a queue long names too."""
    for model in (Job, Failure, JobStats):
        model.objects.filter(task=SYNC).update(task=LONG_TASK)
    Job.objects.filter(queue=UNSERVED).update(queue="monthly_reports_for_enterprise_customers")
    Failure.objects.update(exception_class="billing." + "Unavailable" * 6)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("language", ["en", "de"])
def test_no_table_is_clipped_at_1280_pixels(
    long_names: None, checker: PageChecker, settings: Any, language: str
) -> None:
    settings.LANGUAGE_CODE = language
    checker.page.set_viewport_size({"width": 1280, "height": 800})
    clipped = {}
    for url in ("", "taskstats/", "failure/groups/", "failure/", "rejection/", "queue/"):
        checker.open(BASE + url)
        clipped[url] = checker.page.evaluate(FIND_CLIPPED_JS)
    assert not any(clipped.values()), clipped


@pytest.mark.nightly_variants
@pytest.mark.parametrize("language", ["en", "he"])
def test_scrolled_tables_keep_their_names_on_a_phone(
    long_names: None, checker: PageChecker, settings: Any, language: str
) -> None:
    settings.LANGUAGE_CODE = language
    checker.page.set_viewport_size({"width": 390, "height": 800})
    for url in ("", "taskstats/"):
        checker.open(BASE + url)
        assert set(checker.page.locator(".pgqueue-scroll").evaluate_all(SCROLL_TO_END_JS)) == {True}, url


def test_a_line_separates_a_queues_figures(sample_incident: Incident, checker: PageChecker) -> None:
    checker.page.set_viewport_size({"width": 1280, "height": 800})
    checker.open(BASE)
    cells = checker.page.locator("[data-key=queues] td + td")
    assert set(cells.evaluate_all("all => all.map(each => getComputedStyle(each).borderLeftWidth)")) == {
        "1px"
    }


def test_phone_shows_the_notes_of_the_cards(sample_incident: Incident, checker: PageChecker) -> None:
    checker.page.set_viewport_size({"width": 390, "height": 800})
    checker.open(BASE)
    assert checker.page.locator(".pgqueue-figures").get_by_text("in the last hour").is_visible()
