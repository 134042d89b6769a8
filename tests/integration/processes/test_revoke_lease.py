"""An operator revokes the lease of a job whose worker is still running."""

from __future__ import annotations

import pytest

from django_pgqueue import operations
from tests.support.stage import ProcessHarness

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def test_revoked_job_runs_again_and_stale_completion_is_rejected(stage: ProcessHarness) -> None:
    job = stage.enqueue("hold_first", "end")
    worker = stage.worker("--lease", "60")
    stage.wait_note("started", job, seconds=60)
    assert operations.revoke_lease(job, generation=1, by="anna").message == "ready"
    assert stage.wait_state(job, "done", seconds=60)["result"] == 2
    stage.open("end")
    late = stage.wait_note("ended", job, count=2, seconds=60)
    assert late["generation"] == 1
    stage.wait(lambda: bool(stage.rejections(job)), "the rejection is recorded", seconds=60)
    assert stage.brief(job) == ("done", 2, 2)
    assert ("lease_revoked", f"from {worker.id}") in [(kind, note) for _, kind, _, note in stage.events(job)]
