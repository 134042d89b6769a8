"""Format numbers, durations, times and ratios for the admin and the management commands."""

import re
from contextvars import ContextVar
from datetime import datetime, timedelta, tzinfo

from django.db.models import TextChoices
from django.utils.formats import number_format
from django.utils.translation import get_language
from django.utils.translation import gettext as _

from ..conf import to_local_time

_MINUTE, _HOUR, _DAY = 60, 3600, 86400
# The admin sets a no-break space for each request. Commands and logs would print that as an escape sequence.
UNIT_SEPARATOR = ContextVar("pgqueue_unit_separator", default=" ")


def attach_units(text: str) -> str:
    """In the admin, keep each number in `text` on the same line as the word after it."""
    return re.sub(r"(?<=\d) ", UNIT_SEPARATOR.get(), text)


def format_number(number: float) -> str:
    """Format a number with localized thousands separators, such as "10,000"."""
    # Commands deactivate translation, which leaves no locale to group the digits.
    return number_format(number, use_l10n=True, force_grouping=True) if get_language() else f"{number:,}"


def format_choice(choices: type[TextChoices], value: str) -> str:
    """Return the translated label of a stored value, or the value itself if a newer release has written it."""
    return str(choices(value).label) if value in choices.values else value


def format_duration(duration: timedelta) -> str:
    """Return `duration` rounded to its two largest units: "30 ms", "0.4 s", "40 s", "3 min 20 s", "4 d 3 h"."""
    return attach_units(_format_seconds(abs(duration.total_seconds())))


def _format_seconds(total_seconds: float) -> str:
    if 0 < total_seconds < 0.1:
        return _("%(milliseconds)s ms") % {"milliseconds": max(round(total_seconds * 1000), 1)}
    if round(total_seconds, 1) < 10:
        return _("%(seconds)s s") % {"seconds": number_format(round(total_seconds, 1), use_l10n=True)}
    unit = 1 if total_seconds < _HOUR else _MINUTE if total_seconds < _DAY else _HOUR
    seconds = round(total_seconds / unit) * unit
    if seconds < _MINUTE:
        return _("%(seconds)s s") % {"seconds": seconds}
    if seconds < _HOUR:
        return _("%(minutes)s min %(seconds)s s") % {
            "minutes": seconds // _MINUTE,
            "seconds": seconds % _MINUTE,
        }
    if seconds < _DAY:
        return _("%(hours)s h %(minutes)s min") % {
            "hours": seconds // _HOUR,
            "minutes": seconds % _HOUR // _MINUTE,
        }
    return _("%(days)s d %(hours)s h") % {"days": seconds // _DAY, "hours": seconds % _DAY // _HOUR}


def format_estimate(duration: timedelta) -> str:
    """Format a duration that was estimated from a histogram, such as "~0.4 s"."""
    return f"~{format_duration(duration)}"


def format_timings(mean: timedelta | None, *percentiles: timedelta | None) -> str:
    """Format an exact mean and estimated percentiles as "0.3 s (~0.2 s, ~0.5 s)", or return "" without a mean."""
    estimates = ", ".join(format_estimate(each) for each in percentiles if each is not None)
    return "" if mean is None else f"{format_duration(mean)} ({estimates})"


def format_percentage(fraction: float) -> str:
    """Format a fraction as a percentage, such as "42%" or "0.3%". Only zero is shown as "0%"."""
    if 0 < fraction < 0.001:
        return f"<{format_percentage(0.001)}"
    return f"{number_format(round(100 * fraction, 1 if 0 < fraction < 0.1 else None), use_l10n=True)}%"


def format_factor(factor: float) -> str:
    """Format a ratio, such as "30x", "1.2x" or "0.03x"."""
    digits = None if factor >= 10 else 1 if factor >= 0.1 else 2
    return _("%(factor)sx") % {"factor": format_number(round(factor, digits))}


def clamp_datetime_for_display(moment: datetime) -> datetime:
    """Return a datetime that can be converted to the current time zone without overflowing.

    Values such as `datetime.max`, often used to mean "never", are moved by one day if necessary.
    """
    try:
        to_local_time(moment)
    except OverflowError:
        return moment + timedelta(days=1 if moment.year == 1 else -1)
    return moment


def format_timestamp(at: datetime, zone: tzinfo | None = None) -> str:
    """Format a datetime in `zone` or the current time zone, including the zone's abbreviation."""
    at = clamp_datetime_for_display(at)
    return f"{at.astimezone(zone) if zone and at.tzinfo else to_local_time(at):%Y-%m-%d %H:%M:%S %Z}".rstrip()


def get_first_line(message: str) -> str:
    """Return an error message's first line for a summary. Further lines have details, or advice about one job."""
    return message.strip().partition("\n")[0]
