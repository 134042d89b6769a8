"""When the loop looks for jobs without being told."""

from __future__ import annotations

import threading
import time
from datetime import timedelta

import psutil
import pytest

from django_pgqueue.worker.loop import MIN_POLL_SECONDS, PollBackoff
from tests.support.stage import Stage
from tests.worker.waking import QUICK_SECONDS, be_idle, enqueued, pick_up_seconds

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.slow
def test_without_listening_or_without_a_hint_a_job_is_found_by_the_poll(stage: Stage) -> None:
    """One worker does not listen; the other does, and is sent no hint by plain SQL."""
    flags = ("--interval", "1", "--lease", "120", "--queue-name")
    deaf = stage.worker(*flags, "default", "--no-listen")
    listening = stage.worker(*flags, "reports")
    be_idle(stage)
    by_deaf, by_listening = enqueued(), stage.enqueue("noop", queue="reports")
    assert pick_up_seconds(stage, by_deaf) < 1 + QUICK_SECONDS
    assert pick_up_seconds(stage, by_listening) < 1 + QUICK_SECONDS
    for worker in (deaf, listening):
        worker.stop()
    assert [deaf.wait(), listening.wait()] == [0, 0]


def test_a_limit_that_is_over_lets_the_loop_neither_spin_nor_stay_fast() -> None:
    backoff = PollBackoff(1.0)
    backoff.increase(0.0)
    assert backoff.seconds >= 0.9 * MIN_POLL_SECONDS
    for _ in range(10):
        backoff.increase()
    assert backoff.seconds >= 0.9


@pytest.mark.slow
def test_a_worker_that_drains_does_not_spin_for_expired_jobs_that_it_had_seen(stage: Stage) -> None:
    worker = stage.worker("--lease", "1")
    held = stage.enqueue("hold", "end")
    stage.wait_note("started", held)
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:  # so that at any moment there is one that is left to its owner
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


def start_seconds(stage: Stage, *flags: str) -> float:
    """Return how long a worker takes to start on this machine, as busy as it is."""
    since = time.monotonic()
    worker = stage.worker(*flags)
    took = time.monotonic() - since
    worker.stop()
    worker.wait()
    return took


@pytest.mark.slow
@pytest.mark.parametrize("listen", [True, False], ids=["listening", "polling"])
def test_scheduled_jobs_start_on_time_although_the_worker_polls_rarely(stage: Stage, listen: bool) -> None:
    """The poll comes every five seconds. A nearer job than the one that is waited for is not late either."""
    flags = ("--interval", "5", "--lease", "120", *([] if listen else ["--no-listen"]))
    if not listen:  # it knows of what was there when it last looked
        seconds = start_seconds(stage, *flags) * 2 + 2
        jobs = [enqueued(run_after=timedelta(seconds=seconds + step)) for step in (0, 0.3, 0.6)]
    stage.worker(*flags)
    if listen:
        jobs = [enqueued(run_after=timedelta(seconds=seconds)) for seconds in (60, 3, 2, 1)][1:]
    late = []
    for job in jobs:
        row = stage.wait_state(job, "done")
        late.append((row["started_at"] - row["run_after"]).total_seconds())
    assert min(late) >= 0
    assert min(late) < 0.2, late
    assert max(late) < QUICK_SECONDS, late


@pytest.mark.slow
def test_a_job_that_shall_run_again_soon_does_not_wait_for_the_next_poll(stage: Stage) -> None:
    """It comes after ten minutes."""
    stage.worker("--interval", "600", "--lease", "120")
    be_idle(stage)
    job = stage.enqueue("snooze_once")
    stage.sql("NOTIFY django_pgqueue_ready")
    assert stage.wait_state(job, "done")["generation"] == 2
