"""Fixtures that start worker processes with the thread pool or the process pool."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import psutil
import pytest

from tests.support.harness import ProcessHarness, Worker
from tests.worker.subprocesses import StartWorker


@pytest.fixture(params=[pytest.param("processes", marks=pytest.mark.slow), "threads"])
def pool(request: pytest.FixtureRequest) -> str:
    """Return the pool under test: the same behaviour is expected of both."""
    return request.param


@pytest.fixture
def start(harness: ProcessHarness, pool: str, effects_table: None) -> StartWorker:
    """Return a function that starts a worker with the pool under test."""

    def start(*flags: str, **kwargs: Any) -> Worker:
        return harness.worker("--pool", pool, *flags, **kwargs)

    return start


@pytest.fixture
def effects_table(harness: ProcessHarness) -> None:
    """Create the table in which test tasks record their side effects."""
    harness.sql("DROP TABLE IF EXISTS pool_effect")
    harness.sql("CREATE TABLE pool_effect (job_id bigint, generation bigint, text text)")


@pytest.fixture
def kill_forked_processes(harness: ProcessHarness) -> Iterator[None]:
    """After the test, kill the forked processes whose PIDs the jobs recorded under `left`."""
    yield
    for note in harness.notes("started"):
        with suppress(psutil.Error):  # The process has already exited.
            process = psutil.Process(note["left"])
            if process.environ().get("PROCESS_FILES") == str(harness.folder):  # The PID may have been reused.
                process.kill()
                process.wait(10)
