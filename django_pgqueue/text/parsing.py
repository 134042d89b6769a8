"""Parse the durations, rates, times and time zones that people type, for the commands, the admin and schedules.

Each function raises a ValueError whose message names the cause. Settings files import this module through `Cron`.
"""

import re
from datetime import datetime, timedelta
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from django.utils import dateparse
from django.utils.translation import gettext as _

from ..constants import RATE_COUNT, RATE_PER

_UNITS = {
    name: timedelta(**{unit: 1})
    for unit, short_names in {
        "seconds": ("s", "sec", "secs"),
        "minutes": ("m", "min", "mins"),
        "hours": ("h", "hr", "hrs"),
        "days": ("d",),
        "weeks": ("w", "wk", "wks"),
    }.items()
    for name in (unit, unit.removesuffix("s"), *short_names)
}
_DURATION_TERM = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,9})?) *([A-Za-z]*) *")
_RATE = re.compile(r"([0-9]{1,13}(?:[.,][0-9]{1,12})?)(?: ?(?:/|per ) ?(.+))?", re.IGNORECASE)
# Python's own parser reads "10.30" as a fraction, "10-15" as a UTC offset, and any character as the separator.
_DATETIME = re.compile(
    r"[\dW-]{7,10}(?:[T ]\d\d?(?::?\d\d(?::?\d\d(?:[.,]\d+)?)? ?(?:Z|[+-]\d\d(?::?\d\d)?)?|Z)?)?", re.ASCII
)


def parse_duration(text: str) -> timedelta:
    """Parse a duration such as "90s", "2H", "1h30m" or "15 minutes". Only zero needs no unit."""
    text = " ".join(text.split())
    terms = _DURATION_TERM.findall(text)
    if not terms or _DURATION_TERM.sub("", text):
        raise ValueError("it is not a number with a unit")
    if terms[0][1] == "M":
        raise ValueError("M could mean months, so write m for minutes, or use days")
    duration = timedelta()
    for number, unit in terms:
        if not unit and text != "0":
            raise ValueError(f"{number} has no unit")
        if unit and unit.lower() not in _UNITS:
            raise ValueError(f"{unit!r:.30} is not one of the units s, m, h, d and w")
        try:
            duration += float(number) * _UNITS[unit.lower() or "s"]
        except OverflowError:
            raise ValueError("it is too long") from None
    return duration


def parse_rate(text: str) -> float:
    """Parse a rate such as "100/m", "5/10s" or "3 per hour" into starts per second. A bare number is per second."""
    if not (match := _RATE.fullmatch(" ".join(text.split()))):
        raise ValueError(_("it is not a number, a slash and a period"))
    if re.fullmatch(
        r"[1-9][0-9]{0,2}[.,][0-9]{3}", match[1]
    ):  # Languages disagree about "1.000" and "1,000".
        raise ValueError(_("write the number without a thousands separator"))
    count, period = float(match[1].replace(",", ".")), match[2] or "s"
    if not count:
        raise ValueError(_("it must be more than zero"))
    per = parse_duration(period if period[0].isdigit() else f"1{period}")
    if not RATE_PER.contains(per):
        raise ValueError(f"the period must be from one millisecond to {RATE_PER.maximum.days} days")
    rate = count / per.total_seconds()
    if rate < RATE_COUNT.minimum / RATE_PER.maximum.total_seconds():
        raise ValueError(f"it must be at least {RATE_COUNT.minimum}/{RATE_PER.maximum.days}d")
    if rate > (maximum := RATE_COUNT.maximum / RATE_PER.minimum.total_seconds()):
        raise ValueError(f"it must be at most {maximum:.0f}/s")
    return rate


def parse_datetime(text: str) -> datetime:
    """Parse an ISO 8601 date, with or without a time and a UTC offset."""
    text = " ".join(text.upper().split())
    if not (_DATETIME.fullmatch(text) and (moment := dateparse.parse_datetime(text))):
        raise ValueError("write the date as YYYY-MM-DD, and the time as HH:MM")
    return moment


def parse_time_zone(name: str) -> ZoneInfo:
    """Return the time zone with this name, in any letter case."""
    try:
        return ZoneInfo(name)
    except KeyError, ValueError, TypeError, OSError:  # A directory name such as "Europe" raises OSError.
        typed, names = str(name).strip().casefold()[:100], _get_time_zone_names()
    if typed in names:
        return ZoneInfo(names[typed])
    raise ValueError(f"{name!r:.100} is not a known time zone. Use a name such as 'Europe/Berlin'.")


@cache
def _get_time_zone_names() -> dict[str, str]:
    return {name.casefold(): name for name in sorted(available_timezones())}
