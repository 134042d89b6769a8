"""Tests for async tasks, which share one event loop per process."""

from __future__ import annotations

import asyncio
import queue
import threading

import pytest

from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.worker.pools.coroutines import AsyncJobRunner
from tests.support.harness import ProcessHarness
from tests.worker.factories import make_claimed_job, make_lease_for_queue
from tests.worker.tools import enqueue, get_effects

pytestmark = pytest.mark.usefixtures("effects_table")


def test_coroutines_run_concurrently_on_one_event_loop(harness: ProcessHarness) -> None:
    jobs = [enqueue(harness, "anap", 0.3) for _ in range(30)]
    worker = harness.worker("--concurrency", "30", "--lease", "60", wait=False)
    harness.wait_all_done(30)
    slept = harness.notes("slept")
    assert max(note["ended"] for note in slept) - min(note["started_at"] for note in slept) < 2.0
    results = {tuple(harness.job(job)["result"]) for job in jobs}
    assert len(results) == 1  # one thread, one loop
    assert {harness.brief(job) for job in jobs} == {("done", 1, 1)}
    worker.stop()
    assert worker.wait() == 0


@pytest.mark.slow
def test_coroutine_concurrency_is_limited_to_slot_count(harness: ProcessHarness) -> None:
    for _ in range(4):
        enqueue(harness, "anap", 0.4)
    harness.worker("--concurrency", "2", "--lease", "60", wait=False)
    harness.wait_all_done(4)
    moments = sorted((note["started_at"], note["ended"]) for note in harness.notes("slept"))
    for started_at, _ in moments:
        assert sum(start <= started_at < end for start, end in moments) <= 2


@pytest.mark.slow
def test_blocking_call_in_async_job_does_not_stop_lease_renewal(harness: ProcessHarness) -> None:
    """The event loop is blocked for three lease durations while other async and sync jobs run."""
    worker = harness.worker("--concurrency", "3", "--lease", "0.8")
    blocking = enqueue(harness, "block_the_loop", 2.4)
    other_async = enqueue(harness, "anap", 0.1)
    thread = enqueue(harness, "naps", 2.0)
    rows = [harness.wait_state(job, "done") for job in (blocking, other_async, thread)]
    assert {(row["generation"], row["attempts"]) for row in rows} == {(1, 1)}
    assert rows[0]["result"] is False
    assert harness.count("django_pgqueue_rejection") == 0
    worker.stop()
    assert worker.wait() == 0


@pytest.mark.slow
def test_concurrent_async_jobs_get_separate_transactions(harness: ProcessHarness) -> None:
    harness.worker("--concurrency", "2", "--lease", "60")
    good = enqueue(harness, "meet_inside_a_fence", "good", "go", False)
    bad = enqueue(harness, "meet_inside_a_fence", "bad", "go", True, max_attempts=1)
    for name in ("good", "bad"):
        harness.wait_note(f"inside {name}")
    assert harness.count("pool_effect") == 0  # both have written, neither has committed
    harness.open("go")
    harness.wait_state(good, "done")
    harness.wait_state(bad, "failed")
    assert (get_effects(harness, good), get_effects(harness, bad)) == (["good"], [])
    assert harness.count("django_pgqueue_rejection") == 0


def test_system_exit_in_asyncio_task_does_not_stop_event_loop(caplog) -> None:
    """SystemExit in an asyncio task created by a job propagates out of `run_forever()`."""

    async def raise_system_exit() -> None:
        raise SystemExit(3)

    class ExitingExecutor:
        async def arun(self, claimed_job: ClaimedJob) -> None:
            if claimed_job.run.timeout:
                left = asyncio.get_running_loop().create_task(raise_system_exit())
                await asyncio.sleep(0.05)
                assert isinstance(
                    left.exception(), SystemExit
                )  # Retrieve the exception, or asyncio logs it during garbage collection.

    finished: queue.SimpleQueue[ClaimedJob] = queue.SimpleQueue()
    coroutines = AsyncJobRunner(
        ExitingExecutor(), on_finished=lambda claimed_job, outcome: finished.put(claimed_job)
    )
    try:
        for leaves in (True, False):
            claimed_job = make_claimed_job(make_lease_for_queue("q"))
            claimed_job.run.timeout = 1.0 if leaves else None
            coroutines.add(claimed_job)
            coroutines.start(claimed_job)
            assert finished.get(timeout=10) is claimed_job
    finally:
        coroutines.stop(timeout=10)
    assert not [thread for thread in threading.enumerate() if thread.name == "pgqueue-coroutines"]
    assert "The loop continues to run" in caplog.text
