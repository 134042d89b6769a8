"""What a job may do to its event loop, and how the others get on."""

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
from django_pgqueue.worker.pools import base, coroutines
from django_pgqueue.worker.pools.coroutines import AsyncJobRunner
from testproject.lab.waiting import until
from tests.worker.held import claimed_from, hold

Body = Callable[[], Awaitable[object]]


class Place:
    """Coroutines whose jobs are functions, and what became of them."""

    def __init__(self) -> None:
        self.bodies: dict[ClaimedJob, Body] = {}
        self.begun: list[ClaimedJob] = []
        self.over: queue.SimpleQueue[tuple[ClaimedJob, AttemptOutcome | None]] = queue.SimpleQueue()
        self.coroutines = AsyncJobRunner(
            self, on_finished=lambda holding, ending: self.over.put((holding, ending))
        )

    def start(self, body: Body) -> ClaimedJob:
        holding = hold(claimed_from("q"))
        self.bodies[holding] = body
        self.coroutines.add(holding)
        self.coroutines.start(holding)
        return holding

    def ended(self) -> tuple[ClaimedJob, AttemptOutcome | None]:
        """Return the next that ends."""
        return self.over.get(timeout=60)

    async def arun(self, holding: ClaimedJob) -> None:
        """Do what the coroutines ask of the execution."""
        self.begun.append(holding)
        try:
            await self.bodies[holding]()
        except asyncio.CancelledError:
            return


def loop_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "pgqueue-coroutines"]


def wait_for_loops(number: int) -> None:
    until(lambda: len(loop_threads()) == number, f"{number} loops", within=timedelta(seconds=60))


@pytest.fixture
def place() -> Iterator[Place]:
    place = Place()
    yield place
    place.coroutines.stop(timeout=10)
    assert loop_threads() == []


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    """Give an event to block on, which is set at last."""
    gate = threading.Event()
    yield gate
    gate.set()


async def nothing() -> None:
    pass


def test_jobs_behind_one_that_blocks_its_loop_for_ever_run_once_it_is_given_up(
    place: Place, gate: threading.Event
) -> None:
    blocks = threading.Event()

    async def block() -> None:
        blocks.set()
        gate.wait()

    blocking = place.start(block)
    assert blocks.wait(60)
    behind = [place.start(nothing) for _ in range(3)]
    assert place.coroutines.abandon(blocking)
    later = place.start(nothing)
    assert {place.ended()[0] for _ in range(4)} == {*behind, later}
    assert (len(place.coroutines), place.coroutines.abandoned_count) == (0, 1)
    gate.set()
    wait_for_loops(1)  # the deaf one hears again, and ends
    assert place.begun == [blocking, *behind, later]
    assert place.over.empty()


def test_a_loop_on_which_a_job_was_given_up_runs_its_others_to_their_end(place: Place) -> None:
    end = asyncio.Event()
    loops: queue.SimpleQueue[asyncio.AbstractEventLoop] = queue.SimpleQueue()

    async def wait() -> None:
        loops.put(asyncio.get_running_loop())
        await end.wait()

    long, late = place.start(wait), place.start(wait)
    loop = loops.get(timeout=60)
    assert loops.get(timeout=60) is loop
    assert place.coroutines.abandon(late)
    other = place.start(nothing)
    assert place.ended()[0] is other
    assert len(loop_threads()) == 2
    loop.call_soon_threadsafe(end.set)
    assert place.ended()[0] is long
    wait_for_loops(1)


def test_many_timeouts_leave_no_loops(place: Place) -> None:
    sleeps: queue.SimpleQueue[None] = queue.SimpleQueue()

    async def sleep() -> None:
        sleeps.put(None)
        await asyncio.sleep(3600)

    for _ in range(20):
        holding = place.start(sleep)
        sleeps.get(timeout=60)
        assert place.coroutines.abandon(holding)
    wait_for_loops(0)
    assert place.coroutines.abandoned_count == 0


def test_jobs_that_hang_in_threads_of_their_loop_take_none_from_others(
    place: Place, gate: threading.Event
) -> None:
    """The threads of an event loop's executor are few."""
    hangs: queue.SimpleQueue[None] = queue.SimpleQueue()

    def hang() -> None:
        hangs.put(None)
        gate.wait()

    stuck = [place.start(lambda: asyncio.to_thread(hang)) for _ in range(min(32, (os.cpu_count() or 1) + 4))]
    for _ in stuck:
        hangs.get(timeout=60)
    for holding in stuck:
        assert place.coroutines.abandon(holding)
    after = place.start(lambda: asyncio.to_thread(threading.get_ident))
    assert place.ended()[0] is after


def test_a_job_that_its_loop_has_taken_but_never_comes_to_runs_on_the_next(
    place: Place, gate: threading.Event
) -> None:
    """Both were taken before the first step of either."""
    holds, blocks = threading.Event(), threading.Event()

    async def hold_up() -> None:
        holds.set()
        gate.wait(0.2)

    async def block() -> None:
        blocks.set()
        gate.wait()

    first = place.start(hold_up)
    assert holds.wait(60)
    blocking, behind = place.start(block), place.start(nothing)
    assert place.ended()[0] is first
    assert blocks.wait(60)
    assert place.coroutines.abandon(blocking)
    assert place.ended()[0] is behind


@pytest.mark.parametrize("how", ["on the loop", "in a thread", "in a synchronous part"])
def test_what_a_job_that_never_comes_back_holds_is_counted_until_it_does(
    place: Place, gate: threading.Event, monkeypatch: pytest.MonkeyPatch, how: str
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
    stuck = place.start(bodies[how])
    assert hangs.wait(60)
    assert place.coroutines.clean_up_stuck_jobs() == []
    assert place.coroutines.abandon(stuck)
    until(
        lambda: place.coroutines.clean_up_stuck_jobs() == [stuck.lease.task],
        "it is counted",
        within=timedelta(seconds=60),
    )
    gate.set()
    until(
        lambda: place.coroutines.clean_up_stuck_jobs() == [], "it has come back", within=timedelta(seconds=60)
    )


def test_a_job_that_stops_its_loop_stops_no_other_job(place: Place) -> None:
    async def stop() -> None:
        asyncio.get_running_loop().stop()

    for body in (stop, nothing):
        holding = place.start(body)
        assert place.ended()[0] is holding


def test_what_a_loop_does_next_knows_nothing_of_the_job_that_has_ended() -> None:
    """Nor keeps it: while there is work, one begins the next."""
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


def test_a_job_that_is_cancelled_before_its_first_step_is_given_back(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By another one, which cancels all tasks of the loop. Later Pythons than 3.11 are given that moment here."""
    monkeypatch.setattr(coroutines, "_EAGER_START", {})
    go = threading.Event()

    async def cancel_others() -> None:
        go.wait()
        await asyncio.sleep(0)  # the one behind has a task then, which has not begun
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    canceller = place.start(cancel_others)
    until(lambda: place.begun == [canceller], "it has begun", within=timedelta(seconds=60))
    other = place.start(nothing)
    go.set()
    endings = dict(place.ended() for _ in range(2))
    assert place.begun == [canceller]
    assert endings == {canceller: None, other: AttemptOutcome.released(other.lease)}
    assert len(place.coroutines) == 0


def test_without_a_thread_for_a_loop_a_job_is_put_off_and_the_next_one_tries_again(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as system:
        system.setattr(threading.Thread, "start", refuse)
        refused = place.start(nothing)
    holding, ending = place.ended()
    assert holding is refused
    assert ending is not None
    assert (ending.state, ending.delay, ending.refunds_attempt) == (
        State.SCHEDULED,
        timedelta(seconds=1),
        True,
    )
    assert len(place.coroutines) == 0
    after = place.start(nothing)
    assert place.ended()[0] is after


@pytest.mark.parametrize(
    ("has_executor_map", "runs_sync_code", "cleanups"),
    [(True, True, 1), (True, False, 0), (False, True, 1), (False, False, 1)],
)
def test_cleanup_is_skipped_only_if_asgiref_shows_that_the_job_has_no_thread(
    place: Place, monkeypatch: pytest.MonkeyPatch, has_executor_map: bool, runs_sync_code: bool, cleanups: int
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

    holding = place.start(run_sync_code if runs_sync_code else nothing)
    assert place.ended() == (holding, None)
    assert len(cleanup_threads) == cleanups
    if runs_sync_code:
        assert cleanup_threads == job_threads


def test_job_moves_to_a_new_loop_if_blocked_while_preparing_its_connections(
    place: Place, monkeypatch: pytest.MonkeyPatch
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

    blocker = place.start(block_the_loop)
    until(lambda: place.begun == [blocker], "the first job has started")
    monkeypatch.setattr(coroutines, "enable_reuse", prepare)
    with coroutines.IDLE_CONNECTIONS.reusing(name="test"):
        other = place.start(nothing)
        assert blocked.wait(60)
        assert place.coroutines.abandon(blocker)
        assert place.ended() == (other, None)
    finish.set()
    wait_for_loops(1)
    assert place.begun == [blocker, other]
    assert place.over.empty()
