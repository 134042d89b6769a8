"""The progress bar recipe's page updates itself under a strict Content Security Policy."""

import pytest

from django_pgqueue.jobs.progress import Progress, save_progress
from testproject import consumer
from tests.support.tools import claim_one

from .checker import PageChecker

pytestmark = pytest.mark.browser


def test_progress_bar_follows_the_import_despite_a_failed_request(checker: PageChecker) -> None:
    page = checker.page
    checker.open("/shop/imports/")
    page.set_input_files("#id_file", {"name": "a.csv", "mimeType": "text/csv", "buffer": b"sku,name\nA,a\n"})
    page.get_by_role("button", name="Import").click()
    page.get_by_text("Waiting to start.").wait_for()
    lease = claim_one("A")
    save_progress([(lease, Progress(0.4, "rows read"))], using="default")
    page.locator("progress[value='40']").wait_for()
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)

    page.route(page.url, lambda route: route.fulfill(status=503), times=1)
    consumer.complete(lease)
    page.get_by_role("status").get_by_text("The import is complete.").wait_for()
