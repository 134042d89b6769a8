"""Tests that the admin enforces permissions, including on crafted requests."""

from collections.abc import Callable
from typing import Any

import pytest
from django.test import Client

from django_pgqueue.models import Event, Failure, Job, Rejection, Worker
from tests.admin.helpers import Staff
from tests.admin.paths import JOBS

BASE = "/admin/django_pgqueue/"
MakeJob = Callable[..., Job]

ACTION_REQUIREMENTS = {
    "retry_jobs": ("failed", "retry_job"),
    "cancel_jobs": ("ready", "cancel_job"),
    "run_jobs_now": ("scheduled", "run_now_job"),
    "move_jobs": ("ready", "move_job"),
    "delete_selected": ("done", "delete_job"),
}
BUTTON_ACTIONS = {
    "retry": "retry_jobs",
    "cancel": "cancel_jobs",
    "run_now": "run_jobs_now",
    "move": "move_jobs",
}
WRITE_PERMISSIONS = {permission for _state, permission in ACTION_REQUIREMENTS.values()} | {
    "change_job",
    "add_job",
}
ACTION_FORM_DATA = {"priority": "5"}  # For the move form.


def snapshot() -> list[tuple[Any, ...]]:
    """Return every job's columns."""
    return list(Job.objects.order_by("pk").values_list())


def post_action(client: Client, action: str, job: Job, **more: str) -> Any:
    """Submit a changelist action for the job."""
    data = {
        "action": action,
        "index": "0",
        "select_across": "0",
        "_selected_action": str(job.pk),
        **ACTION_FORM_DATA,
        **more,
    }
    return client.post(JOBS, data)


def test_view_only_staff_can_open_list_and_detail_pages(make_staff_client: Staff, make_job: MakeJob) -> None:
    client = make_staff_client("view_job", "view_failure", "view_rejection", "view_event", "view_worker")
    job = make_job("failed")
    failure = Failure.objects.create(job=job, generation=1, kind="error")
    rejection = Rejection.objects.create(job_id=job.pk, generation=1, action="complete", verdict="superseded")
    Event.objects.create(job_id=job.pk, generation=1, kind="released")
    worker = Worker.objects.create(id="w", host="h", pid=1, concurrency=1)
    for url in (
        JOBS,
        f"{JOBS}{job.pk}/change/",
        f"{JOBS}{job.pk}/download/payload/",
        f"{JOBS}{job.pk}/history/",
        f"{BASE}failure/",
        f"{BASE}failure/{failure.pk}/change/",
        f"{BASE}rejection/",
        f"{BASE}rejection/{rejection.pk}/change/",
        f"{BASE}worker/",
        f"{BASE}worker/{worker.pk}/change/",
    ):
        assert client.get(url).status_code == 200
    page = client.get(JOBS).content.decode()
    assert "retry_jobs" not in page
    assert "/retry/" not in client.get(f"{JOBS}{job.pk}/change/").content.decode()


@pytest.mark.slow
@pytest.mark.parametrize("action", ACTION_REQUIREMENTS)
def test_view_only_staff_cannot_run_actions_by_posting_directly(
    action: str, make_staff_client: Staff, make_job: MakeJob
) -> None:
    client = make_staff_client("view_job")
    job = make_job(ACTION_REQUIREMENTS[action][0])
    before = snapshot()
    post_action(client, action, job)
    post_action(client, action, job, post="yes", select_across="1")
    client.post(JOBS, {"action": action, "_selected_action": str(job.pk), "post": "yes", **ACTION_FORM_DATA})
    assert snapshot() == before


@pytest.mark.parametrize("action", ACTION_REQUIREMENTS)
def test_each_action_requires_its_own_permission(
    action: str, make_staff_client: Staff, make_job: MakeJob
) -> None:
    state, permission = ACTION_REQUIREMENTS[action]
    job = make_job(state)
    before = snapshot()
    post_action(make_staff_client("view_job", *(WRITE_PERMISSIONS - {permission})), action, job, post="yes")
    assert snapshot() == before
    post_action(make_staff_client("view_job", permission), action, job, post="yes")
    assert snapshot() != before


@pytest.mark.slow
@pytest.mark.parametrize("button_name", BUTTON_ACTIONS)
def test_each_button_requires_its_own_permission(
    button_name: str, make_staff_client: Staff, make_job: MakeJob
) -> None:
    state, permission = ACTION_REQUIREMENTS[BUTTON_ACTIONS[button_name]]
    job = make_job(state)
    before = snapshot()
    url = f"{JOBS}{job.pk}/{button_name}/"
    assert (
        make_staff_client("view_job", *(WRITE_PERMISSIONS - {permission}))
        .post(url, ACTION_FORM_DATA)
        .status_code
        == 403
    )
    # Actions also need view_job.
    assert make_staff_client(permission).post(url, ACTION_FORM_DATA).status_code == 403
    assert Client().post(url, ACTION_FORM_DATA).status_code == 302  # Redirects to the login page.
    assert snapshot() == before
    assert make_staff_client("view_job", permission).post(url, ACTION_FORM_DATA).status_code == 302
    assert snapshot() != before


@pytest.mark.slow
@pytest.mark.parametrize("button_name", BUTTON_ACTIONS)
def test_get_requests_do_not_change_jobs(
    button_name: str, superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job(ACTION_REQUIREMENTS[BUTTON_ACTIONS[button_name]][0])
    before = snapshot()
    for request in (superuser_client.get, superuser_client.head):
        assert request(f"{JOBS}{job.pk}/{button_name}/")["Location"] == f"{JOBS}{job.pk}/change/"
    action = BUTTON_ACTIONS[button_name]
    superuser_client.get(JOBS, {"action": action, "_selected_action": job.pk, "index": 0, "select_across": 1})
    superuser_client.get(f"{JOBS}{job.pk}/delete/", {"post": "yes"})
    assert snapshot() == before


@pytest.mark.parametrize("button_name", BUTTON_ACTIONS)
def test_post_without_csrf_token_is_forbidden(
    button_name: str, superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job(ACTION_REQUIREMENTS[BUTTON_ACTIONS[button_name]][0])
    before = snapshot()
    strict = Client(enforce_csrf_checks=True)
    strict.cookies = superuser_client.cookies
    assert strict.post(f"{JOBS}{job.pk}/{button_name}/").status_code == 403
    assert snapshot() == before


@pytest.mark.parametrize("name", ["job", "failure", "rejection", "worker"])
def test_superuser_cannot_add_or_edit_records(name: str, superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("running")
    Failure.objects.create(pk=job.pk, job=job, generation=1, kind="error")
    Rejection.objects.create(pk=job.pk, job_id=job.pk, generation=1, action="complete", verdict="superseded")
    Worker.objects.create(id=str(job.pk), host="h", pid=1, concurrency=1)
    before = snapshot()
    assert superuser_client.get(f"{BASE}{name}/add/").status_code == 403
    assert superuser_client.post(f"{BASE}{name}/add/", {"task": "x"}).status_code == 403
    assert (
        superuser_client.post(f"{BASE}{name}/{job.pk}/change/", {"state": "done", "_save": "1"}).status_code
        == 403
    )
    assert snapshot() == before


@pytest.mark.parametrize("name", ["failure", "rejection", "worker"])
def test_superuser_cannot_delete_history_or_worker_records(
    name: str, superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job()
    Rejection.objects.create(pk=job.pk, job_id=job.pk, generation=1, action="complete", verdict="superseded")
    Failure.objects.create(pk=job.pk, job=job, generation=1, kind="error")
    Worker.objects.create(id=str(job.pk), host="h", pid=1, concurrency=1)
    assert superuser_client.post(f"{BASE}{name}/{job.pk}/delete/", {"post": "yes"}).status_code == 403
    data = {"action": "delete_selected", "_selected_action": str(job.pk), "post": "yes"}
    superuser_client.post(f"{BASE}{name}/", data)
    assert [model.objects.count() for model in (Failure, Rejection, Worker)] == [1] * 3


def test_staff_without_permissions_get_403(make_staff_client: Staff, make_job: MakeJob) -> None:
    client = make_staff_client()
    job = make_job()
    assert client.get(JOBS).status_code == 403
    assert client.get(f"{JOBS}{job.pk}/change/").status_code == 403
    assert client.get(f"{JOBS}{job.pk}/download/payload/").status_code == 403
    assert client.get(f"{BASE}rejection/").status_code == 403
    assert "Job queue" not in client.get("/admin/").content.decode()


def test_superuser_is_offered_every_job_action(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("failed")
    page = superuser_client.get(JOBS).content.decode()
    for action in ACTION_REQUIREMENTS:
        assert action in page
    assert "Job queue" in superuser_client.get("/admin/").content.decode()
    assert superuser_client.post(f"{JOBS}{job.pk}/retry/").status_code == 302
    assert Job.objects.get().state == "ready"


@pytest.fixture
def job_with_records(make_job: MakeJob) -> Job:
    """Return a job whose failure, rejection and event contain `seen-<model>` marker strings."""
    job = make_job("failed", generation=3, attempts=3, worker_ids=["a", "b", "c"])
    Failure.objects.create(
        job=job,
        generation=1,
        kind="error",
        exception_class="shop.SeenFailure",
        message="seen-failure",
        traceback="seen-failure",
        worker="seen-failure",
    )
    Rejection.objects.create(
        job_id=job.pk, generation=1, action="complete", verdict="superseded", worker="seen-rejection"
    )
    Event.objects.create(job_id=job.pk, generation=2, kind="retried", actor="seen-event", note="seen-event")
    return job


@pytest.mark.slow
@pytest.mark.parametrize("model", ["failure", "rejection", "event"])
def test_each_job_history_model_requires_its_own_view_permission(
    model: str, make_staff_client: Staff, job_with_records: Job
) -> None:
    """Records must not leak through the job list, the job detail page or the overview."""
    others = {"failure", "rejection", "event"} - {model}
    pages = (BASE, JOBS, f"{JOBS}{job_with_records.pk}/change/", f"{JOBS}{job_with_records.pk}/history/")

    def seen_by(*codenames: str) -> str:
        client = make_staff_client("view_job", "view_worker", "view_queue", *codenames)
        return " ".join(client.get(page).content.decode().lower() for page in pages)

    without = seen_by(*(f"view_{other}" for other in others))
    assert f"seen-{model}" not in without
    assert f"/{model}/" not in without
    assert ("rejected completion" in without) == (model != "rejection")
    assert ("seenfailure" in without) == (model != "failure")
    assert f"seen-{model}" in seen_by(f"view_{model}")
