"""Tests that the health check and a job's explanation say when a rate limit's jobs find no free slot."""

from datetime import timedelta
from importlib import import_module

import pytest
import time_machine
from django.db.models.functions import Now
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job, LimitState, Worker
from tests.monitoring.overview import add_job, problem_kinds, stage_unused_rate
from tests.support.commands import run_health
from tests.support.history import get_history_summary
from tests.support.jobs import new_jobs

pytestmark = pytest.mark.django_db(transaction=True)
SECOND, HOUR = timedelta(seconds=1), timedelta(hours=1)


@pytest.fixture
def stopped_clock():
    """Keep the jobs' ages, which a test sets to seconds or less, from growing while it runs."""
    import_module("django_pgqueue.testing.frozen_time")  # Makes the queue's SQL follow the mocked clock.
    with time_machine.travel(timezone.now(), tick=False):
        yield


def test_health_says_that_no_slot_is_free_and_explanation_names_the_job() -> None:
    ready, blocked = stage_unused_rate()
    (problem,) = operations.overview().problems
    assert (problem.kind, problem.subject, problem.job_id) == ("unused_rate", "mail", ready)
    status, line = run_health()
    assert status == 1 and "no slot is free for queue q; 800 jobs wait" in line
    (sentence,) = get_history_summary(blocked)
    assert sentence.startswith(f"blocked: rate limit mail allowed job {ready}")
    assert sentence.endswith("but that job has not started")


@pytest.mark.parametrize("case", [{"ready_for": -HOUR}, {"rate": 1 / 3600}])
def test_rate_that_is_being_used_is_no_problem(case) -> None:
    _, blocked = stage_unused_rate(**case)
    assert problem_kinds() == []
    assert "allows the next job in" in get_history_summary(blocked)[0]


@pytest.mark.parametrize(("starts", "kinds"), [(280, []), (100, ["unused_rate"])])
@pytest.mark.usefixtures("stopped_clock")
def test_short_delay_is_reported_only_if_most_starts_were_lost(starts: int, kinds: list[str]) -> None:
    new_jobs(starts, queue="q", state="done", limit_key="mail")
    Job.objects.update(last_attempted_at=Now() - 10 * SECOND)
    stage_unused_rate(blocked=300, ready_for=2 * SECOND)
    Job.objects.filter(state="blocked").update(enqueued_at=Now() - 22 * SECOND, run_after=Now() - 22 * SECOND)
    assert problem_kinds() == kinds


def test_short_delay_is_not_reported_among_many_other_jobs() -> None:
    new_jobs(1000, queue="q", state="done")
    stage_unused_rate(blocked=300, ready_for=2 * SECOND)
    Job.objects.filter(state="blocked").update(enqueued_at=Now() - HOUR, run_after=Now() - HOUR)
    assert problem_kinds() == []


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("delivered", "delay", "pause", "kinds"),
    [(2.3, 0.35, 0, ["unused_rate"]), (14, 2, 0, []), (14, 0.35, 2, [])],
)
@pytest.mark.parametrize("burst", [1, 4, 10])
@pytest.mark.usefixtures("stopped_clock")
def test_starts_among_many_other_jobs_are_judged_by_their_gaps(delivered, delay, pause, kinds, burst) -> None:
    for _ in range(12):
        new_jobs(1, queue="q", state="done", limit_key="mail")
        new_jobs(99, queue="q", state="done")
    stage_unused_rate(blocked=1, ready_for=(delay + (burst - 1) / 14) * SECOND)
    LimitState.objects.update(burst=burst)
    Job.objects.filter(state="blocked").update(enqueued_at=Now() - HOUR, run_after=Now() - HOUR)
    now = timezone.now()
    for earlier, job in enumerate(Job.objects.filter(state="done", limit_key="mail").order_by("-pk")):
        ago = delay + earlier / delivered + (pause if earlier > 2 else 0)
        Job.objects.filter(pk=job.pk).update(last_attempted_at=now - ago * SECOND)
    assert problem_kinds() == kinds


@pytest.mark.parametrize(("interval", "kinds"), [(0.35, ["unused_rate"]), (0.05, [])])
@pytest.mark.usefixtures("stopped_clock")
def test_starts_in_bursts_are_judged_by_the_gaps_between_the_bursts(interval, kinds) -> None:
    for _ in range(4):
        new_jobs(5, queue="q", state="done", limit_key="mail")
        new_jobs(250, queue="q", state="done")
    stage_unused_rate(blocked=1, ready_for=0.35 * SECOND, rate=100)
    LimitState.objects.update(burst=5)
    Job.objects.filter(state="blocked").update(enqueued_at=Now() - HOUR, run_after=Now() - HOUR)
    now = timezone.now()
    for earlier, job in enumerate(Job.objects.filter(state="done", limit_key="mail").order_by("-pk")):
        ago = 0.35 + earlier // 5 * interval + earlier % 5 * 0.002
        Job.objects.filter(pk=job.pk).update(last_attempted_at=now - ago * SECOND)
    assert problem_kinds() == kinds


def test_small_backlog_is_reported_only_after_it_has_waited() -> None:
    _, blocked = stage_unused_rate(blocked=1)
    assert problem_kinds() == []
    Job.objects.filter(pk=blocked).update(enqueued_at=Now() - HOUR, run_after=Now() - HOUR)
    assert problem_kinds() == ["unused_rate"]


@pytest.mark.parametrize("cause", ["pause", "no worker", "queue concurrency"])
def test_other_causes_are_not_blamed_on_slots(cause: str) -> None:
    _, blocked = stage_unused_rate()
    if cause == "pause":
        operations.pause_queue("*")
    elif cause == "no worker":
        Worker.objects.all().delete()
    else:
        operations.set_queue_concurrency("q", 1)
        add_job(state="running", lease_until=Now() + HOUR, last_attempted_at=Now())
    assert "unused_rate" not in problem_kinds()
    assert get_history_summary(blocked)[-1].endswith("but that job has not started")
