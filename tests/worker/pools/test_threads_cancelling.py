"""Tests that a cancellation in the thread pool affects only the intended job."""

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
from tests.worker.pools.test_threads import PoolHarness

SECONDS = 60.0
ROUNDS = 300


class CancellablePoolHarness(PoolHarness):
    """A pool harness whose coroutines return when cancelled."""

    def __init__(self, size: int) -> None:
        self.gate = threading.Event()
        super().__init__(size)

    async def arun(self, claimed_job: ClaimedJob) -> None:
        """Sleep until cancelled or, for the "blocking" task, block the event loop until the gate opens."""
        self.coroutines[claimed_job.lease.job_id] = lambda: None
        if claimed_job.lease.task == "blocking":
            self.gate.wait(SECONDS)
            return
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            self.cancelled.append(claimed_job.lease.job_id)


@pytest.fixture
def make_harness() -> Iterator[Callable[[int], CancellablePoolHarness]]:
    created: list[CancellablePoolHarness] = []

    def make(size: int) -> CancellablePoolHarness:
        created.append(CancellablePoolHarness(size))
        return created[-1]

    yield make
    for each in created:
        each.gate.set()
        each.pool.stop(timeout=10)


@pytest.fixture
def frequent_thread_switches() -> Iterator[None]:
    """Make Python switch threads as often as possible."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


class LoopingJob:
    """A job function that loops until it is interrupted or `end` is set."""

    def __init__(self) -> None:
        self.started, self.end, self.error = threading.Event(), threading.Event(), ""

    def __call__(self) -> None:
        try:
            self.started.set()
            while not self.end.is_set():
                self.end.wait(0.005)
        except BaseException as error:
            self.error = type(error).__name__


def test_sync_job_keeps_running_after_unforced_cancellation(make_harness) -> None:
    harness, body = make_harness(1), LoopingJob()
    (claimed_job,) = harness.submit(body)
    assert body.started.wait(SECONDS)
    assert harness.pool.cancel(claimed_job, forced=False) == CancelStatus.REQUESTED
    body.end.set()
    harness.wait(lambda: harness.ended == [0], "the job has finished normally")
    assert (body.error, claimed_job.outcome_flags.abandoned) == ("", False)


def test_forced_cancellation_interrupts_job_and_frees_slot(make_harness) -> None:
    harness, body = make_harness(1), LoopingJob()
    (claimed_job,) = harness.submit(body)
    assert body.started.wait(SECONDS)
    assert harness.pool.cancel(claimed_job, forced=True) == CancelStatus.INTERRUPTED
    harness.wait(lambda: body.error == "JobCancelled", "the job is interrupted")
    harness.submit(lambda: None)
    harness.wait(lambda: harness.ended == [1], "only the next job reports an outcome")
    harness.wait(lambda: not harness.pool.is_busy, "its thread has ended")
    assert harness.pool.free_slots == 1


def test_cancelling_waiting_job_dequeues_it(make_harness) -> None:
    harness, body = make_harness(1), LoopingJob()
    harness.submit(body)
    assert body.started.wait(SECONDS)
    waiting, other = harness.submit(lambda: None, lambda: None)
    assert harness.pool.cancel(waiting, forced=False) == CancelStatus.DEQUEUED
    body.end.set()
    harness.wait(lambda: harness.ended == [0, other.lease.job_id], "the other one has run")
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")


def test_cancelling_finished_job_does_not_interrupt_next_job(make_harness) -> None:
    harness, body = make_harness(1), LoopingJob()
    (finished_job,) = harness.submit(lambda: None)
    harness.wait(lambda: harness.ended == [0], "the first one has ended")
    (claimed_job,) = harness.submit(body)
    assert body.started.wait(SECONDS)
    assert harness.pool.cancel(finished_job, forced=True) == CancelStatus.DEFERRED
    body.end.set()
    harness.wait(lambda: harness.ended == [0, 1], "the second job has finished normally")
    assert (body.error, claimed_job.outcome_flags.abandoned) == ("", False)


@pytest.mark.slow
def test_cancellation_racing_with_completion_does_not_interrupt_next_job(
    make_harness, frequent_thread_switches
) -> None:
    """The next job must finish whether the first is interrupted or finishes normally."""
    harness = make_harness(1)
    ended: queue.SimpleQueue[int] = queue.SimpleQueue()
    harness.pool._on_finished = lambda claimed_job, outcome: ended.put(claimed_job.lease.job_id)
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

    statuses: Counter[CancelStatus] = Counter()
    finished_normally = 0
    for _ in range(ROUNDS):
        started = threading.Event()
        first, second = harness.submit(lambda started=started: (started.set(), spin()), follow)
        assert started.wait(SECONDS)
        for _ in range(moments.randrange(300)):
            sum(range(100))
        statuses[harness.pool.cancel(first, forced=True)] += 1
        while ended.get(timeout=SECONDS) != second.lease.job_id:
            finished_normally += 1
    assert hit == []
    harness.wait(lambda: not harness.pool.is_busy, "the pool is idle")
    assert (harness.pool.free_slots, finished_normally) == (1, statuses[CancelStatus.DEFERRED])


def test_cancelling_async_job_cancels_its_coroutine(make_harness) -> None:
    harness = make_harness(2)
    target, other = harness.submit(lambda: None, lambda: None, task="async")
    harness.wait(lambda: len(harness.coroutines) == 2, "both jobs have started")
    assert harness.pool.cancel(target, forced=False) == CancelStatus.COROUTINE_CANCELLED
    harness.wait(lambda: harness.ended == [target.lease.job_id], "the cancelled job has finished")
    assert harness.pool.cancel(target, forced=False) == CancelStatus.DEFERRED
    assert (harness.cancelled, harness.pool.free_slots) == (harness.ended, 1)
    assert harness.pool.cancel(other, forced=True) == CancelStatus.INTERRUPTED
    harness.wait(lambda: len(harness.cancelled) == 2, "the second job is cancelled")
    harness.wait(lambda: not harness.pool.is_busy, "the abandoned job has returned")
    assert (len(harness.ended), harness.pool.free_slots) == (1, 2)


def test_coroutine_cancelled_before_start_never_runs(make_harness) -> None:
    harness = make_harness(3)
    harness.submit(lambda: None, task="blocking")
    harness.wait(lambda: len(harness.coroutines) == 1, "the event loop is blocked")
    behind, flagged = harness.submit(lambda: None, lambda: None, task="async")
    harness.wait(
        lambda: harness.pool._coroutines.attempts.get(behind) is not None,
        "the job is waiting for the event loop",
    )
    harness.wait(
        lambda: harness.pool.cancel(behind, forced=True) == CancelStatus.DEQUEUED, "the job is dequeued"
    )
    flagged.lease_state.cancel_requested = True  # Set by a heartbeat, before the worker loop calls cancel().
    harness.gate.set()
    harness.wait(lambda: harness.ended == [0, flagged.lease.job_id], "the others have ended")
    harness.wait(lambda: harness.pool.free_slots == 3, "every slot is free")
    assert list(harness.coroutines) == [0]
