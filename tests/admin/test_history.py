"""Tests that the admin's history says what was done, and only if something was done."""

from typing import Any

from django.contrib.admin.models import LogEntry
from django.test import Client

from django_pgqueue.models import LimitState, Worker
from tests.admin.helpers import get_form_data
from tests.admin.paths import JOBS, QUEUES, SCHEDULES, get_schedule_url
from tests.admin.schedules import build_form_data, create_schedule


def get_history() -> list[str]:
    return [entry.get_change_message() for entry in LogEntry.objects.order_by("pk")]


def save(client: Client, url: str, **changes: str) -> None:
    assert client.post(url, {**get_form_data(client.get(url)), **changes}).status_code == 302


def test_queue_history(superuser_client: Client, settings: Any) -> None:
    settings.TIME_ZONE = "UTC"
    page = f"{QUEUES}default/change/"
    superuser_client.post(QUEUES, {"action": "resume_queues", "_selected_action": "default"})
    save(superuser_client, page)
    save(superuser_client, page, is_paused="on")
    save(superuser_client, page, resume_at_0="2100-01-31", resume_at_1="08:00", concurrency="3")
    superuser_client.post(QUEUES, {"action": "pause_queues", "_selected_action": "default"})
    save(superuser_client, page, is_paused="", concurrency="")
    assert get_history() == [
        "Paused",
        "Paused until 2100-01-31 08:00:00 UTC",
        "Set “Concurrency limit” to 3.",
        "Resumed",
        "Cleared “Concurrency limit”.",
    ]


def test_limit_history(superuser_client: Client) -> None:
    LimitState.objects.create(key="k", concurrency=1)
    for changes in ({"rate_override": "100/m", "concurrency_override": "0"}, {}, {"rate_override": ""}):
        save(superuser_client, "/admin/django_pgqueue/limitstate/k/change/", **changes)
    assert get_history() == ["Set “Concurrency” to 0. Set “Rate” to 100/m.", "Cleared “Rate”."]


def test_schedule_history_has_no_arguments(superuser_client: Client) -> None:
    schedule = create_schedule()
    url = get_schedule_url(schedule)
    superuser_client.post(SCHEDULES, {"action": "enable_schedules", "_selected_action": schedule.pk})
    superuser_client.post(
        url, build_form_data(superuser_client, url, enabled=None, arguments='{"args": [7]}')
    )
    superuser_client.post(SCHEDULES, {"action": "disable_schedules", "_selected_action": schedule.pk})
    assert get_history() == ["Changed the arguments. Disabled."]


def test_move_and_drain_history(superuser_client: Client, make_job: Any) -> None:
    superuser_client.post(f"{JOBS}{make_job().pk}/move/", {"queue": "", "priority": "0"})
    Worker.objects.create(id="w", host="h", pid=1, concurrency=1)
    for _ in range(2):
        superuser_client.post("/admin/django_pgqueue/worker/w/drain/", {"post": "yes"})
    assert get_history() == ["Set “Priority” to 0.", "Drain (all queues)"]
