"""A job that holds the interpreter (the GIL), attempt after attempt."""

from __future__ import annotations

import signal

import pytest

from tests.support.stage import Stage

SECONDS = 3.0  # of the lease, and so of patience
LEASE = ("--lease", str(SECONDS))


@pytest.mark.slow
def test_it_takes_its_worker_along_as_often_as_it_may_and_the_others_jobs_are_done(stage: Stage) -> None:
    job = stage.enqueue("hold_the_interpreter", "match", max_attempts=2)
    others = [stage.enqueue("nap", 0.1) for _ in range(20)]
    workers = [stage.worker(*LEASE, wait=False) for _ in range(2)]
    survivor = stage.worker(*LEASE, "--queue-name", "default", wait=False)
    stage.wait_state(job, "failed", seconds=60)
    assert [kind for _, kind, _ in stage.failures(job)] == ["lease_expired"] * 2
    for other in others:
        stage.wait_state(other, "done", seconds=30)
    workers.append(survivor)
    stage.wait(lambda: sum(each.returncode is not None for each in workers) == 2, "two workers have ended")
    assert sorted(each.returncode or 0 for each in workers) == [-signal.SIGABRT, -signal.SIGABRT, 0]
