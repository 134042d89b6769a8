"""Tests for the verdict on each worker write: accepted, already accepted, or rejected with a reason."""

from datetime import timedelta

import pytest
from django.db import OperationalError

from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim, outcomes
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.models import Failure, Job, Rejection
from testproject import consumer
from tests.support.database_faults import disconnect_at_commit
from tests.support.jobs import (
    claim_one,
    expire,
    expire_and_reclaim,
    new_job,
    new_jobs,
    only_rejection,
    row,
    save_outcome_batch,
)
from tests.support.writes import (
    LEASE_LOSS_CASES,
    OUTCOME_WRITES,
    WRITES,
    complete,
    every_write,
    release,
    renew,
)

pytestmark = pytest.mark.django_db(transaction=True)


@every_write
def test_write_with_current_lease_is_accepted(action, lease):
    assert WRITES[action](lease) == Verdict.ACCEPTED
    assert not Rejection.objects.exists()


@every_write
@pytest.mark.parametrize("move", LEASE_LOSS_CASES)
def test_stale_write_is_rejected_and_changes_nothing(action, move, lease):
    moved, verdict, state = LEASE_LOSS_CASES[move]
    moved(lease)
    before = list(Job.objects.values()), list(Failure.objects.values())

    assert WRITES[action](lease) == verdict
    assert (list(Job.objects.values()), list(Failure.objects.values())) == before
    rejection = only_rejection(lease.job_id)
    assert (rejection.action, rejection.verdict, rejection.seen_state) == (action, verdict, state)
    assert (rejection.worker, rejection.generation) == ("A", 1)
    current = Job.objects.filter(pk=lease.job_id).values_list("generation", flat=True).first()
    assert rejection.current_generation == current
    assert rejection.claimed_at == lease.claimed_at
    assert rejection.seen_claimed_at == (row(lease.job_id).last_attempted_at if current else None)


@every_write
def test_expired_lease_alone_prevents_writes_only_with_strict_lease_checking(action, lease):
    strict = lease._replace(fencing="strict")
    assert renew(strict) == Verdict.ACCEPTED
    expire(lease.job_id, ago=timedelta(minutes=1))
    assert WRITES[action](strict) == Verdict.EXPIRED
    assert row(lease.job_id).state == "running"
    rejection = only_rejection(lease.job_id)
    assert (rejection.action, rejection.verdict) == (action, "expired")
    assert rejection.seen_lease_until == row(lease.job_id).lease_until
    assert timedelta(minutes=1) <= rejection.late_by < timedelta(minutes=2)

    assert WRITES[action](lease) == Verdict.ACCEPTED


EQUIVALENT_OUTCOMES = [
    ("complete", "complete"),
    ("release", "release"),
    ("release", "snooze"),
    ("snooze", "release"),
]
EQUIVALENT_OUTCOMES += [
    ("snooze", "snooze"),
    ("fail", "fail"),
    ("fail", "fail_and_retry"),
    ("fail_and_retry", "fail"),
]
EQUIVALENT_OUTCOMES += [("fail_and_retry", "fail_and_retry")]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("first", "second"), [(first, second) for first in OUTCOME_WRITES for second in OUTCOME_WRITES]
)
def test_finishing_job_again_with_a_different_outcome_is_rejected(first, second, lease):
    """A worker resends an outcome if the commit response was lost. That must not record a rejection."""
    assert OUTCOME_WRITES[first](lease) == Verdict.ACCEPTED
    before = list(Job.objects.values()), list(Failure.objects.values())
    same = (first, second) in EQUIVALENT_OUTCOMES
    assert OUTCOME_WRITES[second](lease) == (Verdict.ALREADY_ACCEPTED if same else Verdict.NOT_RUNNING)
    assert (list(Job.objects.values()), list(Failure.objects.values())) == before
    assert Rejection.objects.count() == (0 if same else 1)


@pytest.mark.parametrize("outcome", OUTCOME_WRITES)
def test_lease_renewal_is_rejected_after_job_outcome_is_saved(outcome, lease):
    OUTCOME_WRITES[outcome](lease)
    assert renew(lease) == Verdict.NOT_RUNNING
    assert only_rejection(lease.job_id).action == "renew"


def test_completion_for_uncommitted_claim_is_rejected(lease):
    uncommitted = lease._replace(generation=2)
    assert consumer.complete(uncommitted) == Verdict.NOT_RUNNING
    rejection = only_rejection(lease.job_id)
    assert (rejection.generation, rejection.current_generation, rejection.late_by) == (2, 1, None)
    assert complete(lease) == Verdict.ACCEPTED


def test_batch_write_accepts_or_rejects_each_job_separately():
    ids = new_jobs(6)
    leases = dict(zip(ids, claim.claim(worker="A", size=ClaimSize(limit=6)), strict=True))
    good, twice, moved, late, ended, gone = (leases[job_id] for job_id in ids)
    complete(twice)
    expire_and_reclaim(moved)
    late = late._replace(fencing="strict")
    expire(late.job_id)
    release(ended)
    row(gone.job_id).delete()

    completions = [outcomes.AttemptOutcome.done(item) for item in (gone, ended, late, moved, twice, good)]
    replies = {reply.outcome.lease.job_id: str(reply.verdict) for reply in save_outcome_batch(completions)}
    assert [replies[job_id] for job_id in ids] == [
        "accepted",
        "already_accepted",
        "superseded",
        "expired",
        "not_running",
        "missing",
    ]
    assert Rejection.objects.count() == 4


RESENT_WRITES = {
    "complete": (lambda lease: consumer.complete(lease, 1), "done"),
    "fail": (lambda lease: consumer.fail(lease, ValueError()), "failed"),
    "fail and retry": (lambda lease: consumer.fail(lease, ValueError(), delay=timedelta(0)), "ready"),
    "release": (consumer.release, "ready"),
    "snooze": (lambda lease: consumer.release(lease, delay=timedelta(hours=1)), "scheduled"),
}


@pytest.mark.slow
@pytest.mark.parametrize("at", ["reply", "request"])
@pytest.mark.parametrize("write", RESENT_WRITES)
def test_write_resent_after_connection_loss_is_applied_once(write: str, at: str) -> None:
    job_id = new_job()
    lease = claim_one("A")
    send, state = RESENT_WRITES[write]
    with disconnect_at_commit(at=at), pytest.raises(OperationalError):
        send(lease)
    assert row(job_id).state == (state if at == "reply" else "running")
    assert send(lease) == (Verdict.ALREADY_ACCEPTED if at == "reply" else Verdict.ACCEPTED)
    assert (row(job_id).state, row(job_id).generation) == (state, 1)
    assert Failure.objects.count() == ("fail" in write)
    assert not Rejection.objects.exists()


@pytest.mark.parametrize("write", ["fail and retry", "release"])
def test_saving_same_outcome_twice_is_harmless_after_job_is_claimed_again(
    write: str,
) -> None:
    """Another claim can happen before the worker resends its outcome. That must not record a rejection."""
    job_id = new_job()
    lease = claim_one("A")
    send, _ = RESENT_WRITES[write]
    assert send(lease) == Verdict.ACCEPTED
    newer = claim_one("B")
    assert newer.generation == 2
    assert send(lease) == Verdict.ALREADY_ACCEPTED
    assert row(job_id).generation == 2
    assert not Rejection.objects.exists()
    assert consumer.complete(lease) == Verdict.SUPERSEDED  # A different outcome is rejected.
    assert consumer.complete(newer) == Verdict.ACCEPTED


@pytest.mark.parametrize("write", RESENT_WRITES)
def test_previous_worker_cannot_save_outcome_of_reclaimed_job(write: str) -> None:
    new_job()
    lease = claim_one("A")
    expire_and_reclaim(lease)
    send, _ = RESENT_WRITES[write]
    assert send(lease) == Verdict.SUPERSEDED
    assert Rejection.objects.count() == 1
