"""`crontab()`, which translates a Celery schedule to a cron expression with the same run times."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from ... import Cron

CrontabField = str | int | Iterable[int]

_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DAYS = range(1, 32)
_TERM = re.compile(r"(?:\*|(?P<first>\w+)(?:-(?P<last>\w+))?)(?:/(?P<step>[1-9]\d*))?")


def crontab(
    minute: CrontabField = "*",
    hour: CrontabField = "*",
    day_of_week: CrontabField = "*",
    day_of_month: CrontabField = "*",
    month_of_year: CrontabField = "*",
    *,
    tz: str = "",
) -> Cron:
    """Create a schedule from Celery's `crontab` arguments.

    As in Celery, the task runs only on dates that match both `day_of_week` and `day_of_month`.

    Each field is a number, an iterable of numbers, or a pattern such as `"*/15"` or `"mon-fri"`.

    Args:
        minute: From 0 to 59.
        hour: From 0 to 23.
        day_of_week: From 0 (Sunday) to 6, or a name.
        day_of_month: From 1 to 31.
        month_of_year: From 1 to 12, or a name.
        tz: A time zone name. Defaults to `TIME_ZONE`.

    Returns:
        A `Cron` for the `SCHEDULES` option or for `@task(schedule=...)`.

    Raises:
        ValueError: If a field is invalid, or cron cannot express the combination of the two day fields.
    """
    days, weekdays = _format_day_fields(
        _parse_crontab_field("day_of_month", day_of_month, _DAYS),
        _parse_crontab_field("day_of_week", day_of_week, range(7), _WEEKDAYS),
    )
    minutes = _format_cron_field(_parse_crontab_field("minute", minute, range(60)), range(60))
    hours = _format_cron_field(_parse_crontab_field("hour", hour, range(24)), range(24))
    months = _format_cron_field(
        _parse_crontab_field("month_of_year", month_of_year, range(1, 13), _MONTHS), range(1, 13)
    )
    return Cron(f"{minutes} {hours} {days} {months} {weekdays}", tz=tz)


def _parse_crontab_field(
    name: str, value: CrontabField, allowed: range, names: Sequence[str] = ()
) -> list[int]:
    """Return the sorted numbers that a crontab field matches. A range such as "22-2" wraps around."""

    def find_index_of_cron_value(text: str) -> int:
        return allowed.index(int(text)) if text.isdigit() else names.index(text[:3].lower())

    pattern = str(value) if isinstance(value, str | int) else ",".join(map(str, value))
    numbers: set[int] = set()
    try:
        for term in pattern.split(","):
            if not (match := _TERM.fullmatch(term.strip())) or (
                match["first"] and match["step"] and not match["last"]
            ):
                raise ValueError(term)
            span = list(allowed)
            if match["first"]:
                first, last = (
                    find_index_of_cron_value(match["first"]),
                    find_index_of_cron_value(match["last"] or match["first"]),
                )
                span = span[first : last + 1] if first <= last else span[first:] + span[: last + 1]
            numbers.update(span[:: int(match["step"] or 1)])
    except ValueError:
        raise ValueError(
            f"crontab() got {name}={value!r}. Use numbers from {allowed[0]} to {allowed[-1]}, or a pattern such as "
            "'1-5' or '*/2'."
        ) from None
    return sorted(numbers)


def _format_cron_field(numbers: list[int], allowed: range) -> str:
    """Format sorted numbers as a cron field, using a wildcard or a range where possible."""
    if len(numbers) > 2:
        step = numbers[1] - numbers[0]
        if numbers == list(allowed[::step]):
            return "*" if step == 1 else f"*/{step}"
        if numbers[-1] - numbers[0] == len(numbers) - 1:
            return f"{numbers[0]}-{numbers[-1]}"
    return ",".join(map(str, numbers))


def _format_day_fields(days: list[int], weekdays: list[int]) -> tuple[str, str]:
    """Return cron's day and weekday fields for the dates that match both `days` and `weekdays`.

    Cron requires both fields to match only if one of them starts with `*`. Otherwise either field is enough.
    """
    day_field, weekday_field = _format_cron_field(days, _DAYS), _format_cron_field(weekdays, range(7))
    if day_field.startswith("*") or weekday_field.startswith("*"):
        return day_field, weekday_field
    weeks = sorted({(day + 6) // 7 for day in days})
    if days == [day for day in _DAYS if (day + 6) // 7 in weeks]:
        return "*", ",".join(f"{weekday}#{week}" for weekday in weekdays for week in weeks)
    if 1 in days:
        return f"*/31,{day_field}", weekday_field  # "*/31" matches only the first day of the month.
    if 0 in weekdays:
        return day_field, f"*/7,{weekday_field}"  # "*/7" matches only Sunday.
    raise ValueError(
        f"A cron expression cannot require both day_of_month={day_field!r} and day_of_week={weekday_field!r}. "
        "Omit day_of_week, and check the weekday in the task."
    )
