"""The age of the oldest job does not depend on the job's ID, and is marked if it is a lower bound."""

from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring import ages
from django_pgqueue.monitoring.exporters.prometheus import QueueMetrics, render_metrics
from django_pgqueue.monitoring.workers import fetch_workers, is_any_job_owned_by_dead_worker

from .overview import TIME_OUT, add_job, add_worker, problem_kinds

pytestmark = pytest.mark.django_db
MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)
RUNNING = {"state": "running", "lease_until": Now() + HOUR}
BLOCKED = [{"state": "blocked", "limit_key": "key"}, {"state": "blocked", "awaits_prerequisites": True}]


def add_jobs(count: int, **columns: Any) -> None:
    Job.objects.bulk_create(Job(task="t", queue="q", **columns) for _ in range(count))


def get_metrics() -> str:
    return render_metrics(QueueMetrics(operations.overview(), {}), accept="")[0].decode()


def test_retrying_older_jobs_keeps_the_oldest_wait_and_its_alert() -> None:
    add_worker(running=4)
    add_jobs(60, state="failed", enqueued_at=Now() - 2 * HOUR, finished_at=Now())
    add_job(ago=40 * MINUTE)
    operations.retry(Job.objects.filter(state="failed"))
    (status,) = operations.queue_status(["q"])
    assert (status.ready, status.oldest_due_age // MINUTE, status.is_age_partial) == (61, 40, False)
    assert problem_kinds() == ["behind"]
    assert "pgqueue_age_timed_out 0.0" in get_metrics()


def test_start_time_in_the_past_does_not_count_as_waiting() -> None:
    add_job(run_after=Now() - HOUR)
    assert operations.queue_status(["q"])[0].oldest_due_age < MINUTE


@pytest.mark.parametrize("columns", BLOCKED)
def test_oldest_blocked_job_is_found_behind_many_newer_ones(columns: dict[str, Any]) -> None:
    add_jobs(1001, **columns)
    job = add_job(ago=HOUR, **columns)
    oldest = operations.overview().oldest_blocked
    assert (oldest.job_id, oldest.age // MINUTE, oldest.is_partial) == (job.pk, 60, False)


def test_hung_job_and_dead_owner_are_found_behind_many_running_jobs() -> None:
    add_jobs(2001, last_attempted_at=Now(), **RUNNING)
    job = add_job(last_attempted_at=Now() - 2 * HOUR, worker_ids=["w"], **RUNNING)
    assert operations.overview().longest_running.job_id == job.pk
    assert problem_kinds() == ["long_running"]
    add_worker(ago=HOUR)
    assert is_any_job_owned_by_dead_worker(fetch_workers(using="default"), using="default")


def test_stalled_limit_is_found_behind_many_newer_blocked_jobs() -> None:
    add_worker()
    LimitState.objects.create(key="key", concurrency=1)
    add_job(last_attempted_at=Now() - 30 * MINUTE, limit_key="key", **RUNNING)
    add_jobs(1001, **BLOCKED[0])
    assert problem_kinds() == []
    add_job(ago=HOUR, **BLOCKED[0])
    assert problem_kinds() == ["stalled_limit"]


@pytest.mark.django_db(transaction=True)
def test_ages_are_marked_as_lower_bounds_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ages, "READY_AGES", TIME_OUT)
    add_worker(running=4)
    add_jobs(60)
    add_job(ago=2 * HOUR)
    add_job(priority=5)
    add_job(ago=3 * HOUR, queue="other", priority=-5)
    add_job(queue="other")
    add_job(ago=4 * HOUR, **BLOCKED[0])
    (status,) = operations.queue_status(["q"])
    assert (status.ready, status.has_count_timed_out, status.is_age_partial) == (62, False, True)
    call_command("pgqueue", "status", stdout=(output := StringIO()))
    text = " ".join(output.getvalue().split())
    for expected in ("due for at least 2 h", "due for at least 3 h", "in queue q, for at least 4 h"):
        assert expected in text
    assert "pgqueue_age_timed_out 1.0" in get_metrics()
