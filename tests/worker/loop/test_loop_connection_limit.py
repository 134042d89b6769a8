"""Tests for the startup warning about `max_connections`."""

from unittest import mock

import psycopg
import pytest
from django.db import OperationalError

from django_pgqueue.db.sql import fetch_all
from django_pgqueue.worker.loop.loop import WorkerLoop
from tests.support.harness import ProcessHarness
from tests.worker.batches import run_worker, succeed


@pytest.fixture
def limit(transactional_db: None) -> int:
    return int(fetch_all("SHOW max_connections", None, "default")[0][0])


def test_worker_with_many_slots_warns_once_despite_an_outage(
    limit: int, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [OperationalError("outage")]

    def fail_once(loop: WorkerLoop) -> None:
        if errors:
            raise errors.pop()

    succeed.enqueue()
    with mock.patch.object(WorkerLoop, "_release_jobs", fail_once):
        run_worker("--pool=threads", f"--concurrency={limit // 2}")
    (message,) = [message for message in caplog.messages if "max_connections" in message]
    assert f"{limit // 2 + 3} connections" in message
    assert f"max_connections is {limit}. Lower --concurrency" in message
    assert "keeps a connection even for Celery tasks that run no query" in message


def test_worker_that_needs_half_of_the_connections_is_silent(
    limit: int, caplog: pytest.LogCaptureFixture
) -> None:
    run_worker("--pool=threads", f"--concurrency={limit // 2 - 3}")
    assert "max_connections" not in caplog.text


@pytest.mark.slow
@pytest.mark.threads
def test_pool_that_jobs_bypass_does_not_prevent_the_warning(harness: ProcessHarness, limit: int) -> None:
    settings = {"options": {"pool": {"max_size": 4}}, "tasks": {"REUSE_CONNECTIONS": False}}
    worker = harness.worker("--batch", "-c", str(limit // 2), settings=settings, wait=False)
    assert (worker.wait(), worker.output.count("max_connections")) == (0, 1)


def test_worker_behind_pooler_is_silent(limit: int, caplog: pytest.LogCaptureFixture) -> None:
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        run_worker("--pool=threads", f"--concurrency={limit // 2}")
    assert "max_connections" not in caplog.text


@pytest.mark.slow
@pytest.mark.threads
def test_small_connection_pool_prevents_the_warning(harness: ProcessHarness, limit: int) -> None:
    flags = ("--batch", "-c", str(limit // 2))
    worker = harness.worker(*flags, settings={"options": {"pool": {"max_size": 4}}}, wait=False)
    assert (worker.wait(), worker.output.count("max_connections")) == (0, 0)
