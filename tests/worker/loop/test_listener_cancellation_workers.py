"""Tests for cancelling running jobs in worker processes."""

import pytest

from django_pgqueue import operations
from tests.support.harness import ProcessHarness, Worker
from tests.worker.subprocesses import LONG_LEASE_FLAGS, TASKS, get_pool_children, start_process_worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

# With a 60-second lease, heartbeats are 20 seconds apart. Faster cancellation relies on a notification.
SECONDS = 60.0
JOB_CANCELLED = "django_pgqueue.exceptions.JobCancelled"


def cancel(job: int, *, by_force: bool = False) -> None:
    assert operations.cancel(job, force=by_force).message == "cancellation requested"


def assert_worker_healthy(harness: ProcessHarness, worker: Worker) -> None:
    """Assert that all slots work, no write was rejected, and the worker stops cleanly."""
    jobs = [harness.enqueue(f"{TASKS}.hold", "end") for _ in range(2)]
    for job in jobs:
        harness.wait_note("started", job, seconds=SECONDS)
    harness.open("end")
    for job in jobs:
        assert harness.wait_state(job, "done", SECONDS)["attempts"] == 1
        assert harness.failures(job) == []
    assert harness.count("django_pgqueue_rejection") == 0
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.threads
def test_forced_cancellation_ends_job_that_never_checks_for_cancellation(
    harness: ProcessHarness,
) -> None:
    worker = harness.worker("--concurrency", "2", *LONG_LEASE_FLAGS)
    job = harness.enqueue(f"{TASKS}.spin")
    harness.wait_note("started", job, seconds=SECONDS)
    cancel(job)
    worker.wait_for(
        lambda: "will stop at its next check()" in worker.output, what="the cancellation is logged"
    )
    assert harness.job(job)["state"] == "running"
    cancel(job, by_force=True)
    harness.wait_state(job, "cancelled", SECONDS)
    assert harness.failures(job) == [(1, "cancelled", JOB_CANCELLED)]
    assert_worker_healthy(harness, worker)


@pytest.mark.threads
def test_cancelling_async_job_cancels_its_coroutine(harness: ProcessHarness) -> None:
    worker = harness.worker("--concurrency", "2", *LONG_LEASE_FLAGS)
    job = harness.enqueue(f"{TASKS}.anap_for_long")
    harness.wait_note("started", job, seconds=SECONDS)
    cancel(job)
    harness.wait_state(job, "cancelled", SECONDS)
    harness.wait_note("cancelled", job, seconds=SECONDS)
    assert harness.failures(job) == [(1, "cancelled", "asyncio.exceptions.CancelledError")]
    assert_worker_healthy(harness, worker)


def test_the_child_process_of_a_cancelled_job_is_ended_and_replaced(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, *LONG_LEASE_FLAGS)
    job = harness.enqueue(f"{TASKS}.spin")
    pid = harness.wait_note("started", job, seconds=SECONDS)["pid"]
    cancel(job)
    harness.wait_state(job, "cancelled", SECONDS)
    assert harness.failures(job) == [(1, "cancelled", JOB_CANCELLED)]
    harness.wait(
        lambda: len({one.pid for one in get_pool_children(worker)} - {pid}) == 2,
        "the child is replaced",
        SECONDS,
    )
    assert_worker_healthy(harness, worker)


@pytest.mark.nightly_variants
def test_heartbeat_detects_cancellation_when_listen_is_disabled(harness: ProcessHarness, pool: str) -> None:
    worker = harness.worker("--pool", pool, "--concurrency", "2", "--no-listen", "--lease", "3")
    job = harness.enqueue(f"{TASKS}.anap_for_long")
    harness.wait_note("started", job, seconds=SECONDS)
    cancel(job)
    harness.wait_state(job, "cancelled", SECONDS)
    assert_worker_healthy(harness, worker)
