"""Tests that the overview answers an on-call engineer's questions without scrolling."""

from __future__ import annotations

import re

import pytest

from tests.support.incident import BEHIND, DEAD, SAME_FAILURES, STUCK, SYNC, UNSERVED, Incident

from .checker import DESKTOP, PageChecker

pytestmark = pytest.mark.browser
# Returns the text that is visible without scrolling.
VISIBLE_TEXT_JS = """() => [...document.querySelectorAll("#content :is(li, tr, p)")]
    .filter(item => item.checkVisibility() && item.getBoundingClientRect().bottom <= innerHeight)
    .map(item => item.innerText.replace(/\\s+/g, " "))"""


def test_overview_explains_incident_without_scrolling(
    sample_incident: Incident, checker: PageChecker
) -> None:
    checker.page.set_viewport_size({"width": DESKTOP[0], "height": DESKTOP[1]})
    checker.open("/admin/django_pgqueue/")
    lines = checker.page.evaluate(VISIBLE_TEXT_JS)
    answers = {
        "Is a worker alive?": [
            "Workers: 2 alive, 1 draining, 1 dead",
            rf"stopped sending heartbeats.*{DEAD}",
        ],
        "What is stuck?": [rf"{UNSERVED}.*unserved", rf"{STUCK}.*stuck.*3 jobs"],
        "Why did it run twice?": [
            rf"Job {sample_incident.ran_twice}.*generation 1 was superseded by generation 2.*rejected"
        ],
        "Which queue is behind?": [rf"{BEHIND}.*behind.*18 min"],
        "What failed in the last hour, and is it one kind?": [
            rf"{SAME_FAILURES}.*{SYNC}|{SYNC}.*{SAME_FAILURES}"
        ],
    }
    unanswered = [
        (question, pattern)
        for question, patterns in answers.items()
        for pattern in patterns
        if not any(re.search(pattern, line) for line in lines)
    ]
    assert unanswered == [], "\n".join(lines)
