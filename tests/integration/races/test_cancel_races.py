"""Cancellation reports an accurate result when it races with a claim, completion or release."""

from collections import Counter

import pytest
from django.db import transaction

from django_pgqueue import operations
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimFilter, ClaimSize
from django_pgqueue.models import Rejection
from testproject import consumer
from tests.support.concurrency import DatabaseThread, run_in_lockstep, wait_until_blocked
from tests.support.jobs import claim_one, new_job, new_jobs, row

pytestmark = pytest.mark.django_db(transaction=True)

ROUNDS = 100


@pytest.mark.slow
def test_cancel_racing_with_claim_prevents_start_or_requests_cancellation():
    job_ids = [new_job(queue=f"q{number}") for number in range(ROUNDS)]
    replies, claims = run_in_lockstep(
        ROUNDS,
        lambda number: operations.cancel(job_ids[number]),
        lambda number: claim.claim(worker="A", claim_filter=ClaimFilter(queues=[f"q{number}"])),
    )
    messages = Counter(reply.message for reply in replies)
    assert set(messages) <= {"cancelled", "cancellation requested"}
    for job_id, reply, claimed in zip(job_ids, replies, claims, strict=True):
        job = row(job_id)
        assert reply.changed
        assert job.cancel_requested_at is not None
        if reply.message == "cancelled":
            assert claimed == []
            assert (job.state, job.generation, job.attempts) == ("cancelled", 0, 0)
            assert job.started_at is None
        else:
            (lease,) = claimed
            assert (job.state, job.generation) == ("running", 1)
            assert consumer.renew([lease]).cancel_requested == {lease.key}


def test_cancel_racing_with_completion_never_overwrites_result():
    job_ids = new_jobs(ROUNDS)
    leases = {lease.job_id: lease for lease in claim.claim(worker="A", size=ClaimSize(limit=ROUNDS))}
    replies, verdicts = run_in_lockstep(
        ROUNDS,
        lambda number: operations.cancel(job_ids[number]),
        lambda number: consumer.complete(leases[job_ids[number]], "result"),
    )
    assert set(verdicts) == {Verdict.ACCEPTED}
    for job_id, reply in zip(job_ids, replies, strict=True):
        job = row(job_id)
        assert (job.state, job.result) == ("done", "result")
        if reply.changed:
            assert reply.message == "cancellation requested"
            assert job.cancel_requested_at <= job.finished_at
        else:
            assert reply.message == "the job has already finished as done"
            assert job.cancel_requested_at is None
    assert not Rejection.objects.exists()


@pytest.mark.slow
def test_cancellation_succeeds_while_worker_returns_job_to_queue():
    """Either the release sees the cancellation request, or the released job is cancelled."""
    job_ids = new_jobs(ROUNDS)
    leases = {lease.job_id: lease for lease in claim.claim(worker="A", size=ClaimSize(limit=ROUNDS))}
    replies, verdicts = run_in_lockstep(
        ROUNDS,
        lambda number: operations.cancel(job_ids[number]),
        lambda number: consumer.release(leases[job_ids[number]]),
    )
    assert set(verdicts) == {Verdict.ACCEPTED}
    assert {reply.message for reply in replies} <= {"cancelled", "cancellation requested"}
    for job_id in job_ids:
        job = row(job_id)
        assert (job.state, job.attempts) == ("cancelled", 0)


def test_claim_skips_job_with_uncommitted_cancellation():
    job_id = new_job()
    with transaction.atomic():
        assert operations.cancel(job_id).message == "cancelled"
        assert DatabaseThread(lambda: claim.claim(worker="A")).result() == []
    assert claim.claim(worker="A") == []


def test_cancelling_job_that_is_being_claimed_asks_its_worker_to_stop():
    job_id = new_job()
    with transaction.atomic():
        lease = claim_one()
        cancelling = DatabaseThread(lambda: operations.cancel(job_id))
        wait_until_blocked(cancelling.pid)
    assert cancelling.result().message == "cancellation requested"
    assert consumer.renew([lease]).cancel_requested == {lease.key}


def test_cancelling_job_that_is_being_completed_reports_it_already_finished():
    job_id = new_job()
    lease = claim_one()
    with transaction.atomic():
        consumer.complete(lease)
        cancelling = DatabaseThread(lambda: operations.cancel(job_id))
        wait_until_blocked(cancelling.pid)
    reply = cancelling.result()
    assert (bool(reply), reply.message) == (False, "the job has already finished as done")


def test_concurrent_retries_of_same_job_apply_once():
    job_id = new_job()
    consumer.complete(claim_one())
    with transaction.atomic():
        assert operations.retry(job_id, include_done=True)
        second = DatabaseThread(lambda: operations.retry(job_id, include_done=True))
        wait_until_blocked(second.pid)
    reply = second.result()
    assert (bool(reply), reply.message) == (False, "the job is ready")
