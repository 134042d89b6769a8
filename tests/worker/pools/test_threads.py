"""Tests for slot accounting and job scheduling in the thread pool."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest

from django_pgqueue.exceptions import JobTimeout
from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.worker.pools.threads import ThreadPool
from testproject.lab.waiting import until
from tests.support.harness import ProcessHarness
from tests.worker.factories import make_claimed_job, make_lease
from tests.worker.tools import LONG_LEASE_FLAGS, enqueue

BLOCKED_SECONDS = 0.3
WITHIN = timedelta(seconds=60)


class PoolHarness:
    """A ThreadPool that runs plain functions and records which jobs finished."""

    def __init__(self, size: int) -> None:
        self.bodies: dict[int, Callable[[], object]] = {}
        self.ended: list[int] = []
        self.coroutines: dict[int, Callable[[], object]] = {}  # Callbacks that finish each coroutine.
        self.cancelled: list[int] = []
        self.short: set[int] = set()  # IDs of async jobs that return immediately.
        self.pool = ThreadPool(
            size,
            executor=self,
            on_finished=lambda claimed_job, outcome: self.ended.append(claimed_job.lease.job_id),
            name="a pool",
        )
        self.pool.start()

    def submit(self, *bodies: Callable[[], object], task: str = "sync") -> list[ClaimedJob]:
        claimed_jobs = [make_job(len(self.bodies) + number, task) for number in range(len(bodies))]
        self.bodies |= {
            claimed_job.lease.job_id: body for claimed_job, body in zip(claimed_jobs, bodies, strict=True)
        }
        self.pool.submit(claimed_jobs)
        return claimed_jobs

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        until(condition, what, within=WITHIN)

    # The JobExecutor methods that the pool calls.

    def is_async(self, claimed_job: ClaimedJob) -> bool:
        return claimed_job.lease.task != "sync"

    is_known_async_job = is_async

    def run(self, claimed_job: ClaimedJob) -> None:
        try:
            self.bodies[claimed_job.lease.job_id]()
        except JobTimeout:
            return

    async def arun(self, claimed_job: ClaimedJob) -> None:
        """Wait for the test to finish the job, ignoring cancellation.

        Jobs in `short` return immediately. Jobs of the "blocking" task block the event loop.
        """
        if claimed_job.lease.task == "blocking":
            if not self.ended:
                until(lambda: len(self.pool._coroutines) == 2, "both jobs are submitted", within=WITHIN)
            threading.Event().wait(BLOCKED_SECONDS)
            return
        if claimed_job.lease.job_id in self.short:
            return
        end, loop = asyncio.Event(), asyncio.get_running_loop()
        self.coroutines[claimed_job.lease.job_id] = lambda: loop.call_soon_threadsafe(end.set)
        while not end.is_set():
            try:
                await end.wait()
            except asyncio.CancelledError:
                self.cancelled.append(claimed_job.lease.job_id)


def make_job(number: int, task: str) -> ClaimedJob:
    return make_claimed_job(make_lease(job_id=number, task=task))


@pytest.fixture
def make_harness() -> Iterator[Any]:
    created: list[PoolHarness] = []

    def make(size: int) -> PoolHarness:
        created.append(PoolHarness(size))
        return created[-1]

    yield make
    for each in created:
        each.pool.stop(timeout=10)


def test_each_job_runs_once_within_concurrency_limit(make_harness) -> None:
    harness = make_harness(3)
    concurrency_samples: list[int] = []
    running: set[int] = set()

    def body() -> None:
        running.add(threading.get_ident())
        concurrency_samples.append(len(running))
        threading.Event().wait(0.0005)
        running.discard(threading.get_ident())

    harness.submit(*[body] * 500)
    harness.wait(lambda: len(harness.ended) == 500, "all have ended")
    assert sorted(harness.ended) == list(range(500))
    assert max(concurrency_samples) == 3
    harness.wait(lambda: harness.pool.free_slots == 3, "every slot is free")
    assert harness.pool.pop_job_duration_stats()[0] == 500
    assert harness.pool.pop_job_duration_stats() == (0, 0.0)


def test_pool_uses_additional_threads_only_when_jobs_block(make_harness, monkeypatch) -> None:
    harness = make_harness(4)
    threads: set[int] = set()
    harness.submit(*[lambda: None] * 50)
    harness.wait(lambda: len(harness.ended) == 50, "all have ended")
    harness.wait(lambda: not any(each.wakeup_pending for each in harness.pool._threads), "all have woken")
    harness.wait(lambda: harness.pool.free_slots == 4, "every slot is free")
    harness.pool.pop_job_duration_stats()  # The pool now treats jobs as short.

    with monkeypatch.context() as alone:
        alone.setattr(
            harness.pool._waker, "start_monitoring_waiting_jobs", lambda: None
        )  # The waker would wake more threads if the first were delayed.
        harness.submit(*[lambda: threads.add(threading.get_ident())] * 200)
        harness.wait(lambda: len(harness.ended) == 250, "all have ended")
    assert len(threads) == 1

    gate = threading.Event()
    harness.submit(gate.wait, gate.wait, *[lambda: None] * 20)
    harness.wait(lambda: len(harness.ended) == 270, "all others have ended")
    assert {250, 251}.isdisjoint(harness.ended)
    gate.set()
    harness.wait(lambda: len(harness.ended) == 272, "the blocking jobs have finished")


def test_jobs_wait_while_async_jobs_fill_the_pool(make_harness) -> None:
    harness = make_harness(2)
    harness.submit(*[lambda: None] * 4, task="async")
    harness.wait(lambda: len(harness.coroutines) == 2, "two jobs have started")
    assert (harness.pool.free_slots, harness.pool._count_runnable_jobs()) == (
        -2,
        0,
    )  # Two jobs are waiting, but neither is runnable.
    for number in range(4):
        harness.wait(lambda number=number: number in harness.coroutines, "the job has started")
        harness.coroutines[number]()
    harness.wait(lambda: harness.ended == [0, 1, 2, 3], "all jobs have finished in order")


def test_async_job_that_starts_just_as_another_finishes_is_not_lost(make_harness) -> None:
    """Regression test: neither the thread nor the event loop started the job, so it stayed claimed."""
    harness = make_harness(2)
    gate = threading.Event()
    harness.submit(lambda: None, task="async")
    harness.wait(lambda: 0 in harness.coroutines, "a coroutine has a slot")
    harness.submit(gate.wait)
    harness.wait(lambda: harness.pool.free_slots == 0, "a thread occupies the other slot")
    harness.submit(lambda: None, task="async")
    harness.short.add(2)

    def check_after_thread_takes_job(claimed_job: ClaimedJob) -> bool:
        """Block the event loop's check until a thread has dequeued the same job."""
        harness.pool._wake_threads(1)
        harness.wait(lambda: not harness.pool._waiting, "a thread has dequeued the job")
        started = harness.pool._coroutines.attempts.values()
        harness.wait(
            lambda: any(each.submitted_at for each in list(started)), "the thread has submitted the job"
        )
        return True

    harness.is_known_async_job = check_after_thread_takes_job
    harness.coroutines[0]()
    harness.wait(lambda: 2 in harness.ended, "the job has finished")
    gate.set()
    harness.wait(lambda: harness.pool.free_slots == 2, "both slots are free")


def test_async_jobs_are_postponed_if_event_loop_cannot_start(make_harness, monkeypatch) -> None:
    """The jobs must not be postponed recursively, which would overflow the stack."""

    def fail_to_start() -> None:
        raise OSError("Too many open files")

    monkeypatch.setattr("django_pgqueue.worker.pools.coroutines.EventLoopThread", fail_to_start)
    harness = make_harness(1)
    harness.submit(*[lambda: None] * 1000, task="async")
    harness.wait(lambda: len(harness.ended) == 1000, "all have ended")
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")


def test_waiting_job_starts_when_async_job_frees_pool_capacity(make_harness, monkeypatch) -> None:
    harness = make_harness(2)
    gate = threading.Event()
    harness.submit(lambda: None, task="async")
    harness.submit(gate.wait)
    harness.wait(lambda: 0 in harness.coroutines and harness.pool.free_slots == 0, "both slots are taken")
    harness.submit(lambda: None, lambda: None, task="async")
    harness.short |= {2, 3}
    coroutines = harness.pool._coroutines
    reserve, release = coroutines.reserve_slot, coroutines.release_slot

    def reserve_and_shrink_pool() -> None:
        reserve()
        harness.pool._size = 0

    def wake_thread_then_release() -> None:
        harness.pool._size = 2
        harness.pool._wake_threads(1)
        harness.wait(
            lambda: not any(thread_state.wakeup_pending for thread_state in harness.pool._threads),
            "a thread has woken",
        )
        harness.wait(
            lambda: harness.pool._busy_slot_count == 2, "the thread is idle again"
        )  # The blocking job and the reserved slot.
        release()

    monkeypatch.setattr(coroutines, "reserve_slot", reserve_and_shrink_pool)
    monkeypatch.setattr(coroutines, "release_slot", wake_thread_then_release)
    harness.coroutines[0]()
    harness.wait(lambda: {0, 2, 3} <= set(harness.ended), "the non-blocking jobs have finished")
    gate.set()


def test_async_job_counts_toward_concurrency_until_it_finishes(make_harness) -> None:
    harness = make_harness(1)
    harness.submit(lambda: None, task="async")
    harness.wait(lambda: bool(harness.coroutines), "the coroutine has started")
    harness.submit(lambda: None)
    assert harness.pool.free_slots == -1
    assert harness.ended == []
    harness.coroutines[0]()
    harness.wait(lambda: harness.ended == [0, 1], "both have ended, in turn")
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")
    assert not harness.pool.is_busy


def test_pool_has_room_for_next_job_as_soon_as_async_job_is_reported_finished(make_harness) -> None:
    """The worker loop claims when it receives the outcome, and is not woken a second time."""
    harness = make_harness(1)
    free: queue.SimpleQueue[int] = queue.SimpleQueue()
    harness.pool._on_finished = lambda claimed_job, outcome: free.put(harness.pool.free_slots)
    harness.short.update(range(500))
    for _ in range(500):
        harness.submit(lambda: None, task="async")
        assert free.get(timeout=60) == 1


def test_coroutine_duration_includes_wait_for_blocked_event_loop(make_harness) -> None:
    """The longer duration reduces prefetching while the event loop is blocked."""
    harness = make_harness(2)
    harness.submit(lambda: None, lambda: None, task="blocking")
    harness.wait(lambda: len(harness.ended) == 2, "both have ended")
    jobs, seconds = harness.pool.pop_job_duration_stats()
    assert jobs == 2
    assert (
        seconds > 2.5 * BLOCKED_SECONDS
    )  # The total is three blocking periods with the wait, and two without it.


def test_abandoning_hung_job_makes_room_for_exactly_one_more_job(make_harness) -> None:
    harness = make_harness(1)
    gate, started, stubborn = threading.Event(), threading.Event(), threading.Event()

    def ignore_timeout() -> None:
        try:
            started.set()
            while not gate.is_set():
                threading.Event().wait(0.01)
        except JobTimeout:
            stubborn.set()
            gate.wait()

    (claimed_job,) = harness.submit(ignore_timeout)
    assert started.wait(60)
    harness.pool.terminate_job(claimed_job)
    harness.pool.terminate_job(claimed_job)
    assert (harness.pool.free_slots, claimed_job.outcome_flags.abandoned, harness.pool.is_busy) == (
        1,
        True,
        True,
    )
    assert stubborn.wait(60)

    harness.submit(lambda: None)
    harness.wait(lambda: harness.ended == [1], "the next job has finished")
    gate.set()
    harness.wait(lambda: not harness.pool.is_busy, "the abandoned job has returned")
    assert harness.pool.free_slots == 1
    assert harness.ended == [1]


def test_replacement_thread_that_fails_to_start_is_started_later(make_harness, monkeypatch) -> None:
    harness = make_harness(1)
    gate, started = threading.Event(), threading.Event()
    (claimed_job,) = harness.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)

    def fail_to_start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as system:
        system.setattr(threading.Thread, "start", fail_to_start)
        harness.pool.terminate_job(claimed_job)
        harness.pool.pop_job_duration_stats()
        assert harness.pool.free_slots == 0
    gate.set()
    harness.submit(lambda: None)
    harness.pool.pop_job_duration_stats()
    harness.wait(lambda: harness.ended == [1], "the new thread has run the next one")
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")


def test_pool_can_be_stopped_after_failing_to_start_a_thread(make_harness, monkeypatch) -> None:
    harness = make_harness(1)
    gate, started = threading.Event(), threading.Event()
    (claimed_job,) = harness.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)

    def fail_to_start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail_to_start)
    harness.pool.terminate_job(claimed_job)
    gate.set()
    harness.pool.stop(timeout=1)
    harness.wait(lambda: not harness.pool.is_busy, "the abandoned job has returned")


def test_abandoning_hung_async_job_makes_room_for_the_next_job(make_harness) -> None:
    harness = make_harness(1)
    (claimed_job,) = harness.submit(lambda: None, task="async")
    harness.wait(lambda: bool(harness.coroutines), "the coroutine has started")
    harness.pool.terminate_job(claimed_job)
    assert (harness.pool.free_slots, harness.pool.is_busy) == (1, True)
    harness.wait(lambda: harness.cancelled == [0], "the coroutine is cancelled")
    harness.coroutines[0]()
    harness.wait(lambda: not harness.pool.is_busy, "the coroutine has returned")
    assert (harness.pool.free_slots, harness.ended) == (1, [])
    harness.submit(lambda: None)
    harness.wait(lambda: harness.ended == [1], "the slot is used again")


def test_unstarted_jobs_removed_from_pool_do_not_run(make_harness) -> None:
    harness = make_harness(1)
    gate, started = threading.Event(), threading.Event()
    harness.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)
    waiting = harness.submit(*[lambda: None] * 5)
    assert harness.pool.get_longest_wait_seconds() > 0
    assert harness.pool.take_unstarted_jobs() == waiting
    assert harness.pool.get_longest_wait_seconds() == 0
    gate.set()
    harness.submit(lambda: None)
    harness.wait(lambda: harness.ended == [0, 6], "the later job has finished")
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")


def test_thread_is_reused_if_its_job_finishes_while_being_abandoned(make_harness) -> None:
    """The job is abandoned after it can no longer be interrupted, but before it is counted as finished."""
    harness = make_harness(1)
    gate, started = threading.Event(), threading.Event()
    (claimed_job,) = harness.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)
    (thread_state,) = harness.pool._threads
    thread_state.lock = LockWithReleaseHook(lambda: harness.pool.terminate_job(claimed_job))
    gate.set()
    harness.wait(lambda: harness.ended == [0], "the job has finished")
    harness.submit(lambda: None)
    harness.wait(lambda: harness.ended == [0, 1], "the thread has run the next job")
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")
    assert harness.pool._threads == [thread_state]


class LockWithReleaseHook:
    """A lock that runs a callback after its first release."""

    def __init__(self, then: Callable[[], object]) -> None:
        self._lock = threading.Lock()
        self._then: Callable[[], object] | None = then

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *exc_info: object) -> None:
        self._lock.release()
        then, self._then = self._then, None
        if then is not None:
            then()


@pytest.mark.slow
def test_repeated_job_timeouts_do_not_reduce_worker_concurrency(
    harness: ProcessHarness,
) -> None:
    """A thread interrupted by JobTimeout must not leave a lock held."""
    worker = harness.worker("--concurrency", "4", *LONG_LEASE_FLAGS)
    late = [enqueue(harness, "spin_until_timeout", max_attempts=1) for _ in range(20)]
    for job in late:
        harness.wait_state(job, "failed")
        assert harness.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
    after = [enqueue(harness, "hold", "end") for _ in range(4)]
    harness.wait(lambda: len(harness.notes("started")) == 4, "all slots work")
    harness.open("end")
    for job in after:
        assert harness.wait_state(job, "done")["attempts"] == 1
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.nightly
def test_worker_with_too_many_stuck_threads_drains_and_exits_with_error(harness: ProcessHarness) -> None:
    """The threshold is the number of slots."""
    worker = harness.worker(*LONG_LEASE_FLAGS, "--concurrency", "12")
    drained = enqueue(harness, "hold", "end")
    harness.wait_note("started", drained)
    lost = [enqueue(harness, "block_forever", max_attempts=1) for _ in range(9)]
    lost += [enqueue(harness, "ablock_forever", max_attempts=1) for _ in range(2)]
    for job in lost:
        harness.wait_state(job, "failed")
    harness.assert_remains_true(
        lambda: "threads are stuck" not in worker.output, 7, "the worker continues below the threshold"
    )
    harness.wait_state(enqueue(harness, "block_forever", max_attempts=1), "failed")
    harness.wait(lambda: "threads are stuck" in worker.output, "the stuck threads are logged")
    harness.open("end")
    harness.wait_state(drained, "done")
    assert worker.wait() == 1, worker.output
    lines = [line for line in worker.output.splitlines() if "threads are stuck" in line]
    assert len(lines) == 1
    assert "ERROR 12 threads are stuck" in lines[0]
    assert "tests.worker.tasks.ablock_forever, tests.worker.tasks.block_forever" in lines[0]


@pytest.mark.slow
def test_stuck_job_does_not_exhaust_connection_pool(harness: ProcessHarness) -> None:
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}
    harness.worker(*LONG_LEASE_FLAGS, "--concurrency", "1", settings=settings)
    harness.wait_state(enqueue(harness, "block_forever", max_attempts=1), "failed")
    after = harness.enqueue("report_traces", max_attempts=1)
    harness.wait_state(after, "done")


@pytest.mark.slow
def test_timed_out_job_does_not_leak_idle_database_connection(harness: ProcessHarness) -> None:
    worker = harness.worker(
        *LONG_LEASE_FLAGS, "--concurrency", "1", settings={"database": {"CONN_MAX_AGE": None}}
    )
    harness.wait_state(harness.enqueue("report_traces"), "done")
    assert len(harness.sessions(worker, "job")) == 1
    harness.wait_state(enqueue(harness, "ablock_forever", max_attempts=1), "failed")
    pid = harness.wait_state(harness.enqueue("ask"), "done")["result"]
    harness.wait_state(enqueue(harness, "sleep_too_long", max_attempts=1), "failed")
    assert harness.wait_state(harness.enqueue("ask"), "done")["result"] == pid
    harness.wait(lambda: len(harness.sessions(worker, "job")) == 1, "no other connection is left")
