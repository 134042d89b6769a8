"""Find where a cron schedule continues after its time zone or `TIME_ZONE` has changed, for the scheduler.

An occurrence is a local time, so the schedule continues with the first local time that has not run. A move to the east
can put that occurrence in the past, and a move to the west can put earlier ones in the future again.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

from ..jobs.lease import EPOCH
from ..tasks.schedules import ScheduleRule, get_most_recent_run_times, parse_schedule

SECOND = timedelta(seconds=1)
WESTERNMOST_ZONE = timezone(timedelta(hours=-12))


@dataclass(frozen=True, slots=True, kw_only=True)
class ZoneChange:
    """The time of a schedule's next occurrence in its old zone and in its new zone, both in UTC."""

    old_rule: ScheduleRule
    old_time: datetime
    new_time: datetime

    def has_run_at(self, moment: datetime) -> bool:
        """Return whether an occurrence in the old zone already had this time as its `scheduled_for`."""
        return moment < self.old_time and self.old_rule.after(moment - SECOND) == moment


def find_zone_change(
    rule: ScheduleRule, old_zone: str, *, saved: datetime | None, last: datetime | None, now: datetime
) -> ZoneChange | None:
    """Return how the next occurrence has moved, or None if it has not moved or the schedule's row cannot tell.

    Args:
        rule: The rule in its current zone.
        old_zone: The schedule's `next_run_zone`.
        saved: Its `next_run_at`, which an edit of the schedule's time zone has set to None.
        last: Its `last_run_at`.
        now: The database's time.
    """
    if rule.interval is not None or old_zone in ("", str(rule.zone)):
        return None
    try:
        old_rule = parse_schedule(rule.text, old_zone)
    except ValueError:  # Another machine may know more zones.
        return None
    until = now if saved is None else saved - SECOND
    previous = max(get_most_recent_run_times(old_rule, old_rule.after(EPOCH), until, 1), default=EPOCH)
    old_time = old_rule.after(previous)
    if (previous != last) if saved is None else (old_time != saved):
        # The rule has changed too, the schedule was disabled, or its time was set without its zone.
        return None
    if _runs_in_every_hour(rule) and old_time - previous <= timedelta(hours=1):
        return None  # As when the clocks change, a rule for every hour must neither pause nor run in a burst.
    new_time = rule.after(previous.astimezone(old_rule.zone).replace(tzinfo=rule.zone))
    return ZoneChange(old_rule=old_rule, old_time=old_time, new_time=new_time)


def _runs_in_every_hour(rule: ScheduleRule) -> bool:
    hours = parse_schedule(f"0 {rule.text.split()[1]} * * *", "UTC")
    return len(get_most_recent_run_times(hours, EPOCH, EPOCH + timedelta(hours=23), 24)) == 24


def guess_first_due_time(rule: ScheduleRule, saved: datetime, last: datetime | None) -> datetime:
    """Return the saved time of the next run, or the earlier occurrence to which a change of time zone has moved it.

    This is for a run that an update of the time zone database has moved. The zone keeps its name, so the row cannot
    tell in which direction. Choose the nearest occurrence, if some zone reaches its local time at or after `saved`.
    A rule with several times of day is left alone, because its nearest occurrence may belong to another run.
    """
    if all(part.isdecimal() for part in rule.text.split()[:2]):  # The minute and the hour.
        wait = rule.after(saved - SECOND) - saved
        for earlier in get_most_recent_run_times(rule, saved - wait, saved, 1):
            latest = earlier.astimezone(rule.zone).replace(tzinfo=WESTERNMOST_ZONE)
            if saved <= latest and earlier > (last or EPOCH):
                return earlier
    return saved
