"""A fenced block outlasts the job's lease while another worker polls for expired leases."""

import pytest

from tests.support.harness import LEASE, ProcessHarness


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
@pytest.mark.parametrize(
    ("block", "fencing"),
    [
        ("fence", "token"),
        ("complete", "strict"),
        pytest.param("fence", "strict", marks=pytest.mark.nightly),
        pytest.param("complete", "token", marks=pytest.mark.nightly),
    ],
)
def test_job_is_not_reclaimed_while_its_transaction_locks_the_job_row(
    harness: ProcessHarness, block: str, fencing: str, pool: str
) -> None:
    settings = {"tasks": {"FENCING": fencing, "HEARTBEAT_INTERVAL": 0.2}}
    harness.worker("--pool", pool, "--concurrency", "1", name="owner", settings=settings)
    job = harness.enqueue("outlast_the_lease_in_a_block", block, "first", "last")
    harness.wait_note("in the block", job, seconds=60)
    harness.worker(name="other", settings=settings)
    expired = "id = %s AND lease_until < clock_timestamp() - interval '1 second'"
    harness.wait(lambda: harness.count("django_pgqueue_job", expired, job) == 1, "the lease has expired")
    harness.open("first")
    harness.wait_note("out of the block", job)
    if block == "fence":
        harness.assert_remains_true(
            lambda: harness.job_matches(job, state="running", generation=1, attempts=1),
            2 * LEASE,
            "the job is not reclaimed",
        )
    harness.open("last")
    harness.wait_state(job, "done")
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.rejections(job) == harness.failures(job) == []
