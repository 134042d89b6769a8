"""External locks, such as a manual transaction or an index build, do not cost leases or block unrelated jobs."""

import time

import pytest

from tests.support.harness import ProcessHarness

pytestmark = pytest.mark.django_db(transaction=True)

LEASE_SECONDS = 2.0
FLAGS = ("--lease", str(LEASE_SECONDS), "--concurrency", "8")


def wait_two_lease_durations() -> None:
    time.sleep(2 * LEASE_SECONDS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lock",
    [
        "SELECT FROM django_pgqueue_worker FOR UPDATE",
        pytest.param("LOCK TABLE django_pgqueue_worker IN SHARE MODE", marks=pytest.mark.nightly),
        pytest.param("LOCK TABLE django_pgqueue_rejection IN SHARE MODE", marks=pytest.mark.nightly),
        pytest.param("LOCK TABLE django_pgqueue_event IN SHARE MODE", marks=pytest.mark.nightly),
        pytest.param("LOCK TABLE django_pgqueue_failure IN SHARE MODE", marks=pytest.mark.nightly),
    ],
)
def test_lock_on_another_queue_table_does_not_block_job_processing(
    harness: ProcessHarness, lock: str
) -> None:
    harness.worker(*FLAGS)
    harness.worker(*FLAGS)
    running_job = harness.enqueue("hold", "end")
    harness.wait_note("started", running_job)
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute(lock)
        failing = [harness.enqueue("always_fail", max_attempts=1) for _ in range(3)]
        snoozing = harness.enqueue("snooze_once")
        harness.sql(  # A job of a dead worker.
            "INSERT INTO django_pgqueue_job (task, state, generation, attempts, lease_until, last_attempted_at,"
            " worker_ids) VALUES ('tests.integration.processes.tasks.mark', 'running', 1, 1, now(), now(), '{gone}')"
        )
        wait_two_lease_durations()
        for _ in range(3):
            harness.wait_state(harness.enqueue("noop"), "done", seconds=5)
            harness.wait_state(harness.enqueue("noop", state="scheduled"), "done", seconds=5)
        harness.assert_job(running_job, state="running", generation=1, attempts=1)
    harness.open("end")
    harness.wait_state(running_job, "done")
    for job in failing:
        harness.wait_state(job, "failed")
        assert [kind for _, kind, _ in harness.failures(job)] == ["error"]
    harness.wait_state(snoozing, "done")
    harness.wait_note("ran")
    harness.assert_job(running_job, state="done", generation=1, attempts=1)
    assert harness.count("django_pgqueue_rejection") == 0


@pytest.mark.nightly
@pytest.mark.parametrize(
    "lock",
    [
        "SELECT FROM django_pgqueue_job ORDER BY id FOR UPDATE",
        pytest.param("LOCK TABLE django_pgqueue_job IN SHARE MODE", marks=pytest.mark.nightly),
        pytest.param("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE", marks=pytest.mark.nightly),
    ],
)
def test_jobs_locked_for_longer_than_lease_are_not_reclaimed(harness: ProcessHarness, lock: str) -> None:
    """When the lock is released, each owner renews first, including for jobs on their last attempt.

    An interrupted heartbeat waits before it retries. Each round releases the lock at a different point in
    that wait.
    """
    for _ in range(3):
        harness.worker(*FLAGS)
    jobs = [harness.enqueue("hold", "end", max_attempts=1 + number % 2) for number in range(12)]
    for job in jobs:
        harness.wait_note("started", job)

    def no_job_reclaimed() -> bool:
        return all(harness.job_matches(job, state="running", generation=1, attempts=1) for job in jobs)

    for number in range(4):
        with harness.connect() as blocker, blocker.transaction():
            blocker.execute(lock)
            wait_two_lease_durations()
            time.sleep(number * 0.15)
        harness.assert_remains_true(no_job_reclaimed, 2 * LEASE_SECONDS, "no job is taken from its worker")
    harness.open("end")
    for job in jobs:
        harness.wait_state(job, "done")
        harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lock",
    [
        "SELECT FROM django_pgqueue_job WHERE state <> 'running' FOR UPDATE",
        pytest.param("LOCK TABLE django_pgqueue_failure IN SHARE MODE", marks=pytest.mark.nightly),
    ],
)
def test_batch_worker_waits_for_briefly_locked_jobs(harness: ProcessHarness, lock: str) -> None:
    expired = {"state": "running", "generation": 1, "attempts": 1, "lease_until": "2020-01-01"}
    jobs = [
        harness.enqueue("noop"),
        harness.enqueue("noop", state="scheduled"),
        harness.enqueue("noop", **expired),
    ]
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute(lock)
        worker = harness.worker("--batch", "--lease", "4", wait=False)
        worker.wait_for(lambda: worker.has_printed_id, what="the worker has started")
        time.sleep(2.5)
        assert worker.returncode is None
    assert worker.wait() == 0
    assert [harness.job(job)["state"] for job in jobs] == ["done"] * 3
