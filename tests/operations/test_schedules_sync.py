"""Tests for syncing schedules declared in code to the database."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from decimal import Decimal
from typing import Any
from uuid import uuid4

import pytest
from django.db import connection, connections
from django.test import modify_settings

from django_pgqueue import operations, task
from django_pgqueue.models import Schedule
from django_pgqueue.operations import run_schedule
from django_pgqueue.operations.schedules import SyncResult, sync_schedules
from django_pgqueue.policies.schedules import ScheduleSyncChecker
from django_pgqueue.serialization import get_payload_arguments
from django_pgqueue.tasks import registry
from django_pgqueue.tasks import schedules as tasks_schedules
from django_pgqueue.tasks.schedules import Cron, Every, get_declared_schedules

pytestmark = pytest.mark.django_db(transaction=True)

Declare = Callable[..., None]


@task
def clean(what: str = "all") -> str:
    return what


@pytest.fixture
def declare(monkeypatch: pytest.MonkeyPatch) -> Declare:
    """Return a function that replaces the schedules declared in code."""
    monkeypatch.setattr(tasks_schedules, "_DECLARED", {})
    return lambda *schedules: tasks_schedules.register_schedules(clean, schedules)


def nightly(rule: str = "0 3 * * *", **options: Any) -> Cron:
    return Cron(rule, **{"name": "nightly", **options})


def get_schedule() -> Schedule:
    return Schedule.objects.get(name="nightly")


def test_sync_creates_each_schedule_once(declare: Declare) -> None:
    declare(nightly(tz="Europe/Berlin", kwargs={"what": "half"}), Every(timedelta(minutes=5)))
    assert sync_schedules() == SyncResult(added=("nightly", f"{__name__}.clean"))
    assert not sync_schedules()
    schedule = get_schedule()
    assert (schedule.task, schedule.rule, schedule.time_zone) == (
        f"{__name__}.clean",
        "0 3 * * *",
        "Europe/Berlin",
    )
    assert schedule.arguments == {"args": [], "kwargs": {"what": "half"}}
    assert schedule.enabled and schedule.next_run_at is None
    assert Schedule.objects.get(name=f"{__name__}.clean").rule == "every 5 minutes"


def test_sync_keeps_manual_edits_to_fields_unchanged_in_code(declare: Declare) -> None:
    declare(nightly())
    sync_schedules()
    Schedule.objects.update(catch_up="all", overlap="skip", next_run_at="2100-01-01T03:00Z")
    operations.disable_schedule("nightly")
    declare(nightly(kwargs={"what": "half"}))
    assert sync_schedules() == SyncResult(changed=("nightly",))
    schedule = get_schedule()
    assert (schedule.enabled, schedule.catch_up, schedule.overlap) == (False, "all", "skip")
    assert schedule.next_run_at is not None
    declare(nightly("0 4 * * *", catch_up="none"))
    sync_schedules()
    schedule = get_schedule()
    assert (schedule.enabled, schedule.catch_up, schedule.overlap) == (False, "none", "skip")
    assert schedule.next_run_at is None


@pytest.mark.parametrize("name", ["nightly", "renamed"])
def test_sync_keeps_edited_arguments_if_only_their_layout_changes(declare: Declare, name: str) -> None:
    declare(nightly(kwargs={"what": {"7": 1, "b": 2}}))
    sync_schedules()
    declared = get_schedule().declared["arguments"]
    Schedule.objects.update(arguments={"args": [], "kwargs": {"what": {"7": 10, "b": 20}}})
    for what, expected in [({"b": 2, 7: 1}, {"b": 20, 7: 10}), ({"7": 1, "b": 2}, {"7": 10, "b": 20})]:
        declare(nightly(name=name, kwargs={"what": what}))
        sync_schedules()
        schedule = Schedule.objects.get()
        assert repr(get_payload_arguments(schedule.arguments)) == repr(([], {"what": expected}))
        assert schedule.declared["arguments"] == declared  # Older code overwrites the edit if this differs.
        assert not sync_schedules()


def test_removed_schedule_is_disabled_until_declared_again(declare: Declare) -> None:
    declare(nightly())
    sync_schedules()
    declare()
    assert sync_schedules() == SyncResult(disabled=("nightly",))
    assert (get_schedule().enabled, get_schedule().error, get_schedule().declared) == (False, "", {})
    assert "nightly" not in [problem.subject for problem in operations.overview().problems]
    assert not sync_schedules()
    declare(nightly())
    assert sync_schedules() == SyncResult(enabled=("nightly",))
    assert (get_schedule().enabled, get_schedule().error) == (True, "")


def test_manually_disabled_schedule_stays_disabled_when_redeclared(declare: Declare) -> None:
    declare(nightly())
    sync_schedules()
    operations.disable_schedule("nightly")
    for schedules in ((), (nightly(),)):
        declare(*schedules)
        sync_schedules()
        assert not get_schedule().enabled


def test_sync_reenables_schedule_disabled_by_error(declare: Declare) -> None:
    declare(nightly())
    sync_schedules()
    Schedule.objects.update(enabled=False, error="the schedule's task could not be imported")
    assert sync_schedules() == SyncResult(enabled=("nightly",))
    assert (get_schedule().enabled, get_schedule().error) == (True, "")


def test_name_conflict_with_manual_schedule_raises_and_keeps_row(
    declare: Declare,
) -> None:
    Schedule.objects.create(name="nightly", task="shop.tasks.other", rule="0 5 * * *")
    before = Schedule.objects.values().get()
    declare(nightly(), nightly(name="other"))
    with pytest.raises(
        ValueError, match=rf"'nightly' of {__name__}.clean conflicts with .* schedule of shop.tasks.other"
    ):
        sync_schedules()
    assert Schedule.objects.filter(name="nightly").values().get() == before
    assert Schedule.objects.filter(name="other").exists()


def test_sync_ignores_schedules_of_other_projects(declare: Declare) -> None:
    declaration = {"task": "billing.tasks.invoice", "rule": "0 3 * * *"}
    Schedule.objects.create(name="invoices", declared=declaration, **declaration)
    declare(nightly())
    assert sync_schedules() == SyncResult(added=("nightly",))
    assert Schedule.objects.get(name="invoices").enabled


def test_sync_keeps_schedule_whose_module_fails_to_import(
    declare: Declare, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare(nightly())
    sync_schedules()
    declare()
    monkeypatch.setitem(registry._IMPORT_RESULTS, __name__, ImportError("no such name"))
    monkeypatch.setattr(registry, "get_task_modules", lambda: [__name__])
    synced = sync_schedules()
    assert synced == SyncResult(kept=("nightly",))
    assert "a task module cannot be imported: nightly" in str(synced)
    assert get_schedule().enabled


def test_concurrent_syncs_create_no_duplicates(declare: Declare) -> None:
    declare(*(nightly(name=f"s{number}") for number in range(50)))

    def sync(_: int) -> SyncResult:
        try:
            return sync_schedules()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(4) as pool:
        assert len(list(pool.map(sync, range(8)))) == 8
    assert Schedule.objects.count() == 50


def test_sync_skips_tasks_that_use_another_database(declare: Declare, settings: Any) -> None:
    declare(nightly())
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"DATABASE": "other"}}}
    assert not sync_schedules(using="default")
    assert connection.alias == "default" and not Schedule.objects.exists()


def test_removed_schedule_is_disabled_despite_import_error_in_another_app(
    declare: Declare, monkeypatch
) -> None:
    declare(nightly())
    sync_schedules()
    declare()
    monkeypatch.setitem(registry._IMPORT_RESULTS, "django.contrib.auth.tasks", ImportError("celery"))
    assert sync_schedules() == SyncResult(disabled=("nightly",))


def test_schedule_of_removed_app_is_disabled_and_its_error_cleared(declare: Declare) -> None:
    declare(nightly())
    sync_schedules()
    Schedule.objects.update(task="removed_app.tasks.clean", error="the task could not be imported")
    declare()
    assert sync_schedules() == SyncResult(disabled=("nightly",))
    assert (get_schedule().enabled, get_schedule().error) == (False, "")


def test_invalid_schedule_setting_does_not_disable_the_saved_schedule(
    declare: Declare, settings: Any
) -> None:
    entry = {"task": clean.module_path, "schedule": "@daily"}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"SCHEDULES": {"nightly": entry}}}}
    sync_schedules()
    entry["schedule"] = "0 24 * * *"
    with pytest.raises(ValueError, match="the hour must be"):
        sync_schedules()
    assert get_schedule().enabled


def test_schedule_arguments_keep_their_types(declare: Declare) -> None:
    kwargs = {"what": [uuid4(), Decimal("1.50"), {"__pgqueue_type__": "decimal", "value": "1"}]}
    declare(nightly(kwargs=kwargs))
    sync_schedules()
    assert sync_schedules() == SyncResult()
    assert run_schedule("nightly").kwargs == kwargs


def test_renamed_schedules_keep_their_rows(declare: Declare) -> None:
    declare(nightly(name="a"), nightly("0 9 * * *", name="b"), nightly(name="c", kwargs={"what": "old"}))
    sync_schedules()
    before = dict(Schedule.objects.values_list("name", "pk"))
    declare(nightly("0 9 * * *", name="x"), nightly(name="y"), nightly(name="z", kwargs={"what": "new"}))
    assert sync_schedules() == SyncResult(renamed=("x", "y"), added=("z",), disabled=("c",))
    after = dict(Schedule.objects.values_list("name", "pk"))
    assert (after["x"], after["y"]) == (before["b"], before["a"])


@task
def tidy() -> None: ...


def test_schedule_keeps_its_state_through_task_rename_and_rollback(declare: Declare, monkeypatch) -> None:
    declare(Cron("@daily"))
    sync_schedules()
    Schedule.objects.update(enabled=False, next_run_at="2100-01-01T00:00Z", last_job_id=7)
    state = Schedule.objects.values("pk", "enabled", "next_run_at", "last_job_id").get()
    for version, aliases in [(tidy, {clean.module_path: tidy.module_path}), (clean, {})]:
        monkeypatch.setattr(registry, "_ALIASES", aliases)
        monkeypatch.setattr(tasks_schedules, "_DECLARED", {})
        tasks_schedules.register_schedules(version, (Cron("@daily"),))
        assert sync_schedules() == SyncResult(renamed=(version.module_path,))
        assert Schedule.objects.get(**state).task == version.module_path


def test_worker_warns_once_about_each_unsaved_schedule(
    declare: Declare, caplog, django_assert_num_queries
) -> None:
    declare(nightly(), nightly(name="changed"))
    sync_schedules()
    Schedule.objects.update(overlap="skip")  # An operator's edit is not a reason to warn.
    declare(nightly(), nightly("@hourly", name="changed"), nightly(name="new"))
    checker = ScheduleSyncChecker(using="default")
    assert checker.run_once() == 2
    assert "Schedule changed differs between the code and the database" in caplog.text
    assert "Schedule new has not been saved" in caplog.text
    with django_assert_num_queries(0):
        assert checker.run_once() == 0


def test_unsaved_schedule_warning_suggests_migrate_and_task_modules(
    declare: Declare, monkeypatch, caplog
) -> None:
    declare(nightly(name="new"))
    declaration = replace(get_declared_schedules()["new"], task="company.jobs.send")
    monkeypatch.setattr(
        "django_pgqueue.policies.schedules.get_declared_schedules", lambda: {"new": declaration}
    )
    ScheduleSyncChecker(using="default").run_once()
    (message,) = caplog.messages
    advice = "If that does not help, add 'company.jobs' to TASK_MODULES first."
    assert message.endswith(f"Run `manage.py migrate` with the current code. {advice}")


def test_schedule_of_uninstalled_app_is_disabled_without_importing_its_files(
    declare: Declare, monkeypatch
) -> None:
    declare(nightly())
    with modify_settings(INSTALLED_APPS={"append": __package__}):
        sync_schedules()
    declare()
    imported: list[str] = []
    monkeypatch.setattr(registry, "get_project_module_names", lambda: {"tests"})
    monkeypatch.setattr(registry, "_IMPORT_RESULTS", {})
    monkeypatch.setattr(registry, "import_module", imported.append)
    assert sync_schedules() == SyncResult(disabled=("nightly",))
    assert not sync_schedules()
    assert imported and __name__ not in imported


@pytest.mark.parametrize("update_fields", [None, ["enabled"]])
def test_sync_does_not_enable_failing_schedule_that_was_disabled_with_save(
    declare: Declare, update_fields
) -> None:
    declare(nightly())
    sync_schedules()
    Schedule.objects.update(error="the task could not be imported")
    schedule = get_schedule()
    schedule.enabled = False
    schedule.save(update_fields=update_fields)
    sync_schedules()
    assert not get_schedule().enabled
