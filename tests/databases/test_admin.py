"""Tests for the admin's database selector."""

import re
from html import unescape

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connections

from django_pgqueue.models import Job, LimitState, Queue, Schedule, Worker
from django_pgqueue.testing import run_jobs

from .shards import ALIASES, build_tasks_setting, echo, fail, shard

pytestmark = [pytest.mark.django_db(databases=ALIASES), pytest.mark.usefixtures("shards")]

APP = "/admin/django_pgqueue/"


@pytest.fixture
def job_id(shards):
    """Return the ID of a failed job that exists in both databases."""
    for alias in ALIASES:
        with shard(alias):
            result = fail.enqueue(f"tenant-{alias}")
        run_jobs(using=alias)
    return int(result.id)


def get_states(job_id):
    return [
        Job.objects.using(alias).filter(pk=job_id).values_list("state", flat=True).first()
        for alias in ALIASES
    ]


def test_links_to_objects_and_form_actions_keep_the_database(admin_client, job_id):
    Schedule.objects.using("other").create(name="nightly", task=echo.module_path, rule="0 3 * * *")
    pages = ["", "job/", f"job/{job_id}/change/", "failure/", "failure/groups/", "queue/", "schedule/"]
    for page in pages:
        html = admin_client.get(f"{APP}{page}?database=other").content.decode()
        assert "tenant-default" not in html
        assert "Database: <strong>other</strong>" in html
        urls = [unescape(url) for url in re.findall(rf'(?:href|action)="({APP}\w+/[^"?]+/[^"]*)"', html)]
        assert [url for url in urls if not re.search("database(=|%3D)other", url)] == []


def test_links_to_filtered_jobs_keep_the_database(admin_client):
    Queue.objects.using("other").create(name="a", concurrency=1)
    LimitState.objects.using("other").create(key="a", concurrency=1)
    Job.objects.using("other").create(task="t", state="blocked", limit_key="a")
    Worker.objects.using("other").create(id="a", host="h", pid=1, concurrency=1)
    for model, parameter in {"queue": "queue", "limitstate": "limit_key", "worker": "worker"}.items():
        html = admin_client.get(f"{APP}{model}/a/change/?database=other").text
        assert f'href="{APP}job/?{parameter}=a&amp;database=other">View jobs' in html


def test_dashboard_suggests_a_worker_for_its_database(admin_client):
    assert (
        "<code>manage.py runworker --database other</code>" in admin_client.get(f"{APP}?database=other").text
    )


def test_job_page_shows_the_job_of_the_database_in_the_url(admin_client, job_id):
    for alias in ALIASES:
        assert f"tenant-{alias}" in admin_client.get(f"{APP}job/{job_id}/change/?database={alias}").text


@pytest.mark.parametrize(
    ("page", "data", "state"),
    [
        ("job/{id}/retry/", {}, "ready"),
        ("job/{id}/delete/", {"post": "yes"}, None),
        ("job/", {"action": "retry_jobs"}, "ready"),
        ("job/", {"action": "delete_selected", "post": "yes"}, None),
    ],
)
def test_action_changes_only_the_database_in_the_url(admin_client, job_id, page, data, state):
    url, data = APP + page.format(id=job_id), {**data, "_selected_action": job_id}
    assert admin_client.post(url, data).status_code == 400
    response = admin_client.post(f"{url}?database=other", data, follow=True)
    assert get_states(job_id) == ["failed", state]
    assert "Database: <strong>other</strong>" in response.text
    assert len(response.redirect_chain) == 1


def test_admin_log_in_another_database_records_only_deleted_jobs(admin_client, job_id):
    free = Job.objects.using("other").create(task=echo.module_path)
    with connections["other"].cursor() as cursor:
        cursor.execute("CREATE TABLE upload (job_id bigint REFERENCES django_pgqueue_job)")
        cursor.execute("INSERT INTO upload VALUES (%s)", [job_id])
    data = {"action": "delete_selected", "post": "yes", "_selected_action": [job_id, free.pk]}
    admin_client.post(f"{APP}job/?database=other", data)
    assert [entry.object_id for entry in LogEntry.objects.all()] == [str(free.pk)]


def test_queue_and_schedule_actions_use_the_database_in_the_url(admin_client):
    schedule = Schedule.objects.using("other").create(name="nightly", task=echo.module_path, rule="0 3 * * *")
    admin_client.post(f"{APP}schedule/{schedule.pk}/run/?database=other")
    admin_client.post(
        f"{APP}queue/?database=other", {"action": "pause_queues", "_selected_action": "default"}
    )
    for model in (Job, Queue):
        assert [model.objects.using(alias).count() for alias in ALIASES] == [0, 1]


def test_url_without_database_follows_the_referring_page_or_asks(admin_client, job_id):
    url = f"{APP}job/{job_id}/change/"
    referrer = {"Referer": f"http://testserver{APP}job/?database=other"}
    assert admin_client.get(url, headers=referrer).url == "?database=other"
    assert admin_client.get(f"{APP}job/?state=failed").url == "?state=failed&database=default"
    html = admin_client.get(url).text
    assert 'href="?database=other"' in html
    assert "tenant-" not in html


@pytest.mark.parametrize("page", ["", "job/"])
def test_unknown_database_is_not_found(admin_client, page):
    assert admin_client.get(f"{APP}{page}?database=missing").status_code == 404


@pytest.fixture
def unavailable_database(shards, tmp_path):
    """Point the alias `other` at a socket on which no server listens."""
    original = connections["other"]
    connections["other"] = original.copy()
    connections["other"].settings_dict.update(HOST=str(tmp_path))
    yield
    connections["other"] = original


@pytest.mark.usefixtures("unavailable_database")
def test_unavailable_database_is_reported_with_links_to_each_database(admin_client):
    for page in ["job/", "job/1/change/", "failure/groups/", "queue/", "schedule/", "worker/"]:
        response = admin_client.get(f"{APP}{page}?database=other")
        assert response.status_code == 503
        assert "The database other is unavailable: connection" in response.text
        assert f'href="{APP}?database=default"' in response.text
    assert "Could not load the queue statistics" in admin_client.get(f"{APP}?database=other").text
    assert admin_client.get(f"{APP}job/?database=default").status_code == 200


@pytest.mark.usefixtures("unavailable_database")
def test_connection_error_is_hidden_from_staff_without_queue_permissions(client, django_user_model):
    client.force_login(django_user_model.objects.create_user("editor", is_staff=True))
    assert client.get(f"{APP}job/?database=other").status_code == 403


def test_anonymous_user_is_sent_to_the_login_page(client):
    assert client.get(f"{APP}job/1/change/").url.startswith("/admin/login/")


def test_single_database_has_no_selector(admin_client, settings):
    settings.TASKS = build_tasks_setting(DATABASES=[])
    assert "database" not in admin_client.get(f"{APP}job/").text.lower()
