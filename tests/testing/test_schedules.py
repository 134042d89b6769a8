"""Tests for fire_schedule()."""

from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import Any

import freezegun
import pytest
import time_machine

from django_pgqueue import Cron, operations, task
from django_pgqueue.models import Job, Schedule
from django_pgqueue.policies.schedules import Scheduler
from django_pgqueue.testing import fire_schedule, run_jobs

AT = datetime(2030, 1, 1, 5, tzinfo=UTC)
IMMEDIATE = "django_pgqueue.testing.ImmediateBackend"


@task(takes_context=True)
def report(context: Any, days: int = 0) -> list[Any]:
    return [context.scheduled_for.isoformat(), days]


@task
def unscheduled() -> None: ...


def declare(settings: Any, **schedules: Any) -> None:
    tasks = deepcopy(settings.TASKS)
    tasks["default"].setdefault("OPTIONS", {})["SCHEDULES"] = {
        name: {"task": report.module_path, "schedule": schedule, "args": [7]}
        for name, schedule in schedules.items()
    }
    settings.TASKS = tasks


@pytest.fixture(autouse=True)
def morning_schedule(settings: Any) -> None:
    declare(settings, morning=Cron("0 6 * * *", tz="Europe/Berlin"))


@pytest.mark.parametrize(
    "transaction",
    [pytest.param(each, marks=pytest.mark.django_db(transaction=each)) for each in (False, True)],
)
@pytest.mark.parametrize("use_tz", [True, False])
def test_unsaved_schedule_fires_by_task_or_name(settings: Any, transaction: bool, use_tz: bool) -> None:
    settings.USE_TZ = use_tz
    fire_schedule(report, scheduled_for=AT)
    fire_schedule("morning", scheduled_for=AT.replace(hour=6, tzinfo=None))
    assert [attempt.value for attempt in run_jobs()] == [[AT.isoformat(), 7]] * 2
    assert not Schedule.objects.filter(name="morning").exists()


@pytest.mark.django_db
def test_job_matches_the_schedulers_job() -> None:
    operations.sync_schedules()
    Schedule.objects.filter(name="morning").update(next_run_at=datetime(2020, 1, 1, 5, tzinfo=UTC))
    Schedule.objects.filter(name="morning").update(arguments={"args": [3], "kwargs": {}})
    Scheduler(using="default").run_once()
    fire_schedule(report)
    first, second = Job.objects.values("task", "payload", "headers", "queue", "priority", "max_attempts")
    assert first == second


@pytest.mark.django_db
@pytest.mark.parametrize("freeze", [freezegun.freeze_time, lambda at: time_machine.travel(at, tick=False)])
def test_default_time_is_the_latest_occurrence(settings: Any, freeze: Any) -> None:
    declare(settings, morning=Cron("0 5 * * *", tz="UTC"), often=timedelta(minutes=5))
    later = AT + timedelta(hours=3)
    for now, name, expected in [(AT, "morning", AT), (later, "morning", AT), (later, "often", later)]:
        with freeze(now):
            fire_schedule(name)
            assert run_jobs()[0].value == [expected.isoformat(), 7]


@pytest.mark.django_db
def test_unknown_or_ambiguous_schedule_lists_the_choices() -> None:
    Schedule.objects.create(name="stored", task=report.module_path, rule="@daily")
    with pytest.raises(ValueError, match=r"several schedules.*\['morning', 'stored'\]"):
        fire_schedule(report)
    for unknown in ("mourning", unscheduled):
        with pytest.raises(ValueError, match=r"no schedule for.*'morning'.*'stored'"):
            fire_schedule(unknown)
    with pytest.raises(TypeError, match="Expected a task"):
        fire_schedule(report.func)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must be a datetime"):
        fire_schedule("morning", scheduled_for=AT.date())  # type: ignore[arg-type]


@pytest.mark.django_db
@pytest.mark.parametrize("is_immediate", [False, True])
def test_stored_schedule_fires(settings: Any, is_immediate: bool) -> None:
    Schedule.objects.create(
        name="stored", task=report.module_path, rule="@daily", arguments={"args": [], "kwargs": {"days": 2}}
    )
    if is_immediate:
        settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    result = fire_schedule("stored", scheduled_for=AT)
    assert (result.return_value if is_immediate else run_jobs()[0].value) == [AT.isoformat(), 2]


def test_immediate_backend_needs_no_database(settings: Any) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "BACKEND": IMMEDIATE}}
    assert fire_schedule(report, scheduled_for=AT).return_value == [AT.isoformat(), 7]
