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
from .service import Service

PRUNE_SECONDS = 60.0
EXPIRE_SECONDS = 5.0  # what is claimed meanwhile is judged by its worker
# So many times as long as a page takes: a million jobs that are due at once must not keep the server from the others.
PRUNE_REST = 4.0
PRUNE_MINUTES_SECONDS = 600.0
FLOWS_SECONDS = 5.0  # only for what a crash has left
# After a hint: many may come at once, and a look at many keys is not free.
SWEEP_SECONDS = 0.1
RETRY_SECONDS = 0.5
LONGEST_RETRY_SECONDS = 5.0
# How soon to ask again for what is due and could not be had, because somebody else has locked it: ever later.
FIRST_LOCKED_SECONDS = 0.01
LONGEST_LOCKED_SECONDS = 0.25
# For how long a last turn may wait for the locks of others, such as of workers that leave at the same time.
LAST_SECONDS = 2.0


class Housekeeper:
    """Gives every chore its turn, with jitter, so that several workers do not step on each other's feet."""

    def __init__(
        self, *, using: str, name: str, turns: Sequence[Turn], lease: timedelta = constants.LEASE.default
    ) -> None:
        self.service = Service("maintenance", name=name, using=using, lease=lease)
        self._turns = turns

    def run(self) -> None:
        """Do the chores until stopped; the body of the thread."""
        with self.service.session():
            while not self.service.stopping:
                for turn in self._turns:
                    if time.monotonic() >= turn.next_at and not self.service.stopping:
                        self._give(turn)
                next_at = min(turn.next_at for turn in self._turns)
                self.service.wait(max(next_at - time.monotonic(), 0.001))
            for turn in self._turns:
                if turn.at_the_end:
                    self._give_last(turn)

    def stop(self) -> None:
        """End the thread after the turn it is in."""
        self.service.stop()

    def hurry(self, state: State) -> None:
        """Give the chores that heed hints of such jobs their turns now, or soon."""
        for turn in self._turns:
            if turn.heeds == state:
                turn.next_at = min(turn.next_at, time.monotonic() + turn.within)
        self.service.woken.set()

    def _give_last(self, turn: Turn) -> None:
        """Give a chore its last turn, and another one while it is locked or has more to do; not in an outage."""
        until = time.monotonic() + LAST_SECONDS
        self._give(turn)
        while (turn.is_locked or turn.next_at <= time.monotonic()) and time.monotonic() < until:
            if turn.is_locked:
                self.service.wait(random.uniform(0.05, 0.25))
            self._give(turn)

    def _give(self, turn: Turn) -> None:
        turn.is_locked = False
        pause = turn.every_seconds * random.uniform(0.85, 1.15)
        turn.next_at = time.monotonic() + pause
        if (error := self.service.attempt(lambda: self._do(turn))) is not None:
            self.service.warn("maintenance_failed", "Maintenance failed (%s); trying again", error)
            turn.next_at = time.monotonic() + max(
                pause, self.service.retry_in(LONGEST_RETRY_SECONDS, RETRY_SECONDS)
            )
        if error is not None or self.service.was_held_up:
            for each in self._turns:
                if each.was_away is not None:
                    each.was_away()

    def _do(self, turn: Turn) -> None:
        began = time.monotonic()
        try:
            did = retry_conflicts(turn.chore.run_once)
        except OperationalError as error:
            if not is_locked(error):
                raise
            turn.is_locked = True
            logger.info("Maintenance is waiting for a lock", extra=about("maintenance_waits"))
            return
        if did and turn.again:
            now = time.monotonic()
            turn.next_at = now + turn.rest_share * (now - began)
            turn.locked_seconds = FIRST_LOCKED_SECONDS
            if turn.did is not None:
                turn.did()
        elif turn.next_in is not None and (seconds := turn.next_in()) is not None:
            if seconds > 0:
                turn.locked_seconds = FIRST_LOCKED_SECONDS
            else:
                seconds = turn.locked_seconds
                turn.locked_seconds = min(seconds * 2, LONGEST_LOCKED_SECONDS)
            turn.next_at = min(turn.next_at, time.monotonic() + seconds)


def chores(
    settings: WorkerSettings,
    *,
    held: Callable[[], Collection[Key]],
    counting: StatsCollector,
    hint: Callable[[], object],
    has_room: Callable[..., object],
) -> list[Turn]:
    """Return what a worker does besides running jobs.

    `held` gives its own leases, `counting` what it has done, `hint` is told of promoted jobs, `has_room` of limit keys
    that may have room, and with `is_new` if a newer rule too.
    """
    options, using = settings.options, settings.using
    exhaust = Exhaust(
        using=using, held=held, grace=AFTER_LOCK_SECONDS, freed=has_room, counted=counting.record_terminated_jobs
    )
    rules = all_rules(options, settings.backend, lease=settings.lease)
    prune = Prune(using=using, rules=rules)
    sweep, flows = Sweep(using=using, found=has_room), SweepFlows(using=using)
    turns = [
        Turn(chore=Expire(using=using, has_room=has_room), every_seconds=EXPIRE_SECONDS),
        Turn(chore=prune, every_seconds=PRUNE_SECONDS, rest_share=PRUNE_REST, next_in=prune.next_in),
        Turn(chore=PruneLimits(using=using), every_seconds=PRUNE_SECONDS),
        Turn(
            chore=sweep,
            every_seconds=settings.interval.total_seconds(),
            again=False,
            next_in=sweep.next_in,
            heeds=State.BLOCKED,
            within=SWEEP_SECONDS,
        ),
        Turn(chore=flows, every_seconds=FLOWS_SECONDS, again=False, next_in=flows.next_in),
        Turn(
            chore=StatsFlusher(stats=counting, worker=settings.id, using=using),
            every_seconds=FLUSH_SECONDS,
            at_the_end=True,
        ),
        Turn(chore=StatsPruner(using=using), every_seconds=PRUNE_MINUTES_SECONDS),
    ]
    for records in (Event, Rejection):
        chore = PruneRecords(records=records, using=using, keep=records_kept(rules))
        turns.append(Turn(chore=chore, every_seconds=PRUNE_SECONDS, rest_share=PRUNE_REST))
    if not settings.batch:  # a batch does these by itself, to know when nothing is due
        turns.append(
            Turn(
                chore=exhaust,
                every_seconds=settings.reclaim_seconds,
                next_in=exhaust.next_in,
                was_away=exhaust.note_outage,
            )
        )
        poll = settings.interval.total_seconds()
        fire = Fire(using=using, within=2 * poll, grace=options.unknown_task_grace)
        turns.append(Turn(chore=fire, every_seconds=poll, did=hint, next_in=fire.next_in))
        promote = Promote(using=using, blocked=partial(has_room, is_new=True))
        turns.append(
            Turn(
                chore=promote,
                every_seconds=settings.interval.total_seconds(),
                did=hint,
                next_in=promote.next_in,
                heeds=State.SCHEDULED,
            )
        )
    return turns


class Chore(Protocol):
    """One kind of upkeep; `run_once` returns whether it did something."""

    def run_once(self) -> int:
        """Do one turn of it."""


@dataclass(slots=True, kw_only=True)
class Turn:
    """A chore, its rate, whom to tell that it did something, when it should come sooner than its rate.

    `was_away` is told when the database was away, or answered late. With `at_the_end` it has another turn before the
    worker leaves.
    """

    chore: Chore
    every_seconds: float
    did: Callable[[], object] | None = None
    again: bool = True  # after it did something: there may be more
    rest_share: float = 0.0  # and how long before that, as a multiple of the time that it took
    next_in: Callable[[], float | None] | None = None
    was_away: Callable[[], object] | None = None
    heeds: State | None = None  # the hints that hurry it
    within: float = 0.0  # how soon, in seconds
    at_the_end: bool = False
    next_at: float = field(default=0.0)  # written by upkeep, and by whoever hurries it
    locked_seconds: float = field(default=FIRST_LOCKED_SECONDS)
    is_locked: bool = field(default=False)  # the last time, by somebody else
