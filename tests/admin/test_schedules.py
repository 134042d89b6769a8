"""Tests for viewing, editing, validating and running schedules in the admin."""

import re
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import ANY
from zoneinfo import ZoneInfo

import pytest
from django.contrib.admin.models import LogEntry
from django.test import Client

from django_pgqueue.admin import ScheduleAdmin
from django_pgqueue.models import Job, Schedule
from testproject import shop
from tests.admin.helpers import Staff, capture_queries, get_form_errors, get_page_text
from tests.admin.paths import SCHEDULES, get_schedule_url
from tests.admin.schedules import build_form_data, clean, create_schedule, unlock

XSS_PAYLOAD = '"><script>alert(7)</script>'
PERMISSIONS = ("view_schedule", "add_schedule", "change_schedule", "delete_schedule", "run_schedule")

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("discover_test_tasks")]


def get_messages(response: Any) -> list[str]:
    return [str(message) for message in response.context["messages"]]


def test_schedule_list_shows_next_run_with_constant_query_count(superuser_client: Client) -> None:
    create_schedule()
    create_schedule("broken", rule="61 * * * *", enabled=False, error="the reason")
    found = get_page_text(superuser_client.get(SCHEDULES))
    assert "at 03:00 every day (Europe/Berlin)" in found
    assert "(Europe/Berlin) due in " in found
    (shown,) = re.findall(r'<time datetime="([^"]+)"', superuser_client.get(SCHEDULES).text)
    assert f"{datetime.fromisoformat(shown).astimezone(ZoneInfo('Europe/Berlin')):%H:%M:%S}" == "03:00:00"
    assert "the minute must be 0 to 59" in found
    assert "1 schedule" in get_page_text(superuser_client.get(f"{SCHEDULES}?state=error"))
    assert "1 schedule" in get_page_text(superuser_client.get(f"{SCHEDULES}?state=enabled&q=night"))
    before = len(capture_queries(superuser_client, SCHEDULES))
    for number in range(30):
        create_schedule(f"s{number}")
    assert len(capture_queries(superuser_client, SCHEDULES)) == before


def test_schedule_page_shows_upcoming_runs_and_last_job(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    job = make_job("failed")
    schedule = create_schedule(last_job_id=job.pk, error=XSS_PAYLOAD)
    response = superuser_client.get(get_schedule_url(schedule))
    text = response.content.decode()
    assert text.count(" 03:00:00 CE") >= 5
    assert f'href="/admin/django_pgqueue/job/{job.pk}/change/"' in text
    assert XSS_PAYLOAD not in text and "alert(7)" in text
    Job.objects.all().delete()
    assert f"{job.pk} (deleted)" in get_page_text(superuser_client.get(get_schedule_url(schedule)))


def test_adding_schedule_normalizes_rule(make_staff_client: Staff) -> None:
    client = make_staff_client("view_schedule", "add_schedule")
    data = build_form_data(
        client,
        f"{SCHEDULES}add/",
        name="weekly",
        task=clean.module_path,
        rule=" 0  4 * * SUN ",
        arguments='{"kwargs": {"days": 7}}',
    )
    assert client.post(f"{SCHEDULES}add/", data).status_code == 302
    found = Schedule.objects.get()
    assert (found.name, found.rule, found.next_run_at, found.enabled) == ("weekly", "0 4 * * SUN", None, True)
    assert found.arguments == {"args": [], "kwargs": {"days": 7}}
    assert found.declared is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "field", "message"),
    [
        ({"rule": "61 * * * *"}, "rule", "the minute must be 0 to 59"),
        ({"rule": "0 0 31 2 *"}, "rule", "exist in the given month"),
        ({"time_zone": "Mars/Base"}, "time_zone", "not a known time zone"),
        ({"name": "other"}, "name", "A schedule with this name already exists."),
        ({"arguments": '{"days": 7}'}, "arguments", "Write the arguments as"),
        ({"arguments": r'{"args": ["\u0000"]}'}, "arguments", "args[0] contains"),
        ({"arguments": '{"kwargs": {"hours": 7}}'}, "__all__", "got an unexpected keyword argument 'hours'"),
        ({"task": "tests.admin.schedules.gone"}, "__all__", "has not discovered such a task"),
        ({"task": "tests.admin.schedules.cleen"}, "__all__", "has not discovered such a task"),
        ({"queue": "unheard"}, "__all__", "Queue 'unheard' is not valid"),
    ],
)
@pytest.mark.compat
def test_invalid_schedule_shows_validation_error(
    superuser_client: Client, changes: dict[str, str], field: str, message: str
) -> None:
    schedule = create_schedule()
    create_schedule("other")
    before = list(Schedule.objects.order_by("pk").values())
    found = get_form_errors(
        superuser_client.post(
            get_schedule_url(schedule),
            build_form_data(superuser_client, get_schedule_url(schedule), **changes),
        )
    )
    assert [*found] == [field]
    assert message in found[field][0]
    assert list(Schedule.objects.order_by("pk").values()) == before


def test_stored_rule_with_an_oversized_step_can_be_kept_but_not_entered(superuser_client):
    schedule = create_schedule(rule="*/90 * * * *")
    schedule.full_clean()
    url = get_schedule_url(schedule)
    assert superuser_client.post(url, build_form_data(superuser_client, url, enabled=None)).status_code == 302
    response = superuser_client.post(url, build_form_data(superuser_client, url, rule="*/120 * * * *"))
    assert "every 120 minutes" in get_form_errors(response)["rule"][0]
    assert Schedule.objects.values_list("rule", "enabled").get() == ("*/90 * * * *", False)


def test_editing_schedule_resets_next_run_only_if_its_timing_changes(superuser_client: Client) -> None:
    occurrence = "2100-01-01T02:00Z"
    schedule = create_schedule(next_run_at=occurrence, arguments={"args": [], "kwargs": {"days": 7}})
    superuser_client.post(
        get_schedule_url(schedule), build_form_data(superuser_client, get_schedule_url(schedule))
    )
    assert not LogEntry.objects.exists()
    data = build_form_data(superuser_client, get_schedule_url(schedule), overlap="skip")
    Schedule.objects.update(last_job_id=7, enabled=False, error="the reason")  # after the page was shown
    assert superuser_client.post(get_schedule_url(schedule), data).status_code == 302
    schedule.refresh_from_db()
    assert (schedule.overlap, schedule.last_job_id, schedule.enabled) == ("skip", 7, False)
    assert (schedule.next_run_at is None, schedule.error) == (False, "the reason")
    superuser_client.post(
        get_schedule_url(schedule),
        build_form_data(superuser_client, get_schedule_url(schedule), rule="0 5 * * *"),
    )
    schedule.refresh_from_db()
    assert (schedule.rule, schedule.next_run_at, schedule.error) == ("0 5 * * *", None, "")


def test_schedule_deleted_during_request_redirects(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedule = create_schedule()
    monkeypatch.setattr("django_pgqueue.admin.schedules.schedule_status", lambda names, using: [])
    assert superuser_client.get(get_schedule_url(schedule)).status_code == 302


def test_schedule_declared_in_code_is_only_partly_editable(superuser_client: Client) -> None:
    schedule = create_schedule(
        declared={"rule": "0 3 * * *"}, arguments={"args": [], "kwargs": {"password": "hunter2"}}
    )
    assert {*superuser_client.get(get_schedule_url(schedule)).context["adminform"].form.fields} == {
        "enabled",
        "catch_up",
        "overlap",
    }
    assert "hunter2" not in superuser_client.get(get_schedule_url(schedule)).content.decode()
    data = build_form_data(
        superuser_client,
        get_schedule_url(schedule),
        enabled=None,
        catch_up="all",
        rule="* * * * *",
        task="os.abort",
    )
    assert superuser_client.post(get_schedule_url(schedule), data).status_code == 302
    found = Schedule.objects.get()
    assert (found.enabled, found.catch_up) == (False, "all")
    assert (found.rule, found.task) == (schedule.rule, schedule.task)
    superuser_client.post(get_schedule_url(schedule, "delete"), {"post": "yes"})
    chosen = {"_selected_action": str(schedule.pk), "action": "delete_selected", "post": "yes"}
    superuser_client.post(SCHEDULES, chosen)
    assert Schedule.objects.exists()
    Schedule.objects.update(declared={})  # The schedule is no longer declared in code.
    assert superuser_client.post(get_schedule_url(schedule, "delete"), {"post": "yes"}).status_code == 302
    assert not Schedule.objects.exists()


def test_schedules_are_disabled_enabled_and_run_from_the_list(superuser_client: Client) -> None:
    create_schedule()
    create_schedule("gone", task=f"{__name__}.gone")

    def post_action(action: str, **more: str) -> list[str]:
        chosen = [str(each) for each in Schedule.objects.values_list("pk", flat=True)]
        return get_messages(
            superuser_client.post(
                SCHEDULES, {"action": action, "_selected_action": chosen, **more}, follow=True
            )
        )

    assert post_action("disable_schedules") == ["Disabled: gone, nightly."]
    assert not Schedule.objects.filter(enabled=True).exists()
    assert post_action("enable_schedules") == ["Enabled: gone, nightly."]
    whole = {"action": "run_schedules", "select_across": "1", "_selected_action": "1"}
    assert "Run 2 schedules now?" in superuser_client.post(SCHEDULES, whole).content.decode()
    assert post_action("run_schedules") == [] and not Job.objects.exists()
    error_message, done = post_action("run_schedules", post="yes")
    job = Job.objects.get()
    assert "'gone' cannot enqueue a job" in error_message
    link = f'<a href="/admin/django_pgqueue/job/{job.pk}/change/">{job.pk}</a>'
    assert done == f"Enqueued job {link} for schedule nightly."
    assert LogEntry.objects.filter(change_message=f"Run now: job {job.pk}").count() == 1


@pytest.mark.parametrize("missing", PERMISSIONS)
def test_each_schedule_operation_requires_its_own_permission(make_staff_client: Staff, missing: str) -> None:
    schedule = create_schedule()
    requests = {
        "view_schedule": (get_schedule_url(schedule, "run"), {}),
        "add_schedule": (f"{SCHEDULES}add/", {"name": "new"}),
        "change_schedule": (get_schedule_url(schedule), {"enabled": ""}),
        "delete_schedule": (get_schedule_url(schedule, "delete"), {"post": "yes"}),
        "run_schedule": (get_schedule_url(schedule, "run"), {}),
    }
    url, data = requests[missing]
    before = list(Schedule.objects.values())
    # The change permission implies the view permission.
    permissions = {*PERMISSIONS} - {missing} - ({"change_schedule"} if missing == "view_schedule" else set())
    assert make_staff_client(*permissions).post(url, data).status_code == 403
    assert list(Schedule.objects.values()) == before
    assert not Job.objects.exists()


def test_run_button_enqueues_job_only_on_post(make_staff_client: Staff) -> None:
    schedule = create_schedule()
    client = make_staff_client("view_schedule", "run_schedule")
    assert get_schedule_url(schedule, "run") in client.get(get_schedule_url(schedule)).content.decode()
    assert (
        get_schedule_url(schedule, "run")
        not in make_staff_client("view_schedule").get(get_schedule_url(schedule)).content.decode()
    )
    assert client.get(get_schedule_url(schedule, "run"))["Location"] == get_schedule_url(schedule)
    assert not Job.objects.exists()
    assert client.post(get_schedule_url(schedule, "run")).status_code == 302
    assert Job.objects.get().headers == {"schedule": "nightly", "scheduled_for": ANY, "manual_run": True}


def test_view_only_user_cannot_preview_schedule_run_times(
    make_staff_client: Staff, superuser_client: Client
) -> None:
    url = f"{SCHEDULES}preview/"
    found = superuser_client.get(url, {"rule": "0 3 * * *", "time_zone": "Europe/Berlin"}).json()
    assert found["description"] == "at 03:00 every day (Europe/Berlin)"
    assert [occurrence[10:22] for occurrence in found["occurrences"]] == [" 03:00:00 CE"] * 5
    assert "is not a valid schedule" in superuser_client.get(url).json()["problem"]
    assert make_staff_client("view_schedule").get(url).status_code == 403
    text = superuser_client.get(f"{SCHEDULES}add/").content.decode()
    assert f'data-pgqueue-preview="{url}?schedule="' in text
    assert "django_pgqueue/schedule.js" in text


@pytest.mark.parametrize(
    ("task_path", "marker"), [(unlock.module_path, {}), ("gone.tasks.unlock", {"sensitive": [1]})]
)
def test_sensitive_arguments_are_hidden_and_read_only(
    superuser_client: Client, task_path: str, marker: dict[str, Any]
) -> None:
    arguments = {"args": ["main-vault", "hunter2"], "kwargs": {}, **marker}
    schedule = create_schedule(task=task_path, arguments=arguments)
    url = get_schedule_url(schedule)
    page = superuser_client.get(url).content.decode()
    assert "hunter2" not in page
    assert ("main-vault" in page) == (
        task_path == unlock.module_path
    )  # Without the task, it may be a password.
    data = build_form_data(superuser_client, url, task=clean.module_path, rule="0 4 * * *")
    assert superuser_client.post(url, data).status_code == 302
    schedule.refresh_from_db()
    assert (schedule.task, schedule.arguments, schedule.rule) == (task_path, arguments, "0 4 * * *")


@pytest.mark.parametrize("task_path", [unlock.module_path, "other:shop.unlock"])
def test_form_refuses_sensitive_tasks_and_those_of_integrations(
    superuser_client: Client, task_path: str
) -> None:
    fields = {"name": "open", "task": task_path, "rule": "0 4 * * *", "arguments": '{"args": ["main", "x"]}'}
    for url in (f"{SCHEDULES}add/", get_schedule_url(create_schedule())):
        response = superuser_client.post(url, build_form_data(superuser_client, url, **fields))
        assert "cannot be scheduled here" in get_form_errors(response)["__all__"][0]
    assert not Schedule.objects.filter(task=task_path).exists()


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({"kwargs": {"password": "hunter2"}}, id="keyword"),
        pytest.param({"args": [7, "hunter2"]}, id="positional"),
        pytest.param({"args": [7, "hunter2", 8]}, id="changed-signature"),
        pytest.param({"kwargs": {"days": [{"token": "hunter2"}]}}, id="nested"),
        pytest.param({"args": ["https://ada:hunter2@example.com/"]}, id="url"),
    ],
)
def test_redacted_arguments_are_hidden_and_read_only(superuser_client: Client, arguments: Any) -> None:
    schedule = create_schedule(arguments=arguments)
    url = get_schedule_url(schedule)
    changes = {"task": "os.abort", "arguments": '{"args": ["********"]}', "queue": "other"}
    data = build_form_data(superuser_client, url, rule="0 4 * * *", **changes)
    for response in (superuser_client.get(url), superuser_client.post(url, data | {"rule": "never"})):
        page = response.content.decode()
        assert "hunter2" not in page
        assert "********" in page and "Some arguments are redacted" in page
        assert not changes.keys() & response.context["adminform"].form.fields.keys()
    assert superuser_client.post(url, data).status_code == 302
    stored = Schedule.objects.values_list("task", "arguments", "queue", "rule").get()
    assert stored == (clean.module_path, arguments, "", "0 4 * * *")
    assert LogEntry.objects.get().get_change_message() == "Set “Rule” to 0 4 * * *."


def test_arguments_are_editable_unless_overridden_redact_hides_them(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def redact(self: Any, value: Any) -> Any:
        del value["kwargs"]["days"]
        return value

    url = get_schedule_url(create_schedule(arguments={"args": ["hunter2", ""]}))
    assert "arguments" in superuser_client.get(url).context["adminform"].form.fields
    monkeypatch.setattr(ScheduleAdmin, "redact", redact)
    assert "hunter2" not in superuser_client.get(url).content.decode()


@pytest.mark.parametrize("value", ["********", "https://ada:********@example.com/"])
def test_form_refuses_copied_placeholder(superuser_client: Client, value: str) -> None:
    arguments = f'{{"kwargs": {{"password": "{value}"}}}}'
    fields = {"name": "copy", "task": clean.module_path, "rule": "0 4 * * *", "arguments": arguments}
    for url in (f"{SCHEDULES}add/", get_schedule_url(create_schedule())):
        response = superuser_client.post(url, build_form_data(superuser_client, url, **fields))
        assert get_form_errors(response) == {"arguments": ["Redacted values must be typed again: password."]}


def test_stored_asterisks_do_not_prevent_editing(superuser_client: Client) -> None:
    url = get_schedule_url(create_schedule(arguments={"args": ["******** Report ********"]}))
    data = build_form_data(superuser_client, url, rule="0 4 * * *")
    assert superuser_client.post(url, data).status_code == 302


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the name of a module in an installed app that has a task, but is neither imported nor discovered."""
    (tmp_path / "reset_data.py").write_text("from django_pgqueue import task\n@task\ndef run(days=1): ...\n")
    monkeypatch.setattr(shop, "__path__", [*shop.__path__, str(tmp_path)])
    name = f"{shop.__name__}.reset_data"
    yield name
    sys.modules.pop(name, None)
    vars(shop).pop("reset_data", None)


@pytest.mark.parametrize("name", ["anything", "run"])
def test_typed_task_path_is_not_imported(make_staff_client: Staff, script: str, name: str) -> None:
    client = make_staff_client("add_schedule", "change_schedule")
    for url in (f"{SCHEDULES}add/", get_schedule_url(create_schedule())):
        data = build_form_data(client, url, name="reset", task=f"{script}.{name}", rule="0 4 * * *")
        response = client.post(url, data)
        assert script not in sys.modules
        assert "has not discovered such a task" in get_form_errors(response)["__all__"][0]


def test_schedule_of_an_undiscovered_task_can_be_edited(superuser_client: Client, script: str) -> None:
    schedule = create_schedule(task=f"{script}.run")
    url = get_schedule_url(schedule)
    data = build_form_data(superuser_client, url, arguments='{"kwargs": {"days": 2}}', enabled=None)
    assert superuser_client.post(url, data).status_code == 302
    schedule.refresh_from_db()
    assert (schedule.enabled, schedule.arguments["kwargs"]) == (False, {"days": 2})


def test_schedule_of_a_missing_task_can_be_disabled_and_rescheduled(superuser_client: Client) -> None:
    schedule = create_schedule(task="gone.tasks.clean")
    url = get_schedule_url(schedule)
    data = build_form_data(superuser_client, url, rule="0 4 * * *", enabled=None)
    assert superuser_client.post(url, data).status_code == 302
    schedule.refresh_from_db()
    assert (schedule.enabled, schedule.rule) == (False, "0 4 * * *")


def test_schedule_list_says_how_overdue_the_next_run_is(superuser_client: Client) -> None:
    create_schedule()
    Schedule.objects.update(next_run_at=datetime.now(UTC) - timedelta(days=3))
    assert "overdue by " in get_page_text(superuser_client.get(SCHEDULES))


def test_deleting_a_declared_schedule_gives_the_reason(superuser_client: Client) -> None:
    declared, manual = create_schedule("declared", declared={"rule": "0 3 * * *"}), create_schedule("manual")
    reason = "Schedule declared is declared in code, so it cannot be deleted."
    assert (
        reason
        in superuser_client.post(get_schedule_url(declared, "delete"), {"post": "yes"}, follow=True).text
    )
    data = {"action": "delete_selected", "_selected_action": [declared.pk, manual.pk]}
    page = superuser_client.post(SCHEDULES, data)
    assert reason in page.text and "permission" not in page.text
    superuser_client.post(SCHEDULES, {**data, "post": "yes"})
    assert Schedule.objects.get() == declared
