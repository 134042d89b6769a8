"""Tests for saving attempt outcomes and counting attempts and generations."""

from datetime import timedelta

import pytest
from django.db import connection, transaction

from django_pgqueue import operations, tracebacks
from django_pgqueue.constants import Verdict
from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.jobs import claim, finish, outcomes
from django_pgqueue.models import Failure
from testproject import consumer
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, row, save_outcome_batch
from tests.support.writes import OUTCOME_WRITES, complete, fail, release

pytestmark = pytest.mark.django_db(transaction=True)


def test_job_stays_running_if_its_completion_is_rolled_back(lease):
    with transaction.atomic():
        assert complete(lease) == Verdict.ACCEPTED
        transaction.set_rollback(True)
    assert row(lease.job_id).state == "running"
    assert complete(lease) == Verdict.ACCEPTED


def test_statement_that_saves_outcomes_fits_in_psycopgs_cache():
    assert len(finish.SAVE_OUTCOMES.format(wait="SKIP LOCKED")) <= 4096


def test_retry_delay_uses_database_clock(lease):
    assert consumer.fail(lease, ValueError("wrong"), delay=timedelta(hours=1)) == Verdict.ACCEPTED
    job = row(lease.job_id)
    assert (job.state, job.attempts, job.generation, job.finished_at) == ("scheduled", 1, 1, None)
    with connection.cursor() as cursor:
        cursor.execute("SELECT run_after - clock_timestamp() FROM django_pgqueue_job")
        assert timedelta(minutes=59) < cursor.fetchone()[0] <= timedelta(hours=1)
    failure = Failure.objects.get()
    assert (failure.job_id, failure.generation, failure.worker, failure.kind) == (
        lease.job_id,
        1,
        "A",
        "error",
    )
    assert (failure.exception_class, failure.message) == ("builtins.ValueError", "wrong")


def test_failed_job_with_zero_retry_delay_is_ready_immediately(lease):
    assert consumer.fail(lease, ValueError(), delay=timedelta(0)) == Verdict.ACCEPTED
    assert claim_one("B").key[:2] == (lease.job_id, 2)


def test_failure_without_retry_fails_job(lease):
    assert fail(lease) == Verdict.ACCEPTED
    job = row(lease.job_id)
    assert (job.state, job.lease_until) == ("failed", None)
    assert job.finished_at is not None
    assert claim.claim(worker="B") == []


@pytest.mark.parametrize("max_attempts", [1, 2, 3])
def test_job_that_always_fails_starts_exactly_max_attempts_times(max_attempts):
    """A retry delay is ignored on the last attempt."""
    job_id = new_job(max_attempts=max_attempts)
    starts = 0
    while claimed := claim.claim(worker="A"):
        starts += 1
        consumer.fail(claimed[0], ValueError(), delay=timedelta(0))
    job = row(job_id)
    assert (starts, job.attempts, job.generation, job.state) == (max_attempts,) * 3 + ("failed",)
    assert Failure.objects.count() == max_attempts


def test_claim_count_of_a_job_never_decreases():
    """The generation is the fencing token, so it must never be reset."""
    job_id = new_job(max_attempts=3)

    def counters():
        job = row(job_id)
        return job.state, job.generation, job.attempts, len(job.worker_ids)

    lease = claim_one("a")
    assert counters() == ("running", 1, 1, 1)
    release(lease)
    assert counters() == ("ready", 1, 0, 1)
    lease = claim_one("b")
    assert (lease.generation, lease.attempt) == (2, 1)
    consumer.release(lease, delay=timedelta(hours=1))
    assert counters() == ("scheduled", 2, 0, 2)
    assert operations.run_now(job_id)
    lease = claim_one("c")
    consumer.fail(lease, ValueError(), delay=timedelta(0))
    assert counters() == ("ready", 3, 1, 3)
    lease = expire_and_reclaim(claim_one("d"), "e")
    assert (lease.generation, lease.attempt) == (5, 3)
    fail(lease)
    assert counters() == ("failed", 5, 3, 5)
    assert operations.retry(job_id)
    assert counters() == ("ready", 5, 0, 5)
    assert claim_one("f").key[:2] == (job_id, 6)
    assert row(job_id).worker_ids == ["a", "b", "c", "d", "e", "f"]


def test_repeated_releases_do_not_use_attempts():
    job_id = new_job(max_attempts=1)
    for generation in range(1, 11):
        lease = claim_one()
        assert (lease.generation, lease.attempt) == (generation, 1)
        release(lease)
    assert complete(claim_one()) == Verdict.ACCEPTED
    assert (row(job_id).generation, row(job_id).attempts) == (11, 1)


def test_reclaim_updates_last_attempted_at_but_not_started_at(lease):
    newer = expire_and_reclaim(lease)
    job = row(lease.job_id)
    assert job.started_at == lease.claimed_at < newer.claimed_at == job.last_attempted_at


@pytest.mark.parametrize("outcome", ["fail_and_retry", "release", "snooze"])
def test_job_with_cancel_request_is_cancelled_instead_of_requeued(outcome, lease):
    assert operations.cancel(lease.job_id).message == "cancellation requested"
    assert OUTCOME_WRITES[outcome](lease) == Verdict.ACCEPTED
    job = row(lease.job_id)
    assert job.state == "cancelled"
    assert job.finished_at is not None
    assert Failure.objects.count() == (1 if outcome == "fail_and_retry" else 0)
    assert OUTCOME_WRITES[outcome](lease) == Verdict.ALREADY_ACCEPTED


@pytest.mark.parametrize(("outcome", "state"), [("complete", "done"), ("fail", "failed")])
def test_job_that_finishes_despite_cancel_request_is_not_marked_cancelled(outcome, state, lease):
    operations.cancel(lease.job_id)
    assert OUTCOME_WRITES[outcome](lease) == Verdict.ACCEPTED
    assert row(lease.job_id).state == state


def test_cancellation_of_running_job_is_recorded_in_its_failure_history(lease):
    operations.cancel(lease.job_id)
    error = tracebacks.format_exception_as_text(ValueError("told to stop"))
    (reply,) = save_outcome_batch([outcomes.AttemptOutcome.failed(lease, error, None, "cancelled")])
    assert (reply.verdict, reply.state) == ("accepted", "cancelled")
    assert Failure.objects.get().kind == "cancelled"


def test_invalid_result_leaves_job_running(lease):
    with pytest.raises(InvalidPayload):
        consumer.complete(lease, {"x": float("nan")})
    assert row(lease.job_id).state == "running"
    assert complete(lease) == Verdict.ACCEPTED


def test_result_is_stored_and_retry_clears_it(lease):
    consumer.complete(lease, {"mail": [1, "é", None]})
    assert row(lease.job_id).result == {"mail": [1, "é", None]}
    operations.retry(lease.job_id, include_done=True)
    assert row(lease.job_id).result is None
