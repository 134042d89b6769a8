"""Tests for the checks that a batch worker runs before exiting."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from django.db.models.functions import Now

from django_pgqueue.jobs.claim import GRACE_AFTER_LOCK_SECONDS
from django_pgqueue.models import Job
from django_pgqueue.worker.loop import BatchModeExitCheck
from tests.support.tools import claim_one, new_job


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("had_outage", [False, True])
def test_batch_worker_waits_longer_to_fail_expired_jobs_after_an_outage(
    had_outage: bool,
) -> None:
    new_job(max_attempts=1)
    claim_one("A")
    Job.objects.update(lease_until=Now() - timedelta(seconds=1))
    stub: Any = SimpleNamespace(
        reclaimer=SimpleNamespace(has_nothing_to_reclaim=True),
        request_unblock_check=lambda *args, **kwargs: None,
    )
    registry: Any = SimpleNamespace(
        keys=tuple, stats=SimpleNamespace(record_terminated_jobs=lambda jobs: None)
    )
    check = BatchModeExitCheck(
        using="default", registry=registry, claimer=stub, limits=stub, on_table_lock=stub
    )
    if had_outage:
        check.record_outage()
    assert not check.may_exit()
    delay = check._finalizer.get_seconds_until_next_run()
    assert delay is not None and (delay > GRACE_AFTER_LOCK_SECONDS) == had_outage
    assert Job.objects.get().state == "running"
