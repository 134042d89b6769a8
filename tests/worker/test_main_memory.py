"""Tests that a worker over --max-memory finishes its jobs and exits."""

import threading
import time
from datetime import timedelta

import pytest

from django_pgqueue import task
from django_pgqueue.conf import Options
from django_pgqueue.models import Event, Job
from django_pgqueue.worker.main import WorkerRuntime
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.pools import threads
from testproject.lab.waiting import until
from tests.support.concurrency import WAIT_TIMEOUT, DatabaseThread
from tests.support.harness import ProcessHarness

started, may_end = threading.Event(), threading.Event()


@task
def run_until_signalled() -> None:
    """Block until the test sets `may_end`."""
    started.set()
    assert may_end.wait(60)


@pytest.mark.django_db(transaction=True)
def test_worker_over_memory_limit_finishes_jobs_and_stops_claiming(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The shutdown timeout does not apply. Otherwise a memory-intensive job would restart forever."""
    caplog.set_level("INFO", "django_pgqueue")
    started.clear()
    may_end.clear()
    memory_mb = [50]
    monkeypatch.setattr(threads, "get_process_memory_mb", lambda: memory_mb[0])
    worker = WorkerRuntime(
        WorkerSettings(
            using="default", options=Options(), concurrency=2, max_memory=100, shutdown_timeout=timedelta(0)
        )
    )
    running = DatabaseThread(worker.run)
    try:
        run_until_signalled.enqueue()
        assert started.wait(60)
        memory_mb[0] = 120
        until(worker._shutdown.stopping.is_set, "the worker is stopping", within=WAIT_TIMEOUT)
        run_until_signalled.enqueue()
        time.sleep(0.5)  # far more than its shutdown timeout
        assert Job.objects.filter(state="running").count() == 1
    finally:
        may_end.set()
    assert running.result() == 0
    assert list(Job.objects.order_by("id").values_list("state", "attempts")) == [("done", 1), ("ready", 0)]
    assert not Event.objects.exists()
    (line,) = [record for record in caplog.records if getattr(record, "event", "") == "recycled"]
    assert "memory use of 120 MB exceeds --max-memory 100 (jobs so far: 1)" in line.getMessage()


def test_memory_limit_does_not_stop_worker_before_its_first_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "get_process_memory_mb", lambda: 500)
    limited = WorkerRuntime(WorkerSettings(using="default", options=Options(), max_memory=100))
    limited._pool.supervise(claimed_job_count=0)
    assert not limited._shutdown.stopping.is_set()
    limited._pool.supervise(claimed_job_count=1)
    assert limited._shutdown.stopping.is_set()

    unlimited = WorkerRuntime(WorkerSettings(using="default", options=Options()))
    unlimited._pool.supervise(claimed_job_count=1)
    assert not unlimited._shutdown.stopping.is_set()


@pytest.mark.slow
@pytest.mark.threads
def test_worker_whose_jobs_leak_memory_exits_with_code_0(harness: ProcessHarness) -> None:
    job = harness.enqueue("leak", 250)
    worker = harness.worker("--max-memory", "250", wait=False)
    assert worker.wait(60) == 0
    assert "exceeds --max-memory 250" in worker.output
    harness.assert_job(job, state="done", generation=1, attempts=1)
