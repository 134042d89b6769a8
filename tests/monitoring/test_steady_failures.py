"""The warning about repeated failures does not depend on whether a retry is pending at the moment."""

from collections.abc import Iterable
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from django_pgqueue.models import Failure, Job, JobStats
from tests.monitoring.overview import add_job, add_worker, problem_kinds

pytestmark = pytest.mark.django_db


def fail_once_and_succeed(minutes_ago: Iterable[float]) -> None:
    add_worker()
    for minutes in minutes_ago:
        at = Now() - timedelta(minutes=minutes)
        Failure.objects.create(job=add_job(state="done"), generation=1, kind="error", task="t", created_at=at)


@pytest.mark.parametrize(
    "minutes_ago",
    [
        pytest.param([step / 2 for step in range(12, 0, -1)], id="just begun"),
        pytest.param(range(59, 4, -5), id="rare"),
        pytest.param([*[58] * 6, *[28] * 6], id="a batch every half hour"),
    ],
)
def test_steady_failures_are_reported_during_and_between_retries(minutes_ago: Iterable[float]) -> None:
    fail_once_and_succeed(minutes_ago)
    newest = Job.objects.filter(pk=Job.objects.latest("pk").pk)
    for state in ("scheduled", "done"):
        newest.update(state=state, run_after=Now() + timedelta(seconds=3))
        assert problem_kinds() == ["failures"]


@pytest.mark.parametrize("minutes_ago", [[1] * 10, range(20, 10, -1), range(120, 30, -1), range(40, 2, -1)])
def test_warning_ends_soon_after_the_failures_have_stopped(minutes_ago: Iterable[float]) -> None:
    fail_once_and_succeed(minutes_ago)
    assert problem_kinds() == []
    Job.objects.update(state="failed")
    assert problem_kinds() == ["failures"]


def count_done_jobs(done: int, *, minutes_ago: int = 2, task: str = "t") -> None:
    JobStats.objects.create(minute=Now() - timedelta(minutes=minutes_ago), queue="q", task=task, done=done)


@pytest.mark.parametrize(("done", "kinds"), [(10_000, []), (74, ["failures"])])
def test_retried_failures_are_reported_only_if_they_are_frequent(done: int, kinds: list[str]) -> None:
    fail_once_and_succeed(range(56, 0, -5))
    count_done_jobs(done)
    count_done_jobs(10_000, task="other")
    newest = Job.objects.filter(pk=Job.objects.latest("pk").pk)
    for state in ("scheduled", "done"):
        newest.update(state=state, run_after=Now() + timedelta(minutes=1))
        assert problem_kinds() == kinds
    newest.update(state="failed")
    assert problem_kinds() == ["failures"]


def test_outage_of_a_busy_task_is_reported_at_once() -> None:
    count_done_jobs(100_000, minutes_ago=5)
    fail_once_and_succeed([0] * 10)
    Job.objects.update(state="scheduled", run_after=Now() + timedelta(minutes=1))
    assert problem_kinds() == ["failures"]


def test_job_that_keeps_failing_in_a_busy_task_is_reported() -> None:
    fail_once_and_succeed(range(50, 40, -1))
    count_done_jobs(100_000)
    Failure.objects.update(job=add_job(state="scheduled", ago=-timedelta(hours=1)))
    assert problem_kinds() == ["failures"]
