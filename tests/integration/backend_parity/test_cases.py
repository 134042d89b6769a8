"""Run the parity cases with run_jobs(), a real worker and ImmediateBackend."""

import copy
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F

from django_pgqueue.constants import State
from django_pgqueue.models import Job, LimitState
from django_pgqueue.testing import run_jobs
from testproject.lab.processes import ROOT, WorkerProcess
from testproject.lab.waiting import pause

from . import cases, policies, workflows  # noqa: F401  Registers the cases.
from .registry import CASES, finish, start

pytestmark = pytest.mark.compat

IMMEDIATE = "django_pgqueue.testing.ImmediateBackend"
TIMEOUT = timedelta(seconds=80)
LONG_AGO = "2000-01-01T00:00Z"


@pytest.fixture
def immediate(settings) -> None:
    tasks = copy.deepcopy(settings.TASKS)
    tasks["default"]["BACKEND"] = IMMEDIATE
    settings.TASKS = tasks


@pytest.mark.slow
@pytest.mark.django_db
@pytest.mark.parametrize("name", CASES)
def test_shared_backend_scenario_passes_with_run_jobs_helper(name: str) -> None:
    case = start(name)
    run_jobs(until_idle=True, at=timedelta(days=1))
    finish(case)


@pytest.mark.slow
@pytest.mark.django_db
@pytest.mark.usefixtures("immediate")
@pytest.mark.parametrize("name", CASES)
def test_shared_backend_scenario_passes_with_immediate_backend(name: str) -> None:
    finish(start(name))
    assert not Job.objects.exists()


@pytest.mark.slow
def test_shared_backend_scenarios_pass_with_real_worker(worker_process: Callable[..., WorkerProcess]) -> None:
    """One process runs the jobs of all cases."""
    running: dict[str, Iterator[None]] = {name: start(name) for name in CASES}
    settings = {"DJANGO_SETTINGS_MODULE": "tests.integration.backend_parity.worker_settings"}
    worker = worker_process("--concurrency", "1", "--interval", "0.1", env=settings)

    def all_jobs_finished() -> bool:
        pause(0.1)  # leaves the machine to the worker
        scheduled = Job.objects.filter(state=State.SCHEDULED)
        scheduled.filter(expires_at__lt=F("run_after")).update(expires_at=LONG_AGO)
        scheduled.update(run_after=LONG_AGO)
        LimitState.objects.update(refilled_at=LONG_AGO)
        return not Job.objects.unfinished().exists()

    worker.wait_for(all_jobs_finished, TIMEOUT.total_seconds(), "all jobs have ended")
    failures: dict[str, Any] = {}
    for name, case in running.items():
        try:
            finish(case)
        except AssertionError as error:
            failures[name] = error
    assert failures == {}


@pytest.mark.nightly
def test_shared_backend_scenarios_pass_with_immediate_backend_on_sqlite() -> None:
    env = {**os.environ, "DJANGO_SETTINGS_MODULE": "tests.integration.backend_parity.sqlite_settings"}
    done = subprocess.run(
        [sys.executable, "-W", "error", "-m", "tests.integration.backend_parity.on_sqlite"],
        env=env,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.stdout.endswith(f"{len(CASES)} cases passed\n"), done.stdout + done.stderr[-5000:]
