"""Tests for the sentences that explain why a job was claimed more than once."""

from datetime import timedelta

import pytest

from django_pgqueue import operations
from django_pgqueue.constants import EventKind
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Event, Failure, Job
from testproject import consumer
from tests.support.history import get_history_summary
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, save_outcome_batch

pytestmark = pytest.mark.django_db(transaction=True)
NO_DELAY = timedelta(0)


def test_explanation_shows_expired_lease_and_rejected_completion() -> None:
    job_id = new_job()
    late = claim_one("box-1")
    newer = expire_and_reclaim(late, "box-2")
    consumer.complete(late)
    consumer.complete(newer)
    assert get_history_summary(job_id) == [
        "Done at T, N s after it was claimed.",
        "Ran twice: the lease of generation 1 expired at T;"
        " its completion by box-1 was rejected N s after the job was claimed again.",
    ]


def test_explanation_gives_lease_expiry_as_reason_for_second_claim() -> None:
    job_id = new_job()
    consumer.complete(expire_and_reclaim(claim_one("box-1")))
    assert get_history_summary(job_id)[1] == "Claimed twice: the lease of generation 1 expired at T."
    Failure.objects.update(lease_expired_at=None)
    assert get_history_summary(job_id)[1] == "Claimed twice: the lease of generation 1 expired before T."


def test_explanation_distinguishes_automatic_and_manual_retries() -> None:
    job_id = new_job()
    consumer.fail(expire_and_reclaim(claim_one()), ValueError("no"), delay=NO_DELAY)
    consumer.fail(claim_one(), KeyError("no"))
    operations.retry(job_id, by="anna")
    claim_one()
    assert get_history_summary(job_id)[1] == (
        "Claimed 4 times: the lease of generation 1 expired at T;"
        " generation 2 failed at T (ValueError); generation 3 failed at T (KeyError);"
        " anna retried it at T."
    )
    Event.objects.all().delete()
    Job.objects.update(attempts=4)  # As if no manual retry had reset the counter.
    assert get_history_summary(job_id)[1] == (
        "Claimed 4 times: the lease of generation 1 expired at T;"
        " generation 2 failed at T (ValueError) and was retried automatically;"
        " generation 3 failed at T (KeyError) and was retried automatically."
    )


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (EventKind.RELEASED, "generation 2 was released at T (why)"),
        (EventKind.SNOOZED, "generation 2 snoozed at T (why)"),
        (EventKind.CONFLICT, "generation 2 was rolled back in a conflict at T"),
        (EventKind.UNKNOWN_TASK, "generation 2 was postponed, because its worker had no matching task"),
    ],
)
def test_explanation_of_released_job_gives_reason(event: EventKind, reason: str) -> None:
    job_id = new_job()
    lease = expire_and_reclaim(claim_one())
    save_outcome_batch([AttemptOutcome.postponed(lease, timedelta(hours=1), "why", event)])
    operations.run_now(job_id, by="ben")
    claim_one()
    assert reason in get_history_summary(job_id)[1]
    assert "; ben requested an immediate run at T." in get_history_summary(job_id)[1]


def test_explanation_shows_who_revoked_lease_and_which_write_was_rejected() -> None:
    job_id = new_job()
    lease = claim_one("box-1")
    operations.revoke_lease(job_id, generation=1, by="anna")
    newer = claim_one("box-2")
    consumer.fail(lease, ValueError("late"))
    assert get_history_summary(job_id)[1] == (
        "Claimed twice: anna revoked the lease of generation 1 at T; "
        "its failure report by box-1 was rejected N s after the job was claimed again."
    )
    consumer.complete(newer)
    operations.retry(job_id, by="cleo", include_done=True)
    claim_one("box-3")
    assert "generation 2 succeeded; cleo retried it at T." in get_history_summary(job_id)[1]


def test_explanation_says_when_earlier_attempt_has_no_recorded_outcome() -> None:
    job_id = new_job()
    consumer.release(claim_one())  # Releasing an unstarted job records no event.
    claim_one()
    assert get_history_summary(job_id)[1].startswith(
        "Claimed twice: generation 1 was released before starting"
    )


def test_many_attempts_are_summarized_with_last_outcome() -> None:
    job_id = new_job(max_attempts=9)
    for _ in range(4):
        consumer.fail(claim_one(), ValueError("no"), delay=NO_DELAY)
    lost = claim_one("box-1")
    newer = expire_and_reclaim(lost)
    consumer.complete(lost)
    assert get_history_summary(job_id)[1] == (
        "Claimed 6 times. Earlier outcomes: 4 × error, 1 × lease expired. Of those, the last:"
        " the lease of generation 5 expired at T;"
        " its completion by box-1 was rejected N s after the job was claimed again."
    )
    consumer.fail(newer, ValueError("no"), delay=NO_DELAY)
    claim_one()
    assert get_history_summary(job_id)[2] == "A stale write was rejected: complete by generation 5 at T."
    Job.objects.update(generation=60)  # More generations than stored worker IDs.
    assert get_history_summary(job_id)[1].startswith(
        "Claimed 60 times. Outcomes of the previous 6 attempts: "
    )


def test_explanation_hides_failures_and_rejections_without_permission() -> None:
    job_id = new_job()
    late = claim_one()
    consumer.fail(expire_and_reclaim(late), ValueError("secret"), delay=NO_DELAY)
    consumer.complete(late)
    claim_one()
    (_running, attempts) = get_history_summary(job_id, failures=False, rejections=False)
    assert attempts == (
        "Claimed 3 times: showing the outcome of generation 1 requires permission to view failures;"
        " showing the outcome of generation 2 requires permission to view failures."
    )
