"""Tests for listing, pausing and setting the concurrency of queues in the admin."""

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
from django_pgqueue.models import Job, Queue
from tests.admin.helpers import Staff, get_form_data
from tests.admin.paths import QUEUES


def post_action(client: Client, action: str, *names: str) -> Any:
    return client.post(QUEUES, {"action": action, "_selected_action": names}, follow=True)


def get_messages(response: Any) -> list[str]:
    return [str(message) for message in response.context["messages"]]


def is_paused(name: str) -> bool:
    return operations.queue_status([name])[0].is_paused


def test_queue_without_database_row_can_be_listed_paused_and_resumed(
    make_staff_client: Staff, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    client = make_staff_client("view_queue", "change_queue", "view_job")
    page = client.get(QUEUES).content.decode()
    assert "all queues" in page and "emails" in page and "queue=emails&amp;state=ready" in page
    assert get_messages(post_action(client, "pause_queues", "emails", "*")) == [
        "Paused: emails.",
        "Paused: all queues.",
    ]
    assert get_messages(post_action(client, "resume_queues", "emails")) == [
        "Resumed: emails. The pause on all queues still applies."
    ]
    assert is_paused("emails")
    post_action(client, "resume_queues", "*")
    assert not is_paused("emails")
    log_entries = LogEntry.objects.order_by("pk").values_list("object_id", "change_message")
    assert list(log_entries) == [
        ("emails", "Paused"),
        ("*", "Paused"),
        ("emails", "Resumed"),
        ("*", "Resumed"),
    ]
    assert client.get(f"{QUEUES}emails/history/").status_code == 200


def test_queue_form_sets_resume_time_and_concurrency(
    make_staff_client: Staff, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    client = make_staff_client("view_queue", "change_queue")
    form_data = {
        "is_paused": "on",
        "resume_at_0": "2100-01-31",
        "resume_at_1": "08:00:00",
        "concurrency": "3",
    }
    assert client.post(f"{QUEUES}emails/change/", form_data).status_code == 302
    (status,) = operations.queue_status(["emails"])
    assert (status.is_paused, status.concurrency) == (True, 3)
    assert status.resume_at is not None and status.resume_at.year == 2100
    # Validation error.
    assert client.post(f"{QUEUES}emails/change/", {"concurrency": "0"}).status_code == 200
    assert client.post(f"{QUEUES}emails/change/", {"concurrency": ""}).status_code == 302
    (status,) = operations.queue_status(["emails"])
    assert (status.is_paused, status.concurrency) == (False, None)
    assert client.get(f"{QUEUES}nobody's/change/").status_code == 302


def test_queue_name_that_looks_url_escaped_opens_the_right_queue(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    """The admin escapes a slash as `_2F` and an underscore as `_5F` in object IDs."""
    for queue in ("a/b", "a_2Fb", "tenant_40"):
        make_job(queue=queue)
    for queue in ("a_2Fb", "tenant_40"):
        page = f"{QUEUES}{quote(queue)}/change/"
        assert (
            superuser_client.post(
                page, {**get_form_data(superuser_client.get(page)), "is_paused": "on"}
            ).status_code
            == 302
        )
        assert is_paused(queue)
    assert not is_paused("a/b")


def test_saving_queue_form_does_not_undo_concurrent_pause(
    make_staff_client: Staff, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    client, page = make_staff_client("view_queue", "change_queue"), f"{QUEUES}emails/change/"
    initial_data = get_form_data(client.get(page))
    operations.pause_queue("emails", by="anna")
    assert client.post(page, {**initial_data, "concurrency": "3"}).status_code == 302
    (status,) = operations.queue_status(["emails"])
    assert (status.is_paused, status.paused_by, status.concurrency) == (True, "anna", 3)
    initial_data = get_form_data(client.get(page))
    del initial_data["is_paused"]
    assert client.post(page, initial_data).status_code == 302
    assert not is_paused("emails")


def test_resume_time_without_pause_is_validation_error(
    make_staff_client: Staff, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    client, page = make_staff_client("view_queue", "change_queue"), f"{QUEUES}emails/change/"
    form_data = {**get_form_data(client.get(page)), "resume_at_0": "2100-01-31", "resume_at_1": "08:00:00"}
    response = client.post(page, form_data)
    assert list(response.context["adminform"].form.errors) == ["resume_at"]
    assert client.post(page, {**form_data, "is_paused": "on"}).status_code == 302
    initial_data = get_form_data(client.get(page))
    del initial_data["is_paused"]  # The resume time is still filled in.
    assert client.post(page, initial_data).status_code == 302
    assert not is_paused("emails")


def test_past_resume_time_is_refused_and_keeps_the_pause(superuser_client):
    operations.pause_queue("default")
    page = f"{QUEUES}default/change/"
    form_data = {
        **get_form_data(superuser_client.get(page)),
        "resume_at_0": "2020-01-31",
        "resume_at_1": "08:00",
    }
    assert "This time has passed" in superuser_client.post(page, form_data).content.decode()
    assert is_paused("default")


def test_resume_button_ignores_a_typed_resume_time(superuser_client):
    operations.pause_queue("default")
    form_data = get_form_data(superuser_client.get(f"{QUEUES}default/change/"))
    form_data |= {"resume_at_0": "2100-01-31", "resume_at_1": "08:00"}
    assert superuser_client.post(f"{QUEUES}default/resume/", form_data).status_code == 302
    assert not is_paused("default")


def test_queue_can_be_paused_again_after_a_timed_pause(superuser_client):
    Queue.objects.create(name="default", paused_at=timezone.now(), resume_at=timezone.now())
    page = f"{QUEUES}default/change/"
    superuser_client.post(page, {**get_form_data(superuser_client.get(page)), "is_paused": "on"})
    assert is_paused("default")


@pytest.mark.slow
@pytest.mark.compat
@pytest.mark.parametrize(("zone", "end"), [("Asia/Tokyo", datetime.max), ("America/Anchorage", datetime.min)])
def test_extreme_datetimes_render_despite_time_zone_overflow(
    superuser_client: Client, make_job: Callable[..., Job], zone: str, end: datetime
) -> None:
    """`datetime.max` stands for "never"."""
    job = make_job("scheduled", queue="emails", run_after=end.replace(tzinfo=UTC))
    Queue.objects.create(name="emails", paused_at=timezone.now(), resume_at=end.replace(tzinfo=UTC))
    with timezone.override(zone):
        for page in (QUEUES, f"{QUEUES}emails/change/", f"/admin/django_pgqueue/job/{job.pk}/change/"):
            assert superuser_client.get(page).status_code == 200
        for command in ("jobs list", "queues pause emails --until 9999-12-30T00:00Z"):
            out = StringIO()
            call_command("pgqueue", *command.split(), stdout=out)
            assert "emails" in out.getvalue()


def test_view_only_user_cannot_pause_queues(make_staff_client: Staff, make_job: Callable[..., Job]) -> None:
    make_job(queue="emails")
    client = make_staff_client("view_queue")
    assert "pause_queues" not in client.get(QUEUES).content.decode()
    post_action(client, "pause_queues", "emails")
    assert client.post(f"{QUEUES}emails/change/", {"is_paused": "on"}).status_code == 403
    assert not is_paused("emails")


def test_job_pages_mark_paused_queue(make_staff_client: Staff, make_job: Callable[..., Job]) -> None:
    job = make_job(queue="emails")
    client = make_staff_client("view_job")
    urls = ("/admin/django_pgqueue/job/", f"/admin/django_pgqueue/job/{job.pk}/change/")
    mark = '<span class="pgqueue-quiet">paused</span>'
    for paused in ("emails", "*"):
        assert not any(mark in client.get(url).content.decode() for url in urls)
        operations.pause_queue(paused)
        assert all(mark in client.get(url).content.decode() for url in urls)
        operations.resume_queue(paused)


def test_form_resumes_queue_whose_resume_time_has_microseconds(superuser_client: Client) -> None:
    operations.pause_queue("default", until=datetime(2100, 1, 31, microsecond=500, tzinfo=UTC))
    form_data = get_form_data(superuser_client.get(f"{QUEUES}default/change/"))
    del form_data["is_paused"]
    assert superuser_client.post(f"{QUEUES}default/change/", form_data).status_code == 302
    assert not is_paused("default")


def test_pausing_again_keeps_the_resume_time_or_says_that_it_is_gone(superuser_client: Client) -> None:
    end = datetime(2100, 1, 15, tzinfo=UTC)
    operations.pause_queue("default", until=end)
    page = superuser_client.post(
        QUEUES, {"action": "pause_queues", "_selected_action": "default"}, follow=True
    )
    assert "Already paused until 2100-01-1" in page.text
    assert Queue.objects.get().resume_at == end
    call_command("pgqueue", "queues", "pause", "default", stdout=(out := StringIO()))
    assert "was paused until 2100-01-1" in out.getvalue()


def test_buttons_of_all_queues_submit_their_form(superuser_client: Client) -> None:
    for button, expected in (("pause", True), ("resume", False)):
        data = get_form_data(superuser_client.get(f"{QUEUES}*/change/"))
        assert superuser_client.post(f"{QUEUES}*/{button}/", data).status_code == 302
        assert is_paused("default") is expected


def test_resuming_all_queues_with_another_does_not_mention_the_ended_pause(superuser_client: Client) -> None:
    operations.pause_queue("*")
    page = post_action(superuser_client, "resume_queues", "*", "default")
    assert get_messages(page) == ["Resumed: all queues.", "Not paused: default."]
