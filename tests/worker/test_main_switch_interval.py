"""Tests for when a worker shortens Python's switch interval."""

import sys

import pytest

from tests.support.harness import ProcessHarness
from tests.worker.batches import run_worker
from tests.worker.subprocesses import TASKS
from tests.worker.tasks import get_switch_interval

pytestmark = pytest.mark.threads


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("flags", "faults", "seconds"),
    [
        ([], "", 0.0005),
        ([], "own-switch-interval", 0.002),
        pytest.param(["--concurrency", "20"], "", 0.002, marks=pytest.mark.slow),
        pytest.param(["--concurrency", "60"], "", 0.005, marks=pytest.mark.slow),
    ],
    ids=["threads", "set by the project", "more slots", "many slots"],
)
def test_switch_interval_in_a_job(
    harness: ProcessHarness, flags: list[str], faults: str, seconds: float
) -> None:
    job = harness.enqueue(f"{TASKS}.get_switch_interval")
    harness.worker(*flags, faults=faults, wait=False)
    assert harness.wait_state(job, "done")["result"] == pytest.approx(seconds, abs=2e-6)


@pytest.mark.django_db(transaction=True)
def test_call_command_leaves_the_switch_interval_alone() -> None:
    result = get_switch_interval.enqueue()
    run_worker()
    result.refresh()
    assert result.return_value == sys.getswitchinterval() == pytest.approx(0.005)
