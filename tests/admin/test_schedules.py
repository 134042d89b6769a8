"""The pages of schedules: how they stand, what people may change of which, and what is refused."""

from __future__ import annotations

from collections.abc import Callable
from html import unescape
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.test import Client

from django_pgqueue import task
from django_pgqueue.models import Job, Schedule
from tests.admin.reading import inputs_of, queries_of, text_of

SCHEDULES = "/admin/django_pgqueue/schedule/"
EVIL = '"><script>alert(7)</script>'
Staff = Callable[..., Client]
RIGHTS = ("view_schedule", "add_schedule", "change_schedule", "delete_schedule", "run_schedule")

pytestmark = pytest.mark.django_db


@task
def clean(days: int = 30, password: str = "") -> None: ...


def add(name: str = "nightly", **columns: Any) -> Schedule:
    given = {"name": name, "task": f"{__name__}.clean", "rule": "0 3 * * *", "time_zone": "Europe/Berlin"}
    return Schedule.objects.create(**{**given, **columns})


def page(schedule: Schedule, what: str = "change") -> str:
    return f"{SCHEDULES}{schedule.pk}/{what}/"


def sent(client: Client, address: str, **changes: str | None) -> dict[str, str]:
    """Return what a browser would send after these changes; None unticks."""
    response = client.get(address)
    form = response.context["adminform"].form
    chosen = {name: str(form[name].value()) for name in ("catch_up", "overlap") if name in form.fields}
    if "arguments" in form.fields:
        chosen["arguments"] = form["arguments"].value()
    given = {name: unescape(value) for name, value in inputs_of(response).items()} | chosen | changes
    return {name: value for name, value in given.items() if value is not None}


def errors(response: Any) -> dict[str, list[str]]:
    assert response.status_code == 200
    return {
        name: [str(each) for each in found]
        for name, found in response.context["adminform"].form.errors.items()
    }


def said(response: Any) -> list[str]:
    return [str(message) for message in response.context["messages"]]


def test_the_list_says_when_schedules_are_due_with_the_same_queries_for_any_number(boss: Client) -> None:
    add()
    add("broken", rule="61 * * * *", enabled=False, error="the reason")
    found = text_of(boss.get(SCHEDULES))
    assert "at 03:00 every day, Europe/Berlin time" in found
    assert " 03:00:00+0" in found
    assert "the minute must be 0 to 59" in found
    assert "1 schedule" in text_of(boss.get(f"{SCHEDULES}?state=error"))
    assert "1 schedule" in text_of(boss.get(f"{SCHEDULES}?state=enabled&q=night"))
    before = len(queries_of(boss, SCHEDULES))
    for number in range(30):
        add(f"s{number}")
    assert len(queries_of(boss, SCHEDULES)) == before


def test_the_page_has_the_next_occurrences_the_error_and_the_last_job(
    boss: Client, make_job: Callable[..., Job]
) -> None:
    job = make_job("failed")
    schedule = add(last_job_id=job.pk, error=EVIL)
    response = boss.get(page(schedule))
    text = response.content.decode()
    assert text.count(" 03:00:00+0") >= 5
    assert f'href="/admin/django_pgqueue/job/{job.pk}/change/"' in text
    assert EVIL not in text and "alert(7)" in text
    Job.objects.all().delete()
    assert f"{job.pk} (deleted)" in text_of(boss.get(page(schedule)))


def test_a_schedule_is_added_and_its_rule_written_as_it_is_stored(staff: Staff) -> None:
    client = staff("view_schedule", "add_schedule")
    given = sent(
        client,
        f"{SCHEDULES}add/",
        name="weekly",
        task=f"{__name__}.clean",
        rule=" 0  4 * * SUN ",
        arguments='{"kwargs": {"days": 7}}',
    )
    assert client.post(f"{SCHEDULES}add/", given).status_code == 302
    found = Schedule.objects.get()
    assert (found.name, found.rule, found.next_run_at, found.enabled) == ("weekly", "0 4 * * SUN", None, True)
    assert found.arguments == {"args": [], "kwargs": {"days": 7}}
    assert found.declared is None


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
        ({"task": "tests.admin.test_schedules.gone"}, "__all__", "cannot enqueue a job"),
        ({"queue": "unheard"}, "__all__", "Queue 'unheard' is not valid"),
    ],
)
def test_what_can_never_make_a_job_is_refused_with_the_reason(
    boss: Client, changes: dict[str, str], field: str, message: str
) -> None:
    schedule = add()
    add("other")
    before = list(Schedule.objects.order_by("pk").values())
    found = errors(boss.post(page(schedule), sent(boss, page(schedule), **changes)))
    assert [*found] == [field]
    assert message in found[field][0]
    assert list(Schedule.objects.order_by("pk").values()) == before


def test_only_what_was_changed_is_written_and_a_new_rule_fires_nothing_early(boss: Client) -> None:
    occurrence = "2100-01-01T02:00Z"
    schedule = add(next_run_at=occurrence, arguments={"args": [], "kwargs": {"days": 7}})
    boss.post(page(schedule), sent(boss, page(schedule)))
    assert LogEntry.objects.get().get_change_message() == "No fields changed."
    given = sent(boss, page(schedule), overlap="skip")
    Schedule.objects.update(last_job_id=7, enabled=False, error="the reason")  # after the page was shown
    assert boss.post(page(schedule), given).status_code == 302
    schedule.refresh_from_db()
    assert (schedule.overlap, schedule.last_job_id, schedule.enabled) == ("skip", 7, False)
    assert (schedule.next_run_at is None, schedule.error) == (False, "the reason")
    boss.post(page(schedule), sent(boss, page(schedule), rule="0 5 * * *"))
    schedule.refresh_from_db()
    assert (schedule.rule, schedule.next_run_at, schedule.error) == ("0 5 * * *", None, "")


def test_a_schedule_that_is_deleted_while_its_page_is_made_is_no_error(
    boss: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedule = add()
    monkeypatch.setattr("django_pgqueue.admin.schedules.schedule_status", lambda names, using: [])
    assert boss.get(page(schedule)).status_code == 302


def test_of_a_schedule_from_the_code_only_a_few_things_can_be_changed(boss: Client) -> None:
    schedule = add(declared={"rule": "0 3 * * *"}, arguments={"args": [], "kwargs": {"password": "hunter2"}})
    assert {*boss.get(page(schedule)).context["adminform"].form.fields} == {"enabled", "catch_up", "overlap"}
    assert "hunter2" not in boss.get(page(schedule)).content.decode()
    given = sent(boss, page(schedule), enabled=None, catch_up="all", rule="* * * * *", task="os.abort")
    assert boss.post(page(schedule), given).status_code == 302
    found = Schedule.objects.get()
    assert (found.enabled, found.catch_up) == (False, "all")
    assert (found.rule, found.task) == (schedule.rule, schedule.task)
    assert boss.post(page(schedule, "delete"), {"post": "yes"}).status_code == 403
    chosen = {"_selected_action": str(schedule.pk), "action": "delete_selected", "post": "yes"}
    assert boss.post(SCHEDULES, chosen).status_code == 403
    Schedule.objects.update(declared={})  # it has left the code
    assert boss.post(page(schedule, "delete"), {"post": "yes"}).status_code == 302
    assert not Schedule.objects.exists()


def test_schedules_are_disabled_enabled_and_run_from_the_list(boss: Client) -> None:
    add()
    add("gone", task=f"{__name__}.gone")

    def act(action: str) -> list[str]:
        chosen = [str(each) for each in Schedule.objects.values_list("pk", flat=True)]
        return said(boss.post(SCHEDULES, {"action": action, "_selected_action": chosen}, follow=True))

    assert act("disable_schedules") == ["Disabled: gone, nightly."]
    assert not Schedule.objects.filter(enabled=True).exists()
    assert act("enable_schedules") == ["Enabled: gone, nightly."]
    whole = {"action": "run_schedules", "select_across": "1", "_selected_action": "1"}
    assert "Run 2 schedules now?" in boss.post(SCHEDULES, whole).content.decode()
    refused, done = act("run_schedules")
    job = Job.objects.get()
    assert "'gone' cannot enqueue a job" in refused
    link = f'<a href="/admin/django_pgqueue/job/{job.pk}/change/">{job.pk}</a>'
    assert done == f"Enqueued job {link} for schedule nightly."
    assert LogEntry.objects.filter(change_message=f"Run now: job {job.pk}").count() == 1


@pytest.mark.parametrize("missing", RIGHTS)
def test_each_way_to_change_something_asks_for_its_own_permission(staff: Staff, missing: str) -> None:
    schedule = add()
    ways = {
        "view_schedule": (page(schedule, "run"), {}),
        "add_schedule": (f"{SCHEDULES}add/", {"name": "new"}),
        "change_schedule": (page(schedule), {"enabled": ""}),
        "delete_schedule": (page(schedule, "delete"), {"post": "yes"}),
        "run_schedule": (page(schedule, "run"), {}),
    }
    address, given = ways[missing]
    before = list(Schedule.objects.values())
    # Who may change schedules may see them.
    rights = {*RIGHTS} - {missing} - ({"change_schedule"} if missing == "view_schedule" else set())
    assert staff(*rights).post(address, given).status_code == 403
    assert list(Schedule.objects.values()) == before
    assert not Job.objects.exists()


def test_the_button_makes_a_job_and_a_get_does_not(staff: Staff) -> None:
    schedule = add()
    client = staff("view_schedule", "run_schedule")
    assert page(schedule, "run") in client.get(page(schedule)).content.decode()
    assert page(schedule, "run") not in staff("view_schedule").get(page(schedule)).content.decode()
    assert client.get(page(schedule, "run")).status_code == 405
    assert not Job.objects.exists()
    assert client.post(page(schedule, "run")).status_code == 302
    assert Job.objects.get().headers == {"schedule": "nightly"}


def test_a_rule_is_previewed_for_whoever_may_write_one(staff: Staff, boss: Client) -> None:
    address = f"{SCHEDULES}preview/"
    found = boss.get(address, {"rule": "0 3 * * *", "time_zone": "Europe/Berlin"}).json()
    assert found["description"] == "at 03:00 every day, Europe/Berlin time"
    assert [occurrence[10:19] for occurrence in found["occurrences"]] == [" 03:00:00"] * 5
    assert "is not a valid schedule" in boss.get(address).json()["problem"]
    assert staff("view_schedule").get(address).status_code == 403
    text = boss.get(f"{SCHEDULES}add/").content.decode()
    assert f'data-pgqueue-preview="{address}"' in text
    assert "django_pgqueue/schedule.js" in text
