"""Tests for signal handling, isolation and cleanup of child processes."""

from __future__ import annotations

import os
import signal

import psutil
import pytest

from tests.support.stage import ProcessHarness
from tests.worker.tools import enqueue, get_pool_children, start_process_worker

pytestmark = pytest.mark.usefixtures("effects_table")


@pytest.mark.slow
def test_killing_the_parent_leaves_no_child_behind(stage: ProcessHarness) -> None:
    """One child is in a job, the other is idle."""
    worker = start_process_worker(stage, "--lease", "60")
    job = enqueue(stage, "hold", "never")
    stage.wait_note("started", job)
    stage.wait(lambda: len(get_pool_children(worker)) == 2, "both children are there")
    descendants = psutil.Process(worker.pid).children(recursive=True)
    worker.kill()
    gone, alive = psutil.wait_procs(descendants, timeout=5)
    assert alive == []
    assert stage.brief(job) == ("running", 1, 1)  # Until the lease expires.


@pytest.mark.slow
def test_sigint_to_process_group_shuts_down_gracefully(stage: ProcessHarness) -> None:
    """Ctrl-C also signals the children, which ignore it and let the parent shut them down."""
    worker = start_process_worker(stage, "--lease", "60")
    job = enqueue(stage, "hold", "end")
    stage.wait_note("started", job)
    descendants = psutil.Process(worker.pid).children(recursive=True)
    os.killpg(worker.pid, signal.SIGINT)
    worker.wait_for(lambda: "Stopping" in worker.output)
    stage.assert_remains_true(lambda: stage.brief(job) == ("running", 1, 1), 0.3, "the job keeps running")
    stage.open("end")
    assert worker.wait() == 0, worker.output
    assert stage.brief(job) == ("done", 1, 1)
    assert stage.failures(job) == []
    assert psutil.wait_procs(descendants, timeout=5)[1] == []


@pytest.mark.slow
def test_second_sigint_to_process_group_kills_worker_and_children(stage: ProcessHarness) -> None:
    worker = start_process_worker(stage, "--lease", "60")
    job = enqueue(stage, "hold", "never")
    stage.wait_note("started", job)
    descendants = psutil.Process(worker.pid).children(recursive=True)
    os.killpg(worker.pid, signal.SIGINT)
    worker.wait_for(lambda: "Stopping" in worker.output)
    os.killpg(worker.pid, signal.SIGINT)
    assert worker.wait() == 128 + signal.SIGINT
    assert psutil.wait_procs(descendants, timeout=5)[1] == []


def test_jobs_run_in_child_processes_with_separate_connections(stage: ProcessHarness) -> None:
    worker = start_process_worker(stage, "--lease", "60")
    jobs = [enqueue(stage, "hold", "end") for _ in range(2)]
    stage.wait(lambda: len(stage.notes("started")) == 2, "both have started")
    pids = {note["pid"] for note in stage.notes("started")}
    assert len(pids) == 2
    assert worker.pid not in pids
    stage.open("end")
    for job in jobs:
        stage.wait_state(job, "done")
    stage.enqueue("ask", "more")
    stage.wait_note("asked")
    roles = {row["application_name"].split()[2] for row in stage.sessions(worker)}
    assert {"loop", "heartbeat", "maintenance", "job"} <= roles
