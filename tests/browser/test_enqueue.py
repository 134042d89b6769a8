"""Enqueue a task in a browser, checking each page on the way."""

import pytest

from django_pgqueue.models import Job
from testproject.shop.tasks import fail_on_purpose

from .checker import PageChecker

pytestmark = pytest.mark.browser


def test_operator_enqueues_a_task_and_corrects_its_argument(checker: PageChecker) -> None:
    page = checker.page
    arguments, submit = page.locator("#id_kwargs"), page.get_by_role("button", name="Enqueue")
    checker.open(f"/admin/django_pgqueue/job/enqueue/?task={fail_on_purpose.module_path}")
    arguments.fill('{"message": "ftp://ada:********@example.com"}')
    submit.click()
    page.get_by_text("Redacted values must be typed again: message.").wait_for()
    checker.check_page()
    arguments.fill('{"message": "corrected"}')
    submit.click()
    page.get_by_text("Enqueued job").wait_for()
    assert Job.objects.latest("pk").payload["kwargs"] == {"message": "corrected"}
    assert not checker.problems, "\n".join(checker.problems)
