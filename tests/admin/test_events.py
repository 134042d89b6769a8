"""The list of events, and who is named in it."""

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


def event(**columns: Any) -> Event:
    return Event.objects.create(**{"job_id": 1, "generation": 1, "kind": "released", **columns})


def listed(client: Client, **query: object) -> list[int]:
    return [row.pk for row in client.get(EVENTS, query).context["cl"].result_list]


def test_the_list_shows_them_newest_first_and_each_has_a_page(boss: Client, make_job: MakeJob) -> None:
    job = make_job()
    old = event(job_id=job.pk, kind="snoozed", actor="box-1:1:a", note="for 1:00:00")
    new = event(job_id=job.pk, generation=7, kind="retried", actor="anna")
    assert listed(boss) == [new.pk, old.pk]
    page = boss.get(EVENTS).content.decode()
    for text in (
        "snoozed",
        "box-1:1:a",
        "for 1:00:00",
        "retried",
        "anna",
        f'href="{BASE}job/{job.pk}/change/"',
    ):
        assert text in page
    page = boss.get(f"{EVENTS}{old.pk}/change/").content.decode()
    assert "snoozed" in page and "for 1:00:00" in page and 'name="_save"' not in page


def test_it_can_be_narrowed_by_word_job_and_name(boss: Client) -> None:
    first = event(job_id=5, actor="anna")
    second = event(job_id=5, kind="run_now", actor="ben")
    third = event(job_id=6, kind="run_now", actor="annabel")
    assert listed(boss, kind="run_now") == [third.pk, second.pk]
    assert listed(boss, job=5) == [second.pk, first.pk]
    assert listed(boss, q="5") == [second.pk, first.pk]
    assert listed(boss, q="anna") == [third.pk, first.pk]
    assert listed(boss, before=third.pk, kind="run_now") == [second.pk]
    assert listed(boss, kind="nothing") == []


@pytest.mark.parametrize(
    ("action", "verb", "state", "kind"),
    [
        ("retry_jobs", "retry", "failed", "retried"),
        ("cancel_jobs", "cancel", "ready", "cancel_requested"),
        ("cancel_jobs", "cancel", "running", "cancel_requested"),
        ("run_jobs_now", "run_now", "scheduled", "run_now"),
    ],
)
def test_an_action_and_a_button_leave_the_name_of_who_did_it(
    action: str, verb: str, state: str, kind: str, boss: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    ticked, pressed = make_job(state), make_job(state)
    run_action(boss, action, ticked)
    boss.post(f"{BASE}job/{pressed.pk}/{verb}/")
    told = Event.objects.order_by("pk").values_list("job_id", "kind", "actor")
    assert list(told) == [(ticked.pk, kind, "boss"), (pressed.pk, kind, "boss")]


def test_a_refused_action_leaves_none(boss: Client, make_job: MakeJob, run_action: RunAction) -> None:
    run_action(boss, "retry_jobs", make_job("running"), make_job("ready"))
    assert not Event.objects.exists()


def test_the_name_of_a_user_who_may_act_is_told_as_it_is(make_job: MakeJob) -> None:
    name = '"><b>Zoë</b> %s'
    client = Client()
    client.force_login(User.objects.create(username=name, is_staff=True, is_superuser=True))
    job = make_job("failed")
    client.post(f"{BASE}job/{job.pk}/retry/")
    assert Event.objects.get().actor == name
    for address in (EVENTS, f"{BASE}job/{job.pk}/change/"):
        page = client.get(address).content.decode()
        assert "<b>Zo" not in page and "&lt;b&gt;Zoë&lt;/b&gt;" in page


def test_events_stay_when_their_job_is_deleted(
    boss: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    one, many = make_job("done"), make_job("done")
    event(job_id=one.pk, created_at=timezone.now() - timedelta(days=1))
    event(job_id=many.pk)
    boss.post(f"{BASE}job/{one.pk}/delete/", {"post": "yes"})
    page = boss.post(
        f"{BASE}job/", {"action": "delete_selected", "index": "0", "_selected_action": str(many.pk)}
    )
    assert "Related rejections and events will not be deleted" in page.content.decode()
    run_action(boss, "delete_selected", many, post="yes")
    assert not Job.objects.exists()
    assert Event.objects.count() == 2
