"""Tests that an operator can override a limit that has no row, because it is idle or no job has used it yet."""

from typing import Any

import pytest
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.test import Client

from django_pgqueue import Limit, Rate, operations, task
from django_pgqueue.models import Job, LimitState
from django_pgqueue.policies.limits import update_limit_settings_from_jobs
from tests.admin.helpers import Staff, get_form_data, get_form_errors, get_page_text
from tests.admin.test_limits import LIMITS

pytestmark = pytest.mark.django_db


@task(concurrency=2, rate=Rate(5))
def export() -> None: ...


@task(limit="tenant-{tenant}", ordered=True)
def sync(tenant: int) -> None: ...


@task(limit=Limit("unused-payments", concurrency=4))
def charge() -> None: ...


def get_url(key: str) -> str:
    return f"{LIMITS}{quote(key)}/change/"


def save(client: Client, key: str, **changes: str) -> Any:
    return client.post(get_url(key), get_form_data(client.get(get_url(key))) | changes)


def test_list_offers_the_declared_limits(superuser_client: Client) -> None:
    page = superuser_client.get(LIMITS)
    assert all(f'href="{get_url(key)}"' in page.text for key in (export.module_path, "unused-payments"))
    assert f"{sync.module_path}:tenant-…" in get_page_text(page)
    page = superuser_client.get(LIMITS, {"q": "UNUSED-pay"})
    assert get_url("unused-payments") in page.text and get_url(export.module_path) not in page.text
    operations.set_limit("unused-payments", concurrency=1)
    assert superuser_client.get(LIMITS).text.count(get_url("unused-payments")) == 1


def test_typed_key_is_overridden_before_its_jobs_arrive(superuser_client: Client) -> None:
    key = f"{sync.module_path}:tenant-7"
    assert f'href="{get_url(key)}"' in superuser_client.get(LIMITS, {"q": key}).text
    text = get_page_text(superuser_client.get(get_url(key)))
    assert "Declared limit ordered" in text and "No task declares" not in text
    assert list(get_form_errors(save(superuser_client, key, concurrency_override="2"))) == [
        "concurrency_override"
    ]
    assert not LimitState.objects.exists()
    save(superuser_client, key, concurrency_override="0")
    sync.enqueue(7)
    update_limit_settings_from_jobs([key], using="default")
    assert operations.limit_status([key])[0].rule == "ordered, concurrency 0"
    assert LimitState.objects.get().job_id == Job.objects.get().pk


def test_override_is_saved_if_the_row_is_pruned_while_its_page_is_open(superuser_client: Client) -> None:
    LimitState.objects.create(key=export.module_path, concurrency=2, rate=5, burst=1)
    data = get_form_data(superuser_client.get(get_url(export.module_path)))
    LimitState.objects.all().delete()
    page = superuser_client.post(
        get_url(export.module_path), data | {"concurrency_override": "9"}, follow=True
    )
    assert "concurrency 9, 5/s concurrency 2, 5/s boss" in get_page_text(page)


def test_key_that_no_task_declares_says_so(superuser_client: Client) -> None:
    assert "No task declares a limit with this key" in superuser_client.get(get_url("paymnets")).text


@pytest.mark.parametrize("key", ["x" * 1_000, "host:********0123456789ab"], ids=["long", "masked"])
def test_impossible_key_has_no_page(superuser_client: Client, key: str) -> None:
    assert superuser_client.post(get_url(key), {"concurrency_override": "1"}).url == "/admin/"
    assert "Override the key" not in superuser_client.get(LIMITS, {"q": key}).text
    assert not LimitState.objects.exists()


def test_permission_and_queryset_apply(
    superuser_client: Client, make_staff_client: Staff, monkeypatch
) -> None:
    url, data, viewer = (
        get_url("unused-payments"),
        {"concurrency_override": "1"},
        make_staff_client("view_limitstate"),
    )
    assert viewer.post(url, data).status_code == 403 and url not in viewer.get(LIMITS).text
    limit_admin = admin.site.get_model_admin(LimitState)
    get_queryset = limit_admin.get_queryset
    monkeypatch.setattr(
        limit_admin, "get_queryset", lambda request: get_queryset(request).exclude(key="unused-payments")
    )
    assert superuser_client.post(url, data).url == "/admin/" and url not in superuser_client.get(LIMITS).text
    assert not LimitState.objects.exists()


def test_search_completes_a_key_with_the_path_of_its_task(superuser_client: Client) -> None:
    key = f"{sync.module_path}:tenant-77"
    for term, count in (("tenant-77", 1), (key, 1), ("other-77", 0)):
        html = superuser_client.get(LIMITS, {"q": term}).text
        assert html.count(f'href="{LIMITS}{quote(sync.module_path)}') == html.count(get_url(key)) == count, (
            term
        )
