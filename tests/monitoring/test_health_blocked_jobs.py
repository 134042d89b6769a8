"""A queue without a worker is critical if only the missing worker keeps its jobs blocked."""

from datetime import timedelta
from unittest.mock import patch

import pytest
from django.core.management import call_command
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.models import Job, JobStats, LimitState, Prerequisite
from django_pgqueue.monitoring import ages
from tests.support.jobs import new_jobs

from .overview import TIME_OUT, add_job, add_worker

pytestmark = pytest.mark.django_db
HOURS = timedelta(hours=6)


def add_limited_job(ago: timedelta = HOURS) -> None:
    add_job(ago=ago, state="blocked", limit_key="key", limit_concurrency=1)


def get_critical_problems() -> list[str]:
    return [problem.kind for problem in operations.overview().problems if problem.severity == "critical"]


@pytest.mark.django_db(transaction=True)
def test_limited_job_without_a_worker_is_critical(monkeypatch: pytest.MonkeyPatch) -> None:
    add_limited_job()
    with pytest.raises(SystemExit, match="2"):
        call_command("pgqueue", "health", "--critical-only")
    assert get_critical_problems() == ["no_worker"]
    add_worker(queues=["other"])
    assert get_critical_problems() == ["unserved"]
    new_jobs(10, queue="other", state="blocked", limit_key="a")
    assert get_critical_problems() == ["unserved"]
    monkeypatch.setattr(ages, "SAMPLED_JOBS", 10)
    monkeypatch.setattr(ages, "OLDEST_BLOCKED_JOBS", TIME_OUT)
    assert get_critical_problems() == ["unserved"]


@pytest.mark.parametrize("case", ["new job", "recent claim", "paused", "all paused", "served"])
def test_demand_is_not_queried_unless_an_unserved_queue_has_waited(case: str) -> None:
    add_limited_job(timedelta(0) if case == "new job" else HOURS)
    match case:
        case "recent claim":
            JobStats.objects.create(minute=Now(), queue="q", task="t", claimed=1)
        case "paused" | "all paused":
            operations.pause_queue("q" if case == "paused" else "*")
        case "served":
            add_worker()
    with patch("django_pgqueue.monitoring.demand.fetch_all") as fetch_demand:
        assert get_critical_problems() == []
    fetch_demand.assert_not_called()


def test_exhausted_rate_limit_is_not_critical_until_it_has_a_token() -> None:
    add_limited_job()
    LimitState.objects.create(key="key", rate=1 / 3600, burst=1)
    assert get_critical_problems() == []
    LimitState.objects.update(refilled_at=Now() - HOURS)
    assert get_critical_problems() == ["no_worker"]


def test_step_is_not_critical_until_its_prerequisite_has_finished() -> None:
    first, step = add_job(), add_job(ago=HOURS, state="blocked", awaits_prerequisites=True)
    Prerequisite.objects.create(job_id=step.pk, depends_on_id=first.pk, position=0)
    for columns, expected in [
        ({"state": "scheduled", "run_after": Now() + HOURS}, []),
        ({"run_after": Now()}, []),
        ({"state": "ready"}, []),
        ({"state": "running", "lease_until": Now() + HOURS}, []),  # On a worker that is draining.
        ({"state": "done", "lease_until": None}, ["no_worker"]),
    ]:
        Job.objects.filter(pk=first.pk).update(**columns)
        assert get_critical_problems() == expected, columns
