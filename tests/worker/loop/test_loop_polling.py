"""Tests for the timing of the worker loop's polling."""

import time
from datetime import timedelta

import pytest

from django_pgqueue.worker.polling import MIN_POLL_SECONDS, PollBackoff
from tests.support.harness import ProcessHarness
from tests.worker.latency import QUICK_SECONDS, enqueue_noop, measure_pickup_seconds, wait_for_idle_workers

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.slow
def test_polling_finds_job_without_notification(harness: ProcessHarness) -> None:
    """One worker does not listen. The other listens, but its job is inserted without a notification."""
    flags = ("--interval", "1", "--lease", "120", "--queue-name")
    polling = harness.worker(*flags, "default", "--no-listen")
    listening = harness.worker(*flags, "reports")
    wait_for_idle_workers(harness)
    polling_job, listening_job = enqueue_noop(), harness.enqueue("noop", queue="reports")
    assert measure_pickup_seconds(harness, polling_job) < 1 + QUICK_SECONDS
    assert measure_pickup_seconds(harness, listening_job) < 1 + QUICK_SECONDS
    for worker in (polling, listening):
        worker.stop()
    assert [polling.wait(), listening.wait()] == [0, 0]


def test_poll_interval_never_gets_stuck_at_zero() -> None:
    backoff = PollBackoff(1.0)
    backoff.set_delay(0.0)
    backoff.increase()
    assert backoff.seconds_until_wakeup >= 0.9 * MIN_POLL_SECONDS
    for _ in range(10):
        backoff.increase()
    assert backoff.seconds_until_wakeup >= 0.9


@pytest.mark.slow
def test_draining_worker_does_not_busy_loop_on_expired_jobs(harness: ProcessHarness) -> None:
    worker = harness.worker("--lease", "1", faults="print-iterations")
    held = harness.enqueue("hold", "end")
    harness.wait_note("started", held)
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:  # Keep at least one job in its reclaim grace period.
        harness.enqueue("noop", state="running", generation=1, lease_until="2020-01-01")
        time.sleep(0.05)
    worker.stop()
    worker.wait_for_output("Stopping")
    before = worker.output.count("Loop iteration")
    time.sleep(2)
    assert 0 < worker.output.count("Loop iteration") - before < 100
    harness.open("end")
    assert worker.wait() == 0


def measure_startup_seconds(harness: ProcessHarness, *flags: str) -> float:
    """Return a worker's startup time in seconds under the current machine load."""
    start_time = time.monotonic()
    worker = harness.worker(*flags)
    elapsed = time.monotonic() - start_time
    worker.stop()
    worker.wait()
    return elapsed


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("listen", [True, False], ids=["listening", "polling"])
def test_scheduled_jobs_start_on_time_although_the_worker_polls_rarely(
    harness: ProcessHarness, listen: bool
) -> None:
    """The poll interval is five seconds. A new job that is due before the others also starts on time."""
    flags = ("--interval", "5", "--lease", "120", *([] if listen else ["--no-listen"]))
    if not listen:  # The worker knows only the jobs that existed at its last poll.
        seconds = measure_startup_seconds(harness, *flags) * 2 + 2
        jobs = [enqueue_noop(run_after=timedelta(seconds=seconds + step)) for step in (0, 0.3, 0.6)]
    harness.worker(*flags)
    if listen:
        jobs = [enqueue_noop(run_after=timedelta(seconds=seconds)) for seconds in (60, 3, 2, 1)][1:]
    late = []
    for job in jobs:
        row = harness.wait_state(job, "done")
        late.append((row["started_at"] - row["run_after"]).total_seconds())
    assert min(late) >= 0
    assert min(late) < 0.2, late
    assert max(late) < QUICK_SECONDS, late


@pytest.mark.slow
def test_briefly_snoozed_job_runs_before_next_poll(harness: ProcessHarness) -> None:
    harness.worker("--interval", "600", "--lease", "120", faults="rare-polls")
    wait_for_idle_workers(harness)
    job = harness.enqueue("snooze_once")
    harness.sql("NOTIFY django_pgqueue_ready")
    assert harness.wait_state(job, "done")["generation"] == 2
