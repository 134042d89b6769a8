"""Tests for reserving jobs, and for recording their start."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.db.session_state import get_session, watch_session
from django_pgqueue.jobs.claim import ClaimSize, claim
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.jobs.start import record_start
from django_pgqueue.models.revocation import Revocation
from tests.support.tools import (
    expire,
    expire_and_reclaim,
    finalize_and_report,
    new_job,
    new_jobs,
    row,
    session,
)

pytestmark = [pytest.mark.essential, pytest.mark.compat, pytest.mark.django_db(transaction=True)]


def reserve(count: int = 1) -> list[Lease]:
    new_jobs(count, max_attempts=1)
    return claim(worker="A", size=ClaimSize(limit=count, free_slots=0, may_reserve=True))


def start(lease: Lease, previous: AttemptOutcome | None = None):
    return record_start(lease, previous, using="default")


def test_prefetch_reserves_only_new_jobs_that_cannot_spare_an_attempt():
    once, plain = new_job(max_attempts=1), new_job()
    expiring = new_job(expires_at=timezone.now() + timedelta(hours=1))
    new_job(max_attempts=2, attempts=1, generation=1)
    leases = claim(worker="A", size=ClaimSize(limit=4, free_slots=0, may_reserve=True))
    assert [
        (lease.job_id, lease.attempt, lease.is_reserved, row(lease.job_id).attempts) for lease in leases
    ] == [
        (once, 1, True, 0),
        (plain, 1, False, 1),
        (expiring, 1, True, 0),
    ]


def test_claim_without_prefetch_counts_the_attempt():
    new_job(max_attempts=1)
    assert not claim(worker="A", size=ClaimSize(may_reserve=True))[0].is_reserved


def test_reserved_job_survives_a_crash_and_cannot_start_under_its_old_claim():
    (lease,) = reserve()
    newer = expire_and_reclaim(lease)
    assert (newer.attempt, newer.is_reserved) == (1, False)
    assert start(lease) is None


def test_started_job_fails_after_a_crash():
    (lease,) = reserve()
    assert start(lease)
    expire(lease.job_id)
    assert finalize_and_report() == 1


def test_cancelled_job_does_not_start():
    (lease,) = reserve()
    operations.cancel([lease.job_id])
    assert start(lease) is None


@pytest.mark.parametrize("has_committed", [True, False])
def test_release_after_an_uncertain_start_returns_the_attempt(has_committed):
    (lease,) = reserve()
    if has_committed:
        start(lease)
    with transaction.atomic():
        save_outcomes([AttemptOutcome.released(lease)], using="default")
    assert start(lease) is None  # The statement may also arrive late.
    assert (row(lease.job_id).state, row(lease.job_id).attempts) == ("ready", 0)


@pytest.mark.parametrize("is_prepared", [True, False])
def test_start_completes_the_previous_job(is_prepared):
    first, second, third = reserve(3)
    if is_prepared:
        watch_session(connection, {})
    try:
        start(first)
        start(second, AttemptOutcome.done(first, '"it\'s {0} %s \\\\ é"'))
        if is_prepared:
            get_session(connection).reset(connection.connection)
        start(third, AttemptOutcome.done(second))
    finally:
        connection.close()
    assert [row(lease.job_id).state for lease in (first, second, third)] == ["done", "done", "running"]
    assert row(first.job_id).result == "it's {0} %s \\ é"


def test_start_does_not_wait_for_the_previous_jobs_row():
    first, second = reserve(2)
    with session() as other, other.transaction():
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [first.job_id])
        assert start(second, AttemptOutcome.done(first))


def test_start_reports_whether_any_celery_task_is_revoked():
    first, second = reserve(2)
    assert not start(first).has_revocations
    Revocation.objects.create(key="any")
    assert start(second).has_revocations
