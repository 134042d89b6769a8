"""Tests for `pgqueue status`."""

import json
from dataclasses import replace
from datetime import datetime, timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now
from django.test import override_settings
from django.utils import translation

from django_pgqueue import operations
from django_pgqueue.management.subcommands.status import build_report_sections, render_report_sections
from django_pgqueue.models import Failure, Job, JobStats, Rejection, Worker
from django_pgqueue.monitoring.health import OldestDatabaseSnapshot
from django_pgqueue.monitoring.stats import BUCKET_COUNT
from tests.support.commands import run_status
from tests.support.jobs import new_job, new_jobs
from tests.support.task_stats import get_histogram_bucket_index

pytestmark = pytest.mark.django_db(transaction=True)
MINUTE = timedelta(minutes=1)


def get_cells(text: str, *prefix: str) -> list[str]:
    """Return the remaining words of the only line that starts with `prefix`."""
    (data,) = [line.split() for line in text.splitlines() if line.split()[: len(prefix)] == [*prefix]]
    return data[len(prefix) :]


@pytest.fixture
def incident() -> None:
    """Create an unserved queue, a paused queue, 70 identical failures, a dead worker and a rejected completion."""
    new_jobs(3, queue="reports")
    Job.objects.update(enqueued_at=Now() - 41 * MINUTE, run_after=Now() - 41 * MINUTE)
    new_jobs(2, queue="letters")
    operations.pause_queue("letters", by="anna")
    new_job(queue="news", state="scheduled", run_after=Now() + timedelta(days=300))
    failed = Job.objects.get(pk=new_job(queue="receipts", state="failed"))
    Failure.objects.bulk_create(
        Failure(
            job=failed, generation=1, kind="error", task="shop.tasks.send", exception_class="smtplib.Gone"
        )
        for _ in range(70)
    )
    histogram = [0] * BUCKET_COUNT
    histogram[get_histogram_bucket_index(0.05)] = 100
    JobStats.objects.create(
        minute=Now(),
        queue="receipts",
        task="t",
        claimed=100,
        done=30,
        failed=70,
        wait_seconds=0.03 * sum(histogram),
        run_seconds=0.04 * sum(histogram),
        wait_histogram=histogram,
        run_histogram=histogram,
    )
    for name, age in (("alive-1", timedelta(0)), ("gone-1", 9 * MINUTE)):
        Worker.objects.create(
            id=name, host="h", pid=1, concurrency=4, queues=["receipts", "letters"], seen_at=Now() - age
        )
    Rejection.objects.create(
        job_id=failed.pk,
        generation=1,
        current_generation=2,
        action="complete",
        verdict="superseded",
        worker="gone-1",
    )


@pytest.mark.parametrize("columns", [80, 200])
def test_status_report_fits_terminal_width(
    incident: None, columns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    text = run_status()
    assert max(map(len, text.splitlines())) <= columns
    first, worst, *_ = text.splitlines()
    assert first.endswith("3 problems")
    assert worst.startswith("critical  Queue reports: unserved, no running worker serves")
    assert get_cells(text, "paused", "Queue", "letters:")[:2] == ["by", "anna,"]
    assert get_cells(text, "WORKERS") == ["1", "alive,", "1", "dead"]
    assert ["alive-1", "alive", "0", "running"] in [line.split()[:4] for line in text.splitlines()]
    assert get_cells(text, "shop.tasks.send")[0] == "70"
    assert get_cells(text, "OLDEST", "SNAPSHOT")
    assert get_cells(text, "INACTIVE", "QUEUES") == ["default"]
    if columns == 200:
        assert get_cells(text, "reports")[:8] == ["unserved", "3", "0", "0", "0", "0", "0", "41"]
        receipts = "idle 0 0 0 0 0 1 30.0 70% 30 ms (~38 ms, ~49 ms) 40 ms (~38 ms, ~49 ms) alive-1"
        assert get_cells(text, "receipts") == receipts.split()
        assert get_cells(text, "news")[:5] == ["idle", "0", "0", "0", "1"]


def test_small_failure_rate_is_not_shown_as_zero(incident: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    JobStats.objects.update(claimed=10_000, done=9_996, failed=4)
    assert get_cells(run_status(), "receipts")[8] == "<0.1%"


def test_error_with_several_lines_is_summarized_by_the_first(incident: None) -> None:
    Failure.objects.update(message="Full.\nTry again.")
    failures = run_status().partition("FAILURES")[2]
    assert "smtplib.Gone: Full.\n" in failures and "Try again" not in failures


def test_empty_queue_reports_no_alerts() -> None:
    text = run_status()
    assert text.splitlines()[0].endswith("no alerts")
    assert get_cells(text, "WORKERS") == ["none"]


def test_json_describes_problems_and_queues(incident: None) -> None:
    data = json.loads(run_status("--json"))
    assert datetime.fromisoformat(data["at"]).tzinfo is not None
    queues = {queue["name"]: queue for queue in data["queues"]}
    assert queues["reports"]["health"] == "unserved"
    assert 41 * 60 <= queues["reports"]["oldest_due_age"] < 42 * 60
    assert queues["receipts"]["failure_rate"] == 0.7
    assert queues["letters"]["is_paused"] is True
    assert queues["receipts"]["done_per_minute"] == 30
    assert data["problems"][0]["severity"] == "critical"


def test_numbers_are_not_localized(incident: None) -> None:
    histogram = [0] * BUCKET_COUNT
    histogram[get_histogram_bucket_index(2.0)] = 100
    JobStats.objects.create(
        minute=Now(), queue="news", task="t", claimed=100, wait_histogram=histogram, run_histogram=[]
    )
    with translation.override("de"):
        text = run_status()
    assert "~1.8 s, ~2.4 s" in text and " 30.0 " in text  # German would use decimal commas.


@override_settings(USE_TZ=False)
def test_report_works_without_time_zone_support(incident: None) -> None:
    assert "3 problems" in run_status()
    assert datetime.fromisoformat(json.loads(run_status("--json"))["at"]).tzinfo is None


def test_report_says_that_oldest_transaction_is_not_visible() -> None:
    data = operations.overview()
    hidden = OldestDatabaseSnapshot(
        holder="", name="", since=None, transactions=0, all_sessions_visible=False
    )
    assert "SNAPSHOT  unknown (not visible to this role)" in render_report_sections(
        build_report_sections(replace(data, snapshot=hidden)), 80
    )
    visible = replace(hidden, holder="session", name="42 shop psql", since=data.at - MINUTE, transactions=7)
    text = render_report_sections(build_report_sections(replace(data, snapshot=visible)), 200)
    assert "session 42 shop psql, for 1 min 0 s, 7 transactions; other roles: unknown" in text


def test_invalid_argument_is_usage_error() -> None:
    with pytest.raises(CommandError, match="--timeout must be a number of seconds") as excinfo:
        call_command("pgqueue", "status", "--timeout", "0")
    assert excinfo.value.returncode == 2
