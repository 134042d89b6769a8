"""Tests for the formatting of durations."""

from datetime import timedelta

import pytest

from django_pgqueue.text.formatting import format_duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (9.98, "10 s"),
        (10.4, "10 s"),
        (10.98, "11 s"),
        (59.7, "1 min 0 s"),
        (3599.7, "1 h 0 min"),
        (7190, "2 h 0 min"),
        (86390, "1 d 0 h"),
        (172000, "2 d 0 h"),
    ],
)
def test_duration_is_rounded_to_its_last_unit(seconds: float, text: str) -> None:
    assert format_duration(timedelta(seconds=seconds)) == text
