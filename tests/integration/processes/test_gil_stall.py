"""A job that holds the GIL on every attempt."""

import signal

import pytest

from tests.support.harness import ProcessHarness

LEASE_SECONDS = 3.0  # Also determines how long a GIL stall is tolerated.
LEASE_FLAGS = ("--lease", str(LEASE_SECONDS))


@pytest.mark.nightly
@pytest.mark.threads
def test_job_that_never_releases_the_gil_does_not_stop_other_jobs_from_finishing(
    harness: ProcessHarness,
) -> None:
    job = harness.enqueue("hold_gil", "match", max_attempts=2)
    others = [harness.enqueue("nap", 0.1) for _ in range(20)]
    workers = [harness.worker(*LEASE_FLAGS, wait=False) for _ in range(2)]
    survivor = harness.worker(*LEASE_FLAGS, "--queue-name", "default", wait=False)
    harness.wait_state(job, "failed", seconds=60)
    assert [kind for _, kind, _ in harness.failures(job)] == ["lease_expired"] * 2
    for other in others:
        harness.wait_state(other, "done", seconds=30)
    workers.append(survivor)
    harness.wait(
        lambda: sum(worker.returncode is not None for worker in workers) == 2, "two workers have exited"
    )
    assert sorted(worker.returncode or 0 for worker in workers) == [-signal.SIGABRT, -signal.SIGABRT, 0]
