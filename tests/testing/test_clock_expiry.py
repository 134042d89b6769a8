"""Tests for job expiry under the simulated clock of run_jobs()."""

from dataclasses import replace
from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.models import Event, Job
from django_pgqueue.testing import run_jobs
from tests.testing.tasks import fail_n_times, nothing, twice_a_minute

pytestmark = pytest.mark.django_db
HOUR = timedelta(hours=1)


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


def test_job_not_started_before_expiry_is_cancelled() -> None:
    # using() rejects a start time after the expiry time.
    replace(nothing.using(expires=HOUR), run_after=timezone.now() + 2 * HOUR).enqueue()
    nothing.using(expires=3 * HOUR, run_after=2 * HOUR).enqueue()
    assert len(run_jobs(at=HOUR / 2)) == 0
    assert states() == ["scheduled"] * 2
    assert len(run_jobs(at=HOUR)) == 0
    assert states() == ["cancelled", "scheduled"]
    assert Event.objects.get().kind == "expired"
    assert len(run_jobs(at=2 * HOUR)) == 1


def test_started_job_does_not_expire() -> None:
    fail_n_times.using(expires=timedelta(minutes=5)).enqueue(1)
    assert [attempt.outcome for attempt in run_jobs(until_idle=True, at=HOUR)] == ["retried", "done"]


def test_job_blocked_by_limit_expires() -> None:
    for _ in range(4):
        twice_a_minute.using(expires=timedelta(seconds=45)).enqueue()
    assert len(run_jobs(until_idle=True)) == 2
    assert states() == ["done", "done", "cancelled", "cancelled"]
