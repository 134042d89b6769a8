"""Tests for the lease state that a worker's threads share."""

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
from tests.worker.factories import make_claimed_job


@pytest.mark.slow
def test_lease_clock_includes_system_suspend() -> None:
    """CLOCK_MONOTONIC stops during suspend. A time namespace simulates that by offsetting CLOCK_BOOTTIME."""
    code = (
        "import time; from django_pgqueue.jobs.lease import seconds_since_boot; "
        "print(seconds_since_boot() - time.monotonic())"
    )
    process = subprocess.run(
        ["unshare", "--time", "--boottime", "3600", sys.executable, "-c", f"import django; {code}"],
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "testproject.settings"},
        capture_output=True,
        text=True,
    )
    if "unshare failed" in process.stderr:
        pytest.skip(f"no time namespace here: {process.stderr}")
    assert process.returncode == 0, process.stderr
    assert float(process.stdout) == pytest.approx(3600, abs=1)


@task
def noop() -> None:
    """Do nothing."""


@pytest.mark.django_db(transaction=True)
def test_timeout_during_or_after_completion_leaves_job_done() -> None:
    """The timeout still applies: transactional tasks run inside the block, and code after it occupies a slot."""
    from django_pgqueue.jobs.fence import atomic_with_job_completion

    noop.enqueue()
    claimed_job = make_claimed_job(claim_one())
    claimed_job.run.timeout, claimed_job.run.started = 0.0, 0.0
    with atomic_with_job_completion(claimed_job):
        assert claimed_job.has_timed_out
    assert claimed_job.has_timed_out
    outcome = JobExecutor(Options(), on_options=lambda _: None).build_timeout_outcome(claimed_job)
    assert outcome.finished_at == Job.objects.get().finished_at is not None
    assert outcome.state == Job.objects.get().state == "done"
