"""A worker over its memory leaves after its jobs, for a new one to take over."""

from __future__ import annotations

import threading
from datetime import timedelta

import pytest

from django_pgqueue import task
from django_pgqueue.conf import Options
from django_pgqueue.models import Event, Job
from django_pgqueue.worker import main
from django_pgqueue.worker.main import MemoryMonitor, Worker
from django_pgqueue.worker.options import WorkerSettings
from testproject.lab.waiting import until
from tests.support.stage import Stage
from tests.support.tools import PATIENCE, InThread

begun, may_end = threading.Event(), threading.Event()


@task
def last_for_long() -> None:
    """Run until the test says so."""
    begun.set()
    assert may_end.wait(60)


@pytest.mark.django_db(transaction=True)
def test_a_worker_over_its_memory_waits_for_its_jobs_and_takes_no_more(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """However long they take: given back, a job that needs the memory would begin again for ever."""
    begun.clear()
    may_end.clear()
    weight = [50]
    monkeypatch.setattr(main, "get_memory_mb", lambda: weight[0])
    monkeypatch.setattr(main, "MEMORY_CHECK_SECONDS", 0.0)
    worker = Worker(
        WorkerSettings(
            using="default", options=Options(), concurrency=2, max_memory=100, shutdown_timeout=timedelta(0)
        )
    )
    running = InThread(worker.run)
    try:
        last_for_long.enqueue()
        assert begun.wait(60)
        weight[0] = 120
        until(worker._stopping.is_set, "the worker retires", within=PATIENCE)
        last_for_long.enqueue()
        threading.Event().wait(0.5)  # far more than its shutdown timeout
        assert Job.objects.filter(state="running").count() == 1
    finally:
        may_end.set()
    assert running.result() == 0
    assert list(Job.objects.order_by("id").values_list("state", "attempts")) == [("done", 1), ("ready", 0)]
    assert not Event.objects.exists()
    (line,) = [record for record in caplog.records if getattr(record, "event", "") == "recycled"]
    assert (
        "120 MB, more than --max-memory 100 (jobs so far: 1); the limit was reached after"
        in line.getMessage()
    )
    assert line.levelname == "WARNING"


def test_an_idle_worker_stays_whatever_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "get_memory_mb", lambda: 500)
    monkeypatch.setattr(main, "MEMORY_CHECK_SECONDS", 0.0)
    own = MemoryMonitor(100)
    assert not own.should_recycle(jobs=0)
    assert own.should_recycle(jobs=1)
    assert not own.should_recycle(jobs=1)  # it was said
    assert not MemoryMonitor(None).should_recycle(jobs=1)


@pytest.mark.slow
def test_a_worker_whose_jobs_leak_ends_with_exit_code_0(stage: Stage) -> None:
    job = stage.enqueue("leak", 250)
    worker = stage.worker("--max-memory", "250", wait=False)
    assert worker.wait(60) == 0
    assert "more than --max-memory 250" in worker.output
    assert stage.brief(job) == ("done", 1, 1)
