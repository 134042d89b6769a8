"""Tests that malformed IDs and query parameters in admin URLs do not cause server errors."""

from collections.abc import Callable
from typing import Any
from urllib.parse import unquote

import pytest
from django.contrib import admin
from django.test import Client

from django_pgqueue.admin.jobs import actions
from django_pgqueue.models import Failure, Job, LimitState, Queue, Rejection, Schedule, Worker

BASE = "/admin/django_pgqueue/"
MODELS = [Failure, Job, LimitState, Queue, Rejection, Schedule, Worker]
NUL, TOO_LARGE = "%00", str(2**63)
INVALID_INTEGER_IDS = ["x", "-1", "1.5", "%C2%B2", TOO_LARGE, "9" * 5000, NUL, f"1{NUL}"]
INVALID_TEXT_IDS = [NUL, f"a{NUL}b"]


@pytest.mark.parametrize("page", ["change/", "delete/", "history/", ""])
def test_invalid_object_id_returns_404(page: str, superuser_client: Client) -> None:
    for model in MODELS:
        is_number = model._meta.pk.get_internal_type() == "BigAutoField"
        for invalid_value in INVALID_INTEGER_IDS if is_number else INVALID_TEXT_IDS:
            url = f"{BASE}{model._meta.model_name}/{invalid_value}/{page}"
            assert superuser_client.get(url).status_code == 404, url[:100]


def test_action_and_download_urls_return_404_for_invalid_id(superuser_client: Client) -> None:
    for invalid_value in INVALID_INTEGER_IDS:
        buttons = [f"job/{invalid_value}/{action.name}/" for action in actions.JOB_ACTIONS]
        for url in (*buttons, f"schedule/{invalid_value}/run/"):
            assert superuser_client.post(BASE + url).status_code == 404, url[:100]
        assert superuser_client.get(f"{BASE}job/{invalid_value}/download/payload/").status_code == 404
    assert superuser_client.get(f"{BASE}job/1/download/{NUL}/").status_code == 404


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("model", MODELS)
def test_invalid_query_parameters_do_not_crash_changelist(model: Any, superuser_client: Client) -> None:
    filters = [spec.parameter_name for spec in admin.site.get_model_admin(model).list_filter]
    for name in ("q", "p", "o", "_changelist_filters", *filters):
        for invalid_value in (NUL, TOO_LARGE):
            response = superuser_client.get(f"{BASE}{model._meta.model_name}/?{name}={invalid_value}")
            assert response.status_code in (200, 302), (name, invalid_value)
            assert not response.has_header("Location") or response["Location"].endswith("?e=1")


@pytest.mark.nightly_variants
@pytest.mark.slow
@pytest.mark.parametrize("model", [Job, Queue, Schedule])
def test_invalid_selection_does_not_crash_action(model: Any, superuser_client: Client) -> None:
    for action in admin.site.get_model_admin(model).actions:
        for invalid_value in ("x", TOO_LARGE, NUL, "*" * 200):
            form_data = {
                "action": action.__name__,
                "index": "0",
                "_selected_action": unquote(invalid_value),
                "post": "yes",
            }
            response = superuser_client.post(
                f"{BASE}{model._meta.model_name}/", {**form_data, "run_after": "2200-01-01T00:00"}
            )
            assert response.status_code in (200, 302), (action.__name__, invalid_value)


@pytest.mark.parametrize("lookup", ["clock__year=2026", "last_worker__startswith=b", "is_queue_paused=1"])
def test_lookup_on_annotation_is_rejected(
    lookup: str, superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    make_job("running")
    response = superuser_client.get(f"{BASE}job/?{lookup}")
    assert response["Location"].endswith("?e=1")


def test_custom_list_filters_are_allowed(
    superuser_client: Client, make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    job_admin: Any = admin.site.get_model_admin(Job)
    monkeypatch.setattr(
        job_admin,
        "list_filter",
        [*job_admin.list_filter, "backend", ("task", admin.AllValuesFieldListFilter)],
    )
    wanted = make_job("ready", backend="second")
    make_job("ready")
    for query in ("backend=second&state=ready", "backend__exact=second"):
        assert [job.pk for job in superuser_client.get(f"{BASE}job/?{query}").context["cl"].result_list] == [
            wanted.pk
        ]
    assert superuser_client.get(f"{BASE}job/?payload__kwargs__x=1").status_code == 400
