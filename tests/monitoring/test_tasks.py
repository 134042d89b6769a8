"""Tests for the summary of each task and for the counts of waiting jobs."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from django_pgqueue.models import Job, JobStats
from django_pgqueue.monitoring.counts import count_backlog_by_task
from django_pgqueue.monitoring.stats import BUCKET_COUNT, StatsPruner, fetch_recent_stats
from django_pgqueue.monitoring.tasks import TaskSummary, summarize_tasks
from tests.support.task_stats import BUSY, SLOW, record_attempts, record_slow_deploy

pytestmark = pytest.mark.django_db


def summarize(hours: int = 1) -> dict[str, TaskSummary]:
    backlog = count_backlog_by_task(using="default")
    summaries = summarize_tasks(timedelta(hours=hours), backlog=backlog, using="default")
    return {each.task: each for each in summaries}


def test_slowdown_is_found_although_it_barely_moves_the_figures_of_the_hour() -> None:
    record_slow_deploy()
    tasks = summarize()
    slow, busy = tasks[SLOW], tasks[BUSY]
    assert list(tasks)[:2] == [BUSY, SLOW]
    assert slow.current.p95 <= timedelta(seconds=0.25)
    assert slow.change.factor == pytest.approx(1.5, abs=0.1)
    assert slow.slowdown.factor == pytest.approx(30)
    assert busy.slowdown is None
    assert busy.current.failure_rate == pytest.approx(0.1)
    assert busy.worker_time_share == pytest.approx(0.75, abs=0.01)


def test_task_without_previous_period_is_compared_with_rest_of_period() -> None:
    record_attempts(SLOW, [30], seconds=1)
    record_attempts(SLOW, [1], seconds=30)
    summary = summarize()[SLOW]
    assert (summary.change, summary.slowdown.factor) == (None, 30)


@pytest.mark.parametrize(
    ("task", "count", "before"), [(SLOW, 4, 1.0), (SLOW, 10, 0.0001), (SLOW, 10, 0.0), ("", 10, 1.0)]
)
def test_few_attempts_tiny_durations_and_overflow_row_are_no_slowdown(
    task: str, count: int, before: float
) -> None:
    record_attempts(task, [90], seconds=before)
    record_attempts(task, [1], seconds=30 * before, count=count)
    assert summarize()[task].slowdown is None


@pytest.mark.parametrize("seconds", [0.0, 0.3, 10.0, 11.0, 100_000.0])
def test_queues_are_summed_and_percentiles_do_not_exceed_longest_run(seconds: float) -> None:
    for queue in ("a", "b"):
        record_attempts(SLOW, [1], seconds=seconds, queue=queue)
    totals = summarize()[SLOW].current
    assert totals.done == 20
    assert totals.p50 <= totals.p95 <= timedelta(seconds=seconds)


def test_pruning_keeps_whole_previous_day() -> None:
    record_attempts(SLOW, range(2870, 2890), seconds=1)
    assert StatsPruner(using="default").run_once()
    previous = summarize(hours=24)[SLOW].previous
    assert 90 <= previous.done <= 100  # The minute may have changed.
    assert previous.done <= 10 * JobStats.objects.count()


def test_discovered_tasks_and_waiting_jobs_are_listed_without_statistics() -> None:
    Job.objects.bulk_create(
        Job(task="gone.task", state=state, limit_key="k")
        for state in ("ready", "blocked", "scheduled", "done")
    )
    tasks = summarize()
    assert tasks["gone.task"].backlog == 2
    assert any(task.startswith("testproject.") for task in tasks)


def test_period_of_a_day_includes_the_earlier_hours() -> None:
    record_slow_deploy()
    assert summarize()[SLOW].previous.mean == timedelta(seconds=0.2)
    assert summarize(hours=24)[BUSY].current.done == 118 * 81


def test_snoozes_count_as_attempts_in_the_failure_rate() -> None:
    histogram = [100] + [0] * (BUCKET_COUNT - 1)
    counters = {"released": 99, "retried": 1, "run_histogram": histogram, "wait_histogram": histogram}
    JobStats.objects.create(minute=Now(), queue="default", task="poll", **counters)
    assert summarize()["poll"].current.failure_rate == 0.01
    assert fetch_recent_stats(timedelta(hours=1), using="default")["default"].failure_rate == 0.01
