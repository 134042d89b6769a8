"""Tests for the timing of the worker loop's polling."""

from __future__ import annotations

import threading
import time
from datetime import timedelta

import psutil
import pytest

from django_pgqueue.worker.loop import MIN_POLL_SECONDS, PollBackoff
from tests.support.stage import ProcessHarness
from tests.worker.latency import QUICK_SECONDS, enqueue_noop, let_workers_idle, measure_pickup_seconds

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.slow
def test_polling_finds_job_without_notification(stage: ProcessHarness) -> None:
    """One worker does not listen. The other listens, but its job is inserted without a notification."""
    flags = ("--interval", "1", "--lease", "120", "--queue-name")
    polling = stage.worker(*flags, "default", "--no-listen")
    listening = stage.worker(*flags, "reports")
    let_workers_idle(stage)
    polling_job, listening_job = enqueue_noop(), stage.enqueue("noop", queue="reports")
    assert measure_pickup_seconds(stage, polling_job) < 1 + QUICK_SECONDS
    assert measure_pickup_seconds(stage, listening_job) < 1 + QUICK_SECONDS
    for worker in (polling, listening):
        worker.stop()
    assert [polling.wait(), listening.wait()] == [0, 0]


def test_poll_backoff_keeps_minimum_and_recovers_after_zero_limit() -> None:
    backoff = PollBackoff(1.0)
    backoff.increase(0.0)
    assert backoff.seconds >= 0.9 * MIN_POLL_SECONDS
    for _ in range(10):
        backoff.increase()
    assert backoff.seconds >= 0.9


@pytest.mark.slow
def test_draining_worker_does_not_busy_loop_on_expired_jobs(stage: ProcessHarness) -> None:
    worker = stage.worker("--lease", "1")
    held = stage.enqueue("hold", "end")
    stage.wait_note("started", held)
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:  # Keep at least one job in its reclaim grace period.
        stage.enqueue("noop", state="running", generation=1, lease_until="2020-01-01")
        threading.Event().wait(0.05)
    worker.stop()
    worker.wait_for_output("Stopping")
    process = psutil.Process(worker.pid)
    before = process.cpu_times()
    threading.Event().wait(2)
    after = process.cpu_times()
    assert after.user + after.system - before.user - before.system < 0.2
    stage.open("end")
    assert worker.wait() == 0


def measure_startup_seconds(stage: ProcessHarness, *flags: str) -> float:
    """Return a worker's startup time in seconds under the current machine load."""
    start_time = time.monotonic()
    worker = stage.worker(*flags)
    elapsed = time.monotonic() - start_time
    worker.stop()
    worker.wait()
    return elapsed


@pytest.mark.slow
@pytest.mark.parametrize("listen", [True, False], ids=["listening", "polling"])
def test_scheduled_jobs_start_on_time_although_the_worker_polls_rarely(
    stage: ProcessHarness, listen: bool
) -> None:
    """The poll interval is five seconds. A new job that is due before the others also starts on time."""
    flags = ("--interval", "5", "--lease", "120", *([] if listen else ["--no-listen"]))
    if not listen:  # The worker knows only the jobs that existed at its last poll.
        seconds = measure_startup_seconds(stage, *flags) * 2 + 2
        jobs = [enqueue_noop(run_after=timedelta(seconds=seconds + step)) for step in (0, 0.3, 0.6)]
    stage.worker(*flags)
    if listen:
        jobs = [enqueue_noop(run_after=timedelta(seconds=seconds)) for seconds in (60, 3, 2, 1)][1:]
    late = []
    for job in jobs:
        row = stage.wait_state(job, "done")
        late.append((row["started_at"] - row["run_after"]).total_seconds())
    assert min(late) >= 0
    assert min(late) < 0.2, late
    assert max(late) < QUICK_SECONDS, late


@pytest.mark.slow
def test_briefly_snoozed_job_runs_before_next_poll(stage: ProcessHarness) -> None:
    stage.worker("--interval", "600", "--lease", "120")
    let_workers_idle(stage)
    job = stage.enqueue("snooze_once")
    stage.sql("NOTIFY django_pgqueue_ready")
    assert stage.wait_state(job, "done")["generation"] == 2
