"""Tests for cancelling running jobs in worker processes."""

from __future__ import annotations

import pytest

from django_pgqueue.operations import transitions
from tests.support.stage import ProcessHarness, Worker
from tests.worker.tools import LONG_LEASE_FLAGS, enqueue, get_pool_children, start_process_worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

# With a 60-second lease, heartbeats are 20 seconds apart. Faster cancellation relies on a notification.
SECONDS = 60.0
JOB_CANCELLED = "django_pgqueue.exceptions.JobCancelled"


def cancel(job: int, *, by_force: bool = False) -> None:
    assert transitions.cancel(job, force=by_force).message == "cancellation requested"


def assert_worker_healthy(stage: ProcessHarness, worker: Worker) -> None:
    """Assert that all slots work, no write was rejected, and the worker stops cleanly."""
    jobs = [enqueue(stage, "hold", "end") for _ in range(2)]
    for job in jobs:
        stage.wait_note("started", job, seconds=SECONDS)
    stage.open("end")
    for job in jobs:
        assert stage.wait_state(job, "done", SECONDS)["attempts"] == 1
        assert stage.failures(job) == []
    assert stage.count("django_pgqueue_rejection") == 0
    worker.stop()
    assert worker.wait() == 0, worker.output


def test_forced_cancellation_interrupts_job_that_never_checks(stage: ProcessHarness) -> None:
    worker = stage.worker("--concurrency", "2", *LONG_LEASE_FLAGS)
    job = enqueue(stage, "spin")
    stage.wait_note("started", job, seconds=SECONDS)
    cancel(job)
    worker.wait_for(
        lambda: "will stop at its next check()" in worker.output, what="the cancellation is logged"
    )
    assert stage.job(job)["state"] == "running"
    cancel(job, by_force=True)
    stage.wait_state(job, "cancelled", SECONDS)
    assert stage.failures(job) == [(1, "cancelled", JOB_CANCELLED)]
    assert_worker_healthy(stage, worker)


def test_an_async_job_is_cancelled_in_its_coroutine(stage: ProcessHarness) -> None:
    worker = stage.worker("--concurrency", "2", *LONG_LEASE_FLAGS)
    job = enqueue(stage, "anap_for_long")
    stage.wait_note("started", job, seconds=SECONDS)
    cancel(job)
    stage.wait_state(job, "cancelled", SECONDS)
    stage.wait_note("cancelled", job, seconds=SECONDS)
    assert stage.failures(job) == [(1, "cancelled", "asyncio.exceptions.CancelledError")]
    assert_worker_healthy(stage, worker)


def test_the_child_process_of_a_cancelled_job_is_ended_and_replaced(stage: ProcessHarness) -> None:
    worker = start_process_worker(stage, *LONG_LEASE_FLAGS)
    job = enqueue(stage, "spin")
    pid = stage.wait_note("started", job, seconds=SECONDS)["pid"]
    cancel(job)
    stage.wait_state(job, "cancelled", SECONDS)
    assert stage.failures(job) == [(1, "cancelled", JOB_CANCELLED)]
    stage.wait(
        lambda: len({one.pid for one in get_pool_children(worker)} - {pid}) == 2,
        "the child is replaced",
        SECONDS,
    )
    assert_worker_healthy(stage, worker)


def test_heartbeat_detects_cancellation_when_listen_is_disabled(stage: ProcessHarness) -> None:
    worker = stage.worker("--concurrency", "2", "--no-listen", "--lease", "3")
    job = enqueue(stage, "anap_for_long")
    stage.wait_note("started", job, seconds=SECONDS)
    cancel(job)
    stage.wait_state(job, "cancelled", SECONDS)
    assert_worker_healthy(stage, worker)
