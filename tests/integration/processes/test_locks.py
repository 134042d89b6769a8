"""External locks, such as a manual transaction or an index build, do not cost leases or block unrelated jobs."""

from __future__ import annotations

import threading

import pytest

from tests.support.stage import ProcessHarness

pytestmark = pytest.mark.django_db(transaction=True)

LEASE_SECONDS = 2.0
FLAGS = ("--lease", str(LEASE_SECONDS), "--concurrency", "8")


def wait_two_lease_durations() -> None:
    threading.Event().wait(2 * LEASE_SECONDS)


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
def test_locked_auxiliary_table_does_not_block_renewals_claims_or_completions(
    stage: ProcessHarness, lock: str
) -> None:
    stage.worker(*FLAGS)
    stage.worker(*FLAGS)
    running_job = stage.enqueue("hold", "end")
    stage.wait_note("started", running_job)
    with stage.connect() as blocker, blocker.transaction():
        blocker.execute(lock)
        failing = [stage.enqueue("one_argument", max_attempts=1) for _ in range(3)]
        snoozing = stage.enqueue("snooze_once")
        stage.sql(  # A job of a dead worker.
            "INSERT INTO django_pgqueue_job (task, state, generation, attempts, lease_until, last_attempted_at,"
            " worker_ids) VALUES ('tests.integration.processes.tasks.mark', 'running', 1, 1, now(), now(), '{gone}')"
        )
        wait_two_lease_durations()
        for _ in range(3):
            stage.wait_state(stage.enqueue("noop"), "done", seconds=5)
            stage.wait_state(stage.enqueue("noop", state="scheduled"), "done", seconds=5)
        assert stage.brief(running_job) == ("running", 1, 1)
    stage.open("end")
    stage.wait_state(running_job, "done")
    for job in failing:
        stage.wait_state(job, "failed")
        assert [kind for _, kind, _ in stage.failures(job)] == ["error"]
    stage.wait_state(snoozing, "done")
    stage.wait_note("ran")
    assert stage.brief(running_job) == ("done", 1, 1)
    assert stage.count("django_pgqueue_rejection") == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "lock",
    [
        "SELECT FROM django_pgqueue_job ORDER BY id FOR UPDATE",
        pytest.param("LOCK TABLE django_pgqueue_job IN SHARE MODE", marks=pytest.mark.nightly),
        pytest.param("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE", marks=pytest.mark.nightly),
    ],
)
def test_jobs_locked_for_longer_than_lease_are_not_reclaimed(stage: ProcessHarness, lock: str) -> None:
    """When the lock is released, each owner renews first, including for jobs on their last attempt.

    An interrupted heartbeat waits before it retries. Each round releases the lock at a different point in
    that wait.
    """
    for _ in range(3):
        stage.worker(*FLAGS)
    jobs = [stage.enqueue("hold", "end", max_attempts=1 + number % 2) for number in range(12)]
    for job in jobs:
        stage.wait_note("started", job)

    def no_job_reclaimed() -> bool:
        return {stage.brief(job) for job in jobs} == {("running", 1, 1)}

    for number in range(4):
        with stage.connect() as blocker, blocker.transaction():
            blocker.execute(lock)
            wait_two_lease_durations()
            threading.Event().wait(number * 0.15)
        stage.assert_remains_true(no_job_reclaimed, 2 * LEASE_SECONDS, "no job is taken from its worker")
    stage.open("end")
    for job in jobs:
        stage.wait_state(job, "done")
        assert stage.brief(job) == ("done", 1, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lock",
    [
        "SELECT FROM django_pgqueue_job WHERE state <> 'running' FOR UPDATE",
        pytest.param("LOCK TABLE django_pgqueue_failure IN SHARE MODE", marks=pytest.mark.nightly),
    ],
)
def test_batch_worker_waits_for_briefly_locked_jobs(stage: ProcessHarness, lock: str) -> None:
    expired = {"state": "running", "generation": 1, "attempts": 1, "lease_until": "2020-01-01"}
    jobs = [stage.enqueue("noop"), stage.enqueue("noop", state="scheduled"), stage.enqueue("noop", **expired)]
    with stage.connect() as blocker, blocker.transaction():
        blocker.execute(lock)
        worker = stage.worker("--batch", "--lease", "4", wait=False)
        worker.wait_for(lambda: worker.has_printed_id, what="the worker has started")
        threading.Event().wait(2.5)
        assert worker.returncode is None
    assert worker.wait() == 0
    assert [stage.job(job)["state"] for job in jobs] == ["done"] * 3
