"""Workflows with real workers: large groups, many concurrent groups, and a killed worker."""

from __future__ import annotations

import pytest

from tests.support.stage import LEASE, ProcessHarness

WORKFLOW_TASKS = "tests.integration.processes.workflow_tasks"


@pytest.mark.nightly
def test_workflow_fans_out_to_ten_thousand_jobs_and_back_in(stage: ProcessHarness) -> None:
    width = 10_000
    stage.worker("--lease", "30")
    stage.enqueue(f"{WORKFLOW_TASKS}.enqueue_wide", width)
    stage.wait_note("collected", seconds=120)
    stage.wait_all_done(width + 3)
    assert [entry["results"] for entry in stage.notes("collected")] == [[*range(width)]]
    assert stage.states() == {"done": width + 3}
    assert stage.count("django_pgqueue_job", "generation <> 1") == 0


@pytest.mark.nightly
def test_step_after_each_group_runs_once_with_two_workers(stage: ProcessHarness) -> None:
    """The last members of a group often finish concurrently on different workers."""
    workflow_count = 1000
    for _ in range(2):
        stage.worker("--lease", "30")
    stage.enqueue(f"{WORKFLOW_TASKS}.enqueue_many", workflow_count)
    stage.wait_all_done(4 * workflow_count + 1, seconds=120)
    collected = stage.notes("collected")
    assert sorted(entry["flow"] for entry in collected) == [*range(workflow_count)]
    assert all(entry["results"] == [0, 1, 2] for entry in collected)


def test_workflow_continues_after_worker_of_group_member_is_killed(stage: ProcessHarness) -> None:
    killed = stage.worker(wait=False)
    stage.enqueue(f"{WORKFLOW_TASKS}.enqueue_hanging")
    stage.wait_note("started")
    killed.kill()
    stage.worker()
    stage.wait_note("collected", seconds=LEASE + 15)
    assert [entry["results"] for entry in stage.notes("collected")] == [[1, "second"]]
