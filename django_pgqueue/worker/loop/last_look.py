"""What a batch looks for before it leaves: all that is due, and that nobody may come for after it."""

from __future__ import annotations

import time
from functools import partial

from django.db import OperationalError

from ...faults import is_locked
from ...grace import AFTER_LOCK_SECONDS
from ...log import about, logger
from ...policies.schedules import Fire
from ...upkeep import Exhaust, Promote, SweepFlows
from .admitting import Admitting
from .claimer import Claimer
from .locked import LockedRecords
from .registry import Registry

# How long --batch waits for due jobs whose rows another transaction has locked.
LOCKED_JOBS_WAIT_SECONDS = 3.0


class LastLook:
    """Does the upkeep that makes jobs ready, or ends them, in the loop itself: a batch is over when it finds none."""

    def __init__(
        self,
        *,
        using: str,
        registry: Registry,
        claimer: Claimer,
        admitting: Admitting,
        locked: LockedRecords,
    ) -> None:
        self._claimer = claimer
        self._admitting = admitting
        self._locked = locked
        self._fire: Fire | None = Fire(using=using)
        self._exhaust = Exhaust(
            using=using,
            held=registry.keys,
            grace=AFTER_LOCK_SECONDS,
            freed=admitting.hear,
            counted=registry.counting.spent,
        )
        self._promote = Promote(using=using, blocked=partial(admitting.hear, is_new=True))
        self._flows = SweepFlows(using=using)
        self._locked_since: float | None = None

    def note_outage(self) -> None:
        """Note that the database was away: the owners of expired jobs shall be back first."""
        self._exhaust.note_outage()
        self._locked_since = None

    def note_progress(self) -> None:
        """Restart the wait for locked jobs, because the worker has claimed or finished a job."""
        self._locked_since = None

    def finds_nothing(self) -> bool:
        """Return whether the worker may exit: no job of its queues is due, or the due jobs have stayed locked."""
        if (
            not self._claimer.reclaimer.is_idle
            or self._have_slots()
            or self._are_spent()
            or self._promote.run_once()
            or self._flows.walk()
        ):
            return False
        delays = self._admitting.get_unblock_delays(self._claimer.scope())
        if any(seconds > 0 for seconds in delays):  # A rate limit is about to let a job start.
            self._locked_since = None
            return False
        if not delays and not self._claimer.has_left(self._promote.refused.passed_over()):
            return True
        return self._is_lock_wait_over()

    def _is_lock_wait_over(self) -> bool:
        if self._locked_since is None:
            self._locked_since = time.monotonic()
        if time.monotonic() - self._locked_since < LOCKED_JOBS_WAIT_SECONDS:
            return False
        logger.warning(
            "Exiting with due jobs left: another transaction has kept them locked for %g seconds.",
            LOCKED_JOBS_WAIT_SECONDS,
            extra=about("locked_jobs_skipped"),
        )
        return True

    def _have_slots(self) -> bool:
        """Fire the schedules that are due, once: with one for every second there would be no end."""
        fire, self._fire = self._fire, None
        return fire is not None and sum(iter(fire.run_once, 0)) > 0

    def _are_spent(self) -> bool:
        """End expired jobs without an attempt left; whether there were some, or their owners have a moment more."""
        try:
            return self._exhaust.run_once() > 0 or self._exhaust.next_in() is not None
        except OperationalError as error:
            if not is_locked(error):
                raise
            self._locked.note(error)
            return True
