"""Tests for `pgqueue schedules`."""

from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue import Cron, task
from django_pgqueue.models import Event, Job, Schedule
from django_pgqueue.tasks import schedules

pytestmark = pytest.mark.django_db(transaction=True)


@task
def clean() -> None: ...


@task(unique_key="only")
def unique_task() -> None: ...


@pytest.fixture
def declared_schedule(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make "weekly" the only schedule declared in code."""
    monkeypatch.setattr(schedules, "_DECLARED", {})
    schedules.register_schedules(clean, (Cron("0 4 * * SUN", name="weekly"),))


def run_command(*args: str) -> str:
    out = StringIO()
    call_command("pgqueue", "schedules", *args, stdout=out)
    return out.getvalue()


def create_schedule(name: str = "nightly", **columns: Any) -> Schedule:
    return Schedule.objects.create(
        **{
            "name": name,
            "task": f"{__name__}.clean",
            "rule": "0 3 * * *",
            "time_zone": "Europe/Berlin",
            **columns,
        }
    )


def test_list_shows_description_and_times_in_schedule_time_zone() -> None:
    create_schedule(last_run_at="2026-07-01T01:00Z", error="the\nreason")
    create_schedule("broken", rule="61 * * * *")
    broken, problem, nightly, description, last, occurrences, more, error = (
        line.strip() for line in run_command("list").splitlines()
    )
    assert (broken, nightly, description) == (
        "broken: enabled",
        "nightly: enabled",
        "at 03:00 every day (Europe/Berlin)",
    )
    assert "the minute must be 0 to 59" in problem
    assert last == "last run: 2026-07-01 03:00:00+02:00"
    assert occurrences.startswith("next runs: ")
    assert (occurrences + more).count(" 03:00:00+0") == 5
    assert error == r"error: the\nreason"


def test_disabled_schedule_can_be_run_by_name() -> None:
    create_schedule(enabled=False)
    assert run_command("list", "nightly").splitlines()[0] == "nightly: disabled"
    assert run_command("run", "nightly", "--by", "anna") == f"Enqueued job {Job.objects.get().pk}.\n"
    assert [event.actor for event in Event.objects.all()] == [
        "anna",
        "anna",
    ]  # Of the job and of the schedule.
    assert "last job: " in run_command("list", "nightly")
    create_schedule("only", task=f"{__name__}.unique_task")
    run_command("run", "only")
    assert "already has the same unique key" in run_command("run", "only")


def test_schedule_can_be_selected_by_last_part_of_its_name() -> None:
    """Schedules declared in code are named after the task's dotted path by default."""
    create_schedule("shop.tasks.clean_up")
    assert run_command("list", "clean_up").startswith("shop.tasks.clean_up: enabled")
    assert run_command("run", "tasks.clean_up").startswith("Enqueued job ")
    create_schedule("blog.tasks.clean_up")
    with pytest.raises(CommandError, match="There is no schedule 'clean_up'"):
        run_command("run", "clean_up")
    create_schedule("clean_up")
    assert run_command("list", "clean_up").startswith("clean_up: enabled")


def test_list_warns_about_a_declared_schedule_until_it_is_saved(declared_schedule: None, capsys) -> None:
    create_schedule()
    run_command("list")
    warning = (
        "Schedule weekly has not been saved to the database, so it will not run. Run `manage.py migrate`"
    )
    assert warning in capsys.readouterr().err
    run_command("sync")
    run_command("list")
    assert capsys.readouterr().err == ""


def test_sync_saves_declared_schedules(declared_schedule: None) -> None:
    assert "There are no schedules" in run_command("list")
    assert "weekly" in run_command("sync")
    assert Schedule.objects.get(name="weekly").rule == "0 4 * * SUN"
    assert run_command("sync") == "nothing has changed\n"


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (["list", "unknown"], 2, "There is no schedule 'unknown'. See `manage.py pgqueue schedules list`"),
        (["run", "nul\x00"], 2, "There is no schedule"),
        (["run", ""], 2, "There is no schedule"),
        (["run", "gone"], 1, "'gone' cannot enqueue a job"),
    ],
)
def test_unknown_schedule_or_task_fails_without_enqueueing(args: list[str], code: int, message: str) -> None:
    create_schedule()
    create_schedule("gone", task=f"{__name__}.gone")
    with pytest.raises(CommandError, match=message) as excinfo:
        run_command(*args)
    assert excinfo.value.returncode == code
    assert not Job.objects.exists()


def test_sync_fails_on_name_conflict(declared_schedule: None) -> None:
    create_schedule("weekly")
    with pytest.raises(CommandError, match="conflicts with a manually created schedule") as excinfo:
        run_command("sync")
    assert excinfo.value.returncode == 1
