"""Durations, times and time zones work as people type them, or get a message that names the cause."""

from datetime import UTC, datetime, timedelta

import pytest

from django_pgqueue.constants import LEASE
from django_pgqueue.management.base import parse_seconds
from django_pgqueue.monitoring.limits import format_rate
from django_pgqueue.text.parsing import parse_datetime, parse_duration, parse_rate, parse_time_zone


@pytest.mark.parametrize(
    ("text", "minutes"),
    [
        ("2H", 120),
        ("1h30m", 90),
        ("1H 30M", 90),
        ("1w", 10080),
        (" 15\N{NO-BREAK SPACE}min\n", 15),
        ("1.5h", 90),
        ("0", 0),
    ],
)
def test_duration_is_parsed(text, minutes):
    assert parse_duration(text) == timedelta(minutes=minutes)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("30", "30 has no unit"),
        ("1h30", "30 has no unit"),
        ("1M", "could mean months"),
        ("1mo", "'mo' is not one of the units"),
        ("-1h", "not a number with a unit"),
        ("1,5h", "not a number with a unit"),
        ("", "not a number with a unit"),
        ("999999999999w", "too long"),
    ],
)
def test_invalid_duration_names_the_cause(text, cause):
    with pytest.raises(ValueError, match=cause):
        parse_duration(text)


@pytest.mark.parametrize("text", ["120", "2m", 120.0])
def test_option_in_seconds_also_takes_a_unit(text):
    assert parse_seconds("--lease", text, LEASE) == timedelta(minutes=2)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2030-01-31", datetime(2030, 1, 31)),
        (" 2030-1-31  8:30 ", datetime(2030, 1, 31, 8, 30)),
        ("2030-01-31t10:30:00.5z", datetime(2030, 1, 31, 10, 30, 0, 500_000, UTC)),
        ("2030-01-31 10:30+01:00", datetime(2030, 1, 31, 9, 30, tzinfo=UTC)),
        ("20300131T1030", datetime(2030, 1, 31, 10, 30)),
    ],
)
def test_time_is_parsed(text, expected):
    assert parse_datetime(text) == expected


@pytest.mark.parametrize("time", [" 10.30", " 10,30", " 10:30.15", " 10-15", "+02:00", " 10:30 PM"])
def test_time_that_python_would_misread_is_refused(time):
    with pytest.raises(ValueError, match="HH:MM"):
        parse_datetime(f"2030-01-31{time}")


@pytest.mark.parametrize("name", ["UTC", "Europe/Berlin"])
def test_time_zone_is_found_in_any_case(name):
    assert parse_time_zone(name.lower()).key == name


@pytest.mark.parametrize("typed", ["GMT+2", "gmt-5", "UTC+1", "+02:00", "America/New York", "Berlin"])
def test_unknown_time_zone_is_answered_with_an_example(typed):
    with pytest.raises(ValueError, match="Use a name such as 'Europe/Berlin'"):
        parse_time_zone(typed)


@pytest.mark.parametrize(
    ("text", "rate"),
    [
        ("100/m", 100 / 60),
        (" 3 per Hour", 3 / 3600),
        ("5 / 10s", 0.5),
        ("1.5/s", 1.5),
        ("1,5/s", 1.5),
        ("0.125/s", 0.125),
        ("500", 500),
        ("1/7d", 1 / 604800),
    ],
)
def test_rate_is_parsed_and_survives_formatting(text: str, rate: float) -> None:
    assert parse_rate(text) == parse_rate(format_rate(rate)) == rate


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("0/m", "more than zero"),
        ("-1", "not a number"),
        ("1,000/m", "thousands separator"),
        ("1.000/h", "thousands separator"),
        ("5/M", "months"),
        ("5/month", "not one of the units"),
        ("5/0s", "the period must be"),
        ("5/10", "no unit"),
        ("0.0001/d", "at least 1/3650d"),
        ("9999999999999", "at most"),
    ],
)
def test_invalid_rate_names_the_cause(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        parse_rate(text)
