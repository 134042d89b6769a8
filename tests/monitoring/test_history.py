"""Tests for reconstructing a job's attempts from its database records."""

import pytest

from django_pgqueue import operations
from django_pgqueue.models import Failure, Job, Rejection
from django_pgqueue.monitoring.job_story.attempts import AttemptStatus
from testproject import consumer
from tests.support.history import load_job_history
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, row

pytestmark = pytest.mark.django_db(transaction=True)


def test_attempt_timestamps_match_database_records() -> None:
    job_id = new_job()
    late = claim_one("A")
    first_claim = row(job_id).last_attempted_at
    newer = expire_and_reclaim(late, "B")
    consumer.complete(late)
    consumer.complete(newer)
    job, (lost, done) = row(job_id), load_job_history(job_id).attempts
    assert (lost.outcome, lost.worker, lost.waited_since) == (AttemptStatus.LOST, "A", job.enqueued_at)
    assert lost.claimed_at == first_claim
    assert lost.ended_at is not None
    assert (
        lost.ended_at < Failure.objects.get().created_at
    )  # The attempt ends when the lease expires, not when the expiry is detected.
    assert lost.last_rejected_at == Rejection.objects.get().created_at
    assert (done.outcome, done.waited_since) == (AttemptStatus.DONE, lost.ended_at)
    assert (done.claimed_at, done.ended_at, done.rejections) == (job.last_attempted_at, job.finished_at, ())


def test_history_of_retried_job_leaves_unknown_timestamps_empty() -> None:
    job_id = new_job()
    consumer.complete(claim_one())
    operations.retry(job_id, include_done=True)
    consumer.complete(claim_one())
    operations.retry(job_id, include_done=True)
    claim_one()
    first, second, third = load_job_history(job_id).attempts
    assert (first.outcome, first.ended_at) == (AttemptStatus.DONE, None)
    assert (second.outcome, second.claimed_at) == (AttemptStatus.DONE, None)
    assert second.waited_since is not None
    assert third.outcome == AttemptStatus.RUNNING


def test_rejected_write_is_not_attributed_to_wrong_attempt_after_failover() -> None:
    """A failover can cause a generation to be issued twice."""
    job_id = new_job()
    claim_one()
    Rejection.objects.create(
        job_id=job_id, generation=1, current_generation=1, action="complete", verdict="superseded"
    )
    (attempt,) = load_job_history(job_id).attempts
    assert attempt.rejections == ()


def test_surplus_worker_ids_do_not_add_attempts_to_job_history() -> None:
    job_id = new_job()
    claim_one("newest")
    Job.objects.update(worker_ids=["a", "b", "c", "newest"])
    (attempt,) = load_job_history(job_id).attempts
    assert (attempt.generation, attempt.worker) == (1, "newest")
