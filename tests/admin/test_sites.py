"""Tests that each admin site links only to its own registered models."""

import re
from collections.abc import Callable, Iterator
from html import unescape
from typing import Any

import pytest
from django.contrib import admin
from django.test import Client
from django.urls import clear_url_caches, path

from django_pgqueue.models import (
    Event,
    Failure,
    Job,
    LimitState,
    Queue,
    Rejection,
    Schedule,
    TaskStats,
    Worker,
)
from django_pgqueue.monitoring.job_story import records

MakeJob = Callable[..., Job]
ALL_MODELS = [Failure, Job, LimitState, Queue, Rejection, Schedule, Worker]
SECOND_SITE_URL = "/staff/ops/"
APP = "/django_pgqueue/"


@pytest.fixture
def second_site(settings: Any) -> Iterator[Callable[..., None]]:
    """Return a function that serves the given models on a second admin site. `alone` removes the default
    site.
    """

    class Urls:
        urlpatterns: list[Any] = []

    def serve(*models: Any, alone: bool = False) -> None:
        site = admin.AdminSite(name="ops")
        site.site_url = None
        for model in models:
            site.register(model, type(admin.site.get_model_admin(model)))
        Urls.urlpatterns = [path(SECOND_SITE_URL[1:], site.urls)]
        if not alone:
            Urls.urlpatterns.insert(0, path("admin/", admin.site.urls))
        settings.ROOT_URLCONF = Urls
        clear_url_caches()

    yield serve
    clear_url_caches()


@pytest.fixture
def incident(make_job: MakeJob) -> Job:
    """Return a failed job with history records, a limit, a schedule and a unique key."""
    job = make_job("failed", generation=60, attempts=1, unique_key="k", limit_key="shop.tasks.x:1")
    make_job("ready", unique_key="k")
    make_job("blocked", limit_key="shop.tasks.x:1", finished_at=None)
    LimitState.objects.create(key="shop.tasks.x:1", concurrency=0)
    Worker.objects.create(id="w", host="h", pid=1, concurrency=1)
    Schedule.objects.create(name="s", task="shop.tasks.x", rule="0 3 * * *", last_job_id=job.pk)
    many = range(records.MAX_HISTORY_ROWS + 1)  # Enough rows to truncate the history.
    Failure.objects.bulk_create(Failure(job=job, generation=each, kind="error") for each in many)
    Event.objects.bulk_create(Event(job_id=job.pk, generation=each, kind="released") for each in many)
    Rejection.objects.bulk_create(
        Rejection(job_id=job.pk, generation=each, action="complete", verdict="superseded") for each in many
    )
    return job


def crawl(client: Client, start: str) -> set[str]:
    """Follow links to this app's pages from `start`, and return all link and form URLs found.

    Only one page is opened per URL pattern, except that every job's detail page is opened.
    """
    urls, opened, pending = {start}, set(), [start]
    while pending:
        url = pending.pop()
        response = client.get(url, follow=url.endswith("/dashboard/"))  # The menu entry redirects.
        assert response.status_code == 200, url
        page = response.content.decode().replace(
            'href="" aria-current', ""
        )  # Ignore Django's empty link to the current page.
        for kind, found in re.findall(r'(href|action|data-pgqueue-\w+)="([^"]*)"', page):
            found = unescape(found)
            assert found or kind == "action", f"a dead link on {url}"
            if found.startswith("/") and found not in urls:
                urls.add(found)
                url_pattern = re.sub(r"\?_changelist.*|=[^&]*|\d+/(?!change)|(?<!job/)\d+/", "", found)
                if (
                    kind == "href"
                    and APP in found
                    and not found.startswith("/static/")
                    and url_pattern not in opened
                ):
                    opened.add(url_pattern)
                    pending.append(found)
    return urls


def get_linked_models(urls: set[str]) -> set[str]:
    """Return the names of this app's models that appear in the URLs."""
    return {found[1] for each in urls if (found := re.search(r"/django_pgqueue/(?!dashboard)(\w+)/", each))}


@pytest.mark.slow
def test_links_on_custom_admin_site_stay_within_that_site(
    superuser_client: Client, incident: Job, second_site: Callable[..., None]
) -> None:
    second_site(*ALL_MODELS)
    urls = crawl(superuser_client, f"{SECOND_SITE_URL}django_pgqueue/")
    assert [each for each in urls if not each.startswith((SECOND_SITE_URL, "/static/"))] == []
    assert get_linked_models(urls) == {model._meta.model_name for model in ALL_MODELS}
    assert f"{SECOND_SITE_URL}django_pgqueue/schedule/preview/?schedule={Schedule.objects.get().pk}" in urls
    assert SECOND_SITE_URL not in superuser_client.get("/admin/django_pgqueue/failure/").content.decode()


@pytest.mark.nightly
def test_custom_admin_site_works_with_only_one_model_registered(
    superuser_client: Client, incident: Job, second_site: Callable[..., None]
) -> None:
    for model in ALL_MODELS:
        second_site(model, alone=model is Job)
        urls = crawl(superuser_client, f"{SECOND_SITE_URL}django_pgqueue/")
        assert [each for each in urls if not each.startswith((SECOND_SITE_URL, "/static/"))] == []
        assert get_linked_models(urls) == {model._meta.model_name}


def test_actions_on_custom_admin_site_redirect_within_that_site(
    superuser_client: Client, incident: Job, second_site: Callable[..., None]
) -> None:
    second_site(*ALL_MODELS)
    page = f"{SECOND_SITE_URL}django_pgqueue/job/{incident.pk}/change/"
    waiting = Job.objects.get(state="blocked")
    schedule = Schedule.objects.get()
    for url, target in {
        f"{SECOND_SITE_URL}django_pgqueue/job/{incident.pk}/retry/": page,
        f"{SECOND_SITE_URL}django_pgqueue/job/{waiting.pk}/cancel/": page.replace(
            str(incident.pk), str(waiting.pk)
        ),
        f"{SECOND_SITE_URL}django_pgqueue/schedule/{schedule.pk}/run/": (
            f"{SECOND_SITE_URL}django_pgqueue/schedule/{schedule.pk}/change/"
        ),
    }.items():
        response = superuser_client.post(url)
        assert response.status_code == 302, url
        assert response["Location"] == target


@pytest.mark.slow
def test_pages_omit_links_to_models_without_view_permission(
    make_staff_client: Callable[..., Client], incident: Job
) -> None:
    urls = crawl(make_staff_client("view_job"), "/admin/django_pgqueue/")
    assert get_linked_models(urls) == {"job", "taskstats"}
    assert get_linked_models(crawl(make_staff_client("view_rejection"), "/admin/django_pgqueue/")) == {
        "rejection"
    }


def test_tasks_page_links_stay_on_custom_site(
    second_site: Callable[..., None], superuser_client: Client, make_job: MakeJob
) -> None:
    second_site(Job, TaskStats)
    job = make_job()
    for page in ("taskstats/", f"taskstats/task/?task={job.task}"):
        html = superuser_client.get(f"{SECOND_SITE_URL}django_pgqueue/{page}").content.decode()
        assert f'href="{SECOND_SITE_URL}django_pgqueue/job/?task={job.task}&amp;state=ready"' in html
        assert 'href="/admin/' not in html
