"""Tests for enqueueing by hand when the queue has several databases."""

import pytest

from django_pgqueue.models import Event, Job
from testproject.shop.tasks import echo

from .shards import ALIASES, build_tasks_setting

pytestmark = [pytest.mark.django_db(databases=ALIASES), pytest.mark.usefixtures("shards")]

JOBS = "/admin/django_pgqueue/job/"


def count_rows(model):
    return [model.objects.using(alias).count() for alias in ALIASES]


def test_form_enqueues_in_the_database_in_the_url(admin_client):
    url = f"{JOBS}enqueue/?task={echo.module_path}&database=other"
    assert admin_client.post(url, {"kwargs": '{"text": "a"}'}).url.endswith("/change/?database=other")
    assert (count_rows(Job), count_rows(Event)) == ([0, 1], [0, 1])


def test_form_redirects_to_the_database_of_the_task_backend(admin_client, settings):
    (backend,) = build_tasks_setting().values()
    settings.TASKS = {"default": {**backend, "OPTIONS": {"DATABASE": "other"}}, "shards": backend}
    response = admin_client.post(
        f"{JOBS}enqueue/?task={echo.module_path}&database=default", {"args": '["a"]'}
    )
    assert response.url.endswith("/change/?database=other")
    assert count_rows(Job) == count_rows(Event) == [0, 1]
