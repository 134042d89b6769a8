"""Tests for `runworker --reload`."""

from pathlib import Path

import pytest

from tests.support.harness import ProcessHarness, Worker

pytestmark = pytest.mark.slow
SETTINGS = """
from tests.integration.processes.settings import *
INSTALLED_APPS = [*INSTALLED_APPS, "changing"]
"""


@pytest.fixture
def watched_module(tmp_path: Path) -> Path:
    """Create a temporary app and return the path of its models module."""
    (tmp_path / "changing").mkdir()
    (tmp_path / "changing" / "__init__.py").touch()
    (tmp_path / "changing_settings.py").write_text(SETTINGS)
    watched_module = tmp_path / "changing" / "models.py"
    watched_module.write_text("answer = 41\n")
    return watched_module


def start_worker(harness: ProcessHarness, watched_module: Path, *flags: str) -> Worker:
    env = {"PYTHONPATH": str(watched_module.parents[1]), "DJANGO_SETTINGS_MODULE": "changing_settings"}
    worker = harness.worker("--reload", *flags, env=env, wait=False)
    wait_for_starts(harness, worker, 1)
    return worker


def wait_for_starts(harness: ProcessHarness, worker: Worker, count: int) -> None:
    """Wait until the worker has started `count` times and the latest process has registered."""
    worker.wait_for(
        lambda: worker.output.count("\nWorker ") + worker.output.startswith("Worker ") == count, 60
    )
    worker_ids = [
        line.split()[1].rstrip(":") for line in worker.output.splitlines() if line.startswith("Worker ")
    ]
    harness.wait(
        lambda: harness.count("django_pgqueue_worker", "id = %s", worker_ids[-1]) == 1, "the worker registers"
    )


@pytest.mark.compat
def test_worker_restarts_after_syntax_error_is_fixed(harness: ProcessHarness, watched_module: Path) -> None:
    worker = start_worker(harness, watched_module)
    watched_module.write_text("answer = = 42\n")
    worker.wait_for(lambda: "Waiting for a file change" in worker.output, 60)
    assert "SyntaxError" in worker.output
    watched_module.write_text("answer = 42\n")
    wait_for_starts(harness, worker, 2)
    worker.stop()
    assert worker.wait() == 0, worker.output


def test_running_job_finishes_before_restart_and_shutdown(
    harness: ProcessHarness, watched_module: Path
) -> None:
    first = harness.enqueue("hold", "first")
    worker = start_worker(harness, watched_module)
    harness.wait_note("started", first)
    watched_module.write_text("answer = 42\n")
    harness.wait(
        lambda: harness.count("django_pgqueue_worker", "draining") == 1, "the worker starts draining"
    )
    worker.wait_for(lambda: "A file changed. Waiting for running jobs" in worker.output)
    harness.open("first")
    wait_for_starts(harness, worker, 2)
    second = harness.enqueue("hold", "second")
    harness.wait_note("started", second)
    worker.stop()
    worker.wait_for(lambda: "Stopping" in worker.output)
    harness.open("second")
    assert worker.wait() == 0, worker.output
    harness.assert_jobs((first, second), state="done", generation=1, attempts=1)


def test_invalid_option_exits_without_waiting_for_changes(harness: ProcessHarness) -> None:
    with harness.child("runworker", "--reload", "--concurrency", "0") as process:
        assert process.wait(60) == 2
