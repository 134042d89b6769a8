"""Tests for the job execution code shared by all pools."""

import pytest

from tests.support.harness import ProcessHarness
from tests.worker.subprocesses import LONG_LEASE_FLAGS, TASKS, StartWorker, get_effects, is_running


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.usefixtures("kill_forked_processes")
@pytest.mark.parametrize("how", ["returns", "raises"])
def test_process_forked_by_task_exits_when_task_function_ends(
    harness: ProcessHarness, start: StartWorker, how: str
) -> None:
    """Only the original process records an outcome, and its connection remains usable."""
    worker = start(*LONG_LEASE_FLAGS, "--concurrency", "1", settings={"database": {"CONN_MAX_AGE": None}})
    for _ in range(3):
        job = harness.enqueue(f"{TASKS}.fork_and_continue", how)
        row = harness.wait_state(job, "done")
        note = harness.wait_note("started", job)
        assert (row["result"], row["generation"], row["attempts"]) == (note["pid"], 1, 1)
        assert get_effects(harness, job) == ["before the fork"]
        harness.wait(lambda note=note: not is_running(note["left"]), "the forked process has exited")
    assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0
    assert len({note["pid"] for note in harness.notes("started")}) == 1  # No process was replaced.
    worker.stop()
    assert worker.wait() == 0, worker.output
