"""The progress bar recipe's page updates itself under a strict Content Security Policy."""

import pytest

from django_pgqueue.jobs.progress import Progress, save_progress
from django_pgqueue.models import Event, Job
from testproject import consumer
from tests.support.jobs import claim_one

from .checker import PageChecker

pytestmark = pytest.mark.browser


def start_import(checker: PageChecker) -> None:
    page = checker.page
    checker.open("/shop/imports/")
    page.set_input_files("#id_file", {"name": "a.csv", "mimeType": "text/csv", "buffer": b"sku,name\nA,a\n"})
    page.get_by_role("button", name="Import").click()
    page.get_by_text("Waiting to start.").wait_for()


def test_progress_bar_follows_the_import_despite_a_failed_request(checker: PageChecker) -> None:
    page = checker.page
    start_import(checker)
    lease = claim_one("A")
    save_progress([(lease, Progress(0.4, "rows read"))], using="default")
    page.locator("progress[value='40']").wait_for()
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)

    page.route(page.url, lambda route: route.fulfill(status=503), times=1)
    consumer.complete(lease)
    page.get_by_role("status").get_by_text("The import is complete.").wait_for()
    assert page.get_by_role("button").count() == 0


def test_cancel_button_keeps_the_focus_and_cancels_the_import(checker: PageChecker) -> None:
    page = checker.page
    start_import(checker)
    checker.tab_to("#cancel button")
    Job.objects.update(attempts=1, generation=1, worker_ids=["A"])
    page.get_by_text("Waiting to try again.").wait_for()
    page.keyboard.press("Enter")
    page.get_by_role("status").get_by_text("The import was cancelled.").wait_for()
    assert page.get_by_role("button").count() == 0
    assert Event.objects.get().actor == "boss"
    assert not checker.problems, "\n".join(checker.problems)
