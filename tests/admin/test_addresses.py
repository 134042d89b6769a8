"""No address breaks a page: what can be no id is not found, and what can be no filter leads back to the list."""

from collections.abc import Callable
from typing import Any
from urllib.parse import unquote

import pytest
from django.contrib import admin
from django.test import Client

from django_pgqueue.admin import actions
from django_pgqueue.models import Event, Failure, Job, LimitState, Queue, Rejection, Schedule, Worker

BASE = "/admin/django_pgqueue/"
MODELS = [Event, Failure, Job, LimitState, Queue, Rejection, Schedule, Worker]
NUL, TOO_LARGE = "%00", str(2**63)
NO_NUMBERS = ["x", "-1", "1.5", "%C2%B2", TOO_LARGE, "9" * 5000, NUL, f"1{NUL}"]
NO_TEXTS = [NUL, f"a{NUL}b"]


@pytest.mark.parametrize("page", ["change/", "delete/", "history/", ""])
def test_what_can_be_no_id_is_not_found(page: str, boss: Client) -> None:
    for model in MODELS:
        is_number = model._meta.pk.get_internal_type() == "BigAutoField"
        for wrong in NO_NUMBERS if is_number else NO_TEXTS:
            address = f"{BASE}{model._meta.model_name}/{wrong}/{page}"
            assert boss.get(address).status_code == 404, address[:100]


def test_no_button_or_download_is_found_for_what_can_be_no_id(boss: Client) -> None:
    for wrong in NO_NUMBERS:
        buttons = [f"job/{wrong}/{verb}/" for verb in actions.JOB_ACTIONS]
        for address in (*buttons, f"schedule/{wrong}/run/"):
            assert boss.post(BASE + address).status_code == 404, address[:100]
        assert boss.get(f"{BASE}job/{wrong}/download/payload/").status_code == 404
    assert boss.get(f"{BASE}job/1/download/{NUL}/").status_code == 404


@pytest.mark.parametrize("model", MODELS)
def test_no_filter_search_or_page_number_breaks_a_list(model: Any, boss: Client) -> None:
    filters = [spec.parameter_name for spec in admin.site.get_model_admin(model).list_filter]
    for name in ("q", "p", "o", "_changelist_filters", *filters):
        for wrong in (NUL, TOO_LARGE):
            response = boss.get(f"{BASE}{model._meta.model_name}/?{name}={wrong}")
            assert response.status_code in (200, 302), (name, wrong)
            assert not response.has_header("Location") or response["Location"].endswith("?e=1")


@pytest.mark.parametrize("model", [Job, Queue, Schedule])
def test_no_selection_breaks_an_action(model: Any, boss: Client) -> None:
    for action in admin.site.get_model_admin(model).actions:
        for wrong in ("x", TOO_LARGE, NUL, "*" * 200):
            sent = {
                "action": action.__name__,
                "index": "0",
                "_selected_action": unquote(wrong),
                "post": "yes",
            }
            response = boss.post(
                f"{BASE}{model._meta.model_name}/", {**sent, "run_after": "2200-01-01T00:00"}
            )
            assert response.status_code in (200, 302), (action.__name__, wrong)


@pytest.mark.parametrize("lookup", ["clock__year=2026", "last_worker__startswith=b", "is_queue_paused=1"])
def test_no_lookup_on_what_a_list_adds_to_its_rows_reaches_the_database(
    lookup: str, boss: Client, make_job: Callable[..., Job]
) -> None:
    make_job("running")
    response = boss.get(f"{BASE}job/?{lookup}")
    assert response["Location"].endswith("?e=1")


def test_a_project_may_filter_by_more_columns(
    boss: Client, make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch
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
        assert [job.pk for job in boss.get(f"{BASE}job/?{query}").context["cl"].result_list] == [wanted.pk]
    assert boss.get(f"{BASE}job/?payload__kwargs__x=1").status_code == 400
