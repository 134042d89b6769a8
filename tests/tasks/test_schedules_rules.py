"""Tests for parsing schedule rules and computing occurrences across daylight saving time changes."""

from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from itertools import islice
from time import process_time
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from django.core.exceptions import ValidationError
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Cron, task
from django_pgqueue.models import Schedule
from django_pgqueue.tasks.schedules import parse_new_schedule, parse_schedule

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time with an offset, such as 2026-03-29T03:00+02:00."""
    return datetime.fromisoformat(text)


def occurrences(rule: str, zone: str, start: str, end: str) -> list[str]:
    """Return the occurrences after `start` and up to `end` as local times with their UTC offset."""
    times = []
    for occurrence in parse_schedule(rule, zone).occurrences(parse_time(start)):
        assert occurrence.tzinfo is UTC
        if occurrence > parse_time(end):
            return times
        times.append(occurrence.astimezone(ZoneInfo(zone)).isoformat(timespec="minutes"))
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
def test_schedule_with_fixed_time_runs_once_per_local_day(
    rule: str, zone: str, start: str, end: str, expected: list[str]
) -> None:
    assert occurrences(rule, zone, start, end) == expected


@pytest.mark.parametrize("fold", [0, 1])
def test_next_occurrence_is_in_future_during_repeated_dst_hour(fold: int) -> None:
    berlin = ZoneInfo("Europe/Berlin")
    early, late = (datetime(2026, 10, 25, 2, minute, tzinfo=berlin, fold=fold) for minute in (10, 50))
    today, tomorrow = parse_time("2026-10-25T02:30+02:00"), parse_time("2026-10-26T02:30+01:00")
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
def test_frequent_schedules_keep_their_interval_across_daylight_saving_changes(
    zone: str, change: str
) -> None:
    start = parse_time(change) - DAY
    local = ZoneInfo(zone)
    assert (start + DAY - HOUR / 60).astimezone(local).utcoffset() != parse_time(change).astimezone(
        local
    ).utcoffset()
    quarters = [start + number * HOUR / 4 for number in range(1, 200)]
    for rule in ("*/15 * * * *", "every 15 minutes"):
        assert list(islice(parse_schedule(rule, zone).occurrences(start), 199)) == quarters, rule
    # A rule with explicit hours matches local time, so compare it with a minute-by-minute scan.
    minutes = [start + number * HOUR / 60 for number in range(1, 2 * 24 * 60)]
    for hours, matching_hours in (
        ("0-3", range(4)),
        ("2", [2]),
        ("*/2", range(0, 24, 2)),
        ("8-17", range(8, 18)),
    ):
        expected = [
            minute
            for minute in minutes
            if minute.astimezone(local).minute % 10 == 0 and minute.astimezone(local).hour in matching_hours
        ]
        times = parse_schedule(f"*/10 {hours} * * *", zone).occurrences(start)
        assert list(islice(times, len(expected))) == expected, hours


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "zone", ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Kolkata", "America/Santiago"]
)
@pytest.mark.parametrize("time", ["30 2", "0 0", "45 1", "59 23"])
def test_daily_schedule_runs_once_per_day_for_a_whole_year(zone: str, time: str) -> None:
    local = ZoneInfo(zone)
    start = datetime(2025, 12, 31, 23, 59, 30, tzinfo=local)
    days = [
        occurrence.astimezone(local).date()
        for occurrence in islice(parse_schedule(f"{time} * * *", zone).occurrences(start), 365)
    ]
    assert days == [date(2026, 1, 1) + number * DAY for number in range(365)]


def test_interval_schedule_does_not_drift() -> None:
    start = parse_time("2026-03-28T12:00:07.5+01:00")
    *_, last = islice(parse_schedule("every 7 seconds").occurrences(start), 10_000)
    assert last == start + timedelta(seconds=70_000)


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize(
    ("zone", "hours"),
    [("UTC", "03:00Z"), ("Asia/Almaty", "03:00+05:00"), ("America/Los_Angeles", "03:00-08:00")],
)
def test_time_zone_defaults_to_project_setting(settings: Any, use_tz: bool, zone: str, hours: str) -> None:
    settings.USE_TZ, settings.TIME_ZONE = use_tz, zone
    rule = parse_schedule("0 3 * * *")
    assert rule.description == f"at 03:00 every day ({zone})"
    start = parse_time(f"2026-01-10T{hours}") - HOUR
    due = [occurrence for occurrence in islice(rule.occurrences(start), 3) if occurrence <= start + 2 * DAY]
    assert due == [parse_time(f"2026-01-10T{hours}"), parse_time(f"2026-01-11T{hours}")]


def test_february_29_occurs_only_in_leap_years() -> None:
    days = islice(
        parse_schedule("0 12 29 2 *", "Europe/Berlin").occurrences(parse_time("2095-01-01T00:00Z")), 3
    )
    assert [str(day) for day in days] == [f"{year}-02-29 11:00:00+00:00" for year in (2096, 2104, 2108)]


@pytest.mark.parametrize(
    ("nickname", "expected"),
    [
        ("@hourly", ["2026-03-10T13:00", "2026-03-10T14:00"]),
        ("@daily", ["2026-03-11T00:00", "2026-03-12T00:00"]),
        ("@midnight", ["2026-03-11T00:00", "2026-03-12T00:00"]),
        ("@weekly", ["2026-03-15T00:00", "2026-03-22T00:00"]),  # Sundays
        ("@monthly", ["2026-04-01T00:00", "2026-05-01T00:00"]),
        ("@yearly", ["2027-01-01T00:00", "2028-01-01T00:00"]),
        ("@annually", ["2027-01-01T00:00", "2028-01-01T00:00"]),
    ],
)
def test_cron_nickname_occurs_at_start_of_each_period(nickname: str, expected: list[str]) -> None:
    times = parse_schedule(nickname, "UTC").occurrences(parse_time("2026-03-10T12:30+00:00"))
    assert [f"{time:%Y-%m-%dT%H:%M}" for time in islice(times, 2)] == expected


INVALID_RULE_MESSAGE = (
    "is not a valid schedule. Use a cron expression (minute, hour, day, month and weekday),"
    " such as '0 3 * * *', or an interval"
)


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        ("", INVALID_RULE_MESSAGE),
        ("@reboot", "is not a valid schedule. The nicknames are @hourly, @daily"),
        ("* * * *", INVALID_RULE_MESSAGE),
        ("0 0 3 * * *", "It has 6 fields, and none for seconds or years is allowed."),
        ("every", INVALID_RULE_MESSAGE),
        ("every 1.5 seconds", "an interval must be a whole number of seconds."),
        ("every -5 minutes", "is not a valid schedule"),
        ("0 3 * * " + "1," * 200 + "1", INVALID_RULE_MESSAGE),
        (None, INVALID_RULE_MESSAGE),
        ("61 * * * *", "'61 * * * *': the minute must be 0 to 59, not '61'."),
        ("0 24 * * *", "the hour must be 0 to 23, not '24'."),
        ("0 0 32 * *", "the day must be 1 to 31, not '32'."),
        ("0 0 * * MON-FRY", "the weekday must be 0 to 7, or SUN to SAT, not 'MON-FRY'."),
        ("*/0 * * * *", "a step must be a whole number of at least 1."),
        ("every month", "'month' is not one of the units"),
        ("every 15", "15 has no unit"),
        ("0 0 31 2 *", "the day must exist in the given month."),
        ("0 0 1 13 *", "the month must be 1 to 12, or JAN to DEC, not '13'."),
        ("0 0 * * 8", "the weekday must be 0 to 7, or SUN to SAT, not '8'."),
        ("0 0 */10 2 MON#5", "'0 0 */10 2 MON#5' never occurs"),
        ("*/10 2 * 3 7L", "'*/10 2 * 3 7L' never occurs"),  # when the clocks of Berlin skip that hour
        ("every 0 minutes", "'every 0 minutes': an interval must be 1 second to 3650 days."),
        ("every 999999999 days", "an interval must be 1 second to 3650 days."),
    ],
)
def test_invalid_rule_fails_quickly_with_explanation(rule: Any, message: str) -> None:
    started = process_time()
    with pytest.raises(ValueError) as excinfo:
        parse_schedule(rule, "Europe/Berlin")
    assert message in str(excinfo.value)
    assert process_time() - started < 1


@pytest.mark.parametrize("zone", ["Mars/Olympus", "Europe", "../UTC", "a\x00b", "CEST+25", 5, None])
def test_unknown_time_zone_raises(zone: Any) -> None:
    for rule in ("0 3 * * *", "every 15 minutes"):
        with pytest.raises(ValueError, match="is not a known time zone") as excinfo:
            parse_schedule(rule, zone)
        assert repr(zone) in str(excinfo.value)


@pytest.mark.parametrize("rule", ["0 3 * * *", "*/5 * * * *", "0 0 29 2 *", "*/5 0 29 2 *", "every day"])
@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York", "UTC"])
def test_occurrence_after_year_9999_raises_value_error(rule: str, zone: str) -> None:
    parsed = parse_schedule(rule, zone)

    def iterate_past_max_datetime() -> Iterator[datetime]:
        yield from islice(parsed.occurrences(parse_time("9999-12-30T00:00Z")), 1000)

    with pytest.raises(ValueError, match="has no occurrence after 9999-12-3"):
        list(iterate_past_max_datetime())
    with pytest.raises(ValueError, match="has no occurrence after 9999-12-31 23:59:59.999999"):
        parsed.after(datetime.max.replace(tzinfo=UTC))


def test_naive_datetime_raises() -> None:
    with pytest.raises(ValueError, match="aware datetime"):
        parse_schedule("every day").after(datetime(2026, 1, 1))


@pytest.mark.parametrize(
    ("rule", "description"),
    [
        ("0 3 * * *", "at 03:00 every day (Europe/Berlin)"),
        (" 0  9 * * mon-fri ", "at 09:00 on Monday through Friday (Europe/Berlin)"),
        ("0 0 1-31 * MON", "at 00:00 every day (Europe/Berlin)"),
        ("0 0 15 * 1-7", "at 00:00 every day (Europe/Berlin)"),
        ("*/90 * * * *", "at the start of every hour (Europe/Berlin)"),
        ("*/45 * * * *", "at minutes 0 and 45 of every hour (Europe/Berlin)"),
        ("5-50/90 * * * *", "at minute 5 of every hour (Europe/Berlin)"),
        ("*/45,50 * * * *", "at minutes 0, 45, and 50 of every hour (Europe/Berlin)"),
        ("0 9-17/2 * * *", "at minute 0 past every second hour from 9 through 17 (Europe/Berlin)"),
        ("0 0 1 jan-dec/5 *", "at 00:00 on the first day of January, June, and November (Europe/Berlin)"),
        ("0 0 * * SUN/3", "at 00:00 on Sunday, Wednesday, and Saturday (Europe/Berlin)"),
        ("0 0 * * 0-7/7", "at 00:00 on Sunday (Europe/Berlin)"),
        ("0 0 L/2 * *", "at 00:00 on the last day of every month (Europe/Berlin)"),
        ("*/15 * * * *", "every 15th minute of every hour (Europe/Berlin)"),
        ("0 */7 * * *", "at 00:00, 07:00, 14:00, and 21:00 every day (Europe/Berlin)"),
        ("0 0 12,22,23 * *", "at 00:00 on the 12th, the 22nd, and the 23rd day of month (Europe/Berlin)"),
        ("0 0 */20 * 1", "at 00:00 on the first and the 21st day of month if it's on Monday (Europe/Berlin)"),
        ("every 15 minutes", "every 15 minutes"),
        ("Every 90 Seconds", "every 90 seconds"),
        ("every 120 seconds", "every 2 minutes"),
        ("every 1 hours", "every hour"),
    ],
)
def test_rule_has_readable_description(rule: str, description: str) -> None:
    assert parse_schedule(rule, "Europe/Berlin").description == description


@pytest.mark.parametrize(
    ("rule", "is_range"),
    [
        ("0 3 * * SAT-MON", True),
        ("0 22-2 * * *", True),
        ("0 25 * * MON-FRI", False),
        ("0 9-24 * * *", True),
        ("0 3 * * Monday-Friday", True),
    ],
)
def test_error_in_a_range_says_that_it_cannot_wrap_around(rule: str, is_range: bool) -> None:
    with pytest.raises(ValueError, match="must be") as error:
        parse_schedule(rule)
    assert ("cannot wrap around" in str(error.value)) == is_range


@pytest.mark.parametrize(
    ("rule", "remedy"),
    [
        ("*/90 * * * *", "every 90 minutes"),
        ("0 */36 * * *", "every 36 hours"),
        ("0 0 1,2-31/45 * *", "every 45 days"),
        ("0 0 * * */14", "every 14 days"),
        ("0 0 1 */18 *", "more than 12 in the month field"),
    ],
)
def test_oversized_step_is_refused_unless_the_rule_is_already_stored(rule, remedy):
    with pytest.raises(ValueError, match=remedy):
        parse_new_schedule(rule)
    with pytest.raises(InvalidTask, match=remedy):
        task(schedule=Cron(rule))(parse_nothing)
    with pytest.raises(ValidationError, match=remedy):
        Schedule(name="a", task="a.b", rule=rule).clean_fields()
    assert parse_schedule(rule).after(parse_time("2026-01-01T00:00Z"))


@pytest.mark.parametrize("rule", ["*/60 * * * *", "0 */24 * * *", "0 0 */31 */12 */7"])
def test_step_as_large_as_its_field_is_accepted(rule):
    assert parse_new_schedule(rule).text == rule


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("0 9 * * mon, wed", "0 9 * * mon,wed"),
        ("0 9 * * Mon - Fri", "0 9 * * Mon-Fri"),
        ("every 15 min", "every 15 minutes"),
        ("every week", "every 7 days"),
        ("Every 1h30m", "every 90 minutes"),
        ("every 1.5 hours", "every 90 minutes"),
    ],
)
def test_rule_is_stored_in_a_form_that_the_previous_release_reads(typed, stored):
    assert parse_new_schedule(typed).text == stored


def parse_nothing():
    pass
