"""The first sentence about a waiting job names what holds it."""

from datetime import timedelta
from typing import Any

import pytest
from django.db.models.functions import Now

from django_pgqueue import Backoff, operations, send_answer, task
from django_pgqueue.models import Job, LimitState
from django_pgqueue.testing import run_jobs
from tests.support.history import get_history_summary
from tests.support.jobs import new_job

pytestmark = pytest.mark.django_db(transaction=True)
HOUR = timedelta(hours=1)


@task(limit="endpoint", ordered=True, backoff=Backoff(base=HOUR))
def deliver() -> None:
    raise ConnectionError


@pytest.mark.parametrize("fields", [{}, {"state": "scheduled"}, {"state": "blocked", "limit_key": "k"}])
@pytest.mark.parametrize(("queue", "subject"), [("default", "Queue default was"), ("*", "All queues were")])
def test_paused_queue_comes_first(fields: dict[str, Any], queue: str, subject: str) -> None:
    LimitState.objects.create(key="k", concurrency=1)
    new_job(limit_key="k")
    operations.pause_queue(queue, by="anna")
    sentences = get_history_summary(new_job(**fields))
    assert sentences[0] == f"{subject} paused by anna at T."
    assert "waiting for a worker" not in " ".join(sentences)


def test_ordered_key_names_its_first_job_and_the_retry() -> None:
    first, second = deliver.enqueue(), deliver.enqueue()
    run_jobs()
    (sentence,) = get_history_summary(int(second.id))
    assert sentence.endswith(
        f"is ordered, and job {first.id} (scheduled) comes first; its retry is due in N s"
    )


def test_ordered_key_says_when_a_delayed_first_job_is_due() -> None:
    first, second = deliver.using(run_after=HOUR).enqueue(), deliver.enqueue()
    run_jobs()
    assert get_history_summary(int(second.id))[0].endswith(
        f"{first.id} (scheduled) comes first; it is due in N s"
    )
    Job.objects.filter(pk=first.id).update(run_after=Now())
    assert get_history_summary(int(second.id))[0].endswith("comes first")


@pytest.mark.parametrize("is_paused", [False, True])
def test_limit_of_zero_comes_first(is_paused: bool) -> None:
    job_id = new_job(state="blocked", limit_key="k")
    pause = {"paused_until": Now() + HOUR, "paused_by_job_id": new_job()} if is_paused else {}
    LimitState.objects.create(key="k", concurrency=3, concurrency_override=0, **pause)
    first, *others = get_history_summary(job_id)
    assert first == "blocked: the concurrency of the limit k is set to 0, so none of its jobs can start"
    assert ["paused" in sentence for sentence in others] == [True] * is_paused


@task(limit="order", ordered=True, takes_context=True, backoff=Backoff(base=HOUR))
def approve(context: Any) -> None:
    context.receive_answer("approval", timeout=HOUR)
    raise ConnectionError


def test_ordered_key_says_that_its_first_job_waits_for_an_answer() -> None:
    first, second = approve.enqueue(), approve.enqueue()
    run_jobs()
    assert get_history_summary(int(second.id))[0].endswith(
        f"job {first.id} (scheduled) comes first; it is waiting for an answer"
    )
    send_answer("approval")
    run_jobs()
    assert get_history_summary(int(first.id))[0].startswith("Scheduled for")
    assert get_history_summary(int(second.id))[0].endswith("its retry is due in N s")
