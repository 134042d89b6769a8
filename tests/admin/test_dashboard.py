"""Tests for the dashboard on the app's admin index page."""

import re
from datetime import timedelta

import psycopg
import pytest
from django.contrib.auth.models import Permission, User
from django.db import connection
from django.urls import reverse
from django.utils import timezone

from django_pgqueue.admin import dashboard
from django_pgqueue.models import Failure, Job, JobStats, Rejection, Worker
from tests.admin.helpers import get_page_text
from tests.support.databases import build_database_url
from tests.support.incident import create_incident

pytestmark = pytest.mark.django_db
DASHBOARD_URL = "/admin/django_pgqueue/"


@pytest.fixture
def unserved_job():
    job = Job.objects.create(task="app.tasks.waits", queue="reports")
    Worker.objects.create(id="worker-one", host="h", pid=1, concurrency=1, queues=["emails"])
    failed = Job.objects.create(task="app.tasks.fails", queue="emails", state="failed")
    Failure.objects.bulk_create(
        Failure(
            job=failed,
            generation=1,
            kind="error",
            task="app.tasks.fails",
            exception_class="builtins.ValueError",
        )
        for _ in range(10)
    )
    Rejection.objects.create(
        job_id=job.pk, generation=1, current_generation=2, action="complete", verdict="superseded", worker="w"
    )
    return job


def test_dashboard_shows_problems_with_links(client, unserved_job, make_job):
    running = make_job("running", queue="emails")
    client.force_login(User.objects.create_superuser("root"))
    page = client.get(DASHBOARD_URL).content.decode()
    assert "Queue reports: unserved" in page
    assert f'href="{reverse("admin:django_pgqueue_job_changelist")}?queue=reports"' in page
    assert "10 attempts failed in the last hour" in page
    assert "worker-one" in page
    assert f'href="{reverse("admin:django_pgqueue_job_change", args=[running.pk])}"' in page


@pytest.mark.slow
@pytest.mark.parametrize(
    "permission, visible, hidden",
    [
        ("view_job", ["Queue reports"], ["app.tasks.fails", "worker-one", "Rejected completions"]),
        ("view_failure", ["app.tasks.fails"], ["Queue reports", "worker-one", "Rejected completions"]),
        ("view_worker", ["worker-one"], ["Queue reports", "app.tasks.fails", "Rejected completions"]),
        ("view_rejection", ["Rejected completions"], ["Queue reports", "app.tasks.fails", "worker-one"]),
        (
            "view_event",
            [],
            ["Queue reports", "app.tasks.fails", "worker-one", "Rejected completions", "Problems"],
        ),
    ],
)
def test_page_shows_only_what_the_user_may_view(client, unserved_job, permission, visible, hidden):
    user = User.objects.create_user("staff", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename=permission))
    client.force_login(user)
    page = client.get(DASHBOARD_URL).content.decode()
    assert [text for text in visible if text not in page] == []
    assert [text for text in hidden if text in page] == []


def test_no_alerts_message_mentions_that_user_cannot_view_all_data(
    client, make_staff_client, superuser_client
):
    assert "No alerts</h2>" in superuser_client.get(DASHBOARD_URL).content.decode()
    Job.objects.create(task="app.tasks.waits", queue="reports")
    assert "No alerts" not in superuser_client.get(DASHBOARD_URL).content.decode()
    assert (
        "No alerts in the data you have permission to view</h2>"
        in make_staff_client("view_worker").get(DASHBOARD_URL).content.decode()
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["node_23", "web_2F/1:7", "two\nlines", "é?#%"])
def test_worker_link_supports_special_characters_in_id(superuser_client, name):
    Worker.objects.create(id=name, host="h", pid=1, concurrency=1)
    (url,) = re.findall(
        r'class="pgqueue-worker" href="([^"]+)"', superuser_client.get(DASHBOARD_URL).content.decode()
    )
    page = superuser_client.get(url)
    assert page.status_code == 200 and page.context["original"].pk == name


def test_dashboard_shows_error_when_statistics_query_fails(client):
    client.force_login(User.objects.create_superuser("root"))
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_jobstats RENAME TO elsewhere")
    page = client.get(DASHBOARD_URL).content.decode()
    assert "Could not load the queue statistics" in page and "django_pgqueue_jobstats" in page
    assert reverse("admin:django_pgqueue_job_changelist") in page


def test_dashboard_query_times_out_on_locked_table(client, monkeypatch):
    monkeypatch.setattr(dashboard, "STATEMENT_TIMEOUT", timedelta(milliseconds=100))
    client.force_login(User.objects.create_superuser("root"))
    with psycopg.connect(build_database_url(connection.settings_dict["NAME"])) as other_connection:
        other_connection.execute("SET idle_in_transaction_session_timeout = '5s'")  # Fail instead of hanging.
        other_connection.execute("LOCK TABLE django_pgqueue_jobstats")
        page = client.get(DASHBOARD_URL).content.decode()
        assert "Could not load the queue statistics" in page
        other_connection.rollback()


def test_dashboard_restores_statement_timeout(client):
    client.force_login(User.objects.create_superuser("root"))
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL statement_timeout = '1min'")
        assert "Could not load the queue statistics" not in client.get(DASHBOARD_URL).content.decode()
        cursor.execute("SHOW statement_timeout")
        assert cursor.fetchone() == ("1min",)


@pytest.mark.slow
def test_dashboard_totals_include_all_queues(superuser_client):
    create_incident()
    text = get_page_text(superuser_client.get(DASHBOARD_URL))
    for figure in (
        "Ready 341 ",
        "Running 12 ",
        "Failed 73 ",
        "Oldest wait 2 h 5",
        "Rejected completions 1 ",
        "Workers 2 ",
    ):
        assert figure in text


def test_dashboard_hides_diagnostic_sections_when_there_are_no_problems(superuser_client):
    text = get_page_text(superuser_client.get(DASHBOARD_URL))
    assert "No alerts" in text
    assert not re.findall("snapshot|None|Failed attempts|Oldest jobs", text)


def test_dashboard_claims_only_that_there_are_no_alerts_when_a_few_jobs_have_failed(superuser_client):
    for _ in range(3):
        job = Job.objects.create(task="app.tasks.fails", state="failed", finished_at=timezone.now())
        Failure.objects.create(job=job, generation=1, kind="error", task=job.task)
    text = get_page_text(superuser_client.get(DASHBOARD_URL))
    assert "Failed 3 " in text
    assert "No alerts" in text
    assert "No problems" not in text


def test_worker_list_shows_excluded_queues(superuser_client):
    Worker.objects.create(id="w", host="h", pid=1, concurrency=1, queues=["*"], excluded=["media"])
    assert "all queues except media" in get_page_text(superuser_client.get(DASHBOARD_URL))


@pytest.mark.parametrize("minutes_ago, severity", [(5, "warning"), (120, "")])
def test_failed_figure_is_highlighted_only_for_recent_failures(
    superuser_client, unserved_job, minutes_ago, severity
):
    JobStats.objects.create(
        minute=timezone.now() - timedelta(minutes=minutes_ago), queue="emails", task="t", failed=1
    )
    figures = superuser_client.get(DASHBOARD_URL).context["dashboard"]["figures"]
    assert [(figure.value, figure.severity) for figure in figures if figure.label == "Failed"] == [
        ("1", severity)
    ]


def test_oldest_wait_is_that_of_a_due_job_in_the_card_as_in_the_table(superuser_client):
    since = timezone.now() - timedelta(hours=6)
    Job.objects.create(
        task="t", queue="api", state="blocked", limit_key="k", enqueued_at=since, run_after=since
    )
    text = get_page_text(superuser_client.get(DASHBOARD_URL))
    assert re.search(r"Oldest wait - oldest blocked: 6\sh\s0\smin", text)
    Job.objects.create(task="t", queue="other", enqueued_at=since, run_after=since + timedelta(hours=4))
    text = get_page_text(superuser_client.get(DASHBOARD_URL))
    assert re.search(r"Oldest wait 2\sh\s0\smin in queue other", text)
