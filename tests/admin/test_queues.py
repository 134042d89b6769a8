"""The pages of queues: all are listed, and who may change them can pause them and set their numbers."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from io import StringIO
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.core.management import call_command
from django.test import Client
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job
from tests.admin.reading import inputs_of

QUEUES = "/admin/django_pgqueue/queue/"
Staff = Callable[..., Client]


def act(client: Client, action: str, *names: str) -> Any:
    return client.post(QUEUES, {"action": action, "_selected_action": names}, follow=True)


def said(response: Any) -> list[str]:
    return [str(message) for message in response.context["messages"]]


def is_paused(name: str) -> bool:
    return operations.queue_status([name])[0].is_paused


def test_queues_without_a_row_are_listed_paused_and_resumed(
    staff: Staff, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    client = staff("view_queue", "change_queue", "view_job")
    page = client.get(QUEUES).content.decode()
    assert "all queues" in page and "emails" in page and "queue=emails&amp;state=ready" in page
    assert said(act(client, "pause_queues", "emails", "*")) == ["Paused: emails.", "Paused: all queues."]
    assert said(act(client, "resume_queues", "emails")) == [
        "Resumed: emails. The pause on all queues still applies."
    ]
    assert is_paused("emails")
    act(client, "resume_queues", "*")
    assert not is_paused("emails")
    noted = LogEntry.objects.order_by("pk").values_list("object_id", "change_message")
    assert list(noted) == [("emails", "Paused"), ("*", "Paused"), ("emails", "Resumed"), ("*", "Resumed")]
    assert client.get(f"{QUEUES}emails/history/").status_code == 200


def test_the_page_of_a_queue_takes_a_time_and_a_number(staff: Staff, make_job: Callable[..., Job]) -> None:
    make_job(queue="emails")
    client = staff("view_queue", "change_queue")
    given = {"is_paused": "on", "resume_at_0": "2100-01-31", "resume_at_1": "08:00:00", "concurrency": "3"}
    assert client.post(f"{QUEUES}emails/change/", given).status_code == 302
    (status,) = operations.queue_status(["emails"])
    assert (status.is_paused, status.concurrency) == (True, 3)
    assert status.resume_at is not None and status.resume_at.year == 2100
    assert client.post(f"{QUEUES}emails/change/", {"concurrency": "0"}).status_code == 200  # with the error
    assert client.post(f"{QUEUES}emails/change/", {"concurrency": ""}).status_code == 302
    (status,) = operations.queue_status(["emails"])
    assert (status.is_paused, status.concurrency) == (False, None)
    assert client.get(f"{QUEUES}nobody's/change/").status_code == 302


def test_a_name_that_looks_quoted_has_its_own_page(boss: Client, make_job: Callable[..., Job]) -> None:
    """Django's admin writes `_2F` for a slash, and `_5F` for the line before it."""
    for queue in ("a/b", "a_2Fb", "tenant_40"):
        make_job(queue=queue)
    for queue in ("a_2Fb", "tenant_40"):
        page = f"{QUEUES}{quote(queue)}/change/"
        assert boss.post(page, {**inputs_of(boss.get(page)), "is_paused": "on"}).status_code == 302
        assert is_paused(queue)
    assert not is_paused("a/b")


def test_a_pause_that_began_after_the_page_was_opened_stays(
    staff: Staff, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    client, page = staff("view_queue", "change_queue"), f"{QUEUES}emails/change/"
    shown = inputs_of(client.get(page))
    operations.pause_queue("emails", by="anna")
    assert client.post(page, {**shown, "concurrency": "3"}).status_code == 302
    (status,) = operations.queue_status(["emails"])
    assert (status.is_paused, status.paused_by, status.concurrency) == (True, "anna", 3)
    shown = inputs_of(client.get(page))
    del shown["is_paused"]
    assert client.post(page, shown).status_code == 302
    assert not is_paused("emails")


def test_a_time_to_resume_without_a_pause_is_refused_and_not_forgotten(
    staff: Staff, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    client, page = staff("view_queue", "change_queue"), f"{QUEUES}emails/change/"
    given = {**inputs_of(client.get(page)), "resume_at_0": "2100-01-31", "resume_at_1": "08:00:00"}
    response = client.post(page, given)
    assert list(response.context["adminform"].form.errors) == ["resume_at"]
    assert client.post(page, {**given, "is_paused": "on"}).status_code == 302
    shown = inputs_of(client.get(page))
    del shown["is_paused"]  # the time is still in its field
    assert client.post(page, shown).status_code == 302
    assert not is_paused("emails")


@pytest.mark.parametrize(("zone", "end"), [("Asia/Tokyo", datetime.max), ("America/Anchorage", datetime.min)])
def test_the_ends_of_time_break_no_page_and_no_list_in_a_zone_that_cannot_have_them(
    boss: Client, make_job: Callable[..., Job], zone: str, end: datetime
) -> None:
    """`datetime.max` stands for "never"."""
    job = make_job("scheduled", queue="emails", run_after=end.replace(tzinfo=UTC))
    operations.pause_queue("emails", until=end.replace(tzinfo=UTC))
    with timezone.override(zone):
        for page in (QUEUES, f"{QUEUES}emails/change/", f"/admin/django_pgqueue/job/{job.pk}/change/"):
            assert boss.get(page).status_code == 200
        for subcommand in ("queues", "jobs"):
            out = StringIO()
            call_command("pgqueue", subcommand, "list", stdout=out)
            assert "emails" in out.getvalue()


def test_who_may_only_look_changes_nothing(staff: Staff, make_job: Callable[..., Job]) -> None:
    make_job(queue="emails")
    client = staff("view_queue")
    assert "pause_queues" not in client.get(QUEUES).content.decode()
    act(client, "pause_queues", "emails")
    assert client.post(f"{QUEUES}emails/change/", {"is_paused": "on"}).status_code == 403
    assert not is_paused("emails")


def test_a_jobs_page_and_the_list_say_that_its_queue_is_paused(
    staff: Staff, make_job: Callable[..., Job]
) -> None:
    job = make_job(queue="emails")
    client = staff("view_job")
    addresses = ("/admin/django_pgqueue/job/", f"/admin/django_pgqueue/job/{job.pk}/change/")
    mark = '<span class="pgqueue-quiet">paused</span>'
    for paused in ("emails", "*"):
        assert not any(mark in client.get(address).content.decode() for address in addresses)
        operations.pause_queue(paused)
        assert all(mark in client.get(address).content.decode() for address in addresses)
        operations.resume_queue(paused)
