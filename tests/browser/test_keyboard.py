"""Tests that common admin operations work with the keyboard alone."""

from __future__ import annotations

import pytest

from django_pgqueue.models import Job, Queue
from tests.support.incident import BEHIND, Incident

from .visitor import PageChecker

pytestmark = pytest.mark.browser
JOBS = "/admin/django_pgqueue/job/"


def press(visitor: PageChecker, selector: str) -> None:
    """Go to a button by Tab, press it by Enter, and wait for the next page."""
    visitor.tab_to(selector)
    with visitor.page.expect_navigation():
        visitor.page.keyboard.press("Enter")


def test_keyboard_check_detects_unreachable_element(visitor: PageChecker) -> None:
    """Verify that the keyboard check used by the page tests can fail."""
    visitor.open("/admin/django_pgqueue/")
    visitor.check_keyboard_access()
    assert not visitor.problems
    visitor.page.evaluate("document.querySelector('#content a').tabIndex = -1")
    visitor.check_keyboard_access()
    assert len(visitor.problems) == 1


def test_a_failed_job_is_retried_by_keyboard(sample_incident: Incident, visitor: PageChecker) -> None:
    visitor.open(f"{JOBS}{sample_incident.one_of_the_failed}/change/")
    visitor.skip_to_content()
    press(visitor, "form[action$='/retry/'] button")
    assert Job.objects.get(pk=sample_incident.one_of_the_failed).state == "ready"
    assert not visitor.problems, "\n".join(visitor.problems)


def test_a_job_is_cancelled_by_keyboard(sample_incident: Incident, visitor: PageChecker) -> None:
    visitor.open(f"{JOBS}{sample_incident.scheduled}/change/")
    visitor.skip_to_content()
    press(visitor, "form[action$='/cancel/'] button")
    assert Job.objects.get(pk=sample_incident.scheduled).state == "cancelled"
    assert not visitor.problems, "\n".join(visitor.problems)


def test_a_queue_is_paused_by_keyboard(sample_incident: Incident, visitor: PageChecker) -> None:
    visitor.open(f"/admin/django_pgqueue/queue/{BEHIND}/change/")
    visitor.skip_to_content()
    visitor.tab_to("[name=is_paused]")
    visitor.page.keyboard.press("Space")
    press(visitor, "[name=_save]")
    assert Queue.objects.get(name=BEHIND).paused_by == "boss"
    assert not visitor.problems, "\n".join(visitor.problems)
