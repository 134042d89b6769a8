"""Rules of schedules in words, in other languages than English too."""

from __future__ import annotations

import pytest
from django.utils import translation

from django_pgqueue.operations.schedules import words_of
from django_pgqueue.tasks.schedules import parse


@pytest.mark.parametrize(
    ("rule", "english", "german"),
    [
        ("every day", "every day", "jeden Tag"),
        ("every 90 minutes", "every 90 minutes", "alle 90 Minuten"),
        ("every 120 seconds", "every 2 minutes", "alle 2 Minuten"),
        ("0 3 * * *", "at 03:00 every day, UTC time", "jeden Tag um 03:00, Zeit von UTC"),
        (
            "5 * * * *",
            "at minute 5 of every hour, UTC time",
            "in Minute 5 jeder Stunde, Zeit von UTC",
        ),
        ("30 6 * * mon-fri", None, "um 06:30, Montag bis Freitag, Zeit von UTC"),
        ("30 6 * * 0,3", None, "um 06:30, Sonntag, Mittwoch, Zeit von UTC"),
        ("30 6 1 * *", None, "um 06:30 am 1. jedes Monats, Zeit von UTC"),
        ("*/7 1 * * 2#1", None, "nach der Regel */7 1 * * 2#1, Zeit von UTC"),
    ],
)
def test_a_rule_in_words(rule: str, english: str | None, german: str) -> None:
    made = parse(rule, "UTC")
    if english:
        assert words_of(made) == english
    with translation.override("de"):
        assert words_of(made) == german
    with translation.override(None):  # as `--json` has it
        assert words_of(made) == made.words
