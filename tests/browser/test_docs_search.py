"""Searching the built documentation for a common term finds the guide that covers it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.project.docs.html_site import build_site

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = pytest.mark.browser

EXPECTED_PAGES = {
    "cron": "topics/periodic-tasks.html",
    "periodic": "topics/periodic-tasks.html",
    "backoff": "topics/retries.html",
    "priority": "topics/tasks.html",
    "concurrency": "topics/limits.html",
    "shutdown": "topics/workers.html",
    "monitoring": "howto/monitoring.html",
    "PgBouncer": "howto/pgbouncer.html",
    "dead letter": "topics/retries.html",
    "debounce": "topics/unique-jobs.html",
    "workflow": "topics/workflows.html",
    "rate limit": "topics/limits.html",
    "rate limiting": "topics/limits.html",
    "concurrency limit": "topics/limits.html",
    "unique job": "topics/unique-jobs.html",
    "periodic task": "topics/periodic-tasks.html",
    "Sentry": "howto/monitoring.html",
}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    build_site(folder)
    return folder


@pytest.mark.nightly
@pytest.mark.parametrize("term", EXPECTED_PAGES)
def test_docs_search_ranks_expected_guide_in_top_three_results(
    browser: Browser, site: Path, term: str
) -> None:
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(f"{(site / 'search.html').as_uri()}?q={term}")
        page.get_by_text("Search finished").wait_for()
        links = page.locator("ul.search > li > a").all()[:3]
        paths = [str(link.get_attribute("href")).partition("#")[0] for link in links]
    assert EXPECTED_PAGES[term] in paths
