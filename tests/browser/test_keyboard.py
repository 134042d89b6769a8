"""Tests that common admin operations work with the keyboard alone."""

import pytest

from django_pgqueue.models import Job, Queue
from tests.support.incident import BEHIND, Incident

from .checker import PageChecker

pytestmark = pytest.mark.browser
JOBS = "/admin/django_pgqueue/job/"


def press(checker: PageChecker, selector: str) -> None:
    """Go to a button by Tab, press it by Enter, and wait for the next page."""
    checker.tab_to(selector)
    with checker.page.expect_navigation():
        checker.page.keyboard.press("Enter")


def test_keyboard_check_detects_unreachable_element(checker: PageChecker) -> None:
    """Verify that the keyboard check used by the page tests can fail."""
    checker.open("/admin/django_pgqueue/")
    checker.check_keyboard_access()
    assert not checker.problems
    checker.page.evaluate("document.querySelector('#content a:not([hidden])').tabIndex = -1")
    checker.check_keyboard_access()
    assert len(checker.problems) == 1


def test_failed_job_is_retried_by_keyboard(sample_incident: Incident, checker: PageChecker) -> None:
    checker.open(f"{JOBS}{sample_incident.one_of_the_failed}/change/")
    checker.skip_to_content()
    press(checker, "form[action$='/retry/'] button")
    assert Job.objects.get(pk=sample_incident.one_of_the_failed).state == "ready"
    assert not checker.problems, "\n".join(checker.problems)


def test_job_is_cancelled_by_keyboard(sample_incident: Incident, checker: PageChecker) -> None:
    checker.open(f"{JOBS}{sample_incident.scheduled}/change/")
    checker.skip_to_content()
    press(checker, "form[action$='/cancel/'] button")
    assert Job.objects.get(pk=sample_incident.scheduled).state == "cancelled"
    assert not checker.problems, "\n".join(checker.problems)


def test_queue_is_paused_by_keyboard(sample_incident: Incident, checker: PageChecker) -> None:
    checker.open(f"/admin/django_pgqueue/queue/{BEHIND}/change/")
    checker.skip_to_content()
    checker.tab_to("[name=is_paused]")
    checker.page.keyboard.press("Space")
    press(checker, "[name=_save]")
    assert Queue.objects.get(name=BEHIND).paused_by == "boss"
    assert not checker.problems, "\n".join(checker.problems)
