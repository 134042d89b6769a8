"""Tests for worker_status(), queue_has_worker() and drain_worker()."""

import threading
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from django_pgqueue import operations, task
from django_pgqueue.conf import Options
from django_pgqueue.models import Job, Worker
from django_pgqueue.monitoring.workers import WorkerHealth, build_worker_status
from django_pgqueue.worker.main import WorkerRuntime
from django_pgqueue.worker.options import WorkerSettings
from testproject.lab.waiting import until
from tests.support.concurrency import WAIT_TIMEOUT, DatabaseThread

pytestmark = pytest.mark.django_db(transaction=True)


GATE = threading.Event()


@task
def hold() -> None:
    GATE.wait(WAIT_TIMEOUT.total_seconds())


def new_worker(name: str, **columns: Any) -> Worker:
    return Worker.objects.create(**{"id": name, "host": "box", "pid": 1, "concurrency": 4, **columns})


def test_queue_has_worker_ignores_dead_and_draining_workers() -> None:
    new_worker("dead", queues=["emails"], seen_at=timezone.now() - timedelta(hours=1))
    new_worker("leaving", queues=["*"], draining=True)
    assert not operations.queue_has_worker("emails")
    new_worker("one", queues=["emails", "reports"])
    assert operations.queue_has_worker("emails") and not operations.queue_has_worker("default")
    new_worker("all", queues=["*"])
    assert operations.queue_has_worker("default")


def test_worker_health_is_computed_by_database(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without USE_TZ, naive datetimes are an hour off after a daylight saving time change."""
    new_worker("one")

    def build_with_shifted_time(worker: Worker) -> object:
        worker.seen_at -= timedelta(hours=1)
        return build_worker_status(worker)

    monkeypatch.setattr("django_pgqueue.monitoring.workers.build_worker_status", build_with_shifted_time)
    (status,) = operations.worker_status()
    assert timezone.now() - status.seen_at > timedelta(minutes=59) and status.health == WorkerHealth.ALIVE


def test_drained_worker_finishes_running_job_and_exits_without_claiming(
    caplog: pytest.LogCaptureFixture,
) -> None:
    GATE.clear()
    held = hold.enqueue()
    settings = WorkerSettings(
        using="default", options=Options(), concurrency=2, listen=False, lease=timedelta(seconds=2)
    )
    worker = WorkerRuntime(settings)
    with caplog.at_level("INFO", logger="django_pgqueue"):
        running = DatabaseThread(worker.run)
        try:
            until(lambda: Job.objects.running().exists(), "the job runs", within=WAIT_TIMEOUT)
            until(lambda: Worker.objects.exists(), "the worker is registered", within=WAIT_TIMEOUT)
            assert operations.drain_worker(settings.id, by="anna").is_drain_pending
            until(lambda: Worker.objects.get().draining, "the worker is draining", within=WAIT_TIMEOUT)
            later = hold.enqueue()
        finally:
            GATE.set()
            if not Worker.objects.filter(drain_requested_at__isnull=False).exists():
                worker._shutdown.request()
        assert running.result() == 0
    assert (Job.objects.get(pk=held.id).state, Job.objects.get(pk=later.id).state) == ("done", "ready")
    assert not Worker.objects.exists()
    assert "Stopping at the request of anna" in caplog.text


def test_shutdown_can_be_requested_only_for_registered_workers() -> None:
    new_worker("dead", seen_at=timezone.now() - timedelta(hours=1))
    status = operations.drain_worker("dead", by="anna")
    assert (status.health, status.is_drain_pending) == (WorkerHealth.DEAD, True)
    first = Worker.objects.get().drain_requested_at
    operations.drain_worker("dead", by="ben")
    assert (Worker.objects.get().drain_requested_at, Worker.objects.get().drain_requested_by) == (
        first,
        "anna",
    )
    for name in ("box-1", "", "nul\x00", None):
        with pytest.raises(ValueError, match="There is no worker"):
            operations.drain_worker(name)  # type: ignore[arg-type]
