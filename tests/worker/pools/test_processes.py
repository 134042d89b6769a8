"""Tests for crash isolation and child replacement in the process pool."""

import os
import signal
import textwrap
import time
from collections import Counter
from pathlib import Path

import psutil
import pytest

from tests.support.harness import ProcessHarness, is_alive
from tests.worker.subprocesses import TASKS, get_pool_children, is_running, start_process_worker

pytestmark = [pytest.mark.compat, pytest.mark.usefixtures("effects_table")]

CRASH_EXIT_CODES = {
    "exit": "exit code 7",
    "kill": "was killed by SIGKILL, which often means that the system ran out of memory",
    "segfault": "was killed by SIGSEGV",
    "terminate": "was killed by SIGTERM",
}


@pytest.mark.slow
def test_child_process_crash_fails_only_its_own_job_and_child_is_replaced(harness: ProcessHarness) -> None:
    """The crash is detected long before the lease expires, and the other child's job is unaffected."""
    worker = start_process_worker(harness, "--lease", "600")
    other = harness.enqueue(f"{TASKS}.hold", "end")
    harness.wait_note("started", other)
    for how, code in CRASH_EXIT_CODES.items():
        job = harness.enqueue(f"{TASKS}.die_first", how)
        first = harness.wait_note("started", job)
        harness.open(how)
        row = harness.wait_state(job, "done")
        # If the job is prefetched while the new child starts, it may be released once. That increments the
        # generation but does not use an attempt.
        assert row["attempts"] == 2
        assert harness.failures(job) == [(1, "crashed", "django_pgqueue.exceptions.JobCrashed")]
        (failure,) = harness.sql("SELECT * FROM django_pgqueue_failure WHERE job_id = %s", job)
        assert code in failure["message"]
        assert (
            row["started_at"] < row["run_after"] <= failure["created_at"]
        )  # The task retries without delay.
        assert row["result"] != first["pid"]
        assert not is_alive(first["pid"])
        assert code in worker.output

    harness.assert_job(other, state="running", generation=1, attempts=1)
    harness.open("end")
    assert harness.wait_state(other, "done")["generation"] == 1
    assert harness.count("django_pgqueue_rejection") == 0
    worker.stop()
    assert worker.wait() == 0


@pytest.mark.nightly
def test_killed_idle_child_is_replaced_without_job_failures(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "60")
    harness.wait_state(harness.enqueue(f"{TASKS}.add", 1, 2), "done")
    harness.wait(lambda: len(get_pool_children(worker)) == 2, "both children are there")
    before = {child.pid for child in get_pool_children(worker)}
    for pid in before:
        os.kill(pid, signal.SIGKILL)
    worker.wait_for(
        lambda: worker.output.count("A child process was killed") == 2, what="the parent has noticed"
    )
    job = harness.enqueue(f"{TASKS}.add", 1, 2)
    harness.wait_state(job, "done")
    assert harness.job(job)["attempts"] == 1
    assert harness.failures(job) == []
    assert harness.job(job)["result"]["pid"] not in before


@pytest.mark.slow
def test_job_that_always_crashes_child_fails_after_last_attempt(harness: ProcessHarness) -> None:
    start_process_worker(harness, "--lease", "60")
    job = harness.enqueue("kill_own_process", max_attempts=2)
    harness.sql("UPDATE django_pgqueue_job SET run_after = now()")
    harness.wait(lambda: bool(harness.failures(job)), "the first attempt is over")
    harness.sql("UPDATE django_pgqueue_job SET state = 'ready' WHERE state = 'scheduled'")
    harness.wait_state(job, "failed", 15)
    assert [kind for _, kind, _ in harness.failures(job)] == ["crashed", "crashed"]


@pytest.mark.nightly
def test_module_that_exits_on_import_kills_only_the_child(harness: ProcessHarness, tmp_path: Path) -> None:
    """The parent never imports a task because of a job, even to find the backoff of a crashed job."""
    (tmp_path / "deadly").mkdir()
    (tmp_path / "deadly" / "jobs.py").write_text("import os\nos._exit(11)\n")
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    settings = {"tasks": {"TASK_MODULES": ["deadly"]}}
    worker = start_process_worker(harness, "--lease", "60", env={"PYTHONPATH": path}, settings=settings)
    job = harness.enqueue("deadly.jobs.task", max_attempts=1)
    harness.wait_state(job, "failed")
    assert harness.failures(job) == [(1, "crashed", "django_pgqueue.exceptions.JobCrashed")]
    harness.wait_state(harness.enqueue(f"{TASKS}.add", 1, 2), "done")
    assert worker.returncode is None


@pytest.mark.slow
def test_job_holding_gil_in_child_keeps_its_lease(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "2")
    job = harness.enqueue(f"{TASKS}.hold_gil", 6.0, queue="held")
    harness.wait_note("started", job)
    harness.worker("--lease", "2", "--queue-name", "held", name="thief", wait=False)
    harness.wait_state(harness.enqueue(f"{TASKS}.add", 1, 2), "done")
    harness.assert_job(job, state="running", generation=1, attempts=1)
    harness.wait_state(job, "done")
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.job(job)["worker_ids"] == [worker.id]
    assert harness.job(job)["result"] == "kept"
    assert harness.count("django_pgqueue_rejection") == 0


@pytest.mark.slow
def test_a_stopped_worker_leaves_no_child_and_no_connection(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness)
    harness.wait_state(harness.enqueue(f"{TASKS}.add", 1, 2), "done")
    descendants = psutil.Process(worker.pid).children(recursive=True)
    worker.stop()
    assert worker.wait() == 0
    assert psutil.wait_procs(descendants, timeout=5)[1] == []
    harness.wait(lambda: harness.sessions(worker) == [], "the worker's connections are closed")


@pytest.mark.nightly
def test_children_that_crash_at_startup_respawn_with_backoff(harness: ProcessHarness, tmp_path: Path) -> None:
    """Simulate a broken deployment in which an import kills the process. The pool recovers after the fix."""
    broken, log = tmp_path / "broken", tmp_path / "starts"
    (tmp_path / "sitecustomize.py").write_text(
        textwrap.dedent(
            f"""
            import os, sys
            if "spawn_main" in " ".join(getattr(sys, "orig_argv", [])):
                with open({str(log)!r}, "a") as starts:
                    starts.write("x")
                if os.path.exists({str(broken)!r}):
                    os._exit(9)
            """
        )
    )
    broken.touch()
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    # Cap the backoff, which would otherwise exceed the wait for the job below.
    shortened = "shorten-MAX_RESPAWN_DELAY_SECONDS"
    worker = start_process_worker(
        harness, "--lease", "60", "--no-preload", env={"PYTHONPATH": path}, faults=shortened
    )
    job = harness.enqueue(f"{TASKS}.add", 1, 2)
    harness.wait(lambda: log.exists() and len(log.read_text()) >= 4, "the children are respawned")
    start_time, before = time.monotonic(), len(log.read_text())
    harness.assert_remains_true(
        lambda: harness.job_matches(job, state="ready", generation=0, attempts=0),
        2.0,
        "without children nothing is claimed",
    )
    rate = (len(log.read_text()) - before) / (time.monotonic() - start_time)
    assert rate < 3, f"{rate:.1f} starts a second"
    assert worker.returncode is None
    broken.unlink()
    harness.wait_state(job, "done", 20)
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_child_is_replaced_after_max_tasks_per_child(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--max-tasks-per-child", "2")
    jobs = [harness.enqueue("leak", 0) for _ in range(6)]
    ran_in = Counter(harness.wait_state(job, "done", seconds=60)["result"] for job in jobs)
    assert max(ran_in.values()) <= 2
    harness.assert_jobs(jobs, attempts=1)
    assert "Starting a replacement" not in worker.output
    worker.stop()
    assert worker.wait(60) == 0


@pytest.mark.slow
def test_child_over_memory_limit_is_replaced_after_its_job(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--max-memory", "250")
    leaky = harness.wait_state(harness.enqueue("leak", 250), "done", seconds=60)["result"]
    harness.wait(lambda: not is_running(leaky), "the child has exited", seconds=60)
    harness.wait(lambda: len(get_pool_children(worker)) == 2, "the child is replaced", seconds=60)
    assert "Replacing a child process:" in worker.output
    harness.wait_state(harness.enqueue("noop"), "done", seconds=60)
    worker.stop()
    assert worker.wait(60) == 0
