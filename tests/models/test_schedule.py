"""Tests for validating and saving a `Schedule` outside the queue's admin."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.core.exceptions import ValidationError
from django.forms import modelform_factory

from django_pgqueue import JobContext, task
from django_pgqueue.models import Job, Schedule
from tests.support.schedules import NIGHTLY, create_schedule, now, run_scheduler

pytestmark = pytest.mark.django_db


@task(takes_context=True)
def report(context: JobContext, days: int) -> None: ...


@pytest.fixture
def discover_report(settings: Any) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"TASK_MODULES": [__name__]}}}


def test_full_clean_reports_invalid_rule_and_time_zone_beside_other_errors() -> None:
    with pytest.raises(ValidationError) as error:
        Schedule(name="report", rule="0 25 * * *", time_zone="Mars").full_clean()
    assert error.value.message_dict == {
        "task": ["This field cannot be blank."],
        "rule": ["'0 25 * * *': the hour must be 0 to 23, not '25'."],
        "time_zone": ["'Mars' is not a known time zone. Use a name such as 'Europe/Berlin'."],
    }


@pytest.mark.parametrize(
    ("data", "invalid_fields"),
    [
        ({"rule": "0 25 * * *"}, ["rule"]),
        ({"rule": "100%s"}, ["rule"]),
        ({"time_zone": "Europe"}, ["time_zone"]),
        ({"rule": "every 90 minutes", "time_zone": ""}, []),
        ({"rule": "0 22-23,0-2 * * SAT,SUN", "time_zone": "Europe/Berlin"}, []),
        ({"name": "other"}, []),
    ],
)
def test_model_form_validates_only_its_own_fields(data: dict[str, str], invalid_fields: list[str]) -> None:
    saved_without_validation = Schedule.objects.create(name="report", rule="never", time_zone="Mars")
    form = modelform_factory(Schedule, fields=list(data))(data, instance=saved_without_validation)
    assert list(form.errors.get_json_data()) == invalid_fields


def refresh(schedule: Schedule, **options: object) -> Schedule:
    schedule.refresh_from_db(**options)
    return schedule


@pytest.mark.parametrize(
    "load",
    [
        pytest.param(lambda created: created, id="created"),
        pytest.param(lambda created: Schedule.objects.get(), id="fetched"),
        pytest.param(lambda created: refresh(Schedule(pk=created.pk)), id="refreshed"),
        pytest.param(
            lambda created: refresh(Schedule.objects.only("name").get(), fields=["next_run_at"]),
            id="deferred",
        ),
        pytest.param(
            lambda created: Schedule(pk=created.pk, name="s", task=NIGHTLY, rule="every day"), id="built"
        ),
    ],
)
def test_saving_a_stale_schedule_keeps_its_runs(load: Callable[[Schedule], Schedule]) -> None:
    schedule = load(create_schedule(rule="every day", next_run_at=now()))
    run_scheduler()
    runs = Schedule.objects.values("next_run_at", "last_run_at", "last_job_id").get()
    for what in ("first", "second"):
        schedule.arguments = {"args": [what], "kwargs": {}}
        schedule.save()
        run_scheduler()
        assert Schedule.objects.get(**runs).arguments["args"] == [what]
    assert Job.objects.count() == 1


def test_save_writes_a_next_run_that_the_caller_has_set() -> None:
    schedule = create_schedule(next_run_at=now())
    for value in (now() + timedelta(days=1), None, schedule.next_run_at):
        schedule.next_run_at = value
        schedule.save()
        assert Schedule.objects.get().next_run_at == value


def test_saving_a_deleted_schedule_inserts_it_again() -> None:
    schedule = create_schedule(next_run_at=now())
    Schedule.objects.all().delete()
    schedule.save()
    assert Schedule.objects.get().next_run_at == schedule.next_run_at


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"args": [], "kwargs": {"days": 1, "hours": 1}}, "unexpected keyword argument 'hours'"),
        ({"args": [1, 2]}, "too many positional arguments"),
        ({}, "missing a required argument: 'days'"),
        ({"days": 1}, "Write the arguments as"),
        ({"args": "1"}, "Write the arguments as"),
        ([1], "Write the arguments as"),
    ],
)
@pytest.mark.usefixtures("discover_report")
def test_full_clean_refuses_arguments_that_the_task_lacks(arguments: object, message: str) -> None:
    with pytest.raises(ValidationError, match=message) as error:
        Schedule(name="s", task=report.module_path, rule="never", arguments=arguments).full_clean()
    assert error.value.message_dict.keys() == {"arguments", "rule"}


@pytest.mark.parametrize("path", [report.module_path, "only_workers.tasks.report"])
@pytest.mark.parametrize(
    "arguments", [{"args": (1,)}, {"args": [], "kwargs": {"days": 1}, "sensitive": ["days"]}]
)
@pytest.mark.usefixtures("discover_report")
def test_full_clean_accepts_a_valid_call_and_an_unknown_task(path: str, arguments: object) -> None:
    Schedule(name="s", task=path, rule="@daily", arguments=arguments).full_clean()


@pytest.mark.parametrize(
    ("data", "invalid_fields"),
    [
        ({"task": report.module_path}, []),  # The view can add the arguments after validation.
        ({"arguments": "{}"}, ["arguments"]),
        ({"rule": "@daily"}, []),
    ],
)
@pytest.mark.usefixtures("discover_report")
def test_model_form_checks_the_arguments_only_if_it_edits_them(
    data: dict[str, str], invalid_fields: list[str]
) -> None:
    form = modelform_factory(Schedule, fields=list(data))(
        data, instance=create_schedule(task=report.module_path)
    )
    assert list(form.errors) == invalid_fields
