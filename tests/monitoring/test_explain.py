"""Tests for the sentences that explain a job's current state."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue import chain, operations, task
from django_pgqueue.constants import EventKind
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Event, Failure, LimitState, Queue, Worker
from testproject import consumer
from tests.monitoring.overview import add_worker
from tests.support.history import get_history_summary
from tests.support.jobs import claim_one, expire, new_job, save_outcome_batch

pytestmark = pytest.mark.django_db(transaction=True)


@task
def step() -> None:
    """Do nothing."""


def test_explanation_of_waiting_job_gives_reason() -> None:
    job_id = new_job(queue="emails")
    assert get_history_summary(job_id) == ["Ready: waiting for a worker that serves queue emails."]
    operations.pause_queue("emails", by="anna", until=timedelta(hours=1))
    operations.pause_queue("*", by="ben")
    assert get_history_summary(job_id) == [
        "Queue emails was paused by anna at T.",
        "Processing resumes at T.",
        "All queues were paused by ben at T.",
    ]
    operations.reschedule(job_id, timedelta(hours=3))
    assert get_history_summary(job_id)[0] == "Scheduled for T, in N s."
    due = new_job(state="scheduled")
    operations.resume_queue("*")
    assert get_history_summary(due)[0] == "Was due at T; waiting for a worker to mark it as ready."


def test_explanation_of_blocked_job_says_what_it_is_waiting_for() -> None:
    first, second = chain(step.s(), step.s()).enqueue()
    assert get_history_summary(int(second.id)) == [f"blocked: waiting for job {first.id} (ready)"]
    LimitState.objects.create(key="k", concurrency=1)
    blocker = new_job(limit_key="k")
    assert get_history_summary(new_job(state="blocked", limit_key="k")) == [
        "blocked: the concurrency limit k is reached (1 of 1 jobs active)",
        f"The limit is occupied by job {blocker} (ready).",
    ]


def test_explanation_lists_running_jobs_when_queue_is_at_concurrency_limit() -> None:
    running, waiting = new_job(), new_job()
    claim_one()
    Queue.objects.create(name="default", concurrency=1)
    assert get_history_summary(waiting) == [
        "Ready, but queue default has reached its concurrency limit of 1.",
        f"The limit is occupied by job {running} (running) for N s.",
    ]


def test_explanation_reports_unknown_task() -> None:
    job_id = new_job()
    save_outcome_batch(
        [
            AttemptOutcome.postponed(
                claim_one(), timedelta(hours=1), "No module named 'x'", EventKind.UNKNOWN_TASK
            )
        ]
    )
    assert get_history_summary(job_id) == [
        "No module named 'x'. The job has been postponed since T, because no worker had a matching task.",
        "Scheduled for T, in N s.",
    ]


def test_explanation_of_running_job_shows_worker_and_cancel_request() -> None:
    job_id = new_job()
    claim_one("box-1")
    assert get_history_summary(job_id) == [
        "Running for N s on box-1, whose lease expires at T unless it is renewed."
    ]
    operations.cancel(job_id, by="anna")
    assert get_history_summary(job_id)[1] == "anna requested cancellation at T."
    assert get_history_summary(job_id, events=False)[1] == "Cancellation was requested at T."
    expire(job_id)
    assert (
        get_history_summary(job_id)[0]
        == "Held by box-1, whose lease expired at T; no worker has reclaimed the job yet."
    )
    add_worker("box-1", lease=timedelta(seconds=30))
    assert get_history_summary(job_id)[0] == (
        "Running for N s on box-1, in a transaction that has outlasted the lease. "
        "The job cannot be reclaimed or cancelled until the transaction ends."
    )


def test_explanation_of_finished_job_shows_outcome() -> None:
    last, not_retried = new_job(max_attempts=1), new_job()
    consumer.fail(claim_one(), ValueError("no"))
    consumer.fail(claim_one(), ValueError("no"))
    assert get_history_summary(last) == ["Failed at T on attempt 1, with no attempts left (ValueError)."]
    assert get_history_summary(not_retried) == ["Failed at T and will not be retried (ValueError)."]
    assert get_history_summary(not_retried, failures=False) == ["Failed at T."]
    cancelled = new_job()
    operations.cancel(cancelled, by="anna")
    assert get_history_summary(cancelled) == ["Cancelled at T by anna."]
    Event.objects.all().delete()
    assert get_history_summary(cancelled) == ["Cancelled at T."]


def test_automatic_cancellation_shows_recorded_reason() -> None:
    job_id = new_job(state="cancelled", finished_at=timezone.now())
    assert get_history_summary(job_id) == ["Cancelled at T; the reason was not recorded."]
    assert get_history_summary(job_id, failures=False) == [
        "Cancelled at T; showing the reason requires permission to view failures."
    ]
    Failure.objects.create(job_id=job_id, generation=0, kind="prerequisite")
    assert get_history_summary(job_id) == ["Cancelled at T: a prerequisite did not succeed."]
    Event.objects.create(job_id=job_id, generation=0, kind="expired", note="not begun by noon")
    assert get_history_summary(job_id) == ["Cancelled at T: it had expired (not begun by noon)."]


def test_explanation_of_overdue_job_says_whether_its_queue_has_a_worker() -> None:
    job_id = new_job(queue="emails", run_after=timezone.now() - timedelta(minutes=5))
    assert get_history_summary(job_id) == ["Ready, and due since T: no running worker serves queue emails."]
    Worker.objects.create(id="w", host="h", pid=1, concurrency=1, queues=["emails"])
    assert get_history_summary(job_id) == [
        "Ready, and due since T: all workers of queue emails are busy, or other jobs are ahead of this job."
    ]


def test_explanation_shows_last_outcome_and_manual_changes() -> None:
    job_id = new_job()
    operations.reschedule(job_id, timedelta(hours=1), by="anna")
    assert get_history_summary(job_id)[-1] == "anna rescheduled it at T."
    operations.run_now(job_id, by="ben")
    consumer.fail(claim_one(), ValueError("no"), delay=timedelta(hours=1))
    assert get_history_summary(job_id) == [
        "Scheduled for T, in N s.",
        "Waiting to run again: generation 1 failed at T (ValueError) and will be retried automatically.",
    ]
