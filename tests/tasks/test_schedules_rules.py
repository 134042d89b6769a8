"""When a rule is due: exact instants, through every change of the clocks."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from itertools import islice
from time import monotonic
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from django_pgqueue.tasks.schedules import parse_schedule

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def at(text: str) -> datetime:
    """Return the instant of a local time with its offset, as 2026-03-29T03:00+02:00."""
    return datetime.fromisoformat(text)


def occurrences(rule: str, zone: str, start: str, end: str) -> list[str]:
    """Return the occurrences after `start` and up to `end` as local times with their UTC offset."""
    found = []
    for occurrence in parse_schedule(rule, zone).occurrences(at(start)):
        assert occurrence.tzinfo is UTC
        if occurrence > at(end):
            return found
        found.append(occurrence.astimezone(ZoneInfo(zone)).isoformat(timespec="minutes"))
    raise AssertionError("occurrences never end")


@pytest.mark.parametrize(
    ("rule", "zone", "start", "end", "expected"),
    [
        pytest.param(
            "30 2 * * *",
            "Europe/Berlin",
            "2026-03-28T12:00+01:00",
            "2026-03-30T12:00+02:00",
            ["2026-03-29T03:00+02:00", "2026-03-30T02:30+02:00"],
            id="Berlin, in the skipped hour: right after it",
        ),
        pytest.param(
            "30 2 * * *",
            "Europe/Berlin",
            "2026-10-24T12:00+02:00",
            "2026-10-26T12:00+01:00",
            ["2026-10-25T02:30+02:00", "2026-10-26T02:30+01:00"],
            id="Berlin, in the repeated hour: once, the first time",
        ),
        pytest.param(
            "0 3 * * *",
            "Europe/Berlin",
            "2026-10-24T02:00+02:00",
            "2026-10-26T12:00+01:00",
            ["2026-10-24T03:00+02:00", "2026-10-25T03:00+01:00", "2026-10-26T03:00+01:00"],
            id="Berlin, a day of 25 hours",
        ),
        pytest.param(
            "0,15,30 2 * * *",
            "America/New_York",
            "2026-03-07T12:00-05:00",
            "2026-03-09T02:10-04:00",
            ["2026-03-08T03:00-04:00", "2026-03-09T02:00-04:00"],
            id="New York, three occurrences in the skipped hour: one",
        ),
        pytest.param(
            "30 1 * * *",
            "America/New_York",
            "2026-10-31T12:00-04:00",
            "2026-11-02T12:00-05:00",
            ["2026-11-01T01:30-04:00", "2026-11-02T01:30-05:00"],
            id="New York, in the repeated hour",
        ),
        pytest.param(
            "15 2 * * *",
            "Australia/Lord_Howe",
            "2026-10-03T12:00+10:30",
            "2026-10-05T12:00+11:00",
            ["2026-10-04T02:30+11:00", "2026-10-05T02:15+11:00"],
            id="Lord Howe, in the skipped half hour",
        ),
        pytest.param(
            "45 1 * * *",
            "Australia/Lord_Howe",
            "2026-04-04T12:00+11:00",
            "2026-04-06T12:00+10:30",
            ["2026-04-05T01:45+11:00", "2026-04-06T01:45+10:30"],
            id="Lord Howe, in the repeated half hour",
        ),
        pytest.param(
            "0 0 * * *",
            "America/Santiago",
            "2026-09-05T12:00-04:00",
            "2026-09-07T12:00-03:00",
            ["2026-09-06T01:00-03:00", "2026-09-07T00:00-03:00"],
            id="Santiago, a day without midnight",
        ),
    ],
)
def test_a_fixed_time_is_due_once_on_each_local_day(
    rule: str, zone: str, start: str, end: str, expected: list[str]
) -> None:
    """Reports 80 and 81."""
    assert occurrences(rule, zone, start, end) == expected


@pytest.mark.parametrize("fold", [0, 1])
def test_an_occurrence_is_later_than_the_moment_also_from_inside_the_repeated_hour(fold: int) -> None:
    berlin = ZoneInfo("Europe/Berlin")
    early, late = (datetime(2026, 10, 25, 2, minute, tzinfo=berlin, fold=fold) for minute in (10, 50))
    today, tomorrow = at("2026-10-25T02:30+02:00"), at("2026-10-26T02:30+01:00")
    daily = parse_schedule("30 2 * * *", "Europe/Berlin")
    assert daily.after(early) == (tomorrow if fold else today)
    assert daily.after(late) == tomorrow
    quarterly = parse_schedule("*/15 * * * *", "Europe/Berlin")
    for moment in (early, late):
        exact = moment.astimezone(UTC)
        assert quarterly.after(moment) == exact.replace(minute=exact.minute // 15 * 15) + HOUR / 4


@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Europe/Berlin", "2026-03-29T01:00Z"),
        ("Europe/Berlin", "2026-10-25T01:00Z"),
        ("America/New_York", "2026-03-08T07:00Z"),
        ("America/New_York", "2026-11-01T06:00Z"),
        ("Australia/Lord_Howe", "2026-04-04T15:00Z"),
        ("Australia/Lord_Howe", "2026-10-03T15:30Z"),
        ("America/Santiago", "2026-04-05T03:00Z"),
        ("America/Santiago", "2026-09-06T04:00Z"),
    ],
)
def test_wildcards_and_intervals_keep_their_cadence_while_clocks_are_shifted(zone: str, change: str) -> None:
    """Reports 80 and 81."""
    start = at(change) - DAY
    local = ZoneInfo(zone)
    assert (start + DAY - HOUR / 60).astimezone(local).utcoffset() != at(change).astimezone(local).utcoffset()
    quarters = [start + number * HOUR / 4 for number in range(1, 200)]
    for rule in ("*/15 * * * *", "every 15 minutes"):
        assert list(islice(parse_schedule(rule, zone).occurrences(start), 199)) == quarters, rule
    # With hours given, whenever the clocks show one of them: all that can be asked is the clocks themselves.
    minutes = [start + number * HOUR / 60 for number in range(1, 2 * 24 * 60)]
    for hours, shown in (("0-3", range(4)), ("2", [2]), ("*/2", range(0, 24, 2)), ("8-17", range(8, 18))):
        expected = [
            minute
            for minute in minutes
            if minute.astimezone(local).minute % 10 == 0 and minute.astimezone(local).hour in shown
        ]
        found = parse_schedule(f"*/10 {hours} * * *", zone).occurrences(start)
        assert list(islice(found, len(expected))) == expected, hours


@pytest.mark.parametrize(
    "zone", ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Kolkata", "America/Santiago"]
)
@pytest.mark.parametrize("time", ["30 2", "0 0", "45 1", "59 23"])
def test_a_year_of_daily_occurrences_has_one_on_each_local_day(zone: str, time: str) -> None:
    """Reports 80 and 81."""
    local = ZoneInfo(zone)
    start = datetime(2025, 12, 31, 23, 59, 30, tzinfo=local)
    days = [
        occurrence.astimezone(local).date()
        for occurrence in islice(parse_schedule(f"{time} * * *", zone).occurrences(start), 365)
    ]
    assert days == [date(2026, 1, 1) + number * DAY for number in range(365)]


def test_ten_thousand_occurrences_of_an_interval_have_not_drifted() -> None:
    """Report 92."""
    start = at("2026-03-28T12:00:07.5+01:00")
    *_, last = islice(parse_schedule("every 7 seconds").occurrences(start), 10_000)
    assert last == start + timedelta(seconds=70_000)


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize(
    ("zone", "hours"),
    [("UTC", "03:00Z"), ("Asia/Almaty", "03:00+05:00"), ("America/Los_Angeles", "03:00-08:00")],
)
def test_without_a_time_zone_the_projects_own_holds(
    settings: Any, use_tz: bool, zone: str, hours: str
) -> None:
    """Report 89."""
    settings.USE_TZ, settings.TIME_ZONE = use_tz, zone
    rule = parse_schedule("0 3 * * *")
    assert rule.description == f"at 03:00 every day, {zone} time"
    start = at(f"2026-01-10T{hours}") - HOUR
    due = [occurrence for occurrence in islice(rule.occurrences(start), 3) if occurrence <= start + 2 * DAY]
    assert due == [at(f"2026-01-10T{hours}"), at(f"2026-01-11T{hours}")]


def test_a_29_february_comes_in_leap_years_only() -> None:
    days = islice(parse_schedule("0 12 29 2 *", "Europe/Berlin").occurrences(at("2095-01-01T00:00Z")), 3)
    assert [str(day) for day in days] == [f"{year}-02-29 11:00:00+00:00" for year in (2096, 2104, 2108)]


NO_RULE = (
    "is not a valid schedule. Use a cron expression (minute, hour, day, month and weekday),"
    " such as '0 3 * * *', or an interval"
)


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        ("", NO_RULE),
        ("@reboot", NO_RULE),
        ("* * * *", NO_RULE),
        ("0 0 3 * * *", NO_RULE),
        ("every", NO_RULE),
        ("every 1.5 hours", NO_RULE),
        ("every -5 minutes", NO_RULE),
        ("0 3 * * " + "1," * 200 + "1", NO_RULE),
        (None, NO_RULE),
        ("61 * * * *", "'61 * * * *': the minute must be 0 to 59."),
        ("0 24 * * *", "the hour must be 0 to 23."),
        ("0 0 32 * *", "the day must be 1 to 31, and exist in the given month."),
        ("0 0 31 2 *", "the day must be 1 to 31, and exist in the given month."),
        ("0 0 1 13 *", "the month must be 1 to 12, or JAN to DEC."),
        ("0 0 * * 8", "the weekday must be 0 to 7, or SUN to SAT."),
        ("0 0 */10 2 MON#5", "'0 0 */10 2 MON#5' never occurs"),
        ("*/10 2 * 3 7L", "'*/10 2 * 3 7L' never occurs"),  # when the clocks of Berlin skip that hour
        ("every 0 minutes", "'every 0 minutes': an interval must be 1 second to 3650 days."),
        ("every 999999999 days", "an interval must be 1 second to 3650 days."),
    ],
)
def test_a_text_that_is_never_due_is_refused_at_once_and_says_what_would_be_right(
    rule: Any, message: str
) -> None:
    """Reports 82 and 88."""
    started = monotonic()
    with pytest.raises(ValueError) as refused:
        parse_schedule(rule, "Europe/Berlin")
    assert message in str(refused.value)
    assert monotonic() - started < 1


@pytest.mark.parametrize("zone", ["Mars/Olympus", "Europe", "../UTC", "a\x00b", "CEST+25", 5, None])
def test_a_time_zone_that_nobody_knows_is_named(zone: Any) -> None:
    for rule in ("0 3 * * *", "every 15 minutes"):
        with pytest.raises(ValueError, match="is not a known time zone") as refused:
            parse_schedule(rule, zone)
        assert repr(zone) in str(refused.value)


@pytest.mark.parametrize("rule", ["0 3 * * *", "*/5 * * * *", "0 0 29 2 *", "*/5 0 29 2 *", "every day"])
@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York", "UTC"])
def test_the_years_that_datetime_can_hold_end_in_words(rule: str, zone: str) -> None:
    parsed = parse_schedule(rule, zone)

    def until_the_end() -> Iterator[datetime]:
        yield from islice(parsed.occurrences(at("9999-12-30T00:00Z")), 1000)

    with pytest.raises(ValueError, match="has no occurrence after 9999-12-3"):
        list(until_the_end())
    with pytest.raises(ValueError, match="has no occurrence after 9999-12-31 23:59:59.999999"):
        parsed.after(datetime.max.replace(tzinfo=UTC))


def test_a_naive_moment_is_refused() -> None:
    with pytest.raises(ValueError, match="aware datetime"):
        parse_schedule("every day").after(datetime(2026, 1, 1))


@pytest.mark.parametrize(
    ("rule", "words"),
    [
        ("0 3 * * *", "at 03:00 every day, Europe/Berlin time"),
        (" 0  9 * * mon-fri ", "at 09:00 on Monday through Friday, Europe/Berlin time"),
        ("every 15 minutes", "every 15 minutes"),
        ("Every 90 Seconds", "every 90 seconds"),
        ("every 120 seconds", "every 2 minutes"),
        ("every 1 hours", "every hour"),
    ],
)
def test_a_rule_tells_people_when_it_is_due(rule: str, words: str) -> None:
    assert parse_schedule(rule, "Europe/Berlin").description == words
