"""Tests for the public API for writing a custom job consumer."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_pgqueue import consumer
from django_pgqueue.models import Failure, Job, Rejection
from tests.support.tools import claim_one, expire, new_job

pytestmark = pytest.mark.django_db(transaction=True)


def test_custom_worker_can_take_job_through_its_whole_lifecycle() -> None:
    job = new_job()
    (first,) = consumer.claim(worker="mine")
    assert consumer.renew([first]).renewed == {first.key}
    assert consumer.release(first) == "accepted"
    (second,) = consumer.claim(worker="mine")
    assert consumer.fail(second, ValueError("no"), delay=timedelta(0)) == "accepted"
    (third,) = consumer.claim(worker="mine")
    assert (third.generation, third.attempt) == (3, 2)
    assert consumer.complete(third, {"mail": 1}) == "accepted"
    assert consumer.complete(third, {"mail": 1}) == "already_accepted"
    assert Job.objects.values_list("state", "result").get(pk=job) == ("done", {"mail": 1})
    assert Failure.objects.get().generation == 2
    assert not Rejection.objects.exists()


def test_release_with_delay_schedules_job() -> None:
    new_job()
    (lease,) = consumer.claim(worker="mine")
    assert consumer.release(lease, delay=timedelta(hours=1)) == "accepted"
    job = Job.objects.get()
    assert (job.state, job.attempts, job.generation) == ("scheduled", 0, 1)
    assert consumer.claim(worker="mine") == []


def test_stale_completion_is_rejected_and_recorded() -> None:
    job = new_job()
    (late,) = consumer.claim(worker="late")
    expire(job)
    (owner,) = consumer.reclaim(worker="owner")
    assert consumer.complete(late) == "superseded"
    assert consumer.complete(owner) == "accepted"
    assert Rejection.objects.values_list("worker", "verdict").get() == ("late", "superseded")


@pytest.mark.parametrize(("started", "state"), [(False, "ready"), (True, "failed")])
def test_consumer_releases_job_with_one_attempt_only_if_it_has_not_started(started, state) -> None:
    new_job(max_attempts=1)
    consumer.release(claim_one("A"), started=started)
    assert Job.objects.get().state == state
