"""The thread pool alone: whose slot a job has, and when it is free again."""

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
from tests.support.stage import Stage
from tests.worker.held import hold, lease_of
from tests.worker.tools import LONG, enqueue

BLOCKED_SECONDS = 0.3
WITHIN = timedelta(seconds=60)


class Place:
    """A pool whose jobs are functions, and what became of them."""

    def __init__(self, size: int) -> None:
        self.bodies: dict[int, Callable[[], object]] = {}
        self.ended: list[int] = []
        self.coroutines: dict[int, Callable[[], object]] = {}  # each ends one
        self.cancelled: list[int] = []
        self.short: set[int] = set()  # coroutines that end at once
        self.pool = ThreadPool(
            size,
            executor=self,
            on_finished=lambda holding, ending: self.ended.append(holding.lease.job_id),
            name="a pool",
        )
        self.pool.start()

    def submit(self, *bodies: Callable[[], object], task: str = "sync") -> list[ClaimedJob]:
        holdings = [holding_of(len(self.bodies) + number, task) for number in range(len(bodies))]
        self.bodies |= {holding.lease.job_id: body for holding, body in zip(holdings, bodies, strict=True)}
        self.pool.submit(holdings)
        return holdings

    def wait(self, holds: Callable[[], bool], what: str) -> None:
        until(holds, what, within=WITHIN)

    # What a pool asks of the execution.

    def is_async(self, holding: ClaimedJob) -> bool:
        return holding.lease.task != "sync"

    is_known_as_async = is_async

    def run(self, holding: ClaimedJob) -> None:
        try:
            self.bodies[holding.lease.job_id]()
        except JobTimeout:
            return

    async def arun(self, holding: ClaimedJob) -> None:
        """Wait to be ended, whatever comes between; or end at once, or block the event loop once two are here."""
        if holding.lease.task == "blocking":
            if not self.ended:
                until(lambda: len(self.pool._coroutines) == 2, "the other one is here", within=WITHIN)
            threading.Event().wait(BLOCKED_SECONDS)
            return
        if holding.lease.job_id in self.short:
            return
        end, loop = asyncio.Event(), asyncio.get_running_loop()
        self.coroutines[holding.lease.job_id] = lambda: loop.call_soon_threadsafe(end.set)
        while not end.is_set():
            try:
                await end.wait()
            except asyncio.CancelledError:
                self.cancelled.append(holding.lease.job_id)


def holding_of(number: int, task: str) -> ClaimedJob:
    return hold(lease_of(job_id=number, task=task))


@pytest.fixture
def place() -> Iterator[Any]:
    made: list[Place] = []

    def make(size: int) -> Place:
        made.append(Place(size))
        return made[-1]

    yield make
    for each in made:
        each.pool.stop(timeout=10)


def test_every_job_runs_once_and_no_more_at_once_than_there_are_slots(place) -> None:
    here = place(3)
    at_once: list[int] = []
    running: set[int] = set()

    def body() -> None:
        running.add(threading.get_ident())
        at_once.append(len(running))
        threading.Event().wait(0.0005)
        running.discard(threading.get_ident())

    here.submit(*[body] * 500)
    here.wait(lambda: len(here.ended) == 500, "all have ended")
    assert sorted(here.ended) == list(range(500))
    assert max(at_once) == 3
    here.wait(lambda: here.pool.free_slots == 3, "every slot is free")
    assert here.pool.take_duration_stats()[0] == 500
    assert here.pool.take_duration_stats() == (0, 0.0)


def test_short_jobs_run_on_one_thread_and_one_that_blocks_holds_up_none_of_the_others(
    place, monkeypatch
) -> None:
    here = place(4)
    threads: set[int] = set()
    here.submit(*[lambda: None] * 50)
    here.wait(lambda: len(here.ended) == 50, "all have ended")
    here.wait(lambda: here.pool.free_slots == 4, "every slot is free")
    here.pool.take_duration_stats()  # short ones, it says

    with monkeypatch.context() as alone:
        alone.setattr(
            here.pool._waker, "request_check", lambda: None
        )  # which wakes others if the first has no turn
        here.submit(*[lambda: threads.add(threading.get_ident())] * 200)
        here.wait(lambda: len(here.ended) == 250, "all have ended")
    assert len(threads) == 1

    gate = threading.Event()
    here.submit(gate.wait, gate.wait, *[lambda: None] * 20)
    here.wait(lambda: len(here.ended) == 270, "all others have ended")
    assert {250, 251}.isdisjoint(here.ended)
    gate.set()
    here.wait(lambda: len(here.ended) == 272, "these too")


def test_while_coroutines_have_all_slots_no_thread_is_woken_for_those_that_wait(place) -> None:
    here = place(2)
    here.submit(*[lambda: None] * 4, task="async")
    here.wait(lambda: len(here.coroutines) == 2, "two have begun")
    assert (here.pool.free_slots, here.pool._count_runnable()) == (
        -2,
        0,
    )  # two wait, and the usher has none to wake a thread for
    for number in range(4):
        here.wait(lambda number=number: number in here.coroutines, "it has begun")
        here.coroutines[number]()
    here.wait(lambda: here.ended == [0, 1, 2, 3], "each had its turn")


def test_a_coroutine_that_a_thread_takes_in_the_moment_another_one_ends_is_not_lost(place) -> None:
    """Both would begin it, and neither did: it stayed claimed for as long as the worker lived."""
    here = place(2)
    gate = threading.Event()
    here.submit(lambda: None, task="async")
    here.wait(lambda: 0 in here.coroutines, "a coroutine has a slot")
    here.submit(gate.wait)
    here.wait(lambda: here.pool.free_slots == 0, "and a thread the other one")
    here.submit(lambda: None, task="async")
    here.short.add(2)

    def look(holding: ClaimedJob) -> bool:
        """Answer the event loop only once a thread has taken the job that it asks about."""
        here.pool._wake_threads(1)
        here.wait(lambda: not here.pool._waiting, "a thread has taken it")
        started = here.pool._coroutines.attempts.values()
        here.wait(lambda: any(each.submitted_at for each in list(started)), "and has started it")
        return True

    here.is_known_as_async = look
    here.coroutines[0]()
    here.wait(lambda: 2 in here.ended, "it has run")
    gate.set()
    here.wait(lambda: here.pool.free_slots == 2, "both slots are free")


def test_without_an_event_loop_every_coroutine_that_waits_is_put_off(place, monkeypatch) -> None:
    """However many there are: none ends inside the end of another."""

    def refuse() -> None:
        raise OSError("Too many open files")

    monkeypatch.setattr("django_pgqueue.worker.pools.coroutines.EventLoopThread", refuse)
    here = place(1)
    here.submit(*[lambda: None] * 1000, task="async")
    here.wait(lambda: len(here.ended) == 1000, "all have ended")
    here.wait(lambda: here.pool.free_slots == 1, "the slot is free")


def test_a_thread_that_finds_a_slot_only_reserved_is_called_again(place, monkeypatch) -> None:
    here = place(2)
    gate = threading.Event()
    here.submit(lambda: None, task="async")
    here.submit(gate.wait)
    here.wait(lambda: 0 in here.coroutines and here.pool.free_slots == 0, "both slots are taken")
    here.submit(lambda: None, lambda: None, task="async")
    here.short |= {2, 3}
    coroutines = here.pool._coroutines
    reserve, release = coroutines.reserve_slot, coroutines.release_slot

    def have_no_slot() -> None:
        reserve()
        here.pool._size = 0

    def look_first() -> None:
        here.pool._size = 2
        here.pool._wake_threads(1)
        here.wait(lambda: not any(post.wakeup_pending for post in here.pool._threads), "a thread looks")
        here.wait(
            lambda: here.pool._busy_slots == 2, "and sleeps again"
        )  # the one that blocks, and the reserved slot
        release()

    monkeypatch.setattr(coroutines, "reserve_slot", have_no_slot)
    monkeypatch.setattr(coroutines, "release_slot", look_first)
    here.coroutines[0]()
    here.wait(lambda: {0, 2, 3} <= set(here.ended), "the others run, beside the one that blocks")
    gate.set()


def test_a_coroutine_has_the_slot_until_it_ends(place) -> None:
    here = place(1)
    here.submit(lambda: None, task="async")
    here.wait(lambda: bool(here.coroutines), "it is handed over")
    here.submit(lambda: None)
    assert here.pool.free_slots == -1
    assert here.ended == []
    here.coroutines[0]()
    here.wait(lambda: here.ended == [0, 1], "both have ended, in turn")
    here.wait(lambda: here.pool.free_slots == 1, "the slot is free")
    assert not here.pool.is_busy


def test_the_end_of_a_coroutine_finds_its_slot_free(place) -> None:
    """However short it is: the loop claims then, and is told no second time."""
    here = place(1)
    free: queue.SimpleQueue[int] = queue.SimpleQueue()
    here.pool._on_finished = lambda holding, ending: free.put(here.pool.free_slots)
    here.short.update(range(500))
    for _ in range(500):
        here.submit(lambda: None, task="async")
        assert free.get(timeout=60) == 1


def test_a_coroutine_that_waits_behind_one_that_blocks_counts_its_wait(place) -> None:
    """So that no more are claimed ahead for an event loop that is held up."""
    here = place(2)
    here.submit(lambda: None, lambda: None, task="blocking")
    here.wait(lambda: len(here.ended) == 2, "both have ended")
    jobs, seconds = here.pool.take_duration_stats()
    assert jobs == 2
    assert (
        seconds > 2.5 * BLOCKED_SECONDS
    )  # one, and two of them for the one that waited; two without the wait


def test_a_job_that_is_given_up_leaves_its_slot_at_once_and_is_counted_once(place) -> None:
    here = place(1)
    gate, started, stubborn = threading.Event(), threading.Event(), threading.Event()

    def never_mind() -> None:
        started.set()
        while not gate.is_set():
            try:
                gate.wait(0.01)
            except JobTimeout:
                stubborn.set()

    (holding,) = here.submit(never_mind)
    assert started.wait(60)
    here.pool.abandon(holding)
    here.pool.abandon(holding)
    assert (here.pool.free_slots, holding.outcome_flags.abandoned, here.pool.is_busy) == (1, True, True)
    assert stubborn.wait(60)

    here.submit(lambda: None)
    here.wait(lambda: here.ended == [1], "another one has the slot")
    gate.set()
    here.wait(lambda: not here.pool.is_busy, "the stubborn one is gone")
    assert here.pool.free_slots == 1
    assert here.ended == [1]


def test_a_thread_that_cannot_be_replaced_now_is_replaced_later(place, monkeypatch) -> None:
    here = place(1)
    gate, started = threading.Event(), threading.Event()
    (holding,) = here.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as system:
        system.setattr(threading.Thread, "start", refuse)
        here.pool.abandon(holding)
        here.pool.take_duration_stats()
        assert here.pool.free_slots == 0
    gate.set()
    here.submit(lambda: None)
    here.pool.take_duration_stats()
    here.wait(lambda: here.ended == [1], "the new thread has run the next one")
    here.wait(lambda: here.pool.free_slots == 1, "the slot is free")


def test_a_pool_without_a_thread_can_be_stopped(place, monkeypatch) -> None:
    here = place(1)
    gate, started = threading.Event(), threading.Event()
    (holding,) = here.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    here.pool.abandon(holding)
    gate.set()
    here.pool.stop(timeout=1)
    here.wait(lambda: not here.pool.is_busy, "the one that was given up has ended")


def test_a_coroutine_that_ignores_its_cancellation_leaves_its_slot_too(place) -> None:
    here = place(1)
    (holding,) = here.submit(lambda: None, task="async")
    here.wait(lambda: bool(here.coroutines), "it is handed over")
    here.pool.abandon(holding)
    assert (here.pool.free_slots, here.pool.is_busy) == (1, True)
    here.wait(lambda: here.cancelled == [0], "it is cancelled")
    here.coroutines[0]()
    here.wait(lambda: not here.pool.is_busy, "it has ended")
    assert (here.pool.free_slots, here.ended) == (1, [])
    here.submit(lambda: None)
    here.wait(lambda: here.ended == [1], "the slot is used again")


def test_what_was_taken_back_does_not_run_and_takes_no_turn(place) -> None:
    here = place(1)
    gate, started = threading.Event(), threading.Event()
    here.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)
    waiting = here.submit(*[lambda: None] * 5)
    assert here.pool.longest_wait() > 0
    assert here.pool.take_unstarted() == waiting
    assert here.pool.longest_wait() == 0
    gate.set()
    here.submit(lambda: None)
    here.wait(lambda: here.ended == [0, 6], "the one that came later has run")
    here.wait(lambda: here.pool.free_slots == 1, "the slot is free")


def test_a_job_that_is_given_up_just_as_it_ends_keeps_its_thread(place) -> None:
    """It is too late to interrupt it: the thread has let go of it, and has not counted it yet."""
    here = place(1)
    gate, started = threading.Event(), threading.Event()
    (holding,) = here.submit(lambda: (started.set(), gate.wait()))
    assert started.wait(60)
    (post,) = here.pool._threads
    post.lock = AbandonsAfterwards(lambda: here.pool.abandon(holding))
    gate.set()
    here.wait(lambda: here.ended == [0], "it has ended")
    here.submit(lambda: None)
    here.wait(lambda: here.ended == [0, 1], "its thread goes on")
    here.wait(lambda: here.pool.free_slots == 1, "the slot is free")
    assert here.pool._threads == [post]


class AbandonsAfterwards:
    """A lock after which something happens, the first time."""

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


def test_after_twenty_timeouts_in_a_row_every_slot_still_works_and_the_worker_stops(stage: Stage) -> None:
    """A thread that is told of its timeout takes no lock along."""
    worker = stage.worker("--concurrency", "4", *LONG)
    late = [enqueue(stage, "spin_in_vain", max_attempts=1) for _ in range(20)]
    for job in late:
        stage.wait_state(job, "failed")
        assert stage.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
    after = [enqueue(stage, "hold", "end") for _ in range(4)]
    stage.wait(lambda: len(stage.notes("started")) == 4, "all slots work")
    stage.open("end")
    for job in after:
        assert stage.wait_state(job, "done")["attempts"] == 1
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
def test_a_worker_that_has_lost_too_many_threads_drains_and_fails_saying_why(stage: Stage) -> None:
    """As many as it has slots: of one less it says nothing."""
    worker = stage.worker(*LONG, "--concurrency", "12")
    drained = enqueue(stage, "hold", "end")
    stage.wait_note("started", drained)
    lost = [enqueue(stage, "never_come_back", max_attempts=1) for _ in range(9)]
    lost += [enqueue(stage, "anever_come_back", max_attempts=1) for _ in range(2)]
    for job in lost:
        stage.wait_state(job, "failed")
    stage.stays(lambda: "threads are stuck" not in worker.output, 7, "one less is no reason to leave")
    stage.wait_state(enqueue(stage, "never_come_back", max_attempts=1), "failed")
    stage.wait(lambda: "threads are stuck" in worker.output, "it says why it leaves")
    stage.open("end")
    stage.wait_state(drained, "done")
    assert worker.wait() == 1, worker.output
    lines = [line for line in worker.output.splitlines() if "threads are stuck" in line]
    assert len(lines) == 1
    assert "ERROR 12 threads are stuck" in lines[0]
    assert "tests.worker.tasks.anever_come_back, tests.worker.tasks.never_come_back" in lines[0]


@pytest.mark.slow
def test_a_job_that_never_comes_back_leaves_its_place_in_the_pool_of_sessions(stage: Stage) -> None:
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}
    stage.worker(*LONG, "--concurrency", "1", settings=settings)
    stage.wait_state(enqueue(stage, "never_come_back", max_attempts=1), "failed")
    after = stage.enqueue("report_traces", max_attempts=1)
    stage.wait_state(after, "done")


def test_abandoned_job_does_not_strand_idle_connection(stage: Stage) -> None:
    worker = stage.worker(*LONG, "--concurrency", "1", settings={"database": {"CONN_MAX_AGE": None}})
    stage.wait_state(stage.enqueue("report_traces"), "done")
    assert len(stage.sessions(worker, "job")) == 1
    stage.wait_state(enqueue(stage, "anever_come_back", max_attempts=1), "failed")
    pid = stage.wait_state(stage.enqueue("ask"), "done")["result"]
    stage.wait_state(enqueue(stage, "sleep_too_long", max_attempts=1), "failed")
    assert stage.wait_state(stage.enqueue("ask"), "done")["result"] == pid
    stage.wait(lambda: len(stage.sessions(worker, "job")) == 1, "no other connection is left")
