"""Tests for syncing schedules declared in code to the database."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, connections

from django_pgqueue import operations, task
from django_pgqueue.models import Schedule
from django_pgqueue.operations.schedules import REMOVED_FROM_CODE_ERROR, SyncResult, sync_schedules
from django_pgqueue.tasks import registry
from django_pgqueue.tasks import schedules as tasks_schedules
from django_pgqueue.tasks.schedules import Cron, Every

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


def test_sync_keeps_manual_change_until_code_changes_same_field(declare: Declare) -> None:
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


def test_removed_schedule_is_disabled_until_declared_again(declare: Declare) -> None:
    declare(nightly())
    sync_schedules()
    declare()
    assert sync_schedules() == SyncResult(disabled=("nightly",))
    assert (get_schedule().enabled, get_schedule().error, get_schedule().declared) == (
        False,
        REMOVED_FROM_CODE_ERROR,
        {},
    )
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
        ValueError, match=rf"'nightly' \(declared for {__name__}.clean, exists for shop.tasks.other"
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


def test_sync_disables_nothing_after_import_error(declare: Declare, monkeypatch: pytest.MonkeyPatch) -> None:
    declare(nightly())
    sync_schedules()
    declare()
    monkeypatch.setitem(registry._IMPORT_RESULTS, "shop.tasks", "ImportError: no such name")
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
