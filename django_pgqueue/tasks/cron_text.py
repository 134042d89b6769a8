"""Explain a cron expression to a person: when it runs, or what is wrong with it."""

import re
from datetime import UTC, datetime
from typing import NamedTuple

from cronsim import CronSim, CronSimError


class _Field(NamedTuple):
    unit: str
    size: int
    values: str


_FIELDS = (
    _Field("minute", 60, "0 to 59"),
    _Field("hour", 24, "0 to 23"),
    _Field("day", 31, "1 to 31"),
    _Field("month", 12, "1 to 12, or JAN to DEC"),
    _Field("weekday", 7, "0 to 7, or SUN to SAT"),
)
_ANY_TIME = datetime(2026, 1, 1, tzinfo=UTC)
_MAX_LISTED_VALUES = 12
_ORDINAL_SUFFIXES = {"1": "st", "2": "nd", "3": "rd"}


def describe_cron_expression(text: str) -> str:
    """Return when a valid expression runs, such as "at 03:00 every day".

    cronsim describes how the expression is written, so misleading steps are first replaced by their values.
    """
    cron = CronSim(text, _ANY_TIME)
    parts = [
        ",".join(_expand_irregular_step(index, term) for term in part.split(","))
        for index, part in enumerate(text.split())
    ]
    if not cron.day_and and any(_matches_every_value(index, parts[index]) for index in (2, 4)):
        parts[2] = parts[4] = "*"  # Either field is enough for a match, and one of them matches every day.
    elif _matches_every_value(4, parts[4]):
        parts[4] = "*"
    explanation = CronSim(" ".join(parts), _ANY_TIME).explain()
    if cron.day_and:  # A field that has lost its `*` makes cronsim assume that either day field is enough.
        explanation = explanation.replace(" and on ", " if it's on ")
    explanation = re.sub(
        r"(?<=[2-9])([123])th\b", lambda match: match[1] + _ORDINAL_SUFFIXES[match[1]], explanation
    )
    return explanation[0].lower() + explanation[1:]


def restore_sunday(text: str) -> str:
    """Return a stored rule with a range such as `MON-7`, which is how cronsim needs it, as `MON-SUN`."""
    return re.sub(r"(?i)\b(MON|TUE|WED|THU|FRI|SAT)-7\b", r"\1-SUN", text)


def _expand_irregular_step(index: int, term: str) -> str:
    """Return the term's values as a list if "every Nth" would suggest that they are always N apart."""
    span, _, step = term.partition("/")
    if not step or int(step) == 1:
        return term
    values = _get_values(index, term)
    is_even = index < 2 and len(values) * int(step) == _FIELDS[index].size
    has_end = "-" in span and not _matches_every_value(index, span)
    if not values or len(values) > _MAX_LISTED_VALUES or (len(values) > 1 and (is_even or has_end)):
        return term
    return ",".join(map(str, sorted(values)))


def _matches_every_value(index: int, part: str) -> bool:
    return len(_get_values(index, part)) == _FIELDS[index].size


def _get_values(index: int, part: str) -> set[int]:
    """Return the numbers that a field matches, without those that depend on the month, such as `L` and `MON#1`."""
    cron = _parse_field(index, part)
    weekdays = {each % 7 for each in cron.weekdays if isinstance(each, int)}
    return (cron.minutes, cron.hours, {day for day in cron.days if day > 0}, cron.months, weekdays)[index]


def _parse_field(index: int, part: str) -> CronSim:
    return CronSim(" ".join(["*"] * index + [part] + ["*"] * (4 - index)), _ANY_TIME)


def explain_invalid_cron_expression(text: str) -> str:
    """Return why cronsim rejects an expression that has five fields."""
    for index, part in enumerate(text.split()):
        for term in part.split(","):
            try:
                _parse_field(index, term)
            except CronSimError:
                rules = " A range cannot wrap around, and a step must be a whole number of at least 1."
                problem = f"the {_FIELDS[index].unit} must be {_FIELDS[index].values}, not {term!r}."
                return problem + rules if "-" in term or "/" in term else problem
    return "the day must exist in the given month."


def explain_oversized_step(text: str) -> str | None:
    """Return the problem if a step in a valid expression exceeds its field, and so matches only one value."""
    for field, part in zip(_FIELDS, text.split(), strict=False):
        for step in map(int, re.findall(r"/(\d+)", part)):
            if step > field.size:
                problem = f"a step cannot be more than {field.size} in the {field.unit} field."
                if field.unit == "month":
                    return problem
                unit = field.unit.removeprefix("week")
                return (
                    f"{problem} Use the interval 'every {step} {unit}s', or Every(timedelta({unit}s={step}))."
                )
    return None
