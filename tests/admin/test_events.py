"""Tests for the event admin and for the actor recorded by admin actions."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Event, Job

BASE = "/admin/django_pgqueue/"
EVENTS = f"{BASE}event/"
MakeJob = Callable[..., Job]
RunAction = Callable[..., list[str]]


def create_event(**columns: Any) -> Event:
    return Event.objects.create(**{"job_id": 1, "generation": 1, "kind": "released", **columns})


def get_listed_ids(client: Client, **query: object) -> list[int]:
    return [row.pk for row in client.get(EVENTS, query).context["cl"].result_list]


@pytest.mark.essential
def test_events_are_listed_newest_first_with_detail_pages(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job()
    old = create_event(job_id=job.pk, kind="snoozed", actor="box-1:1:a", note="for 1:00:00")
    new = create_event(job_id=job.pk, generation=7, kind="retried", actor="anna")
    assert get_listed_ids(superuser_client) == [new.pk, old.pk]
    page = superuser_client.get(EVENTS).content.decode()
    for text in (
        "snoozed",
        "box-1:1:a",
        "for 1:00:00",
        "retried",
        "anna",
        f'href="{BASE}job/{job.pk}/change/"',
    ):
        assert text in page
    page = superuser_client.get(f"{EVENTS}{old.pk}/change/").content.decode()
    assert "snoozed" in page and "for 1:00:00" in page and 'name="_save"' not in page


def test_events_are_filtered_by_kind_job_and_actor(superuser_client: Client) -> None:
    first = create_event(job_id=5, actor="anna")
    second = create_event(job_id=5, kind="run_now", actor="ben")
    third = create_event(job_id=6, kind="run_now", actor="annabel")
    assert get_listed_ids(superuser_client, kind="run_now") == [third.pk, second.pk]
    assert get_listed_ids(superuser_client, job=5) == [second.pk, first.pk]
    assert get_listed_ids(superuser_client, q="5") == [second.pk, first.pk]
    assert get_listed_ids(superuser_client, q="anna") == [third.pk, first.pk]
    assert get_listed_ids(superuser_client, kind="nothing") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "button_name", "state", "kind"),
    [
        ("retry_jobs", "retry", "failed", "retried"),
        ("cancel_jobs", "cancel", "ready", "cancel_requested"),
        ("cancel_jobs", "cancel", "running", "cancel_requested"),
        ("run_jobs_now", "run_now", "scheduled", "run_now"),
    ],
)
def test_actions_record_username_as_event_actor(
    action: str,
    button_name: str,
    state: str,
    kind: str,
    superuser_client: Client,
    make_job: MakeJob,
    run_action: RunAction,
) -> None:
    selected, pressed = make_job(state), make_job(state)
    run_action(superuser_client, action, selected)
    superuser_client.post(f"{BASE}job/{pressed.pk}/{button_name}/")
    events = Event.objects.order_by("pk").values_list("job_id", "kind", "actor")
    assert list(events) == [(selected.pk, kind, "boss"), (pressed.pk, kind, "boss")]


def test_unsuccessful_action_records_no_event(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    run_action(superuser_client, "retry_jobs", make_job("running"), make_job("ready"))
    assert not Event.objects.exists()


def test_event_username_is_stored_verbatim_and_html_escaped_on_display(make_job: MakeJob) -> None:
    name = '"><b>Zoë</b> %s'
    client = Client()
    client.force_login(User.objects.create(username=name, is_staff=True, is_superuser=True))
    job = make_job("failed")
    client.post(f"{BASE}job/{job.pk}/retry/")
    assert Event.objects.get().actor == name
    for url in (EVENTS, f"{BASE}job/{job.pk}/change/"):
        page = client.get(url).content.decode()
        assert "<b>Zo" not in page and "&lt;b&gt;Zoë&lt;/b&gt;" in page


def test_events_stay_when_their_job_is_deleted(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    one, many = make_job("done"), make_job("done")
    create_event(job_id=one.pk, created_at=timezone.now() - timedelta(days=1))
    create_event(job_id=many.pk)
    superuser_client.post(f"{BASE}job/{one.pk}/delete/", {"post": "yes"})
    page = superuser_client.post(
        f"{BASE}job/", {"action": "delete_selected", "index": "0", "_selected_action": str(many.pk)}
    )
    assert "Related rejections and events will not be deleted" in page.content.decode()
    run_action(superuser_client, "delete_selected", many, post="yes")
    assert not Job.objects.exists()
    assert Event.objects.count() == 2
