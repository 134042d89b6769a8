"""`Cron` and `Every`, which declare periodic tasks, and the parsing of their rules.

`@task(schedule=...)` validates and registers each schedule as a `Declaration`. `parse()` turns the text of a
schedule into a `Rule`, which `policies.schedules` uses to find each occurrence and enqueue its job.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Any, Literal
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError
from django.utils.timezone import get_default_timezone

from ..compat import InvalidTask, Task
from ..constants import MAX_RULE, MAX_SCHEDULE_NAME, SCHEDULE_INTERVAL, CatchUp, Overlap
from ..serialization import normalize_arguments, sanitize_text
from .arguments import check_call

_DAY = timedelta(days=1)
_SECOND = timedelta(seconds=1)
_UNITS = {"day": _DAY, "hour": 3600 * _SECOND, "minute": 60 * _SECOND, "second": _SECOND}
_INTERVAL = re.compile(r"every (?:([0-9]{1,9}) )?(second|minute|hour|day)s?", re.IGNORECASE)
_SYNTAX_HINT = (
    "Write minute, hour, day, month and weekday, as '0 3 * * *'; or an interval, as 'every 15 minutes' or"
    " 'every 10 seconds'."
)
# What cronsim calls the fields, and what may stand there.
_FIELD_ERRORS = {
    "minute": "the minute must be 0 to 59",
    "hour": "the hour must be 0 to 23",
    "day-of-month": "the day must be 1 to 31, and one that its month has",
    "month": "the month must be 1 to 12, or JAN to DEC",
    "day-of-week": "the weekday must be 0 to 7, or SUN to SAT",
}
# A valid rule has an occurrence after this time. It is fixed so that validation does not depend on the clock.
_START = datetime(2026, 1, 1, tzinfo=UTC)
_SEARCH_YEARS = 50  # as far as cronsim looks: even a 29 February on one weekday comes every 40 years


@dataclass(frozen=True, slots=True)
class Cron:
    """A schedule by cron's five fields, on the clocks of `tz`; empty is the project's TIME_ZONE.

    `catch_up` selects which missed occurrences get a job. `overlap` controls whether an occurrence gets a job
    while the job before has not ended. `name` is by default the task's path; the jobs are called with `kwargs`.
    """

    rule: str
    _: KW_ONLY
    tz: str = ""
    catch_up: Literal["none", "one", "all"] = "one"
    overlap: Literal["allow", "skip"] = "allow"
    name: str = ""
    kwargs: Mapping[str, Any] = field(default_factory=dict, hash=False, repr=False)


@dataclass(frozen=True, slots=True)
class Every:
    """A schedule by an interval of whole seconds, at least one; the rest is as `Cron` has it."""

    interval: timedelta
    _: KW_ONLY
    catch_up: Literal["none", "one", "all"] = "one"
    overlap: Literal["allow", "skip"] = "allow"
    name: str = ""
    kwargs: Mapping[str, Any] = field(default_factory=dict, hash=False, repr=False)


@dataclass(frozen=True, slots=True)
class ScheduleDeclaration:
    """A schedule as the code has it: `task` is the path, `rule` and `time_zone` are what `parse` takes."""

    name: str
    task: str
    rule: str
    time_zone: str
    kwargs: dict[str, Any] = field(hash=False, repr=False)
    catch_up: str
    overlap: str


# The schedules of each task that has some, by its path.
_DECLARED: dict[str, tuple[ScheduleDeclaration, ...]] = {}


def normalize_schedules(value: object) -> tuple[Cron | Every, ...]:
    """Return what `@task(schedule=…)` was given as a tuple. Raises InvalidTask for what is neither Cron nor Every."""
    schedules = tuple(value) if isinstance(value, list | tuple) else () if value is None else (value,)
    for schedule in schedules:
        if not isinstance(schedule, Cron | Every):
            raise InvalidTask(
                f"schedule must be a Cron or an Every, or a list of them, not {schedule!r:.100}: write"
                " Cron('0 3 * * *') or Every(timedelta(minutes=15))."
            )
    return schedules


def register_schedules(task: Task, schedules: tuple[Cron | Every, ...]) -> None:
    """Remember the schedules of a task, in place of those that it had. Raises InvalidTask for one that cannot be."""
    declarations: dict[str, ScheduleDeclaration] = {}
    for schedule in schedules:
        declaration = _build_declaration(task, schedule)
        if declaration.name in declarations:
            raise InvalidTask(
                f"{task.name} has two schedules with the name {declaration.name!r}: give each a name of its own, as"
                " name='nightly'."
            )
        declarations[declaration.name] = declaration
    _DECLARED.pop(task.module_path, None)
    if declarations:
        _DECLARED[task.module_path] = tuple(declarations.values())


def get_declared_schedules() -> dict[str, ScheduleDeclaration]:
    """Return the schedules that the tasks of all imported modules declare, by name."""
    by_name: dict[str, ScheduleDeclaration] = {}
    for _path, declarations in sorted(_DECLARED.items()):
        for schedule in declarations:
            by_name.setdefault(schedule.name, schedule)
    return by_name


def find_duplicate_schedule_names() -> Iterator[tuple[str, str, str]]:
    """Give each name that schedules of two tasks have, after both paths: first the one that `declared` keeps."""
    by_name = get_declared_schedules()
    for path, declarations in sorted(_DECLARED.items()):
        for schedule in declarations:
            if by_name[schedule.name].task != path:
                yield by_name[schedule.name].task, path, schedule.name


def _build_declaration(task: Task, schedule: Cron | Every) -> ScheduleDeclaration:
    name = task.module_path if schedule.name == "" else schedule.name
    if not isinstance(name, str) or len(name) > MAX_SCHEDULE_NAME or sanitize_text(name, len(name)) != name:
        raise InvalidTask(
            f"The name of a schedule of {task.name} must be at most {MAX_SCHEDULE_NAME} storable characters, not"
            f" {name!r:.100}: give it a shorter one, as name='nightly'."
        )
    for option, value, choices in (
        ("catch_up", schedule.catch_up, CatchUp.values),
        ("overlap", schedule.overlap, Overlap.values),
    ):
        if value not in choices:
            raise InvalidTask(
                f"{option} of the schedule {name} must be one of {', '.join(choices)}, not {value!r:.100}."
            )
    try:
        rule, time_zone = _get_rule_and_time_zone(schedule)
        if not isinstance(schedule.kwargs, Mapping):
            raise TypeError(f"kwargs must be a dict, not {schedule.kwargs!r:.100}")
        check_call(task, (), schedule.kwargs)
        _args, kwargs = normalize_arguments((), schedule.kwargs)
    except (TypeError, ValueError) as error:
        raise InvalidTask(f"The schedule {name} cannot be: {str(error).rstrip('.')}.") from None
    return ScheduleDeclaration(name, task.module_path, rule, time_zone, kwargs, schedule.catch_up, schedule.overlap)


def _get_rule_and_time_zone(schedule: Cron | Every) -> tuple[str, str]:
    """Return the text and the time zone that `parse` takes. Raises ValueError as it does."""
    if isinstance(schedule, Cron):
        return parse_schedule(schedule.rule, schedule.tz).text, schedule.tz
    interval = schedule.interval
    if not isinstance(interval, timedelta) or interval % timedelta(seconds=1):
        raise ValueError(
            f"Every takes a timedelta of whole seconds, as timedelta(minutes=15), not {interval!r}."
        )
    return parse_schedule(format_interval_rule(interval)).text, ""


def parse_schedule(rule: str, time_zone: str = "") -> ScheduleRule:
    """Return the rule that a text such as "0 3 * * *" or "every 15 minutes" means.

    Raises ValueError, in a sentence for people, for a text that is no rule, a rule that never occurs, and a time zone
    that nobody knows.
    """
    zone = _get_time_zone(time_zone)
    text = " ".join(rule.split()) if isinstance(rule, str) else ""
    if match := _INTERVAL.fullmatch(text):
        interval = int(match[1] or 1) * _UNITS[match[2].lower()]
        if not SCHEDULE_INTERVAL.contains(interval):
            raise ValueError(
                f"{rule!r}: an interval must be 1 second to {SCHEDULE_INTERVAL.maximum.days} days."
            )
        return ScheduleRule(format_interval_rule(interval), zone, interval)
    if len(text) > MAX_RULE or len(text.split()) != 5:
        raise ValueError(f"{rule!r:.100} is no rule of a schedule. {_SYNTAX_HINT}")
    parsed = ScheduleRule(text, zone)
    try:
        CronSim(text, _START)
    except CronSimError as error:
        raise ValueError(f"{rule!r}: {_FIELD_ERRORS[str(error).removeprefix('Bad ')]}.") from None
    try:
        parsed.after(_START)
    except ValueError:
        raise ValueError(f"{rule!r} never occurs: no day fits its day, month and weekday.") from None
    return parsed


def _get_time_zone(name: str) -> ZoneInfo:
    if name == "":
        return get_default_timezone()
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, TypeError, OSError):  # OSError: of a folder, such as Europe
        raise ValueError(
            f"{name!r:.100} is no time zone that is known here. Write it as 'Europe/Berlin'."
        ) from None


def format_interval_rule(interval: timedelta) -> str:
    """Return an interval of whole seconds as `parse` takes it, in the largest unit that it is a multiple of."""
    unit = next(name for name, length in _UNITS.items() if not interval % length)
    count = interval // _UNITS[unit]
    return f"every {unit}" if count == 1 else f"every {count} {unit}s"


@dataclass(frozen=True, slots=True)
class ScheduleRule:
    """When a schedule is due: by cron's fields on the clocks of `zone`, or by an interval of real time."""

    text: str
    zone: ZoneInfo
    interval: timedelta | None = None

    @property
    def description(self) -> str:
        """The rule for people, as "at 03:00 every day, Europe/Berlin time"."""
        if self.interval is not None:
            return self.text
        explanation = CronSim(self.text, _START).explain()
        return f"{explanation[0].lower()}{explanation[1:]}, {self.zone} time"

    def after(self, moment: datetime) -> datetime:
        """Return the first occurrence later than an aware `moment`, in UTC; of an interval, the moment that much later.

        Raises ValueError for a naive moment, and if there is no occurrence before the years of datetime end.
        """
        if moment.utcoffset() is None:
            raise ValueError(
                f"an occurrence is looked for after an aware datetime, not {moment!r}: give it a tzinfo"
            )
        try:
            start = moment.astimezone(UTC)
            if self.interval is not None:
                return start + self.interval
            occurrence = self._next_fixed_time(start) if self._has_fixed_times else self._next_wall_clock_match(start)
        except (OverflowError, ValueError):  # of datetime, at either end of its years
            occurrence = None
        if occurrence is None:
            raise ValueError(f"{self.text!r} has no occurrence after {moment}")
        return occurrence

    def occurrences(self, moment: datetime) -> Iterator[datetime]:
        """Yield the occurrences after an aware `moment` indefinitely. Raise ValueError as `after()` does."""
        while True:
            moment = self.after(moment)
            yield moment

    @property
    def _has_fixed_times(self) -> bool:
        """Whether neither minute nor hour starts with `*`. As in Debian's cron, DST never skips such a rule."""
        return not any(part.startswith("*") for part in self.text.split()[:2])

    def _next_fixed_time(self, start: datetime) -> datetime | None:
        """Return the next occurrence. A time that DST skips runs after the gap, and a repeated time runs once."""
        for local in CronSim(self.text, start.astimezone(self.zone)):
            occurrence = local.astimezone(UTC)
            if (
                occurrence > start
            ):  # asked from inside the second pass of an hour, cronsim begins with the first
                return occurrence
        return None

    def _next_wall_clock_match(self, start: datetime) -> datetime | None:
        """Return the next instant at which the clocks show what the rule says.

        Pass cronsim one offset at a time: it steps by whole hours and misses occurrences when clocks shift by 30
        minutes.
        """
        since, offset = start, self._get_utc_offset(start)
        while since.year < start.year + _SEARCH_YEARS:
            local = next(CronSim(self.text, (since + offset).replace(tzinfo=None)), None)
            if local is None:
                break
            occurrence = local.replace(tzinfo=UTC) - offset
            if occurrence - since > 2 * _DAY:  # the clocks may have been shifted there and back
                since = occurrence - _DAY
                offset = self._get_utc_offset(since)
            elif self._get_utc_offset(occurrence) == offset:
                return occurrence
            elif self._get_utc_offset(since) == offset:  # they are shifted before this occurrence
                offset = self._get_utc_offset(occurrence)
            else:  # they are not yet shifted
                since = occurrence
        return None

    def _get_utc_offset(self, moment: datetime) -> timedelta:
        return moment.astimezone(self.zone).utcoffset() or timedelta()


def last_occurrences(rule: ScheduleRule, first: datetime, now: datetime, max_count: int) -> list[datetime]:
    """Return the occurrences from `first`, which is one, to `now`, in UTC; of more than `most` the last.

    Its work is bounded however long ago the first one was.
    """
    if rule.interval is not None:
        count = (now - first) // rule.interval + 1
        return [first + number * rule.interval for number in range(max(count - max_count, 0), count)]
    window = timedelta(hours=1)
    while True:
        start = max(first - _SECOND, now - window)
        occurrences = deque(takewhile(lambda occurrence: occurrence <= now, rule.occurrences(start)), maxlen=max_count)
        if len(occurrences) == max_count or start < first:
            return [*occurrences]
        # As long as those that were found say; the rule may be due more often there.
        window *= min(1.2 * max_count / len(occurrences), 32) if occurrences else 4
