"""`--reload`: a change restarts the worker, a broken one is waited out, and a stop cuts no job."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.stage import Stage, Worker

pytestmark = pytest.mark.slow
SETTINGS = """
from tests.integration.processes.settings import *
INSTALLED_APPS = [*INSTALLED_APPS, "changing"]
"""


@pytest.fixture
def module(tmp_path: Path) -> Path:
    """Give a module that Django loads at its start, of an app of its own."""
    (tmp_path / "changing").mkdir()
    (tmp_path / "changing" / "__init__.py").touch()
    (tmp_path / "changing_settings.py").write_text(SETTINGS)
    module = tmp_path / "changing" / "models.py"
    module.write_text("answer = 41\n")
    return module


def start(stage: Stage, module: Path, *flags: str) -> Worker:
    env = {"PYTHONPATH": str(module.parents[1]), "DJANGO_SETTINGS_MODULE": "changing_settings"}
    worker = stage.worker("--reload", *flags, env=env, wait=False)
    wait_starts(stage, worker, 1)
    return worker


def wait_starts(stage: Stage, worker: Worker, number: int) -> None:
    """Wait until a worker has started that often, and works."""
    worker.wait_for(
        lambda: worker.output.count("\nWorker ") + worker.output.startswith("Worker ") == number, 60
    )
    identity = [
        line.split()[1].rstrip(":") for line in worker.output.splitlines() if line.startswith("Worker ")
    ]
    stage.wait(lambda: stage.count("django_pgqueue_worker", "id = %s", identity[-1]) == 1, "it works")


def test_a_syntax_error_is_waited_out(stage: Stage, module: Path) -> None:
    worker = start(stage, module)
    module.write_text("answer = = 42\n")
    worker.wait_for(lambda: "it starts again when code changes" in worker.output, 60)
    assert "SyntaxError" in worker.output
    module.write_text("answer = 42\n")
    wait_starts(stage, worker, 2)
    worker.stop()
    assert worker.wait() == 0, worker.output


def test_a_running_job_ends_before_a_restart_and_before_a_stop(stage: Stage, module: Path) -> None:
    first = stage.enqueue("hold", "first")
    worker = start(stage, module)
    stage.wait_note("started", first)
    module.write_text("answer = 42\n")
    stage.wait(lambda: stage.count("django_pgqueue_worker", "draining") == 1, "it drains")
    stage.open("first")
    wait_starts(stage, worker, 2)
    second = stage.enqueue("hold", "second")
    stage.wait_note("started", second)
    worker.stop()
    worker.wait_for(lambda: "Stopping" in worker.output)
    stage.open("second")
    assert worker.wait() == 0, worker.output
    assert [stage.brief(job) for job in (first, second)] == [("done", 1, 1)] * 2


def test_a_wrong_flag_is_not_waited_for(stage: Stage) -> None:
    with stage.child("runworker", "--reload", "--concurrency", "0") as process:
        assert process.wait(60) == 2
