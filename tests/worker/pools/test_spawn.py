"""Tests that child processes do not outlive their worker."""

import os
import signal

import pytest

from tests.support.harness import ProcessHarness
from tests.worker.subprocesses import TASKS, get_pool_children, is_running, start_process_worker


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "state",
    [
        pytest.param("idle", marks=pytest.mark.nightly),
        pytest.param("in a job", marks=pytest.mark.nightly),
        "in a job that holds the GIL",
        "stopped",
    ],
)
def test_children_exit_when_worker_is_killed(harness: ProcessHarness, state: str) -> None:
    """An orphaned child could otherwise keep a database connection open forever."""
    worker = start_process_worker(harness, "--lease", "30")
    held = [harness.enqueue("hold", "end") for _ in range(2)]
    for job in held:
        harness.wait_note("started", job)
    pids = [child.pid for child in get_pool_children(worker)]
    assert len(pids) == 2
    if state != "in a job":
        harness.open("end")
        harness.wait_all_done(2)
    if state == "in a job that holds the GIL":
        harness.wait_note("started", harness.enqueue(f"{TASKS}.match_regex_forever"))
    elif state == "stopped":
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
    worker.kill()
    harness.wait(lambda: not any(map(is_running, pids)), "the children have exited", 5)
