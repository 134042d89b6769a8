"""The one loop that claims and ends: everything a worker writes to jobs, but for heartbeats, goes through here."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import DatabaseError

from ...announcing import is_start_heard
from ...faults import first_line, is_conflict, is_locked
from ...holding import Holding, uptime
from ...lease import Lease
from ...outcomes import Ending
from ...states import State
from ..running.execution import Execution
from ..running.pool import Pool
from ..service import Service
from ..services.announcer import Announcer
from ..settings import WorkerSettings
from .admitting import Admitting
from .apart import SetApart
from .cancelling import Cancelling
from .claimer import Claimer
from .concluding import Concluding
from .drain import Drain
from .exchange import Exchange, Exchanged
from .following import Following
from .hints import Hints
from .last_look import LastLook
from .locked import LockedRecords
from .outage import Outage
from .overdue import Overdue
from .pace import LONGEST_WITH_LOCKED_ROWS, LONGEST_WITH_TIMEOUTS, SHORTEST_SECONDS, Pace
from .prefetch import LONGEST_WAIT_SECONDS
from .readiness import obstacle
from .registry import Registry
from .room import ClaimSize, Room

LAST_STATEMENT_SECONDS = 5.0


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
