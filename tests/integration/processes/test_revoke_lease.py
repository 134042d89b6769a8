"""An operator revokes the lease of a job whose worker is still running."""

import pytest

from django_pgqueue import operations
from tests.support.harness import ProcessHarness

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def test_revoked_job_runs_again_and_stale_completion_is_rejected(harness: ProcessHarness) -> None:
    job = harness.enqueue("hold_first", "end")
    worker = harness.worker("--lease", "60")
    harness.wait_note("started", job, seconds=60)
    assert operations.revoke_lease(job, generation=1, by="anna").message == "ready"
    assert harness.wait_state(job, "done", seconds=60)["result"] == 2
    harness.open("end")
    late = harness.wait_note("ended", job, count=2, seconds=60)
    assert late["generation"] == 1
    harness.wait(lambda: bool(harness.rejections(job)), "the rejection is recorded", seconds=60)
    harness.assert_job(job, state="done", generation=2, attempts=2)
    assert ("lease_revoked", f"from {worker.id}") in [
        (kind, note) for _, kind, _, note in harness.events(job)
    ]
