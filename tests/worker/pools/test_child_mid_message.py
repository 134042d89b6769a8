"""Tests for partial and invalid messages from child processes, and for pool thread crashes."""

import signal
from collections import Counter
from contextlib import suppress

import psutil
import pytest

from testproject.lab.waiting import pause
from tests.support.harness import ProcessHarness, Worker
from tests.worker.subprocesses import enqueue_with_followers, get_pool_children, start_process_worker

CRASHED = "django_pgqueue.exceptions.JobCrashed"
LARGE = 1_000_000  # Several times the size of the socket buffer.


def suspend_child_mid_message(harness: ProcessHarness, worker: Worker, job: int) -> psutil.Process:
    """Suspend the job's child process while it is sending the result, and return the process."""
    note = harness.wait_note("started", job)
    child = psutil.Process(int(note["pid"]))
    worker.freeze()  # Stop the parent from reading.
    harness.open("return")
    harness.wait_note("returns", job)
    pause(0.5)  # Let the child fill the buffer and block.
    child.suspend()
    worker.thaw()
    return child


@pytest.mark.nightly_variants
@pytest.mark.slow
@pytest.mark.parametrize("end", ["resumed", *(end for end in ("killed", "time-out"))])
def test_child_suspended_mid_message_does_not_block_other_jobs(harness: ProcessHarness, end: str) -> None:
    worker = start_process_worker(
        harness, "--lease", "30", settings={"tasks": {"TIMEOUT": 6}} if end == "time-out" else {}
    )
    job = harness.enqueue("return_behind_gate", "return", LARGE, max_attempts=2)
    child = suspend_child_mid_message(harness, worker, job)
    harness.enqueue_many("noop", 200)
    harness.wait_all_done(200, seconds=5)
    if end == "resumed":
        child.resume()
        row = harness.wait_state(job, "done")
        assert (row["generation"], len(row["result"])) == (1, LARGE)
        return
    if end == "killed":
        child.kill()
    harness.wait(lambda: len(harness.failures(job)) == 1, "the attempt has failed", seconds=10)
    kind = ("crashed", CRASHED) if end == "killed" else ("timeout", "django_pgqueue.exceptions.JobTimeout")
    assert harness.failures(job) == [(1, *kind)]
    row = harness.wait_state(job, "done", seconds=30)
    assert row["generation"] == 2
    assert len(get_pool_children(worker)) == 2
    harness.assert_consistent()


@pytest.mark.slow
def test_shutdown_completes_while_child_is_suspended_mid_message(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "30", "--shutdown-timeout", "1")
    job = harness.enqueue("return_behind_gate", "return", LARGE)
    child = suspend_child_mid_message(harness, worker, job)
    worker.stop()
    assert worker.wait(15) == 0
    harness.wait(
        lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE, "the child is gone"
    )
    assert harness.job(job)["state"] == "ready"


@pytest.mark.slow
def test_large_job_result_arrives_intact_after_worker_is_suspended(
    harness: ProcessHarness,
) -> None:
    worker = start_process_worker(harness, "--lease", "30")
    job = harness.enqueue("return_behind_gate", "return", LARGE)
    harness.wait_note("started", job)
    worker.freeze()
    harness.open("return")
    harness.wait_note("returns", job)
    pause(1.0)
    worker.thaw()
    assert len(harness.wait_state(job, "done")["result"]) == LARGE


@pytest.mark.slow
def test_invalid_message_kills_only_the_child_that_sent_it(harness: ProcessHarness) -> None:
    """The sender's job is recorded as crashed, and the other child is unaffected."""
    worker = start_process_worker(harness, "--lease", "30")
    other = harness.enqueue("hold", "other")
    harness.wait_note("started", other)
    for what in ("junk", "a class that its parent has not", "no message"):
        job = harness.enqueue("send_invalid_message", what, max_attempts=1)
        harness.wait_state(job, "failed")
        ((_, kind, exception),) = harness.failures(job)
        assert (kind, exception) == ("crashed", CRASHED)
        (row,) = harness.sql("SELECT message FROM django_pgqueue_failure WHERE job_id = %s", job)
        assert "communication error" in row["message"]
    harness.open("other")
    harness.wait_state(other, "done")
    harness.assert_job(other, state="done", generation=1, attempts=1)
    assert worker.returncode is None


@pytest.mark.nightly
def test_rerun_caused_by_broken_child_process_appears_in_job_history(
    harness: ProcessHarness,
) -> None:
    start_process_worker(harness, "--concurrency", "1", "--lease", "30")
    with harness.after_short_jobs(300):
        enqueue_with_followers(harness, "send_invalid_message", ["and go on"], behind=10)
    harness.wait_all_done(311)
    ran = Counter(note["job"] for note in harness.notes("ran"))
    again = {job for job, count in ran.items() if count > 1}
    explained = {row["job_id"] for row in harness.sql("SELECT job_id FROM django_pgqueue_event")}
    assert len(ran) == 10
    assert again <= explained
    assert harness.count("django_pgqueue_rejection") == 0


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("thread", ["pgqueue-children", "pgqueue-job"])
@pytest.mark.threads
def test_pool_thread_crash_stops_worker_and_releases_jobs(harness: ProcessHarness, thread: str) -> None:
    """Otherwise the worker would keep renewing leases without running any jobs."""
    start = start_process_worker if thread == "pgqueue-children" else ProcessHarness.worker
    worker = start(harness, "--lease", "30", "--shutdown-timeout", "1", faults=f"break-{thread}")
    waiting = [harness.enqueue("hold", "never") for _ in range(3)]
    with suppress(AssertionError):
        harness.wait_note("started", waiting[0], seconds=2)
    harness.open("break")
    harness.enqueue("noop")
    assert worker.wait(60) == 1
    assert "thread crashed" in worker.output
    assert "broken on purpose" in worker.output
    assert harness.count("django_pgqueue_job", "state = 'running'") == 0


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(("max_attempts", "state"), [(2, "ready"), (1, "failed")])
def test_pool_thread_crash_ends_job_whose_start_was_not_reported(
    harness: ProcessHarness, max_attempts: int, state: str
) -> None:
    worker = start_process_worker(
        harness, "--lease", "30", "--shutdown-timeout", "1", faults="break-after-sending"
    )
    job = harness.enqueue("hold", "never", max_attempts=max_attempts)
    assert worker.wait(60) == 1
    harness.assert_job(job, state=state)


@pytest.mark.slow
def test_child_crash_outside_job_is_logged_and_child_is_replaced(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness)
    job = harness.enqueue("break_message_handler", max_attempts=2)
    harness.wait_state(job, "done", seconds=30)
    assert harness.failures(job) == [(1, "crashed", CRASHED)]
    assert "A child process of the worker crashed." in worker.output
    assert len(get_pool_children(worker)) == 2
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0


@pytest.mark.nightly
def test_children_killed_for_timeouts_are_replaced_without_backoff(harness: ProcessHarness) -> None:
    """Respawn backoff applies only to children that exit unexpectedly soon after starting."""
    start_process_worker(harness, "--concurrency", "1", settings={"tasks": {"TIMEOUT": 0.3}})
    jobs = [harness.enqueue("nap", 30.0, max_attempts=1) for _ in range(8)]
    for job in jobs:
        harness.wait_state(job, "failed", seconds=15)
    assert {kind for job in jobs for _, kind, _ in harness.failures(job)} == {"timeout"}
