"""Flows under real workers: wide ones, many at once, and with a member that is killed."""

from __future__ import annotations

import pytest

from tests.support.stage import LEASE, Stage

FLOWING = "tests.integration.processes.flowing"


@pytest.mark.nightly
def test_ten_thousand_wait_for_one_and_one_waits_for_them(stage: Stage) -> None:
    width = 10_000
    stage.worker("--lease", "30")
    stage.enqueue(f"{FLOWING}.enqueue_wide", width)
    stage.wait_note("collected", seconds=120)
    stage.wait_all_done(width + 3)
    assert [entry["results"] for entry in stage.notes("collected")] == [[*range(width)]]
    assert stage.states() == {"done": width + 3}
    assert stage.count("django_pgqueue_job", "generation <> 1") == 0


@pytest.mark.nightly
def test_each_of_many_groups_under_two_workers_goes_on_once(stage: Stage) -> None:
    """Their last members often end in both at the same moment."""
    flows = 1000
    for _ in range(2):
        stage.worker("--lease", "30")
    stage.enqueue(f"{FLOWING}.enqueue_many", flows)
    stage.wait_all_done(4 * flows + 1, seconds=120)
    collected = stage.notes("collected")
    assert sorted(entry["flow"] for entry in collected) == [*range(flows)]
    assert all(entry["results"] == [0, 1, 2] for entry in collected)


def test_a_member_that_is_killed_runs_again_and_then_the_next(stage: Stage) -> None:
    killed = stage.worker(wait=False)
    stage.enqueue(f"{FLOWING}.enqueue_hanging")
    stage.wait_note("started")
    killed.kill()
    stage.worker()
    stage.wait_note("collected", seconds=LEASE + 15)
    assert [entry["results"] for entry in stage.notes("collected")] == [[1, "second"]]
