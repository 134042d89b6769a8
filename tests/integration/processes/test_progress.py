"""Progress reported by sync and async jobs is saved to the database, in both pools."""

from unittest.mock import ANY

import pytest

from tests.support.harness import ProcessHarness

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("task", "pool"),
    [("report", "threads"), ("areport", "threads"), ("report", "processes"), ("areport", "processes")],
)
def test_progress_is_visible_while_running_and_saved_on_completion(
    harness: ProcessHarness, task: str, pool: str
) -> None:
    job = harness.enqueue(task, "end")
    harness.worker("--pool", pool, "--lease", "600")  # No heartbeat is due during the test.
    expected = {"generation": 1, "fraction": 0.4, "note": "rows read", "at": ANY}
    harness.wait(lambda: harness.job(job)["progress"] == expected, "the progress is saved", seconds=60)
    assert harness.job(job)["state"] == "running"
    harness.open("end")
    finished_job = harness.wait_state(job, "done", seconds=60)
    assert finished_job["progress"] == {"generation": 1, "fraction": 1.0, "note": "all read", "at": ANY}
