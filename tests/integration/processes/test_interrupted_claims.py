"""The connection is lost at each point of the transaction that saves outcomes and claims jobs."""

from __future__ import annotations

import pytest

from testproject.lab.points import CLAIM, END
from testproject.lab.proxy import Proxy
from tests.integration.processes.test_darkness import behind
from tests.support.stage import Stage

FIRST, SECOND = 20, 300
JOBS = FIRST + SECOND
# The server has seen what comes before it.
POINTS = {
    "BEGIN": ("BEGIN ISOLATION LEVEL READ COMMITTED", "before"),
    "END": (END, "before"),
    "CLAIM": (CLAIM, "before"),
    "COMMIT, of an end": (END, "request"),
    "COMMIT, of a claim": (CLAIM, "request"),
    "the reply": (END, "reply"),
}


@pytest.mark.slow
@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("way", ["cut", pytest.param("dark", marks=pytest.mark.nightly)])
def test_no_job_is_lost_or_run_twice_whichever_part_of_the_exchange_the_server_has_seen(
    lonely: Stage, proxy: Proxy, point: str, way: str
) -> None:
    """Whatever was not committed is written again with the same generation; a claim that was is found by its worker."""
    marker, at = POINTS[point]
    behind(lonely, proxy, "--lease", "60", "--interval", "0.3", faults="impatient")
    lonely.enqueue_many("mark", FIRST)
    lonely.wait_all_done(FIRST)
    trap = proxy.set_trap(marker, at=at, role="loop")
    lonely.enqueue_many("mark", SECOND)
    assert trap.caught.wait(60)
    if way == "cut":
        trap.drop()
    else:
        trap.blackhole()
    lonely.wait_all_done(JOBS, seconds=60)
    assert len(lonely.notes("ran")) == JOBS
    assert lonely.count("django_pgqueue_failure") == lonely.count("django_pgqueue_rejection") == 0
