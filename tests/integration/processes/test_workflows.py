"""Workflows with real workers: large groups, many concurrent groups, and a killed worker."""

import pytest

from tests.support.harness import LEASE, ProcessHarness

WORKFLOW_TASKS = "tests.integration.processes.workflow_tasks"


@pytest.mark.nightly
def test_workflow_collects_results_of_ten_thousand_parallel_jobs(harness: ProcessHarness) -> None:
    width = 10_000
    harness.worker("--lease", "30", faults="keep-prefetched")
    harness.enqueue(f"{WORKFLOW_TASKS}.enqueue_wide", width)
    harness.wait_note("collected", seconds=120)
    harness.wait_all_done(width + 3)
    assert [entry["results"] for entry in harness.notes("collected")] == [[*range(width)]]
    assert harness.states() == {"done": width + 3}
    assert harness.count("django_pgqueue_job", "generation <> 1") == 0


@pytest.mark.nightly
def test_workflow_step_following_parallel_jobs_runs_once_with_two_workers(harness: ProcessHarness) -> None:
    """The last members of a group often finish concurrently on different workers."""
    workflow_count = 1000
    for _ in range(2):
        harness.worker("--lease", "30")
    harness.enqueue(f"{WORKFLOW_TASKS}.enqueue_many", workflow_count)
    harness.wait_all_done(4 * workflow_count + 1, seconds=120)
    collected = harness.notes("collected")
    assert sorted(entry["flow"] for entry in collected) == [*range(workflow_count)]
    assert all(entry["results"] == [0, 1, 2] for entry in collected)


@pytest.mark.slow
def test_workflow_continues_after_worker_of_group_member_is_killed(harness: ProcessHarness) -> None:
    killed = harness.worker(wait=False)
    harness.enqueue(f"{WORKFLOW_TASKS}.enqueue_hanging")
    harness.wait_note("started")
    killed.kill()
    harness.worker()
    harness.wait_note("collected", seconds=LEASE + 15)
    assert [entry["results"] for entry in harness.notes("collected")] == [[1, "second"]]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "frozen"])
def test_workflow_grows_exactly_once_when_a_worker_is_lost(harness: ProcessHarness, is_killed: bool) -> None:
    first = harness.worker("--lease", "2", "--concurrency", "1", "--prefetch", "0")
    harness.enqueue(f"{WORKFLOW_TASKS}.start_crawl")
    harness.wait_note("hanging")
    if is_killed:
        first.kill()
    else:
        first.freeze()
    harness.worker("--pool", "processes", "--concurrency", "2")
    harness.wait_note("collected", seconds=LEASE + 30)
    if not is_killed:
        harness.open("resume")
        first.thaw()
        first.stop()
        first.wait()
    pages = harness.sql("SELECT state, finished_at FROM django_pgqueue_job WHERE task LIKE %s", "%.crawl")
    (summary,) = harness.sql("SELECT started_at FROM django_pgqueue_job WHERE task LIKE %s", "%.collect")
    assert [page["state"] for page in pages] == ["done"] * 15
    assert max(page["finished_at"] for page in pages) < summary["started_at"]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "frozen"])
def test_workflow_is_undone_once_when_a_worker_is_lost(harness: ProcessHarness, is_killed: bool) -> None:
    first = harness.worker("--lease", "2")
    harness.enqueue(f"{WORKFLOW_TASKS}.enqueue_compensated")
    harness.wait_note("hanging")
    if is_killed:
        first.kill()
    else:
        first.freeze()
    harness.worker("--lease", "2", "--pool", "processes", "--concurrency", "2")
    expected = {"done": 4, "failed": 1, "cancelled": 1}
    harness.wait(lambda: harness.states() == expected, harness.logs, 60)
    if not is_killed:
        harness.open("resume")
        first.thaw()
        first.stop()
        first.wait()
    assert harness.states() == expected
    assert [entry["flow"] for entry in harness.notes("collected")] == [-1]
