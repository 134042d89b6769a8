"""Tests for how run_jobs() handles paused queues."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.models import Queue
from django_pgqueue.testing import run_jobs
from tests.testing.tasks import nothing

pytestmark = pytest.mark.django_db
HOUR = timedelta(hours=1)


def test_paused_queue_is_skipped_and_reported() -> None:
    Queue.objects.create(name="receipts", paused_at=timezone.now())
    nothing.using(queue_name="receipts").enqueue()
    assert (
        str(run_jobs(until_idle=True, at=HOUR))
        == "no job has run: 1 job(s) waiting in paused queues: 'receipts'"
    )
    nothing.enqueue()
    assert len(run_jobs().done) == 1
    Queue.objects.update(paused_at=None)
    assert len(run_jobs().done) == 1


def test_global_pause_expires_in_simulated_time() -> None:
    Queue.objects.create(name="*", paused_at=timezone.now(), resume_at=timezone.now() + HOUR)
    nothing.enqueue()
    nothing.using(run_after=2 * HOUR).enqueue()
    assert "waiting in paused queues: 'default'" in str(run_jobs(until_idle=True))
    assert len(run_jobs(at=HOUR).done) == 1
