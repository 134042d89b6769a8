"""Tests for the Tasks page, the dashboard's top tasks, the jobs' durations and the order of the limits."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.test import Client
from django.utils import timezone

from django_pgqueue.admin.tasks import COLUMNS
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring.tasks import SORT_KEYS
from tests.admin.factories import fill_tables
from tests.admin.helpers import get_page_text, get_row_cells
from tests.support.task_stats import BUSY, SLOW, record_attempts, record_slow_deploy

APP = "/admin/django_pgqueue/"
TASKS = f"{APP}taskstats/"
SLOW_PAGE = f"{TASKS}task/?task={SLOW}"


def get_listed_tasks(client: Client, query: str) -> list[str]:
    return [row.summary.task for row in client.get(TASKS + query).context["rows"]]


def get_listed_jobs(client: Client, url: str) -> list[Job]:
    return list(client.get(url).context["cl"].result_list)


def test_page_names_slower_task_and_task_with_most_worker_time(superuser_client: Client) -> None:
    record_slow_deploy()
    record_attempts("", [1], seconds=1)
    text = get_page_text(superuser_client.get(TASKS))
    assert f"30x slower {SLOW} : the mean duration rose from 0.2 s to 6.0 s" in text
    assert f"Most worker time {BUSY} : 75%" in text
    assert "Other tasks 10 0%" in text


def test_percentiles_are_marked_as_estimates_beside_the_exact_mean(superuser_client: Client) -> None:
    record_attempts(SLOW, [1], seconds=2, claimed=10)
    for url in (TASKS, SLOW_PAGE, APP):
        assert "2.0 s ~1.5 s ~1.9 s" in get_page_text(superuser_client.get(url))
    assert "2.0 s ~1.5 s / ~1.9 s" in get_page_text(superuser_client.get(APP))
    assert "p95 (estimate) 1.9 s p50 (estimate) 1.5 s mean 2.0 s" in get_page_text(
        superuser_client.get(SLOW_PAGE)
    )
    assert "2.0 s (~1.5 s, ~1.9 s)" in get_page_text(superuser_client.get(f"{APP}queue/default/change/"))


def test_failing_task_stands_out_among_busier_healthy_tasks(superuser_client: Client) -> None:
    record_attempts(SLOW, [1], seconds=0.01, count=100, done=58, retried=40, failed=2)
    for number in range(6):
        record_attempts(f"{BUSY}{number}", [1], seconds=5, count=100, done=99, retried=1)
    for url in (TASKS, SLOW_PAGE):
        text = get_page_text(superuser_client.get(url))
        assert f"Failing {SLOW} : 42% of attempts failed" in text and "Most worker time" not in text
    for url in (TASKS, APP):
        html = superuser_client.get(url).content.decode()
        assert 'pgqueue-critical">42%' in html and 'pgqueue-critical">1.0%' not in html


@pytest.mark.slow
def test_every_column_sorts_in_both_directions(superuser_client: Client) -> None:
    record_slow_deploy()
    assert list(COLUMNS) == list(SORT_KEYS)
    for name in COLUMNS.keys() - {"backlog"}:
        up, down = (get_listed_tasks(superuser_client, f"?sort={sign}{name}") for sign in ("", "-"))
        assert (up.index(SLOW) < up.index(BUSY)) != (down.index(SLOW) < down.index(BUSY)), name
    Job.objects.create(task=SLOW)
    assert get_listed_tasks(superuser_client, "?sort=-backlog")[0] == SLOW
    assert get_listed_tasks(superuser_client, "?sort=recent-change")[:2] == [BUSY, SLOW]
    assert get_listed_tasks(superuser_client, "?sort=%00&period=week")[:2] == [BUSY, SLOW]


@pytest.mark.parametrize("use_tz", [True, False])
def test_chart_shows_when_duration_changed(use_tz: bool, superuser_client: Client, settings: Any) -> None:
    record_slow_deploy()
    settings.USE_TZ = use_tz
    chart = superuser_client.get(SLOW_PAGE).context["charts"][0]
    p95 = [row.values[0][1] for row in chart.table_rows]
    assert (set(p95[:20]), set(p95[20:])) == ({"6.0\xa0s"}, {"0.2\xa0s"})
    assert superuser_client.get(f"{SLOW_PAGE}&period=day").context["charts"][0].table_rows


@pytest.mark.django_db(databases=["default", "other"])
def test_pages_and_their_links_use_the_selected_database(superuser_client: Client, settings: Any) -> None:
    backend = "django_pgqueue.backend.PgQueueBackend"
    settings.TASKS = {
        alias: {"BACKEND": backend, "OPTIONS": {"DATABASE": alias}} for alias in ("default", "other")
    }
    Job.objects.using("other").create(task=SLOW)
    assert SLOW not in get_listed_tasks(superuser_client, "?database=default")
    page = superuser_client.get(f"{TASKS}?database=other").context
    row = page["rows"][0]
    links = superuser_client.get(row.url).context["links"]
    urls = [
        row.url,
        row.backlog[0][0],
        page["columns"][0][1],
        page["periods"][1][1],
        *(url for url, _ in links),
    ]
    assert all("database=other" in url for url in urls), urls


def test_page_is_translated(superuser_client: Client, settings: Any) -> None:
    record_slow_deploy()
    settings.LANGUAGE_CODE = "de"
    page = superuser_client.get(TASKS)
    assert "die mittlere Dauer stieg von 0,2 s auf 6,0 s" in get_page_text(page)
    assert 'width="75%"' in page.content.decode()


def test_pages_require_permission_to_view_jobs(make_staff_client: Callable[..., Client]) -> None:
    record_slow_deploy()
    allowed, denied = make_staff_client("view_job"), make_staff_client("view_queue", "view_worker")
    for url in (TASKS, SLOW_PAGE):
        assert (allowed.get(url).status_code, denied.get(url).status_code) == (200, 403)
    assert "failure/" not in allowed.get(SLOW_PAGE).content.decode()
    assert SLOW not in get_page_text(denied.get(APP))


def test_unknown_task_has_empty_escaped_page_and_invalid_task_has_none(superuser_client: Client) -> None:
    page = superuser_client.get(f"{TASKS}task/?task=<i>").content.decode()
    assert "No data for this period." in page
    assert "<i>" not in page
    assert {superuser_client.get(f"{TASKS}task/?task={task}").status_code for task in ("", "%00")} == {404}


def test_dashboard_lists_slower_task_before_tasks_with_more_worker_time(superuser_client: Client) -> None:
    record_slow_deploy()
    for number in range(6):
        record_attempts(f"shop.tasks.long_{number}", [1], seconds=500)
    text = get_page_text(superuser_client.get(APP)).partition("Top tasks")[2]
    assert text.index(SLOW) < text.index("30x") < text.index(BUSY)
    assert text.count("shop.tasks.") == 5


def test_links_lead_to_jobs_of_task(superuser_client: Client) -> None:
    record_attempts(SLOW, [30], seconds=1)
    done = Job.objects.create(task=SLOW, state="done", enqueued_at=timezone.now() - timedelta(minutes=31))
    Job.objects.bulk_create(Job(task=BUSY, state="blocked", limit_key="a") for _ in range(20))
    assert get_listed_jobs(superuser_client, superuser_client.get(SLOW_PAGE).context["links"][0][0]) == [done]

    blocked = Job.objects.create(task=SLOW, state="blocked", limit_key="z")
    ((url, text),) = superuser_client.get(SLOW_PAGE).context["rows"][0].backlog
    assert (text, get_listed_jobs(superuser_client, url)) == ("1 blocked", [blocked])


def test_job_list_shows_duration_of_last_attempt(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    now = timezone.now()
    start = now - timedelta(seconds=90)
    jobs = [
        make_job(state, last_attempted_at=start, finished_at=now) for state in ("done", "failed", "cancelled")
    ]
    jobs.append(make_job("scheduled", last_attempted_at=start))
    page = superuser_client.get(f"{APP}job/")
    assert [get_row_cells(page, job)["duration"] for job in jobs] == ["1 min 30 s", "1 min 30 s", "-", "-"]


def list_limit_keys(client: Client) -> list[str]:
    """Return the first three limits of the admin."""
    return [limit.key for limit in client.get(f"{APP}limitstate/").context["cl"].result_list[:3]]


def test_limit_with_most_blocked_jobs_comes_first_among_many_limits(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.admin.limits.LimitChangeList.max_ranked_keys", 55)
    counts = {f"k{number}": 1 for number in range(60)} | {"a": 5, "y": 9, "z": 30}
    LimitState.objects.bulk_create(LimitState(key=key, concurrency=1) for key in counts)
    Job.objects.bulk_create(
        Job(task=SLOW, state="blocked", limit_key=key) for key, count in counts.items() for _ in range(count)
    )
    assert list_limit_keys(superuser_client) == ["z", "y", "a"]


BLOCK_JOBS = """
    INSERT INTO django_pgqueue_job (task, state, limit_key)
    SELECT 'shop.tasks.sync', 'blocked', 'customer-' || mod(n, 5000) FROM generate_series(1, 100000) AS n
    UNION ALL SELECT 'shop.tasks.sync', 'blocked', 'large' FROM generate_series(1, 2000)
    UNION ALL SELECT 'shop.tasks.flood', 'blocked', 'zz-flood' FROM generate_series(1, 12000);
    INSERT INTO django_pgqueue_limitstate (key, concurrency)
    SELECT DISTINCT limit_key, 1 FROM django_pgqueue_job WHERE limit_key IS NOT NULL;
    ANALYZE django_pgqueue_job, django_pgqueue_limitstate
"""


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_flood_is_found_among_2_million_jobs(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.admin.timeouts.STATEMENT_TIMEOUT", timedelta(minutes=5))
    fill_tables(2_000_000)
    with connection.cursor() as cursor:
        cursor.execute(BLOCK_JOBS)
    assert superuser_client.get(f"{APP}limitstate/").context["cl"].result_list[0].key == "zz-flood"
    flood_page = f"{TASKS}task/?task=shop.tasks.flood"
    ((url, text),) = superuser_client.get(flood_page).context["rows"][0].backlog
    assert text == "12,000 blocked"
    assert superuser_client.get(url).context["cl"].result_count == 12_000


@pytest.mark.parametrize(
    ("done", "retried", "failed", "is_failing"),
    [
        (1, 1, 0, False),
        (1, 9, 0, False),
        (190, 10, 0, True),
        (191, 10, 0, False),
        (19, 0, 1, True),
        (20, 0, 1, False),
    ],
)
def test_failing_task_needs_a_failed_job_or_ten_failed_attempts(
    superuser_client: Client, done: int, retried: int, failed: int, is_failing: bool
) -> None:
    record_attempts(
        SLOW, [1], seconds=1, count=done + retried + failed, done=done, retried=retried, failed=failed
    )
    for url in (TASKS, SLOW_PAGE):
        assert (f"Failing {SLOW}" in get_page_text(superuser_client.get(url))) is is_failing
