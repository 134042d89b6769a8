"""Tests that incidents without a backlog reach the commands, the metrics and the Prometheus alerts."""

import shutil
import subprocess
from datetime import timedelta

import pytest
import yaml
from django.core.exceptions import ImproperlyConfigured
from django.db.models.functions import Now

from django_pgqueue import operations, task
from django_pgqueue.conf import parse_backend_options
from django_pgqueue.jobs.progress import Progress, save_progress
from django_pgqueue.models import Job, LimitState, Schedule
from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue
from django_pgqueue.monitoring.exporters.prometheus import QueueMetrics, render_metrics
from django_pgqueue.policies.limits import unblock_jobs
from tests.monitoring.overview import add_worker, problem_kinds
from tests.monitoring.test_unused_rates import stage_unused_rate
from tests.project.docs.blocks import ROOT
from tests.support.commands import run_health, run_status
from tests.support.jobs import claim_one, new_job, new_jobs
from tests.support.schedules import create_schedule, run_scheduler
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db
MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)


def add_running_job(age, **columns):
    return new_job(state="running", lease_until=Now() + HOUR, last_attempted_at=Now() - age, **columns)


def add_blocked_jobs(count, key):
    since = Now() - 20 * MINUTE
    return new_jobs(count, state="blocked", limit_key=key, enqueued_at=since, run_after=since)


def stage_stalled_limit():
    add_worker(ago=-HOUR)  # The worker stays alive however long the test takes.
    LimitState.objects.create(key="export", concurrency=1)
    add_blocked_jobs(40, "export")
    return add_running_job(24 * MINUTE, limit_key="export")


def stage_long_running_job():
    return add_running_job(2 * HOUR)


def stage_overdue_schedule():
    Schedule.objects.create(name="hourly", task="t", rule="0 * * * *", next_run_at=Now() - 20 * MINUTE)


def stage_failed_schedule():
    job_id = new_job(state="failed", finished_at=Now() - 2 * HOUR)
    Schedule.objects.create(
        name="nightly", task="t", rule="0 3 * * *", next_run_at=Now() + HOUR, last_job_id=job_id
    )
    return job_id


def set_options(settings, **options):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}


def get_metrics_text():
    return render_metrics(QueueMetrics(operations.overview(), {}), accept="")[0].decode()


def get_samples():
    return dict(line.rsplit(" ", 1) for line in get_metrics_text().splitlines() if not line.startswith("#"))


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "stage, kind, threshold, exit_status, text",
    [
        (stage_stalled_limit, "stalled_limit", "stalled_limit_after", 1, "blocking 40 jobs"),
        (stage_long_running_job, "long_running", "long_running_after", 1, "has been running for 2 h"),
        (stage_overdue_schedule, "schedule_overdue", "schedule_overdue_after", 2, "1 schedule is overdue"),
        (
            stage_failed_schedule,
            "schedule_failed",
            "schedule_failed_after",
            1,
            "latest run of schedule nightly",
        ),
    ],
)
def test_stall_is_reported_only_if_it_exceeds_the_configured_threshold(
    settings, stage, kind, threshold, exit_status, text
):
    job_id = stage()
    (problem,) = operations.overview().problems
    assert (problem.kind, problem.job_id) == (kind, job_id)
    assert text in " ".join(run_status().split())
    assert get_samples()[f'pgqueue_problems_by_kind{{kind="{kind}"}}'] == "1.0"

    set_options(settings, HEALTH_THRESHOLDS={threshold: 3 * HOUR})
    assert problem_kinds() == []
    assert run_health()[0] == 0
    set_options(settings, HEALTH_THRESHOLDS={threshold: HOUR / 60})
    status, line = run_health()
    assert status == exit_status and text in line


@pytest.mark.parametrize("stage", [stage_stalled_limit, stage_long_running_job])
def test_hint_names_the_command_that_ends_the_hung_job(stage):
    job_id = stage()
    (problem,) = operations.overview().problems
    assert f"manage.py pgqueue jobs cancel {job_id} --force" in problem.hint


@pytest.mark.django_db(transaction=True)
def test_status_and_metrics_show_job_ages_and_failed_jobs():
    job_id = stage_stalled_limit()
    add_running_job(MINUTE)
    stage_overdue_schedule()
    stage_failed_schedule()
    report = run_status()
    assert f"LONGEST RUNNING  job {job_id} " in report
    assert f"OLDEST BLOCKED  job {Job.objects.earliest('pk').pk} " in report
    samples = get_samples()
    assert samples['pgqueue_failed_jobs{queue="default"}'] == samples["pgqueue_failed_schedules"] == "1.0"
    for name, minutes in {
        'pgqueue_running_job_age_seconds{queue="default"}': 24,
        'pgqueue_blocked_job_age_seconds{queue="default"}': 20,
        "pgqueue_schedule_overdue_seconds": 20,
    }.items():
        assert minutes <= float(samples[name]) / 60 < minutes + 3


@pytest.mark.slow
def test_large_backlog_does_not_hide_jobs_stuck_behind_another_concurrency_limit():
    stage_stalled_limit()
    add_blocked_jobs(1002, "api")
    assert problem_kinds() == ["stalled_limit"]
    assert operations.overview(["unrelated"]).problems == ()


def test_concurrency_limit_is_not_reported_as_stalled_if_a_job_started_recently():
    stage_stalled_limit()
    LimitState.objects.update(concurrency_override=2)
    add_running_job(MINUTE, limit_key="export")
    assert problem_kinds() == []


@pytest.mark.parametrize(
    "hold_jobs",
    [lambda: operations.pause_queue("default"), lambda: LimitState.objects.update(concurrency_override=0)],
    ids=["paused queue", "concurrency of zero"],
)
def test_deliberately_paused_jobs_are_not_reported_as_stalled(hold_jobs):
    stage_stalled_limit()
    hold_jobs()
    assert problem_kinds() == []


def test_time_spent_blocked_does_not_count_as_waiting_for_worker():
    Job.objects.filter(pk=stage_stalled_limit()).delete()
    unblock_jobs(["export"], using="default")
    assert problem_kinds() == []
    assert claim_one().waited < 600


def test_job_is_not_reported_as_hung_while_it_reports_progress():
    job = Job.objects.filter(pk=stage_stalled_limit())
    job.update(state="ready", lease_until=None)
    assert save_progress([(claim_one(), Progress(0.5, ""))], using="default")
    job.update(last_attempted_at=Now() - 3 * HOUR, lease_until=Now() + HOUR)
    assert problem_kinds() == []
    hung_id = stage_long_running_job()
    assert [problem.job_id for problem in operations.overview().problems] == [hung_id]
    job.update(progress={"at": job.get().progress["at"] - 24 * 60})
    assert problem_kinds() == ["stalled_limit", "long_running"]


def test_idle_queue_mentions_its_blocked_jobs():
    Job.objects.filter(pk=stage_stalled_limit()).delete()
    assert operations.overview().queues[0].reason == "40 blocked by limits or prerequisites"


@task
def always_fail():
    raise ValueError


@pytest.mark.django_db(transaction=True)
def test_retried_attempts_do_not_displace_failed_jobs_from_count(monkeypatch):
    for module in ("failures", "overview"):
        monkeypatch.setattr(f"django_pgqueue.monitoring.{module}.MAX_SCANNED_ROWS", 1)
    for max_attempts in (1, 20):
        always_fail.using(max_attempts=max_attempts).enqueue()
        run_worker()
    overview = operations.overview()
    assert (overview.queues[0].status.failed, overview.queues[0].status.has_count_timed_out) == (1, False)


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("overlapping_runs", [0, 3])
@pytest.mark.parametrize("is_manual", [False, True])
def test_failing_schedule_is_reported_until_a_run_succeeds(settings, overlapping_runs, is_manual):
    def start_run():
        if is_manual:
            operations.run_schedule("s")
        else:
            Schedule.objects.update(next_run_at=Now() - MINUTE, last_run_at=None)
            run_scheduler()
        return Job.objects.filter(pk=Schedule.objects.get().last_job_id)

    set_options(settings, HEALTH_THRESHOLDS={"schedule_failed_after": HOUR})
    create_schedule()
    first, *_ = [start_run() for _ in range(1 + overlapping_runs)]
    first.update(state="failed", finished_at=Now() - 2 * HOUR)
    assert "schedule_failed" in problem_kinds()
    start_run().update(state="failed", finished_at=Now())
    latest = start_run()
    assert "schedule_failed" in problem_kinds()
    latest.update(state="done", finished_at=Now())
    assert "schedule_failed" not in problem_kinds()
    start_run().update(state="failed", finished_at=Now())
    assert "schedule_failed" not in problem_kinds()  # The new series of failures is below the threshold.


def test_retrying_job_clears_warning_about_failed_schedule():
    add_worker(ago=-HOUR)
    operations.retry(stage_failed_schedule())
    assert problem_kinds() == []


def test_schedule_without_a_next_run_time_is_reported_only_if_no_worker_is_alive():
    Schedule.objects.create(name="hourly", task="t", rule="0 * * * *")
    (problem,) = operations.overview().problems
    assert (problem.kind, problem.severity, problem.subject) == ("schedule_overdue", "warning", "hourly")
    add_worker(ago=-HOUR)
    assert problem_kinds() == []


def test_schedule_is_not_reported_while_scheduling_is_disabled(settings):
    stage_overdue_schedule()
    stage_failed_schedule()
    set_options(settings, SCHEDULES_ENABLED=False)
    assert problem_kinds() == []
    assert fetch_worker_demand_by_queue(using="default") == {}


def test_disabled_schedule_is_not_reported_as_overdue_or_failed():
    stage_overdue_schedule()
    stage_failed_schedule()
    Schedule.objects.update(enabled=False)
    assert problem_kinds() == []


@pytest.mark.parametrize(
    "thresholds, message",
    [
        (60, "must be a dict, not 60"),
        ({"late": HOUR}, "unknown key 'late'"),
        ({"stalled_limit_after": 60}, "must be a datetime.timedelta, not 60"),
        ({"failures": 0}, "must be a positive integer, not 0"),
    ],
)
def test_invalid_health_thresholds_are_rejected(thresholds, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        parse_backend_options("default", {"HEALTH_THRESHOLDS": thresholds})


def stage_paused_limit() -> None:
    LimitState.objects.create(key="paused", concurrency=1, paused_until=Now() + HOUR)
    job_id = new_job(state="blocked", limit_key="paused")
    Job.objects.filter(pk=job_id).update(enqueued_at=Now() - HOUR, run_after=Now() - HOUR)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")
def test_each_simulated_incident_fires_its_prometheus_alert(tmp_path):
    def build_case(samples, alerts):
        expected = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts]
        query = 'count by (alertname) (ALERTS{alertstate="firing"})'
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": f"{value}+0x10"} for name, value in samples.items()],
            "promql_expr_test": [{"expr": query, "eval_time": "10m", "exp_samples": expected}],
        }

    job_id = new_job(queue="paused")
    operations.pause_queue("paused")
    new_job(queue="unserved")  # It has not waited for `behind_after`, so its worker may be restarting.
    cases = [build_case({}, ["QueueMetricsMissing"]), build_case(get_samples(), [])]
    alerts = []
    for alert, stage in {
        "ScheduleOverdue": stage_overdue_schedule,
        "ScheduledRunFailed": stage_failed_schedule,
        "LimitStalled": stage_stalled_limit,
        "LimitPaused": stage_paused_limit,
        "JobRunningTooLong": stage_long_running_job,
        "RateLimitUnused": stage_unused_rate,
        "QueuePaused": lambda: Job.objects.filter(pk=job_id).update(
            enqueued_at=Now() - HOUR, run_after=Now() - HOUR
        ),
    }.items():
        stage()
        alerts.append(alert)
        cases.append(build_case(get_samples(), alerts))
    operations.resume_queue("paused")
    cases.append(build_case(get_samples(), [*alerts[:-1], "QueueStuck"]))
    rules, test_file = ROOT / "docs/alerts.yml", tmp_path / "test.yml"
    test_file.write_text(yaml.safe_dump({"rule_files": [str(rules)], "tests": cases}))
    subprocess.run(["promtool", "check", "rules", rules], check=True)
    subprocess.run(["promtool", "test", "rules", test_file], check=True)
