"""The fenced blocks of an async task stay atomic beside other coroutines, after a timeout and during a deploy."""

import pytest

from django_pgqueue import operations
from tests.integration.processes.workers import pools, start_worker
from tests.support.harness import ProcessHarness

TASKS = "tests.integration.processes.async_block_tasks"

pytestmark = [pytest.mark.compat, pytest.mark.usefixtures("audit_table")]


def get_written_numbers(harness: ProcessHarness, job: int) -> list[int]:
    rows = harness.sql("SELECT generation FROM process_audit WHERE job_id = %s ORDER BY 1", job)
    return [row["generation"] for row in rows]


def assert_only_second_generation_commits(harness: ProcessHarness, job: int) -> None:
    assert harness.wait_state(job, "done")["result"] == 2
    assert len(harness.notes("written", job)) == 2
    assert get_written_numbers(harness, job) == [2]


@pytest.mark.nightly_variants
@pools
def test_failed_blocks_of_200_coroutines_undo_only_their_own_writes(
    harness: ProcessHarness, pool: str
) -> None:
    job = harness.enqueue(f"{TASKS}.save_items_concurrently", 200, max_attempts=2)
    start_worker(harness, pool, 1)
    harness.wait_state(job, "done")
    committed = [number for number in range(1, 201) if number % 3]
    assert get_written_numbers(harness, job) == [*range(-200, 0), *committed]
    assert sorted(note["number"] for note in harness.notes("committed")) == committed
    assert harness.failures(job) == []


@pytest.mark.slow
@pytest.mark.nightly_variants
@pools
def test_completion_does_not_commit_after_the_timeout(harness: ProcessHarness, pool: str) -> None:
    stalls = ("in a query", "until cancelled", "at a gate")
    jobs = [harness.enqueue(f"{TASKS}.stall_in_first_completion", where, max_attempts=2) for where in stalls]
    _, resumed, terminated = jobs
    start_worker(harness, pool, 3, settings={"tasks": {"TIMEOUT": 3, "TIMEOUT_GRACE": 2}})
    assert harness.wait_note("raised", resumed)["exception"] == "JobTimeout"
    harness.wait_state(terminated, "done")
    if pool == "threads":  # The abandoned thread reaches the end of its block after the retry.
        harness.open("resume")
        # The worker has closed its connection, and lets it open no other.
        assert harness.wait_note("raised", terminated)["exception"] == "JobTimeout"
    for job in jobs:
        assert_only_second_generation_commits(harness, job)
        assert harness.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pools
def test_completion_that_a_deploy_interrupts_commits_once(harness: ProcessHarness, pool: str) -> None:
    jobs = [
        harness.enqueue(f"{TASKS}.stall_in_first_completion", where, max_attempts=2)
        for where in ("in a query", "at a gate")
    ]
    old_worker = start_worker(harness, pool, 2)
    harness.wait_note("written", count=2)
    start_worker(harness, pool, 1)
    old_worker.stop()
    assert old_worker.wait() == 0, old_worker.output
    for job in jobs:
        assert_only_second_generation_commits(harness, job)
        harness.assert_job(job, state="done", generation=2, attempts=1)
        assert harness.failures(job) == []


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("exception", ["JobTimeout", "JobCancelled"])
def test_check_stops_a_loop_inside_sync_to_async(harness: ProcessHarness, exception: str) -> None:
    job = harness.enqueue(f"{TASKS}.loop_with_checks", max_attempts=1)
    timeout = 1 if exception == "JobTimeout" else 60
    start_worker(harness, "threads", 2, settings={"tasks": {"TIMEOUT": timeout, "TIMEOUT_GRACE": 0}})
    harness.wait_note("started", job)
    if exception == "JobCancelled":
        operations.cancel(job, force=True)
    assert harness.wait_note("raised", job)["exception"] == exception
