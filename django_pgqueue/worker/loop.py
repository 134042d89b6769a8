"""The main loop, which `Worker` runs to save outcomes, claim jobs and pass them to the pool.

The loop also enforces job timeouts, carries out a graceful shutdown, and decides when a `--batch` worker
exits.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import DatabaseError, OperationalError

from ..constants import State
from ..db.errors import first_line, is_conflict, is_locked
from ..db.readiness import obstacle
from ..jobs.claim import AFTER_LOCK_SECONDS
from ..jobs.lease import Holding, Lease, uptime
from ..jobs.outcomes import Ending
from ..jobs.reporting import is_start_heard
from ..log import about, logger
from ..maintenance.expire import Exhaust
from ..maintenance.promote import Promote
from ..policies.limits import Admitting
from ..policies.schedules import Fire
from ..policies.workflows import Following, SweepFlows
from .claimer import LONGEST_WAIT_SECONDS, Claimer, ClaimSize, Room
from .dispatcher import Concluding, Exchange, Exchanged, LockedRecords, SetApart
from .executor import Execution
from .leases import Registry
from .listener import Cancelling, Hints
from .options import WorkerSettings
from .pools.base import Pool
from .reporter import Announcer
from .service import Outage, Service

LAST_STATEMENT_SECONDS = 5.0

SHORTEST_SECONDS = 0.005
LONGEST_WITH_TIMEOUTS = 0.25
LONGEST_WITH_LOCKED_ROWS = 0.25

# How long rows that somebody has locked are asked to be given back, after the shutdown timeout.
LAST_TRY_SECONDS = 1.0
STILL_RUNNING = "still running at the shutdown timeout"

# How often to look for them: it takes a look at each job that is held.
LOOK_SECONDS = 0.05

# How long --batch waits for due jobs whose rows another transaction has locked.
LOCKED_JOBS_WAIT_SECONDS = 3.0


class Cycle:
    """Each cycle ends in one transaction whatever has ended, and claims as many jobs as there are free slots.

    It runs on a thread of its own, never on the main thread, so that no signal can break into a commit.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        *,
        service: Service,
        registry: Registry,
        pool: Pool,
        execution: Execution,
        announcer: Announcer,
        stopping: threading.Event,
        hurry: Callable[[State], object],
    ) -> None:
        self.service = service
        self._settings = settings
        self._using = settings.using
        self._registry = registry
        self._pool = pool
        self._execution = execution
        self._announcer = announcer
        self._stopping = stopping
        self._hurry = hurry  # upkeep, about jobs of that state
        self._admitting = Admitting(using=settings.using)
        self._following = Following(using=settings.using, send=announcer.send)
        self._claimer = Claimer(settings, registry, execution.unknown)
        self._reclaimer = self._claimer.reclaimer
        self._cancelling = Cancelling(using=settings.using, registry=registry, pool=pool)
        self.hints = Hints(
            settings,
            service,
            claimer=self._claimer,
            admitting=self._admitting,
            cancelling=self._cancelling,
            hurry=hurry,
        )
        self._room = Room(
            pool, slots=settings.concurrency, prefetch=settings.prefetch, max_tasks=settings.max_tasks
        )
        self._drain = Drain(settings.shutdown_timeout.total_seconds(), registry=registry, pool=pool)
        self._pace = Pace(settings.interval.total_seconds())
        self._outage = Outage()
        self._locked = LockedRecords()
        self._apart = SetApart(registry)
        self._concluding = Concluding(
            using=settings.using,
            registry=registry,
            apart=self._apart,
            following=self._following,
            announcer=announcer,
        )
        self._exchange = Exchange(
            using=settings.using,
            claimer=self._claimer,
            admitting=self._admitting,
            following=self._following,
            apart=self._apart,
            locked=self._locked,
        )
        self._last_look = LastLook(
            using=settings.using,
            registry=registry,
            claimer=self._claimer,
            admitting=self._admitting,
            locked=self._locked,
        )
        self._overdue = Overdue(registry=registry, pool=pool, execution=execution)
        self._has_connected = False
        self._has_worked = False
        # Written by the loop, read by the worker.
        self.fatal: str | None = None
        self.tried = threading.Event()  # the first cycle is over, however it went

    def run(self) -> None:
        """Cycle until stopped and drained; the body of the thread."""
        with self.service.session():
            while not self._is_finished():
                self._overdue.end()  # needs no database
                self._note(self.service.attempt(self._cycle))
                self.tried.set()
                self._room.gather(self._stopping)
                if (
                    not self._is_finished()
                    and self.hints.wait(self._pace.seconds)
                    and not self.hints.has_news
                ):
                    self._pace.quicken()  # the thread that woke it may have more

    def stop(self) -> None:
        """Claim nothing more, and drain; for any thread."""
        self._drain.begin()
        self._stopping.set()
        self.service.woken.set()

    def retire(self) -> None:
        """Claim nothing more, and end after the running jobs, however long they take; for any thread."""
        self._drain.be_patient()
        self._stopping.set()
        self.service.woken.set()

    @property
    def claimed(self) -> int:
        """How many jobs it has claimed, and not given back unbegun."""
        return self._room.claimed

    def cut_if_stuck(self) -> None:
        """Do as the service does, and sooner once the shutdown timeout is over: the leases tell of the rest."""
        self.service.cut_if_stuck(LAST_STATEMENT_SECONDS if self._drain.is_time_up else None)

    def _is_finished(self) -> bool:
        if not self._stopping.is_set() or not self._drain.is_over(during_outage=self._outage.is_on):
            return False
        return self._outage.is_on or not (self._following.is_owed or self._admitting.is_owed())

    def _note(self, error: Exception | None) -> None:
        if error is None:
            self._outage.over()
            self._has_worked = True
            if self.service.was_held_up:
                self._reclaimer.note_outage()
                self._last_look.note_outage()
            return
        if self._settings.batch and not self._has_connected:
            self.fatal = f"Could not connect to database {self._using!r}: {first_line(error)}"
            self._stopping.set()
            return
        self._claimer.note_failure()
        self._last_look.note_outage()
        self._pace.rest(self._outage.note(error))

    def _cycle(self) -> None:
        self._has_connected = True
        if not self._has_worked:
            self.fatal = obstacle(self._using)
            if self.fatal:
                self._stopping.set()
                return
        if self.hints.heed():
            self._pace.quicken()
        self._cancelling.heed()
        self._give_back()
        self._scan_for_expired_jobs()
        self._apart.ask_again(is_last=self._stopping.is_set())
        has_exchanged = self._save_outcomes_and_claim()
        has_reclaimed = self._reclaim()
        self._decide_on_next(is_busy=has_exchanged or has_reclaimed)

    def _save_outcomes_and_claim(self) -> bool:
        """Run the loop's main transaction and start the new jobs. Return whether any job was saved or claimed."""
        sent_at = uptime()
        endings = self._registry.take_endings()
        self._reclaimer.note_finished(endings)
        try:
            size = (
                ClaimSize()
                if self._reclaimer.has_reclaimable_jobs
                else self._get_claim_size(finished=len(endings))
            )
            exchanged = self._exchange.run(endings, size)
        except BaseException:
            self._registry.put_back(endings)
            raise
        self._room.may_gather = exchanged.is_plain
        self._conclude(endings, exchanged, sent_at)
        return bool(exchanged.leases or exchanged.accepted)

    def _conclude(self, endings: list[Ending], exchanged: Exchanged, sent_at: float) -> None:
        leases, accepted = exchanged.leases, exchanged.accepted
        if any(ending.delay is not None and ending.delay < self._settings.interval for ending in endings):
            self._hurry(State.SCHEDULED)  # due again before its next look for such
        # First: receivers shall not wait for the end of the next jobs.
        self._room.claimed -= self._concluding.accepted(endings, accepted)
        self._start(leases, sent_at)
        self._claimer.tell_of_room(endings, leases)
        self._room.claimed -= self._concluding.rest(endings, accepted, is_last=self._stopping.is_set())
        self._following.cancel()

    def _give_back(self) -> None:
        """Release what this worker shall not run: at the end all, else what has waited too long, or is an orphan."""
        if self._stopping.is_set():
            self._drain.give_back()
        elif self._claimer.take_pause() or self._room.is_stalled():
            self._room.reset_prefetch()
            self._drain.give_back_unstarted()
        sent_at = uptime()
        for ending in self._claimer.orphans():
            (holding,) = self._hold([ending.lease], sent_at)
            self._registry.end(holding, ending)

    def _scan_for_expired_jobs(self) -> None:
        if self._stopping.is_set():
            return
        was_recovering = self._reclaimer.has_reclaimable_jobs
        with self._skip_if_locked():
            self._reclaimer.scan_if_due()
        if self._reclaimer.has_reclaimable_jobs and not was_recovering:
            # One of the first jobs may have caused the crash. If it crashes again, few others should lose a lease.
            self._room.reset_prefetch()

    def _reclaim(self) -> bool:
        """Reclaim and start expired jobs, and return whether there were any.

        This is a separate transaction, so that a lock on the failures table does not hold up other jobs.
        """
        if not self._reclaimer.has_reclaimable_jobs:
            return False
        sent_at = uptime()
        leases: list[Lease] = []
        with self._skip_if_locked():
            leases = self._reclaimer.reclaim(self._get_claim_size())
        self._start(leases, sent_at)
        if not self._reclaimer.has_reclaimable_jobs:
            self.service.woken.set()  # Ready jobs can be claimed again.
        return bool(leases)

    @contextmanager
    def _skip_if_locked(self) -> Iterator[None]:
        """Suppress a lock timeout or a transaction conflict, for a step that a later cycle repeats."""
        try:
            yield
        except DatabaseError as error:
            if is_locked(error):
                self._locked.note(error)
            elif not is_conflict(error):
                raise

    def _get_claim_size(self, *, finished: int = 0) -> ClaimSize:
        """Return the size of a claim whose transaction also saves the outcomes of `finished` jobs."""
        if self._stopping.is_set():
            return ClaimSize()
        return self._room.get_claim_size(held=len(self._registry) - len(self._apart) - finished)

    def _start(self, leases: Sequence[Lease], sent_at: float) -> None:
        if not leases:
            return
        if any(map(self._claimer.requires_free_slot, leases)):
            # Last attempts and jobs of limited queues start first. They usually come in runs, during which a large
            # prefetch would lock many rows only to leave them unclaimed.
            leases = sorted(leases, key=self._claimer.requires_free_slot, reverse=True)
            self._room.reset_prefetch()
        self._claimer.received(leases)
        self._execution.is_start_heard = is_start_heard()
        self._pool.submit(self._hold(leases, sent_at))

    def _hold(self, leases: Sequence[Lease], sent_at: float) -> list[Holding]:
        self._room.claimed += len(leases)
        given: dict[str, Any] = {"sent_at": sent_at, "stopping": self._stopping, "using": self._using}
        return self._registry.add([Holding(lease, **given) for lease in leases])

    def _decide_on_next(self, *, is_busy: bool) -> None:
        """Set the pace of the next cycle, or stop: a batch with nothing left, --max-tasks jobs run."""
        if self._following.is_owed:
            self.service.woken.set()  # a job may be ready that nobody else knows of
        if is_busy:
            self._last_look.note_progress()
            self._pace.quicken()
        else:
            self._pace.slow(
                LONGEST_WITH_TIMEOUTS if self._overdue.has_timeouts else None,
                LONGEST_WAIT_SECONDS / 2 if self._pool.free < 0 else None,  # jobs wait for a slot
                LONGEST_WITH_LOCKED_ROWS if self._registry.has_endings else None,
                self._drain.seconds_left(SHORTEST_SECONDS),
                self._cancelling.again_in,
                self._claimer.again_in,
                self._admitting.again_in,
                None if self._stopping.is_set() else self._reclaimer.grace_seconds,
            )
        if self._settings.batch and not is_busy and self._nothing_is_due():
            self._stopping.set()
        # Not sooner, for a stop gives them no more than the shutdown timeout.
        if self._room.is_full and len(self._registry) <= len(self._apart):
            self._stopping.set()

    def _nothing_is_due(self) -> bool:
        if (
            len(self._registry) > len(self._apart)
            or self._registry.has_endings
            or not self._get_claim_size().limit
        ):
            return False
        return not self._following.is_owed and self._last_look.finds_nothing()


class Pace:
    """Polls again at once after work or a wake-up, then less and less often, up to the interval."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._seconds = SHORTEST_SECONDS

    @property
    def seconds(self) -> float:
        """How long to wait now, with jitter, so that several workers do not poll in step."""
        return self._seconds * random.uniform(0.9, 1.1)

    def quicken(self) -> None:
        """Poll fast for a while: there was work, or somebody says that there is."""
        self._seconds = SHORTEST_SECONDS

    def slow(self, *limits: float | None) -> None:
        """Wait twice as long as before, at most the interval and each of the limits given; but never not at all."""
        longest = min([self._interval, *(limit for limit in limits if limit is not None)])
        self._seconds = max(min(self._seconds * 2, longest), SHORTEST_SECONDS)

    def rest(self, seconds: float) -> None:
        """Wait so long, whatever was before: the database is away."""
        self._seconds = seconds


class Drain:
    """Waits for running jobs until the shutdown timeout, then gives back what is left."""

    def __init__(self, shutdown_timeout: float, *, registry: Registry, pool: Pool) -> None:
        self._shutdown_timeout = shutdown_timeout
        self._registry = registry
        self._pool = pool
        self._give_up_at: float | None = None
        self._leave_at: float | None = None
        self._is_patient = False

    def be_patient(self) -> None:
        """Let running jobs take as long as they like, until `begin` is called; for any thread."""
        self._is_patient = True

    def begin(self) -> None:
        """Count the shutdown timeout from now on, if it does not count already; for any thread."""
        if self._give_up_at is None:
            self._give_up_at = time.monotonic() + self._shutdown_timeout

    def is_over(self, *, during_outage: bool) -> bool:
        """Whether everything is given back; with the database away, or rows locked, the leases tell of the rest."""
        is_waiting = self._is_patient and self._registry.has_unended
        if not is_waiting:  # what is left are endings to be written
            self.begin()
        is_late = self._leave_at is not None and time.monotonic() > self._leave_at
        return len(self._registry) == 0 or is_late or (during_outage and self.is_time_up)

    def give_back(self) -> None:
        """Release the jobs that have not started and, after the shutdown timeout, the running jobs too."""
        self.give_back_unstarted()
        if self.is_time_up:
            self._give_up()

    def give_back_unstarted(self) -> None:
        """Release the jobs that have not started."""
        for holding in self._pool.take_unstarted():
            self._registry.end(holding, Ending.released(holding.lease))

    def seconds_left(self, least: float) -> float | None:
        """Return for how long the loop may wait, at least `least`; None while it does not drain."""
        if self._give_up_at is None or self._leave_at is not None:
            return None
        return max(self._give_up_at - time.monotonic(), least)

    def _give_up(self) -> None:
        for holding in self._registry.holdings():
            lease = holding.lease
            if holding.run.completed:  # it tidies up after its own end
                self._registry.end(holding, Ending.of_itself(holding))
            elif holding.run.started is None:
                self._registry.end(holding, Ending.released(lease))
            elif self._registry.end(holding, Ending.released(lease, started=True, note=STILL_RUNNING)):
                logger.warning(
                    "Job %s (%s): %s; given back, to run again",
                    lease.job_id,
                    lease.task,
                    STILL_RUNNING,
                    extra=about("given_back", lease),
                )
        if self._leave_at is None:
            self._leave_at = time.monotonic() + LAST_TRY_SECONDS

    @property
    def is_time_up(self) -> bool:
        """Whether the shutdown timeout is over."""
        return self._give_up_at is not None and time.monotonic() >= self._give_up_at


class Overdue:
    """Ends them, and gives up their threads. Used by the loop only; needs no database."""

    def __init__(self, *, registry: Registry, pool: Pool, execution: Execution) -> None:
        self._registry = registry
        self._pool = pool
        self._execution = execution
        self._look_at = 0.0
        self.has_timeouts = False  # there were jobs with a time limit at the last look

    def end(self) -> None:
        """End those of now, if it is time to look."""
        now = time.monotonic()
        if now < self._look_at:
            return
        self._look_at = now + LOOK_SECONDS
        self.has_timeouts = False
        for holding in self._registry.holdings():
            if holding.is_overdue:
                self._registry.end(holding, self._execution.timed_out(holding))
                self._pool.abandon(holding)
            elif holding.is_found_ended:  # and its thread still waits for the word of it
                self._registry.end(holding, Ending.done(holding.lease))
                self._pool.abandon(holding)
            self.has_timeouts = self.has_timeouts or holding.run.timeout is not None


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
