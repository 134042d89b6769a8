"""Tests for the form that enqueues a task."""

import json
from collections.abc import Callable
from html import unescape
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.db import transaction
from django.test import Client
from django.utils import translation

from django_pgqueue import task
from django_pgqueue.models import Event, Job
from django_pgqueue.redaction import REDACTED
from tests.admin.helpers import get_page_text
from tests.admin.paths import JOBS


@task(takes_context=True, unique_key="{order_id}")
def notify(context: Any, order_id: int, password: str = "default-secret", options: Any = None) -> None:
    """Tell the <customer>.

    This paragraph is for developers.
    """


@task(sensitive_arguments=["phrase"])
def unlock(vault: str, phrase: str = "") -> None: ...


@task
def import_catalog(
    supplier: str,
    pages: int = 1,
    share: float = 1.0,
    is_full: bool = False,
    limit: int = None,
    since: int | None = None,
) -> None: ...


@task
@transaction.atomic
def decorated(pages: int) -> None: ...


ENQUEUE = f"{JOBS}enqueue/?task={notify.module_path}"

pytestmark = pytest.mark.usefixtures("discover_test_tasks")


def post(client: Client, url: str, **kwargs: Any) -> Any:
    return client.post(url, {"kwargs": json.dumps(kwargs)}, follow=True)


def get_text(response: Any) -> str:
    return unescape(get_page_text(response))


def test_form_shows_the_signature_and_the_first_paragraph(superuser_client: Client) -> None:
    text = get_text(superuser_client.get(ENQUEUE))
    assert f"Tell the <customer>. notify(order_id: int, password: str = '{REDACTED}', options:" in text
    assert "developers" not in text
    assert not Job.objects.exists()


def test_enqueueing_records_the_user_and_opens_the_job(superuser_client: Client) -> None:
    response = post(superuser_client, ENQUEUE, order_id=4711)
    job, entry = Job.objects.get(), LogEntry.objects.get()
    assert response.redirect_chain == [(f"{JOBS}{job.pk}/change/", 302)]
    assert "Enqueued by hand, generation 0 boss" in get_text(response)
    assert (entry.object_id, entry.user.username, entry.change_message) == (str(job.pk), "boss", "Enqueue")
    assert "No new job was enqueued" in get_text(post(superuser_client, ENQUEUE, order_id=4711))
    assert Job.objects.count() == LogEntry.objects.count() == Event.objects.count() == 1


@pytest.mark.parametrize(
    ("typed", "error"),
    [('{"order": 1}', "unexpected keyword argument 'order'"), ("{order", "not valid JSON")],
)
def test_error_keeps_the_input(superuser_client: Client, typed: str, error: str) -> None:
    text = get_text(superuser_client.post(ENQUEUE, {"kwargs": typed}))
    assert error in text and typed in text


def test_permissions(make_staff_client: Callable[..., Client]) -> None:
    viewer, enqueuer = make_staff_client("view_job", "retry_job", "add_job"), make_staff_client("enqueue_job")
    assert viewer.get(ENQUEUE).status_code == post(viewer, ENQUEUE, order_id=2).status_code == 403
    response = post(enqueuer, ENQUEUE, order_id=2)
    assert response.redirect_chain == [(ENQUEUE, 302)] and "Enqueued job" in get_text(response)


def test_post_requires_a_csrf_token(superuser_client: Client) -> None:
    client = Client(enforce_csrf_checks=True)
    client.cookies = superuser_client.cookies
    assert post(client, ENQUEUE, order_id=1).status_code == 403


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        (unlock.module_path, "has sensitive arguments"),
        ("celery:shop.add", "belongs to an integration"),
        ("gone.tasks.xyz", "has not discovered"),
    ],
)
def test_refused_task_says_why_and_ignores_a_crafted_post(
    superuser_client: Client, path: str, reason: str
) -> None:
    url = f"{JOBS}enqueue/?task={path}"
    for response in (superuser_client.get(url), superuser_client.post(url, {"args": "[2]"})):
        assert reason in response.text and "<textarea" not in response.text
    assert not Job.objects.exists()


def test_missing_task_is_not_found(superuser_client: Client) -> None:
    assert superuser_client.get(f"{JOBS}enqueue/").status_code == 404


def test_failed_job_offers_only_retry_to_run_it_again(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    job = make_job("failed", task=notify.module_path)
    assert "Retry History Delete" in get_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))


def test_form_works_in_german_and_without_time_zones(superuser_client: Client, settings: Any) -> None:
    settings.USE_TZ = False
    with translation.override("de"):
        assert "erneut eingegeben" in get_text(post(superuser_client, ENQUEUE, order_id=REDACTED))
        assert "Von Hand eingereiht" in get_text(post(superuser_client, ENQUEUE, order_id=1))


def test_tasks_page_links_to_the_form_if_the_user_may_enqueue_the_task(
    make_staff_client: Callable[..., Client],
) -> None:
    tasks = "/admin/django_pgqueue/taskstats/"
    for url in (tasks, f"{tasks}task/?task={notify.module_path}"):
        html = make_staff_client("view_job", "enqueue_job").get(url).content.decode()
        assert ENQUEUE in html and f"enqueue/?task={unlock.module_path}" not in html
        assert "enqueue/" not in make_staff_client("view_job").get(url).content.decode()


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("pages", "three", "int"),
        ("pages", "3", "int"),
        ("pages", 3.0, "int"),
        ("pages", True, "int"),
        ("pages", None, "int"),
        ("share", "1.5", "float"),
        ("supplier", 7, "str"),
        ("is_full", "false", "bool"),
        ("is_full", 0, "bool"),
        ("share", 2, None),
        ("limit", None, None),
        ("since", "never", None),
    ],
)
def test_plain_annotations_are_checked(
    superuser_client: Client, name: str, value: Any, expected: str | None
) -> None:
    url = f"{JOBS}enqueue/?task={import_catalog.module_path}"
    text = get_text(post(superuser_client, url, **{"supplier": "acme", name: value}))
    assert (f"The argument {name} must be of type {expected}" if expected else "Enqueued job") in text
    assert Job.objects.exists() == (expected is None)


def test_positional_and_decorated_arguments_are_checked(superuser_client: Client) -> None:
    url = f"{JOBS}enqueue/?task="
    for page in (
        superuser_client.post(url + import_catalog.module_path, {"args": '["acme", "three"]'}),
        post(superuser_client, url + decorated.module_path, pages="three"),
    ):
        assert "The argument pages must be of type int, such as 42." in get_text(page)
