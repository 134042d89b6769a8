"""Tests for the SCHEDULES and SCHEDULES_ENABLED options."""

import os
import subprocess
import sys
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from django_pgqueue import Cron, Every, operations, task
from django_pgqueue.checks import check_queue_configuration
from django_pgqueue.models import Job, Schedule
from django_pgqueue.tasks import schedules
from tests.worker.batches import run_worker

HOUR = timedelta(hours=1)


@task(aliases=["former.add"])
def add(a: int = 0, b: int = 0) -> int:
    return a + b


ENTRY = {"task": add.module_path, "schedule": HOUR}


@pytest.fixture
def set_options(settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that replaces the backend's options. No task declares a schedule."""
    monkeypatch.setattr(schedules, "_DECLARED", {})

    def replace_options(**options: Any) -> None:
        settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}

    return replace_options


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        ("0 3 * * *", {"rule": "0 3 * * *"}),
        ("@Daily", {"rule": "0 0 * * *"}),
        (HOUR, {"rule": "every hour"}),
        (Cron("@weekly", tz="Asia/Tokyo"), {"rule": "0 0 * * 0", "time_zone": "Asia/Tokyo"}),
        (Every(HOUR, overlap="skip", kwargs={"b": 1}), {"overlap": "skip", "kwargs": {"b": 1}}),
    ],
)
def test_schedules_option_accepts_each_type_of_rule(set_options, schedule, expected) -> None:
    set_options(SCHEDULES={"sum": {**ENTRY, "schedule": schedule}})
    declaration = schedules.get_declared_schedules()["sum"]
    assert {name: getattr(declaration, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("@daily", "must be a dict"),
        (("shop.tasks.add", "@daily", ["secret"]), "'task' and 'schedule', not tuple."),
        ({"schedule": HOUR}, "'task' must be an import path"),
        ({**ENTRY, "options": {}}, "Unknown key 'options'"),
        ({**ENTRY, "task": f"{__name__}.gone"}, "cannot be imported"),
        ({**ENTRY, "schedule": 30}, "a Cron or an Every, not 30"),
        ({**ENTRY, "schedule": "0 24 * * *"}, "the hour must be 0 to 23"),
        ({**ENTRY, "schedule": "@reboot"}, "The nicknames are @hourly"),
        ({**ENTRY, "schedule": Every(HOUR, name="other")}, "Remove name='other'"),
        ({**ENTRY, "schedule": Every(HOUR, kwargs={"a": 1}), "kwargs": {}}, "kwargs is set twice"),
        ({**ENTRY, "args": "12"}, "'args' must be a list"),
        ({**ENTRY, "args": [1, 2, 3]}, "too many positional arguments"),
        ({**ENTRY, "queue": None}, "'queue' must be the name of a queue"),
        ({**ENTRY, "args": "secret"}, "'args' must be a list or a tuple, not str"),
        ({**ENTRY, "queue": "typo"}, "Queue 'typo' is not valid"),
    ],
)
def test_invalid_schedules_entry_fails_system_check(set_options, entry, message) -> None:
    set_options(SCHEDULES={"sum": entry, "valid": ENTRY})
    (error,) = check_queue_configuration()
    assert error.id == "django_pgqueue.E020"
    assert "['SCHEDULES']['sum']" in error.msg and message in error.msg


def test_same_schedule_name_in_settings_and_on_task_fails_system_check(set_options) -> None:
    set_options(SCHEDULES={"sum": ENTRY})
    schedules.register_schedules(add, (Cron("@daily", name="sum"),))
    assert [error.id for error in check_queue_configuration()] == ["django_pgqueue.E014"]


@pytest.mark.slow
def test_cron_and_every_can_be_created_before_settings_are_configured() -> None:
    code = "import datetime, django_pgqueue as q; q.Cron('@daily'); q.Every(datetime.timedelta(1))"
    subprocess.run([sys.executable, "-c", code], env={**os.environ, "DJANGO_SETTINGS_MODULE": ""}, check=True)


@pytest.mark.django_db(transaction=True)
def test_worker_runs_schedule_from_settings_only_while_schedules_are_enabled(set_options) -> None:
    entry = {**ENTRY, "task": "former.add", "args": (1,), "kwargs": {"b": 2}, "queue": "receipts"}
    set_options(SCHEDULES={"sum": entry}, SCHEDULES_ENABLED=False)
    operations.sync_schedules()
    Schedule.objects.update(next_run_at=timezone.now() - HOUR)
    run_worker()
    assert not Job.objects.exists()
    assert not operations.schedule_status(["sum"])[0].is_overdue

    set_options(SCHEDULES={"sum": entry})
    assert operations.schedule_status(["sum"])[0].is_overdue
    run_worker("--queue-name", "receipts")
    assert Job.objects.values_list("task", "queue", "result").get() == (add.module_path, "receipts", 3)
