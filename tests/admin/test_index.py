"""The first page of the app in the admin."""

from __future__ import annotations

import re
from datetime import timedelta

import psycopg
import pytest
from django.contrib.auth.models import Permission, User
from django.db import connection
from django.urls import reverse

from django_pgqueue.admin import overview
from django_pgqueue.models import Failure, Job, Rejection, Worker
from tests.support.databases import address_of

pytestmark = pytest.mark.django_db
ADDRESS = "/admin/django_pgqueue/"


@pytest.fixture
def things():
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


def test_the_page_says_what_is_wrong_and_leads_to_what_mends_it(client, things):
    client.force_login(User.objects.create_superuser("root"))
    page = client.get(ADDRESS).content.decode()
    assert "Queue reports: unserved" in page
    assert f'href="{reverse("admin:django_pgqueue_job_changelist")}?queue=reports"' in page
    assert "10 attempts failed in the last hour" in page
    assert "worker-one" in page
    assert f'href="{reverse("admin:django_pgqueue_job_change", args=[things.pk])}"' in page


@pytest.mark.parametrize(
    "permission, seen, unseen",
    [
        ("view_job", ["Queue reports"], ["app.tasks.fails", "worker-one", "Ran twice"]),
        ("view_failure", ["app.tasks.fails"], ["Queue reports", "worker-one", "Ran twice"]),
        ("view_worker", ["worker-one"], ["Queue reports", "app.tasks.fails", "Ran twice"]),
        ("view_rejection", ["Ran twice"], ["Queue reports", "app.tasks.fails", "worker-one"]),
        ("view_event", [], ["Queue reports", "app.tasks.fails", "worker-one", "Ran twice", "Problems"]),
    ],
)
def test_the_page_shows_only_what_the_user_may_view(client, things, permission, seen, unseen):
    user = User.objects.create_user("staff", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename=permission))
    client.force_login(user)
    page = client.get(ADDRESS).content.decode()
    assert [text for text in seen if text not in page] == []
    assert [text for text in unseen if text in page] == []


def test_only_who_may_see_all_is_told_that_nothing_is_wrong(client, staff, boss):
    assert "No problems detected</h2>" in boss.get(ADDRESS).content.decode()
    Job.objects.create(task="app.tasks.waits", queue="reports")
    assert "No problems detected" not in boss.get(ADDRESS).content.decode()
    assert (
        "No problems detected in the data you have permission to view</h2>"
        in staff("view_worker").get(ADDRESS).content.decode()
    )


@pytest.mark.parametrize("name", ["node_23", "web_2F/1:7", "two\nlines", "é?#%"])
def test_a_worker_is_a_link_away_whatever_its_id(boss, name):
    Worker.objects.create(id=name, host="h", pid=1, concurrency=1)
    (url,) = re.findall(r'class="pgqueue-worker" href="([^"]+)"', boss.get(ADDRESS).content.decode())
    page = boss.get(url)
    assert page.status_code == 200 and page.context["original"].pk == name


def test_numbers_that_cannot_be_read_leave_the_page_and_say_why(client):
    client.force_login(User.objects.create_superuser("root"))
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_jobstats RENAME TO elsewhere")
    page = client.get(ADDRESS).content.decode()
    assert "Could not load the queue statistics" in page and "django_pgqueue_jobstats" in page
    assert reverse("admin:django_pgqueue_job_changelist") in page


def test_a_table_that_somebody_has_locked_holds_up_no_page_for_long(client, monkeypatch):
    monkeypatch.setattr(overview, "STATEMENT_TIMEOUT", timedelta(milliseconds=100))
    client.force_login(User.objects.create_superuser("root"))
    with psycopg.connect(address_of(connection.settings_dict["NAME"])) as somebody:
        somebody.execute("SET idle_in_transaction_session_timeout = '5s'")  # a page without a limit fails
        somebody.execute("LOCK TABLE django_pgqueue_jobstats")
        page = client.get(ADDRESS).content.decode()
        assert "Could not load the queue statistics" in page
        somebody.rollback()


def test_the_limit_of_the_page_is_not_that_of_the_request_s_transaction(client):
    client.force_login(User.objects.create_superuser("root"))
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL statement_timeout = '1min'")
        assert "Could not load the queue statistics" not in client.get(ADDRESS).content.decode()
        cursor.execute("SHOW statement_timeout")
        assert cursor.fetchone() == ("1min",)
