"""Constants shared by all layers: column sizes, job states, other choices, and the ranges of options.

Each `Bound` gives the default, minimum and maximum of a value that users set in `OPTIONS`, in `@task` or with
a command-line flag.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, NamedTuple

from django.db.models import TextChoices
from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy

MAX_QUEUE_NAME = 100
EVERY_QUEUE = "*"  # no queue's name: what it is told holds for them all
MAX_UNIQUE_KEY = 255
MAX_LIMIT_KEY = 255
MAX_TASK_PATH = 500
MAX_EFFECT_KEY = 200
MAX_BY = 300
MAX_SCHEDULE_NAME = 200
MAX_RULE = 255
MAX_TIME_ZONE = 64
KEPT_CLAIMS = 100  # of a job, in `worker_ids`: a claim's cost must not grow with their number
LARGEST_ID = 2**63 - 1
# Past this a claim could not raise the number any more: such a row is left alone instead of failing the batch.
LAST_GENERATION = LARGEST_ID - 1


def as_id(value: object) -> int | None:
    """Return the id that `value`, a whole number or its digits, is; None if it can be no row's."""
    text = str(value) if isinstance(value, str | int) else ""
    if not (text.isascii() and text.isdigit()) or len(text) > len(str(LARGEST_ID)):
        return None
    return int(text) if int(text) <= LARGEST_ID else None


class State(TextChoices):
    """Where a job is in its life."""

    SCHEDULED = "scheduled", _("scheduled")
    BLOCKED = "blocked", _("blocked")
    READY = "ready", _("ready")
    RUNNING = "running", _("running")
    DONE = "done", _("done")
    FAILED = "failed", _("failed")
    CANCELLED = "cancelled", _("cancelled")


WAITING_STATES = (State.SCHEDULED, State.BLOCKED, State.READY)
LIVE_STATES = (*WAITING_STATES, State.RUNNING)
FINISHED_STATES = (State.DONE, State.FAILED, State.CANCELLED)


class Action(TextChoices):
    """A write that must present the generation of its lease."""

    COMPLETE = "complete", _("complete")
    FAIL = "fail", _("fail")
    RELEASE = "release", _("release")
    RENEW = "renew", _("renew")
    FENCE = "fence", _("fence")
    EFFECT = "effect", _("effect")


class Verdict(TextChoices):
    """What a fenced write got."""

    ACCEPTED = "accepted", _("accepted")
    ALREADY_ACCEPTED = "already_accepted", _("already accepted")
    SUPERSEDED = "superseded", _("superseded")
    EXPIRED = "expired", _("expired")
    NOT_RUNNING = "not_running", _("not running")
    MISSING = "missing", _("missing")

    @property
    def is_rejection(self) -> bool:
        """Whether the write was refused."""
        return self not in (Verdict.ACCEPTED, Verdict.ALREADY_ACCEPTED)


class Kind(TextChoices):
    """Why an attempt failed."""

    ERROR = "error", _("error")
    LEASE_EXPIRED = "lease_expired", _("lease expired")
    TIMEOUT = "timeout", _("timeout")
    CRASHED = "crashed", _("crashed")
    CANCELLED = "cancelled", _("cancelled")
    PREREQUISITE = "prerequisite", _("prerequisite")


class Happening(TextChoices):
    """What happened to a job that was neither a failure nor a rejection."""

    RELEASED = "released", _("released")
    SNOOZED = "snoozed", _("snoozed")
    CONFLICT = "conflict", _("conflict")
    UNKNOWN_TASK = "unknown_task", _("unknown task")
    RETRIED = "retried", _("retried")
    RUN_NOW = "run_now", _("run now")
    CANCEL_REQUESTED = "cancel_requested", _("cancellation requested")
    RESCHEDULED = "rescheduled", _("rescheduled")
    CHANGED = "changed", _("changed")
    REPLACED = "replaced", _("replaced")
    TAKEN_AWAY = "taken_away", _("taken away")
    EXPIRED = "expired", _("expired")


class Fencing(TextChoices):
    """Which completions are accepted: see `FENCING`."""

    TOKEN = "token", _("token")
    STRICT = "strict", _("strict")


class CatchUp(TextChoices):
    """Which of the slots that have passed unseen a schedule makes up for."""

    NONE = "none", pgettext_lazy("slots", "none")
    ONE = "one", pgettext_lazy("slots", "one")
    ALL = "all", pgettext_lazy("slots", "all")


class Overlap(TextChoices):
    """Whether a schedule makes a job while its last one has not ended."""

    ALLOW = "allow", _("allow")
    SKIP = "skip", _("skip")


class Bound(NamedTuple):
    """The domain of one number or duration, the same wherever it is written."""

    default: Any
    least: Any
    most: Any

    def holds(self, value: Any) -> bool:
        """Whether `value`, of the right type, lies in it."""
        return bool(self.least <= value <= self.most)


_TICK = timedelta(milliseconds=100)
_NOTHING = timedelta(0)
_DAY = timedelta(days=1)

LEASE = Bound(timedelta(seconds=30), _TICK, 365 * _DAY)
HEARTBEAT = Bound(None, _TICK, 365 * _DAY)  # and at most half of the lease
TIMEOUT = Bound(None, _TICK, 3650 * _DAY)
POLL_INTERVAL = Bound(timedelta(seconds=1), timedelta(milliseconds=10), _DAY)
SHUTDOWN_TIMEOUT = Bound(timedelta(seconds=30), _NOTHING, _DAY)
KEEP_DONE = Bound(_DAY, _NOTHING, 36500 * _DAY)
KEEP_FAILED = Bound(14 * _DAY, _NOTHING, 36500 * _DAY)
KEEP_CANCELLED = Bound(14 * _DAY, _NOTHING, 36500 * _DAY)
RETRY_DELAY = Bound(None, _NOTHING, 3650 * _DAY)
RUN_AFTER = Bound(None, _NOTHING, 36500 * _DAY)
EXPIRES = Bound(None, _TICK, 36500 * _DAY)
UNKNOWN_TASK_GRACE = Bound(timedelta(hours=1), _NOTHING, 3650 * _DAY)
PRIORITY = Bound(0, -100, 100)  # as in `django.tasks`
MAX_ATTEMPTS = Bound(5, 1, 1_000_000)
CONCURRENCY = Bound(4, 1, 1000)
PREFETCH = Bound(500, 0, 10_000)
IN_HAND = Bound(None, 1, 2**31 - 1)  # of one limit
RATE_COUNT = Bound(None, 1, 2**31 - 1)
RATE_PER = Bound(timedelta(seconds=1), timedelta(milliseconds=1), 3650 * _DAY)
INTERVAL = Bound(None, timedelta(seconds=1), 3650 * _DAY)  # of a schedule
BURST = Bound(1, 1, 2**31 - 1)
MAX_TASKS = Bound(None, 1, 2**31)
THRESHOLD = Bound(None, _NOTHING, 365 * _DAY)  # from when on something is wrong
FAILURES = Bound(None, 1, 2**31 - 1)  # of one kind within an hour
ANSWER = Bound(timedelta(seconds=5), _TICK, _DAY)  # how long the database may take to say how the queue fares
REDRAW = Bound(timedelta(seconds=2), _TICK, _DAY)
MAX_MEMORY = Bound(None, 1, 2**31)  # MB
