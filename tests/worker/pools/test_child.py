"""Tests for signal handling, isolation and cleanup of child processes."""

import os
import signal

import psutil
import pytest

from tests.support.harness import ProcessHarness
from tests.worker.subprocesses import TASKS, get_pool_children, start_process_worker

pytestmark = pytest.mark.usefixtures("effects_table")


@pytest.mark.slow
def test_killing_the_parent_leaves_no_child_behind(harness: ProcessHarness) -> None:
    """One child is in a job, the other is idle."""
    worker = start_process_worker(harness, "--lease", "60")
    job = harness.enqueue(f"{TASKS}.hold", "never")
    harness.wait_note("started", job)
    harness.wait(lambda: len(get_pool_children(worker)) == 2, "both children are there")
    descendants = psutil.Process(worker.pid).children(recursive=True)
    worker.kill()
    gone, alive = psutil.wait_procs(descendants, timeout=5)
    assert alive == []
    harness.assert_job(job, state="running", generation=1, attempts=1)  # Until the lease expires.


@pytest.mark.slow
def test_sigint_to_process_group_shuts_down_gracefully(harness: ProcessHarness) -> None:
    """Ctrl-C reaches only the parent, which lets the children finish their jobs."""
    worker = start_process_worker(harness, "--lease", "60")
    job = harness.enqueue(f"{TASKS}.hold", "end")
    harness.wait_note("started", job)
    descendants = psutil.Process(worker.pid).children(recursive=True)
    os.killpg(worker.pid, signal.SIGINT)
    worker.wait_for(lambda: "Stopping" in worker.output)
    harness.assert_remains_true(
        lambda: harness.job_matches(job, state="running", generation=1, attempts=1),
        0.3,
        "the job keeps running",
    )
    harness.open("end")
    assert worker.wait() == 0, worker.output
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.failures(job) == []
    assert psutil.wait_procs(descendants, timeout=5)[1] == []


@pytest.mark.slow
def test_second_sigint_to_process_group_kills_worker_and_children(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "60")
    job = harness.enqueue(f"{TASKS}.hold", "never")
    harness.wait_note("started", job)
    descendants = psutil.Process(worker.pid).children(recursive=True)
    os.killpg(worker.pid, signal.SIGINT)
    worker.wait_for(lambda: "Stopping" in worker.output)
    os.killpg(worker.pid, signal.SIGINT)
    assert worker.wait() == 128 + signal.SIGINT
    assert psutil.wait_procs(descendants, timeout=5)[1] == []


def test_jobs_run_in_child_processes_with_separate_connections(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "60")
    jobs = [harness.enqueue(f"{TASKS}.hold", "end") for _ in range(2)]
    harness.wait(lambda: len(harness.notes("started")) == 2, "both have started")
    pids = {note["pid"] for note in harness.notes("started")}
    assert len(pids) == 2
    assert worker.pid not in pids
    harness.open("end")
    for job in jobs:
        harness.wait_state(job, "done")
    harness.enqueue("ask", "more")
    harness.wait_note("asked")
    roles = {row["application_name"].split()[2] for row in harness.sessions(worker)}
    assert {"loop", "heartbeat", "maintenance", "job"} <= roles
