"""The worker thread that runs each maintenance step at its own interval, on a separate connection.

`Worker` passes the steps that `chores()` lists to a `Housekeeper`. The steps themselves are implemented in
`maintenance`, `policies` and `monitoring.stats`. There is no leader, so every worker runs them.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Protocol

from django.db import OperationalError

from .. import constants
from ..constants import State
from ..db.errors import is_locked, retry_conflicts
from ..jobs.claim import AFTER_LOCK_SECONDS
from ..jobs.lease import Key
from ..log import about, logger
from ..maintenance.expire import Exhaust, Expire
from ..maintenance.promote import Promote
from ..maintenance.prune import Prune, PruneRecords, all_rules, records_kept
from ..models import Event, Rejection
from ..monitoring.stats import FLUSH_SECONDS, StatsCollector, StatsFlusher, StatsPruner
from ..policies.limits import PruneLimits, Sweep
from ..policies.schedules import Fire
from ..policies.workflows import SweepFlows
from .options import WorkerSettings
from .service import ServiceThread

PRUNE_SECONDS = 60.0
EXPIRE_SECONDS = 5.0  # what is claimed meanwhile is judged by its worker
# So many times as long as a page takes: a million jobs that are due at once must not keep the server from the others.
PRUNE_PAUSE_FACTOR = 4.0
PRUNE_STATS_SECONDS = 600.0
WORKFLOW_SCAN_SECONDS = 5.0  # only for what a crash has left
# After a hint: many may come at once, and a look at many keys is not free.
BLOCKED_SCAN_DELAY_SECONDS = 0.1
RETRY_SECONDS = 0.5
MAX_RETRY_SECONDS = 5.0
# How soon to ask again for what is due and could not be had, because somebody else has locked it: ever later.
MIN_LOCKED_RETRY_SECONDS = 0.01
MAX_LOCKED_RETRY_SECONDS = 0.25
# For how long a last turn may wait for the locks of others, such as of workers that leave at the same time.
FINAL_RUN_TIMEOUT_SECONDS = 2.0


class MaintenanceRunner:
    """Gives every chore its turn, with jitter, so that several workers do not step on each other's feet."""

    def __init__(
        self, *, using: str, name: str, timers: Sequence[StepTimer], lease: timedelta = constants.LEASE.default
    ) -> None:
        self.service = ServiceThread("maintenance", name=name, using=using, lease=lease)
        self._timers = timers

    def run(self) -> None:
        """Do the chores until stopped; the body of the thread."""
        with self.service.connection_scope():
            while not self.service.stopping:
                for timer in self._timers:
                    if time.monotonic() >= timer.next_at and not self.service.stopping:
                        self._attempt_step(timer)
                next_at = min(timer.next_at for timer in self._timers)
                self.service.wait(max(next_at - time.monotonic(), 0.001))
            for timer in self._timers:
                if timer.run_at_shutdown:
                    self._run_step_at_shutdown(timer)

    def stop(self) -> None:
        """End the thread after the turn it is in."""
        self.service.stop()

    def wake(self, state: State) -> None:
        """Give the chores that heed hints of such jobs their turns now, or soon."""
        for timer in self._timers:
            if timer.wake_on == state:
                timer.next_at = min(timer.next_at, time.monotonic() + timer.wake_delay)
        self.service.wakeup.set()

    def _run_step_at_shutdown(self, timer: StepTimer) -> None:
        """Give a chore its last turn, and another one while it is locked or has more to do; not in an outage."""
        deadline = time.monotonic() + FINAL_RUN_TIMEOUT_SECONDS
        self._attempt_step(timer)
        while (timer.is_locked or timer.next_at <= time.monotonic()) and time.monotonic() < deadline:
            if timer.is_locked:
                self.service.wait(random.uniform(0.05, 0.25))
            self._attempt_step(timer)

    def _attempt_step(self, timer: StepTimer) -> None:
        timer.is_locked = False
        pause = timer.every_seconds * random.uniform(0.85, 1.15)
        timer.next_at = time.monotonic() + pause
        if (error := self.service.attempt(lambda: self._run_step(timer))) is not None:
            self.service.log_failure("maintenance_failed", "Maintenance failed (%s); trying again", error)
            timer.next_at = time.monotonic() + max(
                pause, self.service.get_retry_delay(MAX_RETRY_SECONDS, RETRY_SECONDS)
            )
        if error is not None or self.service.was_slow:
            for other in self._timers:
                if other.on_outage is not None:
                    other.on_outage()

    def _run_step(self, timer: StepTimer) -> None:
        started_at = time.monotonic()
        try:
            processed = retry_conflicts(timer.step.run_once)
        except OperationalError as error:
            if not is_locked(error):
                raise
            timer.is_locked = True
            logger.info("Maintenance is waiting for a lock", extra=about("maintenance_waits"))
            return
        if processed and timer.repeat:
            now = time.monotonic()
            timer.next_at = now + timer.pause_factor * (now - started_at)
            timer.locked_retry_seconds = MIN_LOCKED_RETRY_SECONDS
            if timer.on_progress is not None:
                timer.on_progress()
        elif timer.get_next_delay is not None and (seconds := timer.get_next_delay()) is not None:
            if seconds > 0:
                timer.locked_retry_seconds = MIN_LOCKED_RETRY_SECONDS
            else:
                seconds = timer.locked_retry_seconds
                timer.locked_retry_seconds = min(seconds * 2, MAX_LOCKED_RETRY_SECONDS)
            timer.next_at = min(timer.next_at, time.monotonic() + seconds)


def build_maintenance_steps(
    settings: WorkerSettings,
    *,
    get_lease_keys: Callable[[], Collection[Key]],
    stats: StatsCollector,
    on_jobs_ready: Callable[[], object],
    on_limit_capacity: Callable[..., object],
) -> list[StepTimer]:
    """Return what a worker does besides running jobs.

    `held` gives its own leases, `counting` what it has done, `hint` is told of promoted jobs, `has_room` of limit keys
    that may have room, and with `is_new` if a newer rule too.
    """
    options, using = settings.options, settings.using
    finalizer = Exhaust(
        using=using, held=get_lease_keys, grace=AFTER_LOCK_SECONDS, freed=on_limit_capacity, counted=stats.record_terminated_jobs
    )
    rules = all_rules(options, settings.backend, lease=settings.lease)
    pruner = Prune(using=using, rules=rules)
    blocked_scanner, workflow_scanner = Sweep(using=using, found=on_limit_capacity), SweepFlows(using=using)
    timers = [
        StepTimer(step=Expire(using=using, has_room=on_limit_capacity), every_seconds=EXPIRE_SECONDS),
        StepTimer(step=pruner, every_seconds=PRUNE_SECONDS, pause_factor=PRUNE_PAUSE_FACTOR, get_next_delay=pruner.next_in),
        StepTimer(step=PruneLimits(using=using), every_seconds=PRUNE_SECONDS),
        StepTimer(
            step=blocked_scanner,
            every_seconds=settings.interval.total_seconds(),
            repeat=False,
            get_next_delay=blocked_scanner.next_in,
            wake_on=State.BLOCKED,
            wake_delay=BLOCKED_SCAN_DELAY_SECONDS,
        ),
        StepTimer(step=workflow_scanner, every_seconds=WORKFLOW_SCAN_SECONDS, repeat=False, get_next_delay=workflow_scanner.next_in),
        StepTimer(
            step=StatsFlusher(stats=stats, worker=settings.id, using=using),
            every_seconds=FLUSH_SECONDS,
            run_at_shutdown=True,
        ),
        StepTimer(step=StatsPruner(using=using), every_seconds=PRUNE_STATS_SECONDS),
    ]
    for records in (Event, Rejection):
        step = PruneRecords(records=records, using=using, keep=records_kept(rules))
        timers.append(StepTimer(step=step, every_seconds=PRUNE_SECONDS, pause_factor=PRUNE_PAUSE_FACTOR))
    if not settings.batch:  # a batch does these by itself, to know when nothing is due
        timers.append(
            StepTimer(
                step=finalizer,
                every_seconds=settings.reclaim_seconds,
                get_next_delay=finalizer.next_in,
                on_outage=finalizer.note_outage,
            )
        )
        poll = settings.interval.total_seconds()
        scheduler = Fire(using=using, within=2 * poll, grace=options.unknown_task_grace)
        timers.append(StepTimer(step=scheduler, every_seconds=poll, on_progress=on_jobs_ready, get_next_delay=scheduler.next_in))
        promoter = Promote(using=using, blocked=partial(on_limit_capacity, is_new=True))
        timers.append(
            StepTimer(
                step=promoter,
                every_seconds=settings.interval.total_seconds(),
                on_progress=on_jobs_ready,
                get_next_delay=promoter.next_in,
                wake_on=State.SCHEDULED,
            )
        )
    return timers


class MaintenanceStep(Protocol):
    """One kind of upkeep; `run_once` returns whether it did something."""

    def run_once(self) -> int:
        """Do one turn of it."""


@dataclass(slots=True, kw_only=True)
class StepTimer:
    """A chore, its rate, whom to tell that it did something, when it should come sooner than its rate.

    `was_away` is told when the database was away, or answered late. With `at_the_end` it has another turn before the
    worker leaves.
    """

    step: MaintenanceStep
    every_seconds: float
    on_progress: Callable[[], object] | None = None
    repeat: bool = True  # after it did something: there may be more
    pause_factor: float = 0.0  # and how long before that, as a multiple of the time that it took
    get_next_delay: Callable[[], float | None] | None = None
    on_outage: Callable[[], object] | None = None
    wake_on: State | None = None  # the hints that hurry it
    wake_delay: float = 0.0  # how soon, in seconds
    run_at_shutdown: bool = False
    next_at: float = field(default=0.0)  # written by upkeep, and by whoever hurries it
    locked_retry_seconds: float = field(default=MIN_LOCKED_RETRY_SECONDS)
    is_locked: bool = field(default=False)  # the last time, by somebody else
