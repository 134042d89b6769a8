"""Tests that the admin, the commands and the metrics show the same counts, and mark those that are not exact."""

import json
from collections.abc import Iterator
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db import connection
from django.db.models.functions import Now
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.db.connections import _set_locally
from django_pgqueue.models import Failure, Job, LimitState, Rejection, Worker
from django_pgqueue.monitoring import counts
from django_pgqueue.monitoring.exporters.prometheus import QueueMetrics, render_metrics
from tests.admin.helpers import get_page_text

pytestmark = pytest.mark.django_db
APP = "/admin/django_pgqueue/"
HOUR = timedelta(hours=1)
RUNNING = {"state": "running", "generation": 1, "last_attempted_at": Now() - 24 * HOUR}
EVERY_KIND_OF_JOB = pytest.mark.parametrize(
    ("columns", "names"),
    [
        ({}, ("ready",)),
        ({"state": "scheduled", "run_after": Now() + HOUR}, ("scheduled",)),
        ({"state": "scheduled", "run_after": Now() - HOUR}, ("scheduled", "overdue")),
        ({**RUNNING, "lease_until": Now()}, ("running", "expired")),
        ({"state": "blocked", "limit_key": "key"}, ("blocked",)),
        ({"state": "blocked", "awaits_prerequisites": True}, ("blocked",)),
        ({"state": "failed"}, ("failed",)),
    ],
)


@pytest.fixture
def cap_counts_at_four(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counts, "MAX_COUNT", 4)


@pytest.fixture
def time_out_counts(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make PostgreSQL cancel each grouped count that could read any number of jobs."""
    monkeypatch.setattr(counts, "COUNT_TIMEOUT", timedelta(seconds=2))

    def time_out(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        if "COUNT(*)" in sql and "GROUP BY" in sql and " IN (SELECT" not in sql:
            execute("SHOW statement_timeout", None, many, context)
            assert context["cursor"].fetchone() == ("2s",)
            sql, params = "SET LOCAL statement_timeout = 1; SELECT pg_sleep(10)", None
        return execute(sql, params, many, context)

    with connection.execute_wrapper(time_out):
        yield


def add_jobs(name: str, count: int, **columns: Any) -> None:
    Job.objects.bulk_create(Job(task=name, queue=name, **columns) for _ in range(count))


def run_command(*args: str) -> str:
    output = StringIO()
    call_command("pgqueue", *args, stdout=output)
    return " ".join(output.getvalue().split())


def read_page(client: Client, path: str = "") -> str:
    return get_page_text(client.get(APP + path))


@EVERY_KIND_OF_JOB
@pytest.mark.usefixtures("cap_counts_at_four")
def test_counts_by_queue_are_exact_beyond_the_cap(columns: dict[str, Any], names: tuple[str, ...]) -> None:
    add_jobs("large", 9, **columns)
    add_jobs("small", 4, **columns)
    large, small = (queue for queue in operations.queue_status() if queue.name in ("large", "small"))
    assert not large.has_count_timed_out
    assert {(getattr(large, name), getattr(small, name)) for name in names} == {(9, 4)}


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("cap_counts_at_four")
def test_pages_commands_and_metrics_show_exact_counts_beyond_the_cap(superuser_client: Client) -> None:
    for name, count in (("large", 1200), ("small", 3)):
        add_jobs(name, count, state="blocked", limit_key=name)
        LimitState.objects.create(key=name, concurrency=1)
    for name, text in (("large", "1,200"), ("small", "3")):
        assert f"{name} unserved 0 0 {text} 0" in read_page(superuser_client)
        assert f"{name} unserved no worker is alive - 0 0 0 {text} " in read_page(superuser_client, "queue/")
        assert f" {text} blocked" in read_page(superuser_client, f"taskstats/task/?task={name}")
        assert f"{name} busy 0 {text} " in read_page(superuser_client, "limitstate/")
        assert f"{name} unserved 0 0 {text} 0" in run_command("status")
    queues = json.loads(run_command("status", "--json"))["queues"]
    for counted in (
        [queue["blocked"] for queue in queues],
        [limit.blocked for limit in operations.limit_status(["large", "small"])],
    ):
        assert set(counted) - {0} == {1200, 3}
    metrics, _type = render_metrics(QueueMetrics(operations.overview(), {}), accept="")
    assert b'pgqueue_jobs{queue="large",state="blocked"} 1200.0' in metrics
    assert b"pgqueue_count_timed_out 0.0" in metrics


@pytest.mark.usefixtures("time_out_counts")
@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("", "mail unserved unknown unknown unknown unknown unknown"),
        ("", "Ready unknown"),
        ("queue/", "mail unserved no worker is alive - unknown unknown unknown unknown"),
        ("queue/mail/change/", "Ready unknown"),
        ("taskstats/", "% unknown"),
        ("taskstats/task/?task=mail", "% unknown"),
        ("limitstate/", "key unknown unknown unknown concurrency 1"),
        ("limitstate/key/change/", "Blocked unknown"),
    ],
)
def test_count_that_times_out_is_shown_as_unknown(path: str, expected: str, superuser_client: Client) -> None:
    add_jobs("mail", 1, limit_key="key")
    LimitState.objects.create(key="key", concurrency=1)
    assert expected in read_page(superuser_client, path)


@EVERY_KIND_OF_JOB
@pytest.mark.usefixtures("time_out_counts")
def test_status_has_lower_bounds_after_timeout(
    columns: dict[str, Any], names: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(counts, "MAX_COUNT_AFTER_TIMEOUT", 2)
    add_jobs("large", 3, **columns)
    add_jobs("small", 1)
    large, small = (queue for queue in operations.queue_status() if queue.name in ("large", "small"))
    assert large.has_count_timed_out
    assert ({getattr(large, name) for name in names}, small.ready) == ({2}, 1)


@pytest.mark.usefixtures("time_out_counts")
def test_queue_whose_jobs_were_not_reached_before_timeout_is_not_idle(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(counts, "MAX_COUNT_AFTER_TIMEOUT", 2)
    Worker.objects.create(id="a", host="a", pid=1, concurrency=1)
    add_jobs("large", 2, lease_until=Now() + HOUR, **RUNNING)
    add_jobs("default", 1, lease_until=Now() + HOUR, **RUNNING)
    overview = operations.overview(["large", "default"])
    assert {queue.name: queue.health for queue in overview.queues} == {"large": "busy", "default": "unknown"}
    metrics, _type = render_metrics(QueueMetrics(overview, {}), accept="")
    assert b"pgqueue_count_timed_out 1.0" in metrics
    for text in (metrics.decode(), read_page(superuser_client), read_page(superuser_client, "queue/")):
        assert "idle" not in text and "no job is due" not in text


def test_totals_of_truncated_lists_are_marked(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("overview.MAX_LISTED_QUEUES", "overview.MAX_SCANNED_ROWS", "workers.MAX_LISTED_WORKERS"):
        monkeypatch.setattr(f"django_pgqueue.monitoring.{name}", 1)
    monkeypatch.setattr("django_pgqueue.admin.dashboard.MAX_LISTED_WORKERS", 1)
    for name in "ab":
        add_jobs(name, 1)
        Worker.objects.create(id=name, host=name, pid=1, concurrency=1)
        Rejection.objects.create(job_id=1, generation=1, action="complete", verdict="superseded")
    text = read_page(superuser_client)
    for card in ("Ready", "Rejected completions", "Workers"):
        assert f"{card} 1+" in text


@pytest.mark.slow
def test_partly_counted_failure_group_is_marked(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Job.objects.create(task="t", state="failed")
    Failure.objects.bulk_create(Failure(job=job, generation=n, kind="error", task="t") for n in range(2001))
    assert read_page(superuser_client).count("2,001") == 2
    monkeypatch.setattr("django_pgqueue.monitoring.overview.MAX_GROUPED_FAILURES", 2000)
    assert read_page(superuser_client).count("2,000+") == 2  # The problem and the list of failed attempts.


@pytest.mark.slow
def test_stalled_limit_and_blocked_job_are_explained_with_exact_or_marked_counts(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    LimitState.objects.create(key="key", concurrency=1)
    yesterday = dict.fromkeys(("enqueued_at", "run_after"), Now() - 24 * HOUR)
    add_jobs("mail", 1, limit_key="key", lease_until=Now() + HOUR, **RUNNING)
    add_jobs("mail", 1099, limit_key="key")
    add_jobs("mail", 1200, limit_key="key", state="blocked", **yesterday)
    assert "blocking 1,200 jobs" in read_page(superuser_client)
    job_page = f"job/{Job.objects.latest('pk').pk}/change/"
    assert "1,100 of 1 jobs active" in read_page(superuser_client, job_page)
    monkeypatch.setattr(counts, "MAX_COUNT", 1000)
    assert "blocking 1,000+ jobs" in read_page(superuser_client)
    assert "1,000+ of 1 jobs active" in read_page(superuser_client, job_page)


INSERT_MILLION_JOBS = """
    SET LOCAL statement_timeout = 0;
    INSERT INTO django_pgqueue_job (task, state, finished_at)
    SELECT CASE WHEN n BETWEEN 485001 AND 485003 THEN 'shop.rare' ELSE 'shop.common' END,
           CASE WHEN mod(n, 200) = 0 THEN 'failed' ELSE 'done' END, now()
    FROM generate_series(1, 970000) AS n;
    INSERT INTO django_pgqueue_job (task) SELECT 'shop.common' FROM generate_series(1, 30000);
    ANALYZE django_pgqueue_job
"""


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.django_db(transaction=True)
def test_true_numbers_are_shown_among_a_million_jobs(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Disable every statement timeout, so that a slow machine shows the same numbers.
    monkeypatch.setattr(
        "django_pgqueue.db.connections._set_locally",
        lambda alias, jit="off", **timeouts: _set_locally(alias, jit=jit),
    )
    with connection.cursor() as cursor:
        cursor.execute(INSERT_MILLION_JOBS)
    assert "default unserved 30,000 0 0 0 0 4,850 " in run_command("status", "--timeout=300")
    for path, *expected in (
        ("", "Ready 30,000", "Failed 4,850", "default unserved 30,000 0 0 0 4,850"),
        ("queue/", "30,000 0 0 0"),
        ("queue/default/change/", "Ready 30,000"),
        ("taskstats/", "30,000 ready"),
        ("taskstats/task/?task=shop.common", "30,000 ready"),
        ("job/", "Ready 30,000", "Failed 4,850", "Done 100,000+", "100,000+ jobs"),
        ("job/?state=failed", "4,850 jobs"),
        ("job/?state=ready", "30,000 jobs"),
        ("job/?task=shop.rare", "3 jobs"),
    ):
        text = f"{read_page(superuser_client, path)} "
        assert [phrase for phrase in expected if f" {phrase} " not in text] == [], path


@pytest.mark.slow
def test_groups_count_the_same_failures_as_the_list_that_links_to_them(superuser_client: Client) -> None:
    job = Job.objects.create(task="mail")
    Failure.objects.bulk_create(
        Failure(job=job, generation=1, kind="error", worker="a") for _ in range(4_850)
    )
    page = read_page(superuser_client, "failure/")
    assert "4,850 failures" in page and "Group by cause" in page
    assert " 4,850 " in read_page(superuser_client, "failure/groups/")
    assert "Group by cause" not in read_page(superuser_client, "failure/?worker=a")
