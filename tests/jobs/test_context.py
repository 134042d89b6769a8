"""What a running job can ask of its context: who it is, and whether it still owns itself."""

import time
from datetime import timedelta

import pytest
from django.db import transaction

from django_pgqueue import JobCancelled, LeaseLost, consumer
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.lease import uptime
from django_pgqueue.models import Job, Rejection
from django_pgqueue.operations import transitions
from testproject.lab.waiting import until
from tests.support.holding import beating, context_of
from tests.support.tools import PATIENCE, claim_one, new_job, reclaimed, row

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def key_of(lease):
    return context_of(lease).idempotency_key


def test_a_context_says_which_job_which_claim_and_which_run_this_is():
    job_id = new_job()
    first = context_of(claim_one())
    assert (first.job_id, first.generation, first.attempt) == (job_id, 1, 1)
    second = context_of(reclaimed(first.claimed_job.lease))
    assert (second.job_id, second.generation, second.attempt) == (job_id, 2, 2)
    consumer.release(second.claimed_job.lease)
    third = context_of(claim_one())
    assert (third.generation, third.attempt) == (3, 2)  # the run that was given back does not count


def test_the_idempotency_key_is_the_same_on_every_attempt_and_after_an_operators_retry():
    new_job()
    lease = claim_one("A")
    keys = {key_of(lease)}
    lease = reclaimed(lease, "B")
    keys.add(key_of(lease))
    consumer.fail(lease, ValueError(), delay=timedelta(0))
    lease = claim_one("C")
    keys.add(key_of(lease))
    consumer.complete(lease)
    transitions.retry(lease.job_id)
    keys.add(key_of(claim_one("D")))
    assert len(keys) == 1


def test_another_job_with_the_same_task_and_arguments_has_another_key():
    new_job()
    new_job()
    one, other = claim.claim(worker="A", limit=2)
    assert key_of(one) != key_of(other)


def test_an_id_that_is_used_again_after_a_restore_has_another_key():
    job_id = new_job()
    before = key_of(claim_one())
    Job.objects.all().delete()
    assert new_job(pk=job_id) == job_id
    again = claim_one()
    assert again.job_id == job_id
    assert key_of(again) != before


def test_a_job_is_told_once_its_worker_has_learned_that_the_lease_is_lost():
    new_job()
    context = context_of(claim_one("A"))
    with beating(context.claimed_job):
        context.check()
        assert context.lease_lost is False
        with transaction.atomic():  # no beat comes between the expiry and the reclaim
            reclaimed(context.claimed_job.lease)
        until(lambda: context.lease_lost, "the heartbeat has learned of it", within=PATIENCE)
    with pytest.raises(LeaseLost) as caught:
        context.check()
    assert (caught.value.job_id, caught.value.generation) == (context.job_id, 1)
    assert [(item.action, item.verdict) for item in Rejection.objects.all()] == [("renew", "superseded")]


def test_unrenewed_lease_counts_as_lost():
    new_job()
    context = context_of(claim_one(lease=timedelta(seconds=30)))
    holding = context.claimed_job
    holding.record_renewal(sent_at=uptime() - 31)
    assert context.lease_lost
    with pytest.raises(LeaseLost):
        context.check()
    holding.record_renewal(sent_at=uptime())  # "unknown" was not "lost": the database says it still is ours
    context.check()


def test_a_job_is_told_that_its_cancellation_was_requested_and_stays_the_owner():
    new_job()
    context = context_of(claim_one())
    with beating(context.claimed_job):
        assert transitions.cancel(context.job_id).message == "cancellation requested"
        until(
            lambda: context.claimed_job.lease_state.cancel_requested,
            "the heartbeat has seen it",
            within=PATIENCE,
        )
        with pytest.raises(JobCancelled) as caught:
            context.check()
    assert caught.value.job_id == context.job_id
    assert not context.lease_lost
    assert row(context.job_id).state == "running"


def test_a_lost_lease_is_told_before_a_requested_cancellation():
    new_job()
    context = context_of(claim_one())
    context.claimed_job.lease_state.cancel_requested = context.claimed_job.lease_state.lost = True
    with pytest.raises(LeaseLost):
        context.check()


def test_a_job_can_see_that_its_worker_is_stopping():
    new_job()
    context = context_of(claim_one())
    assert context.should_stop is False
    context.claimed_job.stopping.set()
    assert context.should_stop is True


def test_what_is_left_of_the_time_limit_is_never_negative_and_counts_from_the_call():
    new_job()
    context = context_of(claim_one())
    assert (context.remaining, context.deadline) == (None, None)
    run = context.claimed_job.run
    run.timeout = 60.0
    assert context.remaining == timedelta(seconds=60)  # its function has not been called
    run.started = time.monotonic() - 50
    assert timedelta(seconds=0) < context.remaining <= timedelta(seconds=10)
    assert context.deadline.utcoffset() == timedelta(0)
    run.started -= 50
    assert context.remaining == timedelta(0)
