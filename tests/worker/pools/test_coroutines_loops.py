"""Tests that a job that blocks or stops its event loop does not break other jobs."""

from __future__ import annotations

import asyncio
import os
import queue
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from datetime import timedelta

import pytest
from asgiref.sync import sync_to_async

from django_pgqueue.constants import State
from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.worker.cleanup import IDLE_CONNECTIONS
from django_pgqueue.worker.pools import base, coroutines
from django_pgqueue.worker.pools.coroutines import AsyncJobRunner
from testproject.lab.waiting import until
from tests.worker.factories import make_claimed_job, make_lease_for_queue

Body = Callable[[], Awaitable[object]]


class RunnerHarness:
    """An AsyncJobRunner that runs plain coroutine functions and records their outcomes."""

    def __init__(self) -> None:
        self.bodies: dict[ClaimedJob, Body] = {}
        self.started: list[ClaimedJob] = []
        self.finished: queue.SimpleQueue[tuple[ClaimedJob, AttemptOutcome | None]] = queue.SimpleQueue()
        self.coroutines = AsyncJobRunner(
            self, on_finished=lambda claimed_job, outcome: self.finished.put((claimed_job, outcome))
        )

    def start(self, body: Body) -> ClaimedJob:
        claimed_job = make_claimed_job(make_lease_for_queue("q"))
        self.bodies[claimed_job] = body
        self.coroutines.add(claimed_job)
        self.coroutines.start(claimed_job)
        return claimed_job

    def next_finished(self) -> tuple[ClaimedJob, AttemptOutcome | None]:
        """Wait for the next job to finish and return it with its outcome."""
        return self.finished.get(timeout=60)

    async def arun(self, claimed_job: ClaimedJob) -> None:
        """Run the job's function in place of JobExecutor.arun()."""
        self.started.append(claimed_job)
        try:
            await self.bodies[claimed_job]()
        except asyncio.CancelledError:
            return


def loop_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "pgqueue-coroutines"]


def wait_for_loops(number: int) -> None:
    until(lambda: len(loop_threads()) == number, f"{number} loops", within=timedelta(seconds=60))


@pytest.fixture
def harness() -> Iterator[RunnerHarness]:
    harness = RunnerHarness()
    yield harness
    harness.coroutines.stop(timeout=10)
    assert loop_threads() == []


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    """Yield an event for jobs to block on, and set it after the test."""
    gate = threading.Event()
    yield gate
    gate.set()


async def noop() -> None:
    pass


def test_waiting_jobs_run_after_job_blocking_the_event_loop_is_abandoned(
    harness: RunnerHarness, gate: threading.Event
) -> None:
    blocks = threading.Event()

    async def block() -> None:
        blocks.set()
        gate.wait()

    blocking = harness.start(block)
    assert blocks.wait(60)
    behind = [harness.start(noop) for _ in range(3)]
    assert harness.coroutines.terminate_job(blocking)
    later = harness.start(noop)
    assert {harness.next_finished()[0] for _ in range(4)} == {*behind, later}
    assert (len(harness.coroutines), harness.coroutines.abandoned_job_count) == (0, 1)
    gate.set()
    wait_for_loops(1)  # The blocked loop resumes and exits.
    assert harness.started == [blocking, *behind, later]
    assert harness.finished.empty()


def test_abandoning_one_async_job_does_not_affect_the_others(harness: RunnerHarness) -> None:
    end = asyncio.Event()
    loops: queue.SimpleQueue[asyncio.AbstractEventLoop] = queue.SimpleQueue()

    async def wait() -> None:
        loops.put(asyncio.get_running_loop())
        await end.wait()

    long, late = harness.start(wait), harness.start(wait)
    loop = loops.get(timeout=60)
    assert loops.get(timeout=60) is loop
    assert harness.coroutines.terminate_job(late)
    other = harness.start(noop)
    assert harness.next_finished()[0] is other
    assert len(loop_threads()) == 2
    loop.call_soon_threadsafe(end.set)
    assert harness.next_finished()[0] is long
    wait_for_loops(1)


def test_timeouts_do_not_leak_event_loops(harness: RunnerHarness) -> None:
    sleeps: queue.SimpleQueue[None] = queue.SimpleQueue()

    async def sleep() -> None:
        sleeps.put(None)
        await asyncio.sleep(3600)

    for _ in range(20):
        claimed_job = harness.start(sleep)
        sleeps.get(timeout=60)
        assert harness.coroutines.terminate_job(claimed_job)
    wait_for_loops(0)
    assert harness.coroutines.abandoned_job_count == 0


def test_hung_async_jobs_do_not_exhaust_the_asyncio_thread_pool(
    harness: RunnerHarness, gate: threading.Event
) -> None:
    """An event loop's default executor has a limited number of threads."""
    hangs: queue.SimpleQueue[None] = queue.SimpleQueue()

    def hang() -> None:
        hangs.put(None)
        gate.wait()

    stuck = [
        harness.start(lambda: asyncio.to_thread(hang)) for _ in range(min(32, (os.cpu_count() or 1) + 4))
    ]
    for _ in stuck:
        hangs.get(timeout=60)
    for claimed_job in stuck:
        assert harness.coroutines.terminate_job(claimed_job)
    after = harness.start(lambda: asyncio.to_thread(threading.get_ident))
    assert harness.next_finished()[0] is after


def test_unstarted_job_on_blocked_event_loop_moves_to_new_loop(
    harness: RunnerHarness, gate: threading.Event
) -> None:
    """The event loop receives both jobs before either of them starts."""
    holds, blocks = threading.Event(), threading.Event()

    async def hold_up() -> None:
        holds.set()
        gate.wait(0.2)

    async def block() -> None:
        blocks.set()
        gate.wait()

    first = harness.start(hold_up)
    assert holds.wait(60)
    blocking, behind = harness.start(block), harness.start(noop)
    assert harness.next_finished()[0] is first
    assert blocks.wait(60)
    assert harness.coroutines.terminate_job(blocking)
    assert harness.next_finished()[0] is behind


@pytest.mark.parametrize("how", ["on the loop", "in a thread", "in a synchronous part"])
def test_hung_async_job_is_reported_as_stuck_until_it_returns(
    harness: RunnerHarness, gate: threading.Event, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(base, "STUCK_AFTER_SECONDS", 0.1)
    monkeypatch.setattr(coroutines, "STUCK_AFTER_SECONDS", 0.1)
    hangs = threading.Event()

    def hang() -> None:
        hangs.set()
        gate.wait()

    async def block() -> None:
        hang()

    bodies: dict[str, Body] = {
        "on the loop": block,
        "in a thread": lambda: asyncio.to_thread(hang),
        "in a synchronous part": sync_to_async(hang),
    }
    stuck = harness.start(bodies[how])
    assert hangs.wait(60)
    assert harness.coroutines.clean_up_stuck_jobs() == []
    assert harness.coroutines.terminate_job(stuck)
    until(
        lambda: harness.coroutines.clean_up_stuck_jobs() == [stuck.lease.task],
        "the job is reported as stuck",
        within=timedelta(seconds=60),
    )
    gate.set()
    until(
        lambda: harness.coroutines.clean_up_stuck_jobs() == [],
        "the job is no longer stuck",
        within=timedelta(seconds=60),
    )


def test_job_that_stops_its_event_loop_does_not_stop_other_jobs(harness: RunnerHarness) -> None:
    async def stop() -> None:
        asyncio.get_running_loop().stop()

    for body in (stop, noop):
        claimed_job = harness.start(body)
        assert harness.next_finished()[0] is claimed_job


def test_event_loop_callback_does_not_inherit_job_context_vars() -> None:
    """Each finishing job starts the next, so an inherited context would also leak memory."""
    own: ContextVar[str] = ContextVar("of a job")
    seen: queue.SimpleQueue[str | None] = queue.SimpleQueue()
    loop = coroutines.EventLoopThread()

    async def job() -> None:
        own.set("its own")
        loop.call_soon(lambda: seen.put(own.get(None)))

    loop.call_soon(lambda: loop.create_task(job(), on_done=lambda: None))
    assert seen.get(timeout=60) is None
    loop.stop()
    loop.join(60)


def test_job_cancelled_before_its_coroutine_starts_is_released(
    harness: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another job cancels all asyncio tasks. Eager start is disabled to reproduce Python 3.11's timing."""
    monkeypatch.setattr(coroutines, "_EAGER_START", {})
    go = threading.Event()

    async def cancel_others() -> None:
        go.wait()
        await asyncio.sleep(0)  # The next job now has an unstarted asyncio task.
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    canceller = harness.start(cancel_others)
    until(lambda: harness.started == [canceller], "the first job has started", within=timedelta(seconds=60))
    other = harness.start(noop)
    go.set()
    outcomes = dict(harness.next_finished() for _ in range(2))
    assert harness.started == [canceller]
    assert outcomes == {canceller: None, other: AttemptOutcome.released(other.lease)}
    assert len(harness.coroutines) == 0


def test_job_is_postponed_if_event_loop_thread_cannot_start(
    harness: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_to_start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as system:
        system.setattr(threading.Thread, "start", fail_to_start)
        postponed = harness.start(noop)
    claimed_job, outcome = harness.next_finished()
    assert claimed_job is postponed
    assert outcome is not None
    assert (outcome.state, outcome.delay, outcome.refunds_attempt) == (
        State.SCHEDULED,
        timedelta(seconds=1),
        True,
    )
    assert len(harness.coroutines) == 0
    after = harness.start(noop)
    assert harness.next_finished()[0] is after


@pytest.mark.parametrize(
    ("has_executor_map", "runs_sync_code", "cleanups"),
    [(True, True, 1), (True, False, 0), (False, True, 1), (False, False, 1)],
)
def test_connections_are_closed_after_async_job_that_ran_sync_code(
    harness: RunnerHarness,
    monkeypatch: pytest.MonkeyPatch,
    has_executor_map: bool,
    runs_sync_code: bool,
    cleanups: int,
) -> None:
    if not has_executor_map:
        # asgiref itself needs the attribute, so hide it only from the pool.
        monkeypatch.setattr(coroutines, "SyncToAsync", object)
    job_threads: list[threading.Thread] = []
    cleanup_threads: list[threading.Thread] = []
    monkeypatch.setattr(
        coroutines, "close_all_connections", lambda: cleanup_threads.append(threading.current_thread())
    )

    async def run_sync_code() -> None:
        job_threads.append(await sync_to_async(threading.current_thread)())

    claimed_job = harness.start(run_sync_code if runs_sync_code else noop)
    assert harness.next_finished() == (claimed_job, None)
    assert len(cleanup_threads) == cleanups
    if runs_sync_code:
        assert cleanup_threads == job_threads


def test_job_that_is_starting_moves_off_a_blocked_event_loop(
    harness: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    preparing, blocked, finish = threading.Event(), threading.Event(), threading.Event()

    async def block_the_loop() -> None:
        while not preparing.is_set():
            await asyncio.sleep(0.01)
        blocked.set()
        finish.wait(60)

    def prepare(sessions: object) -> None:
        preparing.set()
        blocked.wait(60)

    blocker = harness.start(block_the_loop)
    until(lambda: harness.started == [blocker], "the first job has started")
    monkeypatch.setattr(coroutines, "configure_async_job_connections", prepare)
    with IDLE_CONNECTIONS.connection_reuse_scope(name="test"):
        other = harness.start(noop)
        assert blocked.wait(60)
        assert harness.coroutines.terminate_job(blocker)
        assert harness.next_finished() == (other, None)
    finish.set()
    wait_for_loops(1)
    assert harness.started == [blocker, other]
    assert harness.finished.empty()
