"""Tests for renewing leases."""

from datetime import timedelta

import pytest

from django_pgqueue.constants import Verdict
from testproject import consumer
from tests.support.jobs import LONG, claim_one, new_job, row
from tests.support.writes import renew

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def lease():
    new_job(max_attempts=3)
    return claim_one("A")


def test_renewing_one_lease_does_not_renew_other_leases_of_the_worker():
    """A renewal matches on job ID and generation, not on the worker name."""
    old, own = new_job(), new_job()
    claim_one("same name")
    lease = claim_one("same name")
    assert lease.job_id == own
    before = row(old).lease_until
    consumer.renew([lease])
    assert row(old).lease_until == before


def test_renewal_sets_deadline_from_lease_duration(lease):
    longer = lease._replace(duration=timedelta(hours=1))
    before = row(lease.job_id)
    assert renew(longer) == Verdict.ACCEPTED
    after = row(lease.job_id)
    assert after.lease_until - before.lease_until > timedelta(hours=1) - LONG
    assert (after.generation, after.attempts, after.worker_ids) == (1, 1, ["A"])
