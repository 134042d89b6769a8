"""Tests for claiming jobs again after their lease has expired."""

from collections import Counter
from datetime import timedelta

import pytest

from django_pgqueue import operations
from django_pgqueue.jobs import claim, reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.models import Failure
from testproject import consumer
from tests.support.jobs import claim_one, expire, expire_and_reclaim, new_job, new_jobs, row

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def lease():
    new_job(max_attempts=3)
    return claim_one("A")


def test_reclaim_respects_queue_selection_and_exclusion():
    ids = {queue: new_job(queue=queue) for queue in "abc"}
    claim.claim(worker="A", size=ClaimSize(limit=3))
    expire(*ids.values())
    assert (
        reclaim.reclaim(worker="B", queues=["a", "b"], excluded_queues=["b"], limit=10)[0].job_id == ids["a"]
    )
    assert reclaim.reclaim(worker="B", excluded_queues=["b", "c"], limit=10) == []
    assert [lease.job_id for lease in reclaim.reclaim(worker="B", excluded_queues=["b"], limit=10)] == [
        ids["c"]
    ]
    assert [lease.job_id for lease in reclaim.reclaim(worker="B", queues=["b"], limit=10)] == [ids["b"]]


def test_only_expired_jobs_that_may_run_again_are_reclaimed():
    healthy, exhausted, stopping = new_jobs(50), new_jobs(50, max_attempts=1), new_jobs(50)
    orphan = new_job()
    assert len(claim.claim(worker="A", size=ClaimSize(limit=151))) == 151
    for job_id in stopping:
        operations.cancel(job_id)
    expire(*exhausted, *stopping, orphan)
    assert [lease.job_id for lease in reclaim.reclaim(worker="B", limit=10)] == [orphan]
    assert row(healthy[0]).generation == 1


def test_reclaim_does_not_require_worker_row():
    """Recovery depends only on the job's lease."""
    orphans = new_jobs(20)
    claim.claim(worker="same name", size=ClaimSize(limit=20))
    expire(*orphans)
    claimed = reclaim.reclaim(worker="same name", limit=20)
    assert Counter(lease.generation for lease in claimed) == {2: 20}


def test_worker_with_shorter_lease_setting_cannot_reclaim_job_early():
    """The deadline is stored in the row by the claimer."""
    new_job()
    claim_one("A", lease=timedelta(seconds=60))
    assert reclaim.reclaim(worker="B", lease=timedelta(milliseconds=1)) == []


def test_reclaim_records_lease_expired_failure(lease):
    """An expired lease uses one attempt. The failure records the previous worker and generation."""
    job_before = row(lease.job_id)
    expire_and_reclaim(lease, "B")
    failure = Failure.objects.get()
    assert (failure.generation, failure.worker, failure.kind) == (1, "A", "lease_expired")
    assert failure.message == "The lease expired; the job was claimed again."
    assert failure.lease_expired_at < failure.created_at
    assert job_before.attempts == 1


def test_reclaim_with_job_ids_takes_no_other_job():
    """The other job may still be in its grace period."""
    other, selected = new_jobs(2)
    claim.claim(worker="A", size=ClaimSize(limit=2))
    expire(other, selected)
    assert [lease.job_id for lease in reclaim.reclaim(worker="B", only_ids=[selected], limit=2)] == [selected]


def test_lost_lease_of_another_job_does_not_cause_isolation(lease):
    expire_and_reclaim(lease)
    new_job(attempts=1)
    assert not expire_and_reclaim(claim_one()).needs_isolation


def test_first_lost_lease_after_a_manual_retry_does_not_cause_isolation(lease):
    consumer.fail(expire_and_reclaim(lease), ValueError(), delay=None)
    operations.retry(lease.job_id)
    assert not expire_and_reclaim(claim_one()).needs_isolation


@pytest.mark.parametrize("field", ["job_id", "generation", "claimed"])
def test_scan_ignores_an_expired_lease_only_if_the_worker_holds_that_claim(lease, field):
    expire(lease.job_id)
    other = lease._replace(**{field: getattr(lease, field) + 1})
    params = {"queues": None, "excluded_queues": (), "using": "default"}
    assert not reclaim.has_expired_leases(held=[lease.key], **params)
    assert reclaim.has_expired_leases(held=[other.key], **params)


def test_scan_ignores_a_reclaimable_job_in_another_queue(lease):
    expire(lease.job_id)
    assert not reclaim.has_expired_leases(queues=["other"], excluded_queues=(), held=(), using="default")


def test_reclaim_stops_after_the_job_that_exceeds_the_budget_for_payloads():
    ids = [new_job(payload={"args": ["x" * size * 1024**2]}) for size in (0, 9, 9, 17, 0)]
    claim.claim(worker="A", size=ClaimSize(limit=5))
    expire(*ids)
    batches = [[lease.job_id for lease in reclaim.reclaim(worker="B", limit=10)] for _ in range(3)]
    assert batches == [ids[:3], ids[3:4], ids[4:]]
    assert Failure.objects.count() == 5
