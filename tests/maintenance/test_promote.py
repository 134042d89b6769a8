"""Tests for making scheduled jobs ready when they are due."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue import task
from django_pgqueue.jobs.claim import ClaimSize, claim
from django_pgqueue.maintenance.promote import promote_due_jobs
from django_pgqueue.models import Job

WORKER = "worker-1"


@task
def noop(*args: object, **kwargs: object) -> None:
    """Accept any arguments and do nothing."""


@pytest.mark.django_db
def test_scheduled_job_becomes_ready_only_when_due() -> None:
    noop.using(run_after=timedelta(hours=1)).enqueue("later")
    due = noop.using(run_after=timedelta(hours=1)).enqueue("due")
    assert promote_due_jobs() == 0
    Job.objects.filter(pk=due.id).update(run_after=timezone.now() - timedelta(seconds=1))
    assert promote_due_jobs() == 1
    assert [lease.job_id for lease in claim(worker=WORKER, size=ClaimSize(limit=5))] == [int(due.id)]
