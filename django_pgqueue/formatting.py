"""Format durations, times and stored messages for the admin, commands and logs.

Operation results, errors and event notes are produced in English, because programs compare them and SQL
statements store them. They are translated here, when they are displayed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import cache

from django.utils import timezone
from django.utils.formats import number_format
from django.utils.translation import gettext, gettext_noop
from django.utils.translation import gettext as _

_MINUTE, _HOUR, _DAY = 60, 3600, 86400

# What the queue itself records as the exception of a failure; or none.
OWN = "django_pgqueue.exceptions."
LONGEST = 4000  # No sentence of the queue's is longer, and a pattern takes long for it.
# What an operation answers: see `operations.base`, which is translated as text.
REPLIES = (
    gettext_noop("the job no longer exists"),
    gettext_noop("the job's row is in use; try again"),
    gettext_noop("the job has been claimed again"),
    gettext_noop("another live job holds its unique key"),
    gettext_noop("the job is in its last attempt; cancel it instead"),
    gettext_noop("the job is scheduled"),
    gettext_noop("the job is blocked"),
    gettext_noop("the job is ready"),
    gettext_noop("the job is running"),
    gettext_noop("the job has already ended as done"),
    gettext_noop("the job has already ended as failed"),
    gettext_noop("the job has already ended as cancelled"),
)
# Why a rule, a time zone, a queue or a priority that somebody has typed is none.
ERRORS = (
    gettext_noop(
        "%(rule)s is no rule of a schedule. Write minute, hour, day, month and weekday, as '0 3 * * *'; or an"
        " interval, as 'every 15 minutes' or 'every 10 seconds'."
    ),
    gettext_noop("%(rule)s: an interval must be 1 second to %(days)s days."),
    gettext_noop("%(rule)s: the minute must be 0 to 59."),
    gettext_noop("%(rule)s: the hour must be 0 to 23."),
    gettext_noop("%(rule)s: the day must be 1 to 31, and one that its month has."),
    gettext_noop("%(rule)s: the month must be 1 to 12, or JAN to DEC."),
    gettext_noop("%(rule)s: the weekday must be 0 to 7, or SUN to SAT."),
    gettext_noop("%(rule)s never occurs: no day fits its day, month and weekday."),
    gettext_noop("%(zone)s is no time zone that is known here. Write it as 'Europe/Berlin'."),
    gettext_noop("where to? Give a queue, a priority or both"),
    gettext_noop("* is every queue: name the one that the jobs shall wait in"),
    gettext_noop("queue %(queue)s is not in QUEUES of TASKS, which has %(known)s: add it there"),
    gettext_noop("%(queue)s is no queue's name: there are no wildcards, and * alone is every queue"),
    gettext_noop("a queue's name has at most %(most)s storable characters, unlike %(queue)s"),
    gettext_noop("the schedule %(name)s can make no job: %(error)s"),
)
LEFT_CODE = gettext_noop("it has left the code: no task declares it any more")
# Messages of failures that were no exception of the job's own.
FAILURES = (
    gettext_noop("The lease expired at %(at)s; the job was claimed again."),
    gettext_noop("The lease expired at %(at)s; cancellation had been requested."),
    gettext_noop("The lease expired at %(at)s; this was the last of %(count)s attempts."),
    gettext_noop("The lease expired at %(at)s; its generation is the last, so it cannot be claimed again."),
    gettext_noop("Job %(job)s, which it needs, has failed."),
    gettext_noop("Job %(job)s, which it needs, was cancelled."),
    gettext_noop("Job %(job)s, which it needs, was deleted."),
    gettext_noop("The outcome of this attempt could not be stored."),
    gettext_noop("the job ran for longer than its timeout of %(seconds)s s"),
    gettext_noop("the process that ran the job ended with exit code %(code)s"),
)
NOTES = (  # of events
    gettext_noop("it was done"),
    gettext_noop("it was failed"),
    gettext_noop("it was cancelled"),
    gettext_noop("it had expired"),
    gettext_noop("not begun by %(at)s"),
    gettext_noop("claimed, and not begun in time"),
    gettext_noop("cancelled at once"),
    gettext_noop("by force"),
    gettext_noop("queue %(queue)s -> %(other)s, priority %(priority)s -> %(next)s"),
    gettext_noop("queue %(queue)s -> %(other)s"),
    gettext_noop("priority %(priority)s -> %(next)s"),
    gettext_noop("to what it was"),
    gettext_noop("to %(at)s"),
    gettext_noop("from %(worker)s"),
    gettext_noop("for %(delay)s"),
    gettext_noop("schedule %(name)s"),
    gettext_noop("still running at the shutdown timeout"),
    gettext_noop("its process was killed for the job before it"),
    gettext_noop("the server has lost its end"),
    gettext_noop("no session to be had: %(error)s"),
)


def spoken(duration: timedelta) -> str:
    """Return the length of `duration` in its two largest units: "30 ms", "0.4 s", "40 s", "3 min 20 s", "4 d 3 h"."""
    exact = abs(duration.total_seconds())
    if 0 < exact < 0.1:
        return _("%(milliseconds)s ms") % {"milliseconds": max(round(exact * 1000), 1)}
    if exact < 10:
        return _("%(seconds)s s") % {"seconds": number_format(round(exact, 1), use_l10n=True)}
    seconds = int(exact)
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


def translated(text: object, forms: Iterable[str] = (*ERRORS, LEFT_CODE)) -> str:
    """Return a text in the present language, if it is one of these forms with values in their places."""
    said = str(text)
    for form in forms if len(said) <= LONGEST else ():
        if found := _pattern(form).fullmatch(said):
            return gettext(form) % found.groupdict() if found.groupdict() else gettext(form)
    return said


def failure_message(text: str, exception_class: str) -> str:
    """Return a failure's message, in the present language unless it is the job's own."""
    is_the_jobs = exception_class and not exception_class.startswith(OWN)
    return text if is_the_jobs else translated(text, FAILURES)


def event_note(text: str) -> str:
    """Return an event's note in the present language."""
    return translated(text, (*NOTES, *FAILURES))


@cache
def _pattern(form: str) -> re.Pattern[str]:
    """Return what a form matches: whatever may stand in its places, as little of it as will do."""
    parts = re.split(r"%\((\w+)\)s", form)
    parts[::2] = map(re.escape, parts[::2])
    parts[1::2] = (f"(?P<{name}>.+?)" for name in parts[1::2])
    return re.compile("".join(parts), re.DOTALL)


def showable(moment: datetime) -> datetime:
    """Return a moment that the current time zone can have: the last and the first of UTC's are a day beside them.

    People write `datetime.max` for "never".
    """
    try:
        if timezone.is_aware(moment):
            timezone.localtime(moment)
    except OverflowError:
        return moment + timedelta(days=1 if moment.year == 1 else -1)
    return moment
