"""The warning about repeated failures does not depend on whether a retry is pending at the moment."""

from collections.abc import Iterable
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from django_pgqueue.models import Failure, Job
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
        pytest.param([step / 10 for step in range(12, 0, -1)], id="just begun"),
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


@pytest.mark.parametrize("minutes_ago", [[1] * 10, range(20, 10, -1), range(120, 30, -1)])
def test_warning_ends_once_failures_have_stopped_for_as_long_as_they_lasted(
    minutes_ago: Iterable[float],
) -> None:
    fail_once_and_succeed(minutes_ago)
    assert problem_kinds() == []
    Job.objects.update(state="failed")
    assert problem_kinds() == ["failures"]
