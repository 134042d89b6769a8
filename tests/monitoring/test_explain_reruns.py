"""Why a job was claimed more than once, in a sentence: from the rows that the queue's own writes leave."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_pgqueue import consumer, operations
from django_pgqueue.constants import EventKind
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Event, Failure, Job
from tests.support.history import said
from tests.support.tools import claim_one, end_batch, new_job, reclaimed

pytestmark = pytest.mark.django_db(transaction=True)
NOW = timedelta(0)


def test_a_job_that_ran_twice_says_whose_lease_expired_and_that_the_late_completion_was_refused() -> None:
    job_id = new_job()
    late = claim_one("box-1")
    newer = reclaimed(late, "box-2")
    consumer.complete(late)
    consumer.complete(newer)
    assert said(job_id) == [
        "Ran twice: the lease of generation 1 expired at T; its completion by box-1 was rejected N s later.",
        "Done at T, N s after it was claimed.",
    ]


def test_a_lost_attempt_that_was_never_heard_of_again_may_not_have_begun() -> None:
    job_id = new_job()
    consumer.complete(reclaimed(claim_one("box-1")))
    assert said(job_id)[0] == "Claimed twice: the lease of generation 1 expired at T."
    Failure.objects.update(message="")  # the record of an older version, or in another language
    assert said(job_id)[0] == "Claimed twice: the lease of generation 1 was found expired at T."


def test_a_retry_by_the_policy_is_told_from_one_by_a_person() -> None:
    job_id = new_job()
    consumer.fail(claim_one(), ValueError("no"), delay=NOW)
    consumer.fail(claim_one(), KeyError("no"))
    operations.retry(job_id, by="anna")
    claim_one()
    assert said(job_id)[0] == (
        "Claimed 3 times: generation 1 failed at T (ValueError); generation 2 failed at T (KeyError);"
        " anna retried it at T."
    )
    Event.objects.all().delete()
    Job.objects.update(attempts=3)  # as it is where nobody has begun the count anew
    assert said(job_id)[0] == (
        "Claimed 3 times: generation 1 failed at T (ValueError) and was retried automatically;"
        " generation 2 failed at T (KeyError) and was retried automatically."
    )


@pytest.mark.parametrize(
    ("event", "why"),
    [
        (EventKind.RELEASED, "generation 1 was released at T (why)"),
        (EventKind.SNOOZED, "generation 1 snoozed at T (why)"),
        (EventKind.CONFLICT, "generation 1 was rolled back in a conflict at T"),
        (EventKind.UNKNOWN_TASK, "the worker of generation 1 could not find the task at T"),
    ],
)
def test_a_job_that_was_given_back_says_why(event: EventKind, why: str) -> None:
    job_id = new_job()
    end_batch([AttemptOutcome.postponed(claim_one(), timedelta(hours=1), "why", event)])
    operations.run_now(job_id, by="ben")
    claim_one()
    assert why in said(job_id)[0]
    assert "; ben requested an immediate run at T." in said(job_id)[0]


def test_a_job_that_was_revoked_says_by_whom_and_what_its_worker_still_tried() -> None:
    job_id = new_job()
    lease = claim_one("box-1")
    operations.revoke_lease(job_id, generation=1, by="anna")
    newer = claim_one("box-2")
    consumer.fail(lease, ValueError("late"))
    assert said(job_id)[0] == (
        "Claimed twice: anna revoked the lease of generation 1 at T; its failure report by box-1 was rejected N s later."
    )
    consumer.complete(newer)
    operations.retry(job_id, by="cleo")
    claim_one("box-3")
    assert "generation 2 was done; cleo retried it at T." in said(job_id)[0]


def test_what_is_not_on_record_is_said_to_be_so() -> None:
    job_id = new_job()
    consumer.release(claim_one())  # unbegun, which leaves no row
    claim_one()
    assert said(job_id)[0].startswith("Claimed twice: generation 1 has no recorded outcome")


def test_many_reasons_are_counted_and_the_last_is_told() -> None:
    job_id = new_job(max_attempts=9)
    for _ in range(4):
        consumer.fail(claim_one(), ValueError("no"), delay=NOW)
    lost = claim_one("box-1")
    newer = reclaimed(lost)
    consumer.complete(lost)
    assert said(job_id)[0] == (
        "Claimed 6 times. Earlier outcomes: 4 × error, 1 × lease expired. Last: the lease of generation 5 expired at T;"
        " its completion by box-1 was rejected N s later."
    )
    consumer.fail(newer, ValueError("no"), delay=NOW)
    claim_one()
    assert said(job_id)[1] == "A stale write was rejected: complete by generation 5 at T."
    Job.objects.update(generation=60)  # more than are kept
    assert said(job_id)[0].startswith("Claimed 60 times. Outcomes of the previous 6 attempts: ")


def test_who_may_not_see_failures_or_rejections_reads_nothing_of_them() -> None:
    job_id = new_job()
    late = claim_one()
    consumer.fail(reclaimed(late), ValueError("secret"), delay=NOW)
    consumer.complete(late)
    claim_one()
    (first, _running) = said(job_id, failures=False, rejections=False)
    assert first == (
        "Claimed 3 times: showing the outcome of generation 1 requires permission to view failures;"
        " showing the outcome of generation 2 requires permission to view failures."
    )
