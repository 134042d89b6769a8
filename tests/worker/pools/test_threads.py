"""Tests for slot accounting and job scheduling in the thread pool."""

import asyncio
import gc
import logging
import queue
import threading
import weakref
from collections.abc import Callable
from datetime import timedelta

import pytest

from django_pgqueue.current_job import CURRENT_JOB
from django_pgqueue.exceptions import Snooze
from django_pgqueue.jobs.start import CommittedStart
from django_pgqueue.worker.loop.planning import Prefetcher
from django_pgqueue.worker.pools import threads
from tests.support.harness import ProcessHarness
from tests.worker.pools.harness import SECONDS, MakeHarness, anoop, fail_to_start_thread, make_harness, noop
from tests.worker.subprocesses import LONG_LEASE_FLAGS, TASKS

__all__ = ["make_harness"]  # the fixture


def test_each_job_runs_once_within_concurrency_limit(make_harness: MakeHarness) -> None:
    harness = make_harness(3)
    concurrency_samples: list[int] = []
    running: set[int] = set()

    def body() -> None:
        running.add(threading.get_ident())
        concurrency_samples.append(len(running))
        threading.Event().wait(0.0005)
        running.discard(threading.get_ident())

    harness.run(*[body] * 500)
    assert (len(concurrency_samples), max(concurrency_samples)) == (500, 3)
    harness.wait(lambda: sorted(harness.ended) == list(range(500)), "each job has one outcome")
    harness.wait(lambda: harness.pool.free_slots == 3, "every slot is free")


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_consecutive_failures_do_not_keep_each_other_alive(
    make_harness: MakeHarness, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    """A traceback leads to the slot's frames, which refer to the outcome of the slot's previous job."""
    for name in ("django_pgqueue", "django.tasks"):  # Captured records would keep the errors.
        caplog.set_level(logging.CRITICAL, logger=name)
    harness = make_harness(1)
    harness.max_attempts = 1  # The slot remembers only such jobs.
    errors: weakref.WeakSet[Exception] = weakref.WeakSet()

    class Declined(Exception):
        pass

    def fail() -> None:
        errors.add(error := Declined())
        raise error

    async def afail() -> None:
        fail()

    for _ in range(20):
        (job,) = harness.submit(afail if is_async else fail)
        harness.wait(harness.registry.pop_pending_outcomes, "the outcome is pending")
        harness.registry.remove([job.lease])
    gc.collect()
    assert job.outcome.cause in errors
    assert len(errors) <= 3


def test_pool_uses_additional_threads_only_when_jobs_block(
    make_harness: MakeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(threads, "SHORT_JOB_SECONDS", SECONDS)  # Jobs are short on a slow machine too.
    harness = make_harness(4)
    used: set[int] = set()
    harness.run(*[noop] * 50)
    harness.wait(lambda: not harness.pool._waker._check_requested.is_set(), "the waker is idle")
    harness.wait(lambda: not any(each.has_pending_wakeup for each in harness.pool._threads), "all have woken")
    harness.wait(lambda: harness.pool.free_slots == 4, "every slot is free")

    with monkeypatch.context() as alone:
        # The waker would wake more threads if the first were delayed.
        alone.setattr(harness.pool._waker, "start_monitoring_waiting_jobs", lambda: None)
        harness.run(*[lambda: used.add(threading.get_ident())] * 200)
    assert len(used) == 1

    first, second, *others = harness.submit(harness.gate.wait, harness.gate.wait, *[noop] * 20)
    assert harness.wait_for_results(*others) == ["done"] * 20
    assert not (first.has_ended or second.has_ended)
    harness.gate.set()
    assert harness.wait_for_results(first, second) == ["done", "done"]


def test_async_job_counts_toward_concurrency_until_it_finishes(make_harness: MakeHarness) -> None:
    harness, started = make_harness(1), threading.Event()

    async def wait_for_gate() -> None:
        started.set()
        await asyncio.to_thread(harness.gate.wait)

    harness.submit(wait_for_gate)
    assert started.wait(SECONDS)
    harness.submit(noop, anoop)
    assert (harness.pool.free_slots, harness.ended) == (-2, [])
    harness.gate.set()
    harness.wait(lambda: harness.ended == [0, 1, 2], "all have ended, in turn")
    harness.wait(
        lambda: harness.pool.free_slots == 1 and not harness.pool.has_jobs_in_this_process, "the slot is free"
    )


@pytest.mark.parametrize("body", [noop, anoop])
def test_pool_has_room_for_next_job_as_soon_as_job_has_ended(
    make_harness: MakeHarness, body: Callable[[], object]
) -> None:
    """The worker loop claims when it receives the outcome, and is not woken a second time."""
    harness = make_harness(1)
    free: queue.SimpleQueue[int] = queue.SimpleQueue()
    for _ in range(200):
        job = harness.create_job(body)
        job.observe(lambda job, old, new: job.has_ended and free.put(harness.pool.free_slots))
        harness.pool.submit([job])
        assert free.get(timeout=SECONDS) == 1


def test_terminating_hung_job_makes_room_for_exactly_one_more_job(make_harness: MakeHarness) -> None:
    harness = make_harness(1)
    started = threading.Event()
    (job,) = harness.submit(lambda: (started.set(), harness.gate.wait()))
    assert started.wait(SECONDS)
    harness.supervisor.cancel(job, forced=True)
    harness.pool.terminate(job)
    assert (harness.pool.free_slots, harness.pool.has_jobs_in_this_process) == (1, True)

    harness.run(noop)
    harness.gate.set()
    harness.wait(lambda: not harness.pool.has_jobs_in_this_process, "the abandoned job has returned")
    assert (harness.pool.free_slots, harness.ended) == (1, [0, 1])
    assert harness.wait_for_results(job) == ["cancelled"]


def test_terminating_hung_async_job_makes_room_for_the_next_job(make_harness: MakeHarness) -> None:
    harness = make_harness(1)
    started, stubborn = threading.Event(), threading.Event()

    async def ignore_cancellation() -> None:
        try:
            started.set()
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            stubborn.set()
            await asyncio.to_thread(harness.gate.wait)

    (job,) = harness.submit(ignore_cancellation)
    assert started.wait(SECONDS)
    harness.supervisor.cancel(job, forced=True)
    assert (harness.pool.free_slots, harness.pool.has_jobs_in_this_process) == (1, True)
    assert stubborn.wait(SECONDS)
    harness.run(anoop)
    harness.gate.set()
    harness.wait(lambda: not harness.pool.has_jobs_in_this_process, "the coroutine has returned")
    assert (harness.pool.free_slots, harness.ended) == (1, [0, 1])
    assert harness.wait_for_results(job) == ["cancelled"]


def test_replacement_thread_that_fails_to_start_is_started_later(
    make_harness: MakeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness, started = make_harness(1), threading.Event()
    (job,) = harness.submit(lambda: (started.set(), harness.gate.wait()))
    assert started.wait(SECONDS)
    with monkeypatch.context() as system:
        system.setattr(threading.Thread, "start", fail_to_start_thread)
        harness.supervisor.cancel(job, forced=True)
        harness.pool.clean_up()
        assert (harness.pool.free_slots, harness.pool.is_ready) == (0, False)
    harness.gate.set()
    (later,) = harness.submit(noop)
    harness.pool.clean_up()
    assert harness.wait_for_results(later) == ["done"]
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")


def test_pool_can_be_stopped_after_failing_to_start_a_thread(
    make_harness: MakeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness, started = make_harness(1), threading.Event()
    (job,) = harness.submit(lambda: (started.set(), harness.gate.wait()))
    assert started.wait(SECONDS)
    monkeypatch.setattr(threading.Thread, "start", fail_to_start_thread)
    harness.supervisor.cancel(job, forced=True)
    harness.gate.set()
    harness.pool.stop(timeout=1)
    harness.wait(lambda: not harness.pool.has_jobs_in_this_process, "the abandoned job has returned")


def test_unstarted_jobs_removed_from_pool_do_not_run(make_harness: MakeHarness) -> None:
    harness, started = make_harness(1), threading.Event()
    harness.submit(lambda: (started.set(), harness.gate.wait()))
    assert started.wait(SECONDS)
    waiting = harness.submit(*[noop] * 5)
    assert harness.pool.get_longest_wait_seconds() > 0
    assert harness.pool.take_unstarted_jobs() == waiting
    assert harness.pool.get_longest_wait_seconds() == 0
    harness.gate.set()
    harness.submit(noop)
    harness.wait(lambda: harness.ended == [0, 6], "the later job has finished")
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")


def test_thread_is_reused_if_its_job_finishes_while_being_terminated(make_harness: MakeHarness) -> None:
    """The job is terminated after it can no longer be interrupted, but before its thread ends the attempt."""
    harness, started = make_harness(1), threading.Event()
    (job,) = harness.submit(lambda: (started.set(), harness.gate.wait()))
    assert started.wait(SECONDS)
    (thread,) = harness.pool._threads
    thread.lock = LockWithReleaseHook(lambda: harness.supervisor.cancel(job, forced=True))
    harness.gate.set()
    assert harness.wait_for_results(job) == ["cancelled"]
    harness.run(noop)
    harness.wait(lambda: harness.pool.free_slots == 1, "the slot is free")
    assert harness.pool._threads == [thread]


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
@pytest.mark.threads
def test_repeated_job_timeouts_do_not_reduce_worker_concurrency(
    harness: ProcessHarness,
) -> None:
    worker = harness.worker("--concurrency", "4", *LONG_LEASE_FLAGS)
    late = [harness.enqueue(f"{TASKS}.spin_until_timeout", max_attempts=1) for _ in range(20)]
    for job in late:
        harness.wait_state(job, "failed")
        assert harness.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
    after = [harness.enqueue(f"{TASKS}.hold", "end") for _ in range(4)]
    harness.wait(lambda: len(harness.notes("started")) == 4, "all slots work")
    harness.open("end")
    for job in after:
        assert harness.wait_state(job, "done")["attempts"] == 1
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.nightly
@pytest.mark.threads
def test_worker_with_too_many_stuck_threads_drains_and_exits_with_error(harness: ProcessHarness) -> None:
    """The threshold is the number of slots."""
    worker = harness.worker(*LONG_LEASE_FLAGS, "--concurrency", "12")
    drained = harness.enqueue(f"{TASKS}.hold", "end")
    harness.wait_note("started", drained)
    lost = [harness.enqueue(f"{TASKS}.block_forever", max_attempts=1) for _ in range(10)]
    lost.append(harness.enqueue(f"{TASKS}.ablock_forever", max_attempts=1))
    for job in lost:
        harness.wait_state(job, "failed")
    harness.assert_remains_true(
        lambda: "threads are stuck" not in worker.output, 7, "the worker continues below the threshold"
    )
    harness.wait_state(harness.enqueue(f"{TASKS}.block_forever", max_attempts=1), "failed")
    harness.wait(lambda: "threads are stuck" in worker.output, "the stuck threads are logged")
    harness.open("end")
    harness.wait_state(drained, "done")
    assert worker.wait() == 1, worker.output
    lines = [line for line in worker.output.splitlines() if "threads are stuck" in line]
    assert len(lines) == 1
    assert "ERROR 12 threads are stuck" in lines[0]
    assert "tests.worker.tasks.ablock_forever, tests.worker.tasks.block_forever" in lines[0]


@pytest.mark.slow
@pytest.mark.threads
def test_stuck_job_does_not_exhaust_connection_pool(harness: ProcessHarness) -> None:
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}
    harness.worker(*LONG_LEASE_FLAGS, "--concurrency", "2", settings=settings)
    harness.wait_state(harness.enqueue(f"{TASKS}.block_forever", max_attempts=1), "failed")
    after = harness.enqueue("report_traces", max_attempts=1)
    harness.wait_state(after, "done")


@pytest.mark.slow
@pytest.mark.threads
def test_timed_out_job_does_not_leak_idle_database_connection(harness: ProcessHarness) -> None:
    worker = harness.worker(
        *LONG_LEASE_FLAGS, "--concurrency", "1", settings={"database": {"CONN_MAX_AGE": None}}
    )
    harness.wait_state(harness.enqueue("report_traces"), "done")
    assert len(harness.sessions(worker, "job")) == 1
    harness.wait_state(harness.enqueue(f"{TASKS}.ablock_forever", max_attempts=1), "failed")
    pid = harness.wait_state(harness.enqueue("ask"), "done")["result"]
    harness.wait_state(harness.enqueue(f"{TASKS}.sleep_too_long", max_attempts=1), "failed")
    # The thread that replaces the interrupted one has its own connection.
    assert harness.wait_state(harness.enqueue("ask"), "done")["result"] != pid
    harness.wait(lambda: len(harness.sessions(worker, "job")) == 1, "no other connection is left")


def test_waker_exits_if_it_is_stopped_during_a_check() -> None:
    def stop_and_count() -> int:
        waker.stop()
        return 0

    before = set(threading.enumerate())
    waker = threads.IdleThreadWaker(count_finished=stop_and_count, count_runnable=int, wake_threads=int)
    waker.start()
    (thread,) = set(threading.enumerate()) - before
    waker.start_monitoring_waiting_jobs()
    thread.join(10)
    assert not thread.is_alive()


def test_slow_jobs_that_snooze_are_not_prefetched(make_harness: MakeHarness) -> None:
    def poll() -> None:
        job = CURRENT_JOB.get()
        assert job is not None and job.started_at is not None
        job.started_at -= 60
        raise Snooze(timedelta(hours=1))

    async def apoll() -> None:
        poll()

    harness = make_harness(1)
    for body in (poll, apoll):
        (job,) = harness.submit(body)
        assert harness.wait_for_results(job) == ["snoozed"] and job.outcome is not None
        estimator = Prefetcher(harness.pool, slots=1)
        estimator.record_outcomes([job.outcome] * 20)
        assert estimator.count == 0


def test_job_whose_start_returns_too_late_never_runs_and_is_not_blamed(
    make_harness: MakeHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Closing the slot's connections does not end a start that waits for Django's pool."""
    harness, is_starting, calls = make_harness(1), threading.Event(), []

    def commit_start(*args: object, **kwargs: object) -> CommittedStart:
        is_starting.set()
        harness.gate.wait()
        return CommittedStart(has_revocations=False)

    monkeypatch.setattr("django_pgqueue.worker.attempt.executor.commit_start", commit_start)
    monkeypatch.setattr("django_pgqueue.worker.pools.threads.STUCK_SECONDS", -1)
    monkeypatch.setattr("django_pgqueue.worker.pools.threads.STUCK_AFTER_SECONDS", -1)
    job = harness.create_job(lambda: calls.append("called"))
    job.lease = job.lease._replace(is_reserved=True)
    harness.pool.submit([job])
    harness.wait(is_starting.is_set, "the job is starting")
    harness.pool.clean_up()
    assert (harness.wait_for_results(job), harness.pool.get_stuck_tasks()) == (["released"], [])
    harness.run(noop)
    harness.gate.set()
    harness.wait(lambda: not harness.pool.has_jobs_in_this_process, "the old thread has exited")
    events = [record.event for record in caplog.records if record.name == "django_pgqueue"]
    assert (calls, events) == ([], ["statement_stuck"])
