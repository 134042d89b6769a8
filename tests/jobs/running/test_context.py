"""Tests for the job identity and lease status that `JobContext` exposes."""

from datetime import timedelta

import pytest
from django.db import transaction

from django_pgqueue import JobCancelled, LeaseLost, operations
from django_pgqueue.exceptions import JobTimeout
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.lease import seconds_since_boot
from django_pgqueue.jobs.running.claimed_job import AttemptOptions, StopReason
from django_pgqueue.models import Job, Rejection
from testproject import consumer
from testproject.lab.waiting import until
from tests.support.concurrency import WAIT_TIMEOUT
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, row
from tests.support.leases import build_job_context, heartbeat_running

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def get_idempotency_key(lease):
    return build_job_context(lease).idempotency_key


def test_context_exposes_job_id_generation_and_attempt_number():
    job_id = new_job()
    first = build_job_context(claim_one())
    assert (first.job_id, first.generation, first.attempt) == (job_id, 1, 1)
    second = build_job_context(expire_and_reclaim(first.claimed_job.lease))
    assert (second.job_id, second.generation, second.attempt) == (job_id, 2, 2)
    consumer.release(second.claimed_job.lease)
    third = build_job_context(claim_one())
    assert (third.generation, third.attempt) == (3, 2)  # A release does not use an attempt.


def test_idempotency_key_is_stable_across_attempts_and_manual_retry():
    new_job()
    lease = claim_one("A")
    keys = {get_idempotency_key(lease)}
    lease = expire_and_reclaim(lease, "B")
    keys.add(get_idempotency_key(lease))
    consumer.fail(lease, ValueError(), delay=timedelta(0))
    lease = claim_one("C")
    keys.add(get_idempotency_key(lease))
    consumer.complete(lease)
    operations.retry(lease.job_id, include_done=True)
    keys.add(get_idempotency_key(claim_one("D")))
    assert len(keys) == 1


def test_identical_jobs_have_different_idempotency_keys():
    new_job()
    new_job()
    one, other = claim.claim(worker="A", size=ClaimSize(limit=2))
    assert get_idempotency_key(one) != get_idempotency_key(other)


def test_reused_job_id_gets_new_idempotency_key():
    job_id = new_job()
    before = get_idempotency_key(claim_one())
    Job.objects.all().delete()
    assert new_job(pk=job_id) == job_id
    again = claim_one()
    assert again.job_id == job_id
    assert get_idempotency_key(again) != before


def test_context_check_raises_after_heartbeat_detects_lost_lease():
    new_job()
    context = build_job_context(claim_one("A"))
    with heartbeat_running(context.claimed_job):
        context.check()
        assert context.lease_lost is False
        with transaction.atomic():  # Prevent a heartbeat between the expiry and the reclaim.
            expire_and_reclaim(context.claimed_job.lease)
        until(lambda: context.lease_lost, "the heartbeat detects the lost lease", within=WAIT_TIMEOUT)
    with pytest.raises(LeaseLost) as caught:
        context.check()
    assert (caught.value.job_id, caught.value.generation) == (context.job_id, 1)
    assert [(item.action, item.verdict) for item in Rejection.objects.all()] == [("renew", "superseded")]


def test_lease_counts_as_lost_if_not_renewed_in_time():
    new_job()
    context = build_job_context(claim_one(lease=timedelta(seconds=30)))
    claimed_job = context.claimed_job
    claimed_job.record_renewal(sent_at=seconds_since_boot() - 31)
    assert context.lease_lost
    with pytest.raises(LeaseLost):
        context.check()
    claimed_job.record_renewal(
        sent_at=seconds_since_boot()
    )  # A successful renewal makes the lease valid again.
    context.check()


def test_context_check_raises_after_cancellation_is_requested():
    new_job()
    context = build_job_context(claim_one())
    with heartbeat_running(context.claimed_job):
        assert operations.cancel(context.job_id).message == "cancellation requested"
        until(
            lambda: context.claimed_job.is_cancel_requested,
            "the heartbeat detects the cancellation",
            within=WAIT_TIMEOUT,
        )
        with pytest.raises(JobCancelled) as caught:
            context.check()
    assert caught.value.job_id == context.job_id
    assert not context.lease_lost
    assert row(context.job_id).state == "running"


def test_lost_lease_takes_precedence_over_cancellation():
    new_job()
    context = build_job_context(claim_one())
    context.claimed_job.request_stop(StopReason.CANCEL)
    context.claimed_job.record_lost_lease()
    with pytest.raises(LeaseLost):
        context.check()


def test_check_still_stops_a_cancelled_job_after_its_timeout():
    new_job()
    context = build_job_context(claim_one())
    context.claimed_job.start(AttemptOptions(timeout=1))
    context.claimed_job.request_stop(StopReason.CANCEL)
    context.claimed_job.request_stop(StopReason.TIMEOUT)
    with pytest.raises(JobTimeout):
        context.check()


def test_should_stop_is_true_during_worker_shutdown():
    new_job()
    context = build_job_context(claim_one())
    assert context.should_stop is False
    context.claimed_job.stopping.set()
    assert context.should_stop is True


def test_remaining_time_counts_down_from_job_timeout_to_zero():
    new_job()
    context = build_job_context(claim_one())
    assert (context.remaining, context.deadline) == (None, None)
    context.claimed_job.start(AttemptOptions(timeout=60.0))
    assert timedelta(seconds=10) < context.remaining <= timedelta(seconds=60)
    context.claimed_job.started_at -= 50
    assert timedelta(seconds=0) < context.remaining <= timedelta(seconds=10)
    assert context.deadline.utcoffset() == timedelta(0)
    context.claimed_job.started_at -= 50
    assert context.remaining == timedelta(0)
