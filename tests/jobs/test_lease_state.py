"""A lease as the threads of a worker share it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from django_pgqueue import task
from django_pgqueue.conf import Options
from django_pgqueue.models import Job
from django_pgqueue.worker.executor import JobExecutor
from tests.support.tools import claim_one
from tests.worker.held import hold


def test_leases_run_out_while_the_host_sleeps() -> None:
    """CLOCK_MONOTONIC stands still then. In a time namespace the two clocks differ without a sleep."""
    code = "import time; from django_pgqueue.jobs.lease import uptime; print(uptime() - time.monotonic())"
    told = subprocess.run(
        ["unshare", "--time", "--boottime", "3600", sys.executable, "-c", f"import django; {code}"],
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "testproject.settings"},
        capture_output=True,
        text=True,
    )
    if "unshare failed" in told.stderr:
        pytest.skip(f"no time namespace here: {told.stderr}")
    assert told.returncode == 0, told.stderr
    assert float(told.stdout) == pytest.approx(3600, abs=1)


@task
def nothing() -> None:
    """Do nothing."""


@pytest.mark.django_db(transaction=True)
def test_a_job_can_be_overdue_inside_its_own_completion_and_after_it_and_is_done_then() -> None:
    """The body of a transactional task is inside it; and whatever goes on after it keeps a slot. Report 135."""
    from django_pgqueue.jobs.fence import completion_block

    nothing.enqueue()
    holding = hold(claim_one())
    holding.run.timeout, holding.run.started = 0.0, 0.0
    with completion_block(holding):
        assert holding.has_timed_out
    assert holding.has_timed_out
    ending = JobExecutor(Options(), on_options=lambda _: None).build_timeout_outcome(holding)
    assert ending.finished_at == Job.objects.get().finished_at is not None
    assert ending.state == Job.objects.get().state == "done"
