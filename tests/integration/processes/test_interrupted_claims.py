"""The connection is lost at each point of the transaction that saves outcomes and claims jobs."""

import pytest

from testproject.lab.proxy import Proxy
from testproject.lab.sql_markers import CLAIM, END
from tests.integration.processes.workers import start_proxied_worker
from tests.support.harness import ProcessHarness

WARMUP_JOBS, FAULT_JOBS = 20, 300
TOTAL_JOBS = WARMUP_JOBS + FAULT_JOBS
# The server receives everything that is sent before the injection point.
INJECTION_POINTS = {
    "BEGIN": ("BEGIN ISOLATION LEVEL READ COMMITTED", "before"),
    "END": (END, "before"),
    "CLAIM": (CLAIM, "before"),
    "COMMIT, of an outcome": (END, "request"),
    "COMMIT, of a claim": (CLAIM, "request"),
    "the reply": (END, "reply"),
}


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("point", INJECTION_POINTS)
@pytest.mark.parametrize("fault", ["cut", pytest.param("half-open", marks=pytest.mark.nightly)])
def test_connection_loss_during_dispatch_does_not_lose_or_repeat_jobs(
    isolated_harness: ProcessHarness, proxy: Proxy, point: str, fault: str
) -> None:
    """The worker saves uncommitted outcomes again with the same generation, and finds its committed claims."""
    marker, at = INJECTION_POINTS[point]
    start_proxied_worker(isolated_harness, proxy, "--lease", "60", "--interval", "0.3", faults="impatient")
    isolated_harness.enqueue_many("mark", WARMUP_JOBS)
    isolated_harness.wait_all_done(WARMUP_JOBS)
    trap = proxy.set_trap(marker, at=at, role="loop")
    isolated_harness.enqueue_many("mark", FAULT_JOBS)
    assert trap.caught.wait(60)
    if fault == "cut":
        trap.drop()
    else:
        trap.blackhole()
    isolated_harness.wait_all_done(TOTAL_JOBS, seconds=60)
    assert len(isolated_harness.notes("ran")) == TOTAL_JOBS
    assert (
        isolated_harness.count("django_pgqueue_failure")
        == isolated_harness.count("django_pgqueue_rejection")
        == 0
    )
