"""Tests that the views of one object obey the hooks that a subclass of their admin overrides."""

from collections.abc import Callable
from typing import Any

import pytest
from django.contrib import admin
from django.db.models import Model
from django.test import Client

from django_pgqueue.models import Job, LimitState, Queue, Rejection, Schedule, Worker
from tests.admin.factories import create_failure
from tests.admin.helpers import get_page_html, get_page_text
from tests.admin.paths import JOBS, QUEUES
from tests.admin.schedules import create_schedule

MakeJob = Callable[..., Job]
Refuse = Callable[..., None]


@pytest.fixture
def refuse(monkeypatch: pytest.MonkeyPatch) -> Refuse:
    """Return a function that makes the named hooks of an object's admin refuse only that object."""

    def override(refused: Model, *hooks: str) -> None:
        def has_permission(self: object, request: object, obj: Model | None = None) -> bool:
            return obj is None or obj.pk != refused.pk

        for hook in hooks:
            monkeypatch.setattr(type(admin.site.get_model_admin(type(refused))), hook, has_permission)

    return override


def get_url(obj: Model, view: str) -> str:
    return f"/admin/django_pgqueue/{obj._meta.model_name}/{obj.pk}/{view}/"


def create_worker(name: str = "w") -> Worker:
    return Worker.objects.create(id=name, host="h", pid=1, concurrency=1)


def test_job_that_view_hook_refuses_cannot_be_downloaded(
    superuser_client: Client, make_job: MakeJob, refuse: Refuse
) -> None:
    refused, other = make_job("done", result="secret"), make_job("done", result="public")
    refuse(refused, "has_view_permission")
    assert superuser_client.get(get_url(refused, "download/result")).status_code == 403
    assert superuser_client.get(get_url(other, "download/result")).json() == "public"


@pytest.mark.parametrize(
    ("action", "state"),
    [("cancel", "ready"), ("retry", "failed"), ("run_now", "scheduled"), ("move", "ready")],
)
def test_job_action_that_its_hook_refuses_has_no_button_and_is_forbidden(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, action: str, state: str
) -> None:
    job = make_job(state)
    url = f"{JOBS}{job.pk}/{action}/"
    assert url in get_page_html(superuser_client.get(get_url(job, "change")))
    monkeypatch.setattr(f"django_pgqueue.admin.JobAdmin.has_{action}_permission", lambda self, request: False)
    assert url not in get_page_html(superuser_client.get(get_url(job, "change")))
    assert superuser_client.post(url, {"priority": "5"}).status_code == 403
    assert Job.objects.values_list("state", "priority").get() == (state, 0)


@pytest.mark.parametrize("model", ["job", "failure", "rejection", "worker", "schedule", "queue", "limit"])
def test_every_view_of_an_object_that_the_hooks_refuse_is_forbidden(
    superuser_client: Client, make_job: MakeJob, refuse: Refuse, model: str
) -> None:
    """The views come from the admin's URL patterns, so this also covers any that are added later."""
    factories: dict[str, Callable[[], Any]] = {
        "job": make_job,
        "failure": lambda: create_failure(make_job()),
        "rejection": lambda: Rejection.objects.create(
            job_id=1, generation=1, action="complete", verdict="superseded"
        ),
        "worker": create_worker,
        "schedule": create_schedule,
        "queue": lambda: Queue(name="default"),
        "limit": lambda: LimitState.objects.create(key="k", concurrency=1),
    }
    obj = factories[model]()
    refuse(obj, "has_view_permission", "has_change_permission", "has_delete_permission")
    routes = [str(each.pattern) for each in admin.site.get_model_admin(type(obj)).urls if each.name]
    views = [route.partition("_id>/")[2].replace("<str:column>", "payload").strip("/") for route in routes]
    statuses = {view: superuser_client.post(get_url(obj, view)).status_code for view in views if view}
    assert "change" in statuses and statuses == dict.fromkeys(statuses, 403)


def test_queue_that_change_hook_refuses_has_no_pause_button(superuser_client: Client, refuse: Refuse) -> None:
    refuse(Queue(name="default"), "has_change_permission")
    for name, has_button in (("default", False), ("reports", True)):
        page = superuser_client.get(f"{QUEUES}{name}/change/")
        assert (page.status_code, f"{QUEUES}{name}/pause/" in get_page_html(page)) == (200, has_button)


def test_schedule_that_view_hook_refuses_has_no_run_button(superuser_client: Client, refuse: Refuse) -> None:
    refused, other = create_schedule("refused"), create_schedule("other")
    refuse(refused, "has_view_permission")  # The change permission still opens the page.
    for schedule, has_button in ((refused, False), (other, True)):
        page = superuser_client.get(get_url(schedule, "change"))
        assert (page.status_code, get_url(schedule, "run") in get_page_html(page)) == (200, has_button)


@pytest.mark.parametrize(("model", "view"), [(Job, "cancel"), (Schedule, "run"), (Worker, "drain")])
def test_button_does_not_change_an_object_that_get_queryset_hides(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, model: Any, view: str
) -> None:
    objects = {Job: make_job(), Schedule: create_schedule(), Worker: create_worker()}
    before = [list(each.objects.values_list()) for each in objects]
    model_admin = admin.site.get_model_admin(model)
    get_queryset = type(model_admin).get_queryset
    monkeypatch.setattr(type(model_admin), "get_queryset", lambda *args: get_queryset(*args).none())
    page = superuser_client.post(get_url(objects[model], view), follow=True)
    assert [list(each.objects.values_list()) for each in objects] == before, get_page_text(page)
