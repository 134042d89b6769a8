"""The queue reads facts from columns, so the wording of stored notes and messages does not matter."""

from collections.abc import Callable
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.constants import Verdict
from django_pgqueue.models import Event, Failure
from django_pgqueue.monitoring.job_story.attempts import AttemptStatus
from django_pgqueue.text.formatting import format_timestamp
from testproject import consumer
from tests.support.history import get_history_summary, load_job_history
from tests.support.jobs import cancel_expired_jobs, claim_one, expire, new_job, row
from tests.worker.batches import run_worker, succeed

pytestmark = pytest.mark.django_db(transaction=True)

Reword = Callable[[], None]


@pytest.fixture(params=["", "it was done", "it was failed", "cancelled immediately"])
def reword(request: pytest.FixtureRequest) -> Reword:
    """Return a function that replaces every stored note and message with empty or misleading text."""

    def replace_text() -> None:
        Event.objects.update(note=request.param)
        Failure.objects.update(message=request.param)

    return replace_text


@pytest.mark.parametrize("is_claimed_again", [False, True])
def test_release_after_retry_of_done_job_is_rejected(reword: Reword, is_claimed_again: bool) -> None:
    job_id = new_job()
    lease = claim_one()
    consumer.complete(lease)
    operations.retry(job_id, include_done=True)
    if is_claimed_again:
        claim_one("B")
    reword()
    assert consumer.release(lease) == (Verdict.SUPERSEDED if is_claimed_again else Verdict.NOT_RUNNING)


def test_repeated_release_after_retry_of_cancelled_job_is_already_accepted(reword: Reword) -> None:
    job_id = new_job()
    lease = claim_one()
    consumer.release(lease)
    operations.cancel(job_id)
    operations.retry(job_id)
    reword()
    assert consumer.release(lease) == Verdict.ALREADY_ACCEPTED


def test_history_shows_that_retried_job_was_done(reword: Reword) -> None:
    job_id = new_job()
    consumer.complete(claim_one())
    operations.retry(job_id, include_done=True)
    reword()
    (attempt,) = load_job_history(job_id).attempts
    assert attempt.outcome == AttemptStatus.DONE


def test_cancellation_of_waiting_job_is_not_the_outcome_of_its_last_attempt(reword: Reword) -> None:
    job_id = new_job()
    consumer.release(claim_one())
    operations.cancel(job_id)
    reword()
    (attempt,) = load_job_history(job_id).attempts
    assert attempt.outcome == AttemptStatus.UNKNOWN


def test_cancellation_of_running_job_is_the_outcome_of_its_attempt(reword: Reword) -> None:
    job_id = new_job()
    lease = claim_one()
    operations.cancel(job_id)
    consumer.release(lease)
    reword()
    (attempt,) = load_job_history(job_id).attempts
    assert attempt.outcome == AttemptStatus.CANCELLED


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("max_attempts", [1, 2], ids=["last attempt", "reclaimed"])
def test_history_shows_when_lease_expired(reword: Reword, max_attempts: int) -> None:
    job_id = int(succeed.using(max_attempts=max_attempts).enqueue().id)
    claim_one()
    expire(job_id, ago=timedelta(hours=1))
    expired_at = row(job_id).lease_until
    assert expired_at is not None
    run_worker()
    reword()
    history = load_job_history(job_id)
    assert (history.attempts[0].outcome, history.attempts[0].ended_at) == (AttemptStatus.LOST, expired_at)
    assert any(format_timestamp(expired_at) in entry.detail for entry in history.entries)


def test_history_shows_that_cancelled_job_had_expired(reword: Reword) -> None:
    job_id = new_job(expires_at=Now() - timedelta(seconds=1))
    cancel_expired_jobs()
    reword()
    (summary,) = get_history_summary(job_id)
    assert summary.startswith("Cancelled at T: it had expired")
