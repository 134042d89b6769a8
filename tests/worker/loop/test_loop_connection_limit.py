"""Tests for the startup warning about `max_connections`."""

from typing import Any
from unittest import mock

import psycopg
import pytest
from django.db import OperationalError, connections

from django_pgqueue.db.sessions import estimate_job_connections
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
        run_worker(f"--concurrency={limit // 2}")
    (message,) = [message for message in caplog.messages if "max_connections" in message]
    assert f"{limit // 2 + 3} connections" in message
    assert f"max_connections is {limit}. Lower --concurrency" in message
    assert "keeps a connection even for Celery tasks that run no query" in message


def test_worker_that_needs_half_of_the_connections_is_silent(
    limit: int, caplog: pytest.LogCaptureFixture
) -> None:
    run_worker(f"--concurrency={limit // 2 - 3}")
    assert "max_connections" not in caplog.text


@pytest.mark.slow
def test_pool_that_jobs_bypass_does_not_prevent_the_warning(harness: ProcessHarness, limit: int) -> None:
    settings = {"options": {"pool": {"max_size": 4}}, "tasks": {"REUSE_CONNECTIONS": False}}
    worker = harness.worker("--batch", "-c", str(limit // 2), settings=settings, wait=False)
    assert (worker.wait(), worker.output.count("max_connections")) == (0, 1)


def test_worker_behind_pooler_is_silent(limit: int, caplog: pytest.LogCaptureFixture) -> None:
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        run_worker(f"--concurrency={limit // 2}")
    assert "max_connections" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "warning_count"), [("threads", 0), ("processes", 1)])
def test_connection_pool_is_counted_once_per_process(
    harness: ProcessHarness, limit: int, pool: str, warning_count: int
) -> None:
    # Without jobs, the pool stays closed.
    options = {"pool": {"min_size": limit // 4, "max_size": limit // 4}}
    worker = harness.worker("--batch", "--pool", pool, "-c", "2", settings={"options": options}, wait=False)
    assert worker.wait() == 0
    assert worker.output.count("max_connections") == warning_count


@pytest.mark.parametrize(
    ("pool_options", "slots", "expected"),
    [
        (None, 200, 200),
        (True, 200, 201),
        (True, 1, 4),
        ({"min_size": 2}, 200, 201),
        ({"max_size": 10}, 200, 10),
        ({"max_size": 500}, 8, 9),
        ({"min_size": 1, "max_size": 1}, 1, 1),
    ],
)
def test_estimate_follows_the_pool_size(pool_options: Any, slots: int, expected: int) -> None:
    with mock.patch.dict(connections.settings["default"], OPTIONS={"pool": pool_options}):
        assert estimate_job_connections("default", slots=slots) == expected
