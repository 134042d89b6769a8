"""A task that enqueues a job with the unique key that its own job holds."""

from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from django.db import transaction
from django.utils import timezone

from django_pgqueue import JobContext, task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.django_db
MINUTE = timedelta(minutes=1)


def enqueue_and_catch(context: JobContext, how: str) -> None:
    with suppress(Exception):
        crawl.enqueue(how, page=2)


def enqueue_in_complete(context: JobContext, how: str) -> None:
    with context.complete():
        crawl.enqueue(how, page=2)


def enqueue_after_complete(context: JobContext, how: str) -> None:
    with context.complete():
        pass
    crawl.enqueue(how, page=2)


def enqueue_after_commit(context: JobContext, how: str) -> None:
    with context.complete():
        transaction.on_commit(lambda: crawl.enqueue(how, page=2))


REFUSED = {
    "next page": lambda context, how: crawl.enqueue(how, page=2),
    "delay": lambda context, how: crawl.using(run_after=MINUTE).enqueue(how),
    "later time": lambda context, how: crawl.using(run_after=timezone.now() + MINUTE).enqueue(how),
    "replace": lambda context, how: crawl.using(on_duplicate="replace").enqueue(how, 2),
    "until start": lambda context, how: crawl.using(unique_until="start").enqueue(how, 2),
    "many": lambda context, how: crawl.enqueue_many([(how, 1), (how, 2)]),
    "caught": enqueue_and_catch,
    "in complete": enqueue_in_complete,
}
ABSORBED = {
    "equal": lambda context, how: crawl.enqueue(how),
    "spelled out": lambda context, how: crawl.enqueue(how=how, page=1, fields=["id"]),
    "past time": lambda context, how: crawl.using(run_after=timezone.now() - MINUTE).enqueue(how),
    "no delay": lambda context, how: crawl.using(run_after=timedelta(0)).enqueue(how),
    "many equal": lambda context, how: crawl.enqueue_many([(how,), (how, 1)]),
}
ENQUEUED = {
    "after complete": enqueue_after_complete,
    "after commit": enqueue_after_commit,
    "other key": lambda context, how: crawl.enqueue_many([("other", 2), ("other", 3)]),
}
pages: list[int] = []
UNSET = object()  # A default that is not data.


@task(unique_key="crawl-{how}", takes_context=True)
def crawl(context: JobContext, how: str, page: int = 1, fields: Any = ("id",), since: Any = UNSET) -> None:
    pages.append(page)
    if page == 1:
        (REFUSED | ABSORBED | ENQUEUED)[how](context, how)


@task(unique_key="crawl-all")
async def acrawl(page: int) -> None:
    await acrawl.aenqueue(page + 1)


@task(unique_key="crawl-all", unique_until="start")
def crawl_until_start(page: int) -> None:
    if page < 3:
        crawl_until_start.enqueue(page + 1)


@task(unique_key="site-{site}")
def crawl_sites(site: str, page: int) -> None:
    crawl_sites.enqueue_many([("a", 1), (site, page + 1)])


@pytest.fixture(autouse=True)
def clear_pages() -> None:
    pages.clear()


def assert_refused(result: Any) -> None:
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 1)
    assert 'unique_until="start"' in result.errors[0].traceback


@pytest.mark.parametrize("how", REFUSED)
def test_own_duplicate_that_would_be_lost_fails_job_without_retry(how: str) -> None:
    result = crawl.enqueue(how)
    run_jobs(until_idle=True)
    assert_refused(result)


@pytest.mark.parametrize("how", [*ABSORBED, *ENQUEUED])
def test_own_duplicate_that_loses_nothing_is_accepted(how: str) -> None:
    result = crawl.enqueue(how)
    run_jobs(until_idle=True, raise_errors=True)
    result.refresh()
    assert (result.status, pages) == ("SUCCESSFUL", [1] if how in ABSORBED else [1, 2])


def test_refused_enqueue_many_inserts_no_job() -> None:
    crawl_sites.enqueue("b", 1)
    run_jobs()
    assert Job.objects.get().state == "failed"


@pytest.fixture
def immediate(settings: Any) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    pages.clear()


@pytest.mark.parametrize("how", REFUSED)
def test_immediate_backend_refuses_the_same_duplicates(immediate: None, how: str) -> None:
    assert_refused(crawl.enqueue(how))


@pytest.mark.parametrize("how", [*ABSORBED, *ENQUEUED])
def test_immediate_backend_accepts_the_same_duplicates(immediate: None, how: str) -> None:
    assert (crawl.enqueue(how).status, pages) == ("SUCCESSFUL", [1] if how in ABSORBED else [1, 2])
