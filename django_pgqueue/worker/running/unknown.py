"""Jobs of tasks that this worker does not know: others may, while a new version of the project is being deployed."""

from __future__ import annotations

import importlib
import random
import threading
import time
from datetime import timedelta
from traceback import extract_tb

from django.db import Error
from django.db.models import Exists, ExpressionWrapper, F, OuterRef
from django.db.models.fields import DurationField
from django.utils import module_loading

from ... import paths
from ...faults import first_line
from ...lease import Lease
from ...log import about, logger, one_line
from ...models import Event, Failure, Job
from ...outcomes import Ending
from ...querysets import ClockTimestamp
from ...states import Happening
from ...tracebacks import get_builtin_attribute

# For how long the jobs of an unknown task are left to others, before some are looked at again.
FIRST_PAUSE_SECONDS = 1.0
LONGEST_PAUSE_SECONDS = 10.0
MOST_TASKS = 1000
# For how long one that was looked at is put off: a quarter of the time for which its task has been unknown.
SHORTEST_DELAY = timedelta(seconds=1)
LONGEST_DELAY = timedelta(minutes=1)

# After one of these its task was known to somebody.
_HAS_RUN = (Happening.RELEASED, Happening.SNOOZED, Happening.CONFLICT, Happening.TAKEN_AWAY)

# What looks for a task: an error from there is no module's.
_LOOKING = {paths.__file__, module_loading.__file__, importlib.__file__}


class UnknownTasks:
    """The tasks that this worker does not know. Written by any thread, read by the loop, which leaves their jobs alone.

    Else thousands of them would stand before all others, and those who know the task would not get them at once.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pauses: dict[str, tuple[float, float]] = {}  # until when, and how long that is; oldest first

    def note(self, task: str, why: str) -> None:
        """Leave the jobs of this task alone for a while, ever longer; the first time with a line in the log."""
        with self._lock:
            now, known = time.monotonic(), self._pauses.get(task)
            until, pause = known or (0.0, 0.0)
            if until > now:
                return
            self._pauses.pop(task, None)
            pause = min(max(2 * pause, FIRST_PAUSE_SECONDS), LONGEST_PAUSE_SECONDS)
            self._pauses[task] = now + pause * random.uniform(0.8, 1.2), pause
            if len(self._pauses) > MOST_TASKS:
                del self._pauses[next(iter(self._pauses))]
        if known is None:
            logger.warning(
                "The task %s is unknown to this worker, which leaves its jobs to others: %s",
                *(task, why),
                extra={**about("unknown_task"), "task": one_line(task)},
            )

    def passed_over(self) -> list[str]:
        """Return those whose jobs are not to be claimed now."""
        if not self._pauses:
            return []
        with self._lock:
            now = time.monotonic()
            return [task for task, (until, _) in self._pauses.items() if until > now]


def say_why(error: BaseException) -> str:
    """Return a one-line description of an import error, with its location if the task's module raised it."""
    stack = extract_tb(get_builtin_attribute(error, "__traceback__"))
    frames = [frame for frame in stack if not frame.filename.startswith("<frozen")]
    last = frames[-1] if frames else None
    place = f" ({last.filename}, line {last.lineno})" if last and last.filename not in _LOOKING else ""
    return f"{type(error).__name__}: {first_line(error)}{place}"


def put_off(lease: Lease, why: str, *, grace: timedelta, using: str) -> Ending | None:
    """Return the ending that gives the job back, with its attempt; None if it was first found unknown `grace` ago.

    That is remembered by an event, one for each time that the job has become unknown.
    """
    if not grace:
        return None
    try:
        since = _unknown_for(lease, using)
    except Error:  # the next look will tell
        since = timedelta(0)
    known_for = since or timedelta(0)
    if known_for >= grace:
        return None
    delay = min(max(known_for / 4, SHORTEST_DELAY), LONGEST_DELAY) * random.uniform(1, 1.5)
    ending = Ending.put_off(lease, delay, why, Happening.UNKNOWN_TASK)
    return ending if since is None else ending._replace(event=None, note="")


def _unknown_for(lease: Lease, using: str) -> timedelta | None:
    """Return how long ago the job was first found unknown, None if it was not since it was last run or retried."""
    failed_since = Failure.objects.filter(job_id=OuterRef("job_id"), generation__gt=OuterRef("generation"))
    age = ExpressionWrapper(ClockTimestamp() - F("at"), output_field=DurationField())
    events = Event.objects.using(using).filter(
        job_id=lease.job_id,
        what__in=[Happening.UNKNOWN_TASK, Happening.RETRIED, *_HAS_RUN],
        at__gte=Job.objects.filter(pk=lease.job_id).values("enqueued_at"),  # not an earlier job of its id
    )
    newest = events.order_by("-id").values_list("what", age, Exists(failed_since)).first()
    if newest is None or newest[0] != Happening.UNKNOWN_TASK or newest[2]:
        return None
    since: timedelta = newest[1]
    return since
