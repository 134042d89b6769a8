"""Attempts that are lost with a killed worker count in the failure rates, the charts and the metrics."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from django_pgqueue import operations, task
from django_pgqueue.models import Job, JobStats
from django_pgqueue.monitoring.exporters.prometheus import QueueMetrics, render_metrics
from django_pgqueue.monitoring.stats import fetch_job_stats_time_series
from django_pgqueue.monitoring.tasks import fetch_task_time_series, summarize_tasks
from tests.support.jobs import claim_one
from tests.worker.batches import run_worker

HOUR = timedelta(hours=1)


@task
def succeed() -> None:
    pass


@pytest.mark.django_db(transaction=True)
def test_half_of_the_attempts_fail_if_each_job_loses_its_first() -> None:
    for _ in range(12):
        succeed.enqueue()
        claim_one()
    Job.objects.update(lease_until=Now() - HOUR)
    run_worker()
    assert set(Job.objects.values_list("state", "attempts")) == {("done", 2)}
    overview = operations.overview(["default"])
    (summary,) = summarize_tasks(HOUR, using="default")
    assert overview.queues[0].hour.failure_rate == summary.current.failure_rate == 0.5
    assert summary.is_failing
    for points in (
        fetch_job_stats_time_series(HOUR, step=HOUR, using="default"),
        fetch_task_time_series(summary.task, HOUR, step=HOUR, using="default").values(),
    ):
        assert (sum(point.done for point in points), sum(point.retried for point in points)) == (12, 12)
    metrics, _type = render_metrics(QueueMetrics(overview, {}), accept="")
    assert b'pgqueue_recent_attempts{outcome="retried",queue="default"} 12.0' in metrics


@pytest.mark.django_db
def test_failure_rate_counts_snoozed_and_lost_attempts() -> None:
    JobStats.objects.create(
        minute=Now(), queue="q", task="t", done=1, released=2, reclaimed=1, run_histogram=[3]
    )
    assert operations.overview(["q"]).queues[0].hour.failure_rate == 0.25
    assert summarize_tasks(HOUR, using="default")[0].current.failure_rate == 0.25
