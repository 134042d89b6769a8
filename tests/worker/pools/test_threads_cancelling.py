"""Whom a cancellation reaches in the pool of threads: the job that was meant, and never the one after it."""

from __future__ import annotations

import asyncio
import queue
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from django_pgqueue.exceptions import JobCancelled
from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.worker.pools.base import CancelStatus
from tests.worker.pools.test_threads import Place

SECONDS = 60.0
ROUNDS = 300


class Cancellable(Place):
    """A pool whose coroutines end when they are cancelled; and some block their event loop."""

    def __init__(self, size: int) -> None:
        self.gate = threading.Event()
        super().__init__(size)

    async def arun(self, holding: ClaimedJob) -> None:
        """Wait for an hour, or for the gate without a word."""
        self.coroutines[holding.lease.job_id] = lambda: None
        if holding.lease.task == "blocking":
            self.gate.wait(SECONDS)
            return
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            self.cancelled.append(holding.lease.job_id)


@pytest.fixture
def place() -> Iterator[Callable[[int], Cancellable]]:
    made: list[Cancellable] = []

    def make(size: int) -> Cancellable:
        made.append(Cancellable(size))
        return made[-1]

    yield make
    for each in made:
        each.gate.set()
        each.pool.stop(timeout=10)


@pytest.fixture
def switching() -> Iterator[None]:
    """Let the interpreter go from thread to thread as often as it can."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


class Loops:
    """The body of a job that goes on until it is interrupted, or let go."""

    def __init__(self) -> None:
        self.started, self.end, self.error = threading.Event(), threading.Event(), ""

    def __call__(self) -> None:
        self.started.set()
        try:
            while not self.end.is_set():
                self.end.wait(0.005)
        except BaseException as error:
            self.error = type(error).__name__


def test_a_sync_job_is_only_told_and_runs_on(place) -> None:
    here, body = place(1), Loops()
    (holding,) = here.submit(body)
    assert body.started.wait(SECONDS)
    assert here.pool.cancel(holding, forced=False) == CancelStatus.REQUESTED
    body.end.set()
    here.wait(lambda: here.ended == [0], "it has ended by itself")
    assert (body.error, holding.outcome_flags.abandoned) == ("", False)


def test_by_force_it_is_interrupted_and_another_one_has_its_slot(place) -> None:
    here, body = place(1), Loops()
    (holding,) = here.submit(body)
    assert body.started.wait(SECONDS)
    assert here.pool.cancel(holding, forced=True) == CancelStatus.INTERRUPTED
    here.wait(lambda: body.error == "JobCancelled", "it is interrupted")
    here.submit(lambda: None)
    here.wait(lambda: here.ended == [1], "the next one runs, and nobody speaks of the first again")
    here.wait(lambda: not here.pool.is_busy, "its thread has ended")
    assert here.pool.free_slots == 1


def test_a_job_that_waits_for_a_thread_is_taken_back(place) -> None:
    here, body = place(1), Loops()
    here.submit(body)
    assert body.started.wait(SECONDS)
    waiting, other = here.submit(lambda: None, lambda: None)
    assert here.pool.cancel(waiting, forced=False) == CancelStatus.DEQUEUED
    body.end.set()
    here.wait(lambda: here.ended == [0, other.lease.job_id], "the other one has run")
    here.wait(lambda: here.pool.free_slots == 1, "the slot is free")


def test_the_next_job_on_the_same_thread_is_not_hit(place) -> None:
    here, body = place(1), Loops()
    (over,) = here.submit(lambda: None)
    here.wait(lambda: here.ended == [0], "the first one has ended")
    (holding,) = here.submit(body)
    assert body.started.wait(SECONDS)
    assert here.pool.cancel(over, forced=True) == CancelStatus.DEFERRED
    body.end.set()
    here.wait(lambda: here.ended == [0, 1], "the second one has ended by itself")
    assert (body.error, holding.outcome_flags.abandoned) == ("", False)


def test_nor_is_it_when_the_first_one_ends_at_that_very_moment(place, switching) -> None:
    """Whatever the moment: interrupted, or ended by itself, and its successor comes through either way."""
    here = place(1)
    ended: queue.SimpleQueue[int] = queue.SimpleQueue()
    here.pool._on_finished = lambda holding, ending: ended.put(holding.lease.job_id)
    hit: list[int] = []
    moments = random.Random(1)

    def spin() -> None:
        for _ in range(200):
            sum(range(100))

    def follow() -> None:
        try:
            spin()
        except JobCancelled:
            hit.append(1)
            raise

    reaches: Counter[CancelStatus] = Counter()
    by_themselves = 0
    for _ in range(ROUNDS):
        started = threading.Event()
        first, second = here.submit(lambda started=started: (started.set(), spin()), follow)
        assert started.wait(SECONDS)
        for _ in range(moments.randrange(300)):
            sum(range(100))
        reaches[here.pool.cancel(first, forced=True)] += 1
        while ended.get(timeout=SECONDS) != second.lease.job_id:
            by_themselves += 1
    assert hit == []
    here.wait(lambda: not here.pool.is_busy, "nothing is left")
    assert (here.pool.free_slots, by_themselves) == (1, reaches[CancelStatus.DEFERRED])


def test_a_coroutine_is_cancelled_and_says_itself_how_it_has_ended(place) -> None:
    here = place(2)
    wanted, other = here.submit(lambda: None, lambda: None, task="async")
    here.wait(lambda: len(here.coroutines) == 2, "both have begun")
    assert here.pool.cancel(wanted, forced=False) == CancelStatus.COROUTINE_CANCELLED
    here.wait(lambda: here.ended == [wanted.lease.job_id], "it has ended")
    assert here.pool.cancel(wanted, forced=False) == CancelStatus.DEFERRED
    assert (here.cancelled, here.pool.free_slots) == (here.ended, 1)
    assert here.pool.cancel(other, forced=True) == CancelStatus.INTERRUPTED
    here.wait(lambda: len(here.cancelled) == 2, "by force it is cancelled too")
    here.wait(lambda: not here.pool.is_busy, "and given up: its end is not its own")
    assert (len(here.ended), here.pool.free_slots) == (1, 2)


def test_a_coroutine_that_has_not_begun_never_does(place) -> None:
    here = place(3)
    here.submit(lambda: None, task="blocking")
    here.wait(lambda: len(here.coroutines) == 1, "the event loop is blocked")
    behind, told = here.submit(lambda: None, lambda: None, task="async")
    here.wait(lambda: here.pool._coroutines.attempts.get(behind) is not None, "it waits for the loop")
    here.wait(lambda: here.pool.cancel(behind, forced=True) == CancelStatus.DEQUEUED, "it is taken back")
    told.lease_state.cancel_requested = True  # by a heartbeat, before the loop could say so
    here.gate.set()
    here.wait(lambda: here.ended == [0, told.lease.job_id], "the others have ended")
    here.wait(lambda: here.pool.free_slots == 3, "every slot is free")
    assert list(here.coroutines) == [0]
