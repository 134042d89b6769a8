"""Tests that a form acts once, however often it is submitted."""

from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from datetime import timedelta
from threading import Event as ThreadEvent
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command
from django.db import connection, connections
from django.db.models import F
from django.test import Client

from django_pgqueue.admin import submissions
from django_pgqueue.admin.jobs import enqueue
from django_pgqueue.maintenance.prune_history import HistoryRecordPruner
from django_pgqueue.models import Event, Job, Schedule
from tests.admin.helpers import get_form_data, get_messages
from tests.admin.paths import JOBS, SCHEDULES, get_schedule_url
from tests.admin.schedules import build_form_data, clean, create_schedule

pytestmark = pytest.mark.usefixtures("discover_test_tasks")
ENQUEUE = f"{JOBS}enqueue/?task={clean.module_path}"


def submit_twice(client: Client, url: str, data: dict[str, Any]) -> list[str]:
    """Submit a form as a double click does, which discards the first response. Return the messages."""
    cookies = deepcopy(client.cookies)
    first = client.post(url, data)
    client.cookies = cookies
    second = client.post(url, data)
    assert second["Location"] == first["Location"]
    return get_messages(client.get(second["Location"]))


def test_each_enqueue_form_creates_one_job(superuser_client: Client) -> None:
    for count in (1, 2):
        messages = submit_twice(superuser_client, ENQUEUE, get_form_data(superuser_client.get(ENQUEUE)))
        assert messages == [f"Enqueued job {Job.objects.latest('pk').pk}."]
        assert Job.objects.count() == LogEntry.objects.count() == count


def test_same_page_with_other_values_acts_again(superuser_client: Client) -> None:
    data = get_form_data(superuser_client.get(ENQUEUE))
    for kwargs, status in [("{", 200), ("{", 200), ('{"days": 1}', 302), ('{"days": 2}', 302)]:
        assert superuser_client.post(ENQUEUE, {**data, "kwargs": kwargs}).status_code == status
    assert Job.objects.count() == 2


def test_schedule_is_added_run_and_deleted_once(superuser_client: Client) -> None:
    url = f"{SCHEDULES}add/"
    data = build_form_data(superuser_client, url, name="n", task=clean.module_path, rule="every day")
    (message,) = submit_twice(superuser_client, url, data)
    assert "was added successfully" in message
    schedule = Schedule.objects.get()
    data = build_form_data(superuser_client, get_schedule_url(schedule))
    submit_twice(superuser_client, get_schedule_url(schedule, "run"), data)
    assert Job.objects.count() == 1
    url = get_schedule_url(schedule, "delete")
    (message,) = submit_twice(superuser_client, url, get_form_data(superuser_client.get(url)))
    assert "was deleted successfully" in message


def test_repeated_message_keeps_its_link_and_escapes_names(superuser_client: Client) -> None:
    schedule = create_schedule("<b>")
    data = build_form_data(superuser_client, get_schedule_url(schedule))
    (message,) = submit_twice(superuser_client, get_schedule_url(schedule, "run"), data)
    assert "<a href=" in message and "&lt;b&gt;" in message and hasattr(message, "__html__")


def test_repeated_confirmation_reports_the_first_result(superuser_client: Client, insert_jobs: Any) -> None:
    insert_jobs(120)
    page = superuser_client.post(
        JOBS, {"action": "retry_jobs", "select_across": "1", "_selected_action": "1"}
    )
    assert submit_twice(superuser_client, JOBS, get_form_data(page)) == ["120 jobs changed (120 ready)."]


def test_message_is_shown_once_if_both_responses_arrive(superuser_client: Client) -> None:
    data = get_form_data(superuser_client.get(ENQUEUE))
    superuser_client.post(ENQUEUE, data)
    assert len(get_messages(superuser_client.post(ENQUEUE, data, follow=True))) == 1


def test_late_repetition_says_that_it_did_not_act(superuser_client: Client) -> None:
    data = get_form_data(superuser_client.get(ENQUEUE))
    superuser_client.post(ENQUEUE, data, follow=True)
    Event.objects.update(created_at=Event.objects.latest("pk").created_at - timedelta(minutes=1))
    (message,) = get_messages(superuser_client.post(ENQUEUE, data, follow=True))
    assert "did not act again" in message
    HistoryRecordPruner(records=Event, using="default", keep=timedelta(seconds=30)).run_once()
    assert not Event.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_text_is_erased_after_an_hour_and_the_form_still_acts_once(superuser_client: Client) -> None:
    data = get_form_data(superuser_client.get(ENQUEUE))
    superuser_client.post(ENQUEUE, data, follow=True)
    Event.objects.create(job_id=0, generation=0, kind="changed", note="kept")
    forms = Event.objects.filter(job_id__lt=0)
    for minutes, notes in ((59, 1), (2, 0)):
        Event.objects.update(created_at=F("created_at") - timedelta(minutes=minutes))
        call_command("pgqueue", "prune", verbosity=0)
        assert (forms.count(), forms.exclude(note="").count()) == (2, notes)
    assert Event.objects.filter(note="kept").exists()
    (message,) = get_messages(superuser_client.post(ENQUEUE, data, follow=True))
    assert "did not act again" in message and Job.objects.count() == 1


@pytest.mark.django_db(transaction=True)
def test_request_that_failed_after_acting_is_not_repeated(superuser_client: Client, monkeypatch: Any) -> None:
    data = get_form_data(superuser_client.get(ENQUEUE))
    monkeypatch.setattr(enqueue, "_report_result", lambda *args: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        superuser_client.post(ENQUEUE, data)
    assert (
        "has failed or is still running" in get_messages(superuser_client.post(ENQUEUE, data, follow=True))[0]
    )
    assert superuser_client.post(ENQUEUE, data).url == "/admin/django_pgqueue/"
    assert Job.objects.count() == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("atomic_requests", [False, True])
def test_concurrent_request_waits_for_the_first(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch, atomic_requests: bool
) -> None:
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic_requests)
    data = get_form_data(superuser_client.get(ENQUEUE))
    is_waiting, enqueue_task, claim = ThreadEvent(), enqueue.enqueue_task, submissions.Submission.claim

    def claim_and_signal(submission: submissions.Submission) -> bool:
        if not (is_claimed := claim(submission)):
            is_waiting.set()
        return is_claimed

    def enqueue_after_the_other_request_arrives(*args: Any, **kwargs: Any) -> Any:
        assert is_waiting.wait(20)
        return enqueue_task(*args, **kwargs)

    def post(_: int) -> list[str]:
        client = Client()
        client.cookies = deepcopy(superuser_client.cookies)
        try:
            response = client.post(ENQUEUE, data)
            return [str(each) for each in response.wsgi_request._messages]
        finally:
            connections.close_all()

    monkeypatch.setattr(submissions.Submission, "claim", claim_and_signal)
    monkeypatch.setattr(enqueue, "enqueue_task", enqueue_after_the_other_request_arrives)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(post, range(2))) == [[f"Enqueued job {Job.objects.get().pk}."]] * 2
