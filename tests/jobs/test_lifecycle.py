"""Tests that take one job through several claims and fenced writes."""

from datetime import timedelta

import pytest

from django_pgqueue.jobs.claim import claim
from django_pgqueue.jobs.reclaim import reclaim
from django_pgqueue.models import Failure, Job, Rejection
from testproject import consumer
from tests.support.jobs import claim_one, expire, new_job

pytestmark = pytest.mark.django_db(transaction=True)


def test_job_is_completed_after_a_release_and_a_retry() -> None:
    job = new_job()
    first = claim_one("mine")
    assert consumer.renew([first]).renewed == {first.key}
    assert consumer.release(first) == "accepted"
    second = claim_one("mine")
    assert consumer.fail(second, ValueError("no"), delay=timedelta(0)) == "accepted"
    third = claim_one("mine")
    assert (third.generation, third.attempt) == (3, 2)
    assert consumer.complete(third, {"mail": 1}) == "accepted"
    assert consumer.complete(third, {"mail": 1}) == "already_accepted"
    assert Job.objects.values_list("state", "result").get(pk=job) == ("done", {"mail": 1})
    assert Failure.objects.get().generation == 2
    assert not Rejection.objects.exists()


def test_release_with_delay_schedules_job() -> None:
    new_job()
    lease = claim_one("mine")
    assert consumer.release(lease, delay=timedelta(hours=1)) == "accepted"
    job = Job.objects.get()
    assert (job.state, job.attempts, job.generation) == ("scheduled", 0, 1)
    assert claim(worker="mine") == []


def test_stale_completion_is_rejected_and_recorded() -> None:
    job = new_job()
    late = claim_one("late")
    expire(job)
    (owner,) = reclaim(worker="owner")
    assert consumer.complete(late) == "superseded"
    assert consumer.complete(owner) == "accepted"
    assert Rejection.objects.values_list("worker", "verdict").get() == ("late", "superseded")


@pytest.mark.parametrize(("started", "state"), [(False, "ready"), (True, "failed")])
def test_job_with_one_attempt_is_released_only_if_it_has_not_started(started, state) -> None:
    new_job(max_attempts=1)
    consumer.release(claim_one("A"), started=started)
    assert Job.objects.get().state == state
