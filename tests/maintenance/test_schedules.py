"""Tests that workers correct the stored schedules, without disturbing a deploy."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue import Cron, operations
from django_pgqueue.maintenance import schedules
from django_pgqueue.maintenance.schedules import ScheduleCorrector
from django_pgqueue.models import Job, Schedule, Worker
from django_pgqueue.policies import schedule_sync
from django_pgqueue.tasks import registry
from django_pgqueue.tasks import schedules as declarations
from tests.support.schedules import create_schedule, nightly, now, run_scheduler
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

Code = tuple[Cron, ...]
NONE: Code = ()
THREE = (Cron("0 3 * * *", name="s"),)
FOUR = (Cron("0 4 * * *", name="s"),)
RENAMED = (Cron("0 3 * * *", name="t"),)
releases = pytest.mark.parametrize(
    ("old", "new"),
    [(NONE, THREE), (THREE, FOUR), (THREE, RENAMED), (THREE, NONE)],
    ids=["added", "changed", "renamed", "removed"],
)


@pytest.fixture(autouse=True)
def check_on_every_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(declarations, "_DECLARED", {})
    monkeypatch.setattr(registry, "_IMPORT_RESULTS", {})
    monkeypatch.setattr(schedules, "CHECK_SECONDS", 0)
    monkeypatch.setattr(schedules, "REVERSAL_GRACE_SECONDS", 0)


@dataclass
class FakeWorker:
    code: Code
    corrector: ScheduleCorrector

    def run(self) -> int:
        declarations.register_schedules(nightly, self.code)
        return self.corrector.run_once()

    def stop(self) -> None:
        Worker.objects.filter(pk=self.corrector.worker).delete()


def register(name: str, **columns: Any) -> None:
    Worker.objects.create(id=name, host="h", pid=1, concurrency=1, **columns)


def start(name: str, code: Code) -> FakeWorker:
    declarations.register_schedules(nightly, code)
    worker = FakeWorker(code, ScheduleCorrector(worker=name, dead_after=timedelta(hours=1), using="default"))
    register(name)
    worker.run()
    return worker


def migrate(code: Code) -> None:
    declarations.register_schedules(nightly, code)
    operations.sync_schedules()


def deploy_long_ago(code: Code) -> None:
    migrate(code)
    for row in Schedule.objects.all():
        row.last_sync["at"] -= schedule_sync.REVERSAL_SECONDS
        row.save()


def get_enabled() -> Code:
    return tuple(Cron(row.rule, name=row.name) for row in Schedule.objects.filter(enabled=True))


@releases
def test_new_worker_saves_its_schedules_once_the_old_workers_have_gone(old: Code, new: Code) -> None:
    deploy_long_ago(old)
    old_worker, new_worker = start("old", old), start("new", new)
    assert (old_worker.run(), new_worker.run(), get_enabled()) == (0, 0, old)
    old_worker.stop()
    assert (new_worker.run(), new_worker.run(), get_enabled()) == (1, 0, new)


@releases
def test_rolling_deploy_does_not_flap_and_rollback_restores_the_schedules(old: Code, new: Code) -> None:
    deploy_long_ago(old)
    old_worker = start("old", old)
    migrate(new)
    assert (old_worker.run(), get_enabled()) == (0, new)
    new_worker, restarted = start("new", new), start("restarted", old)
    assert (old_worker.run(), new_worker.run(), restarted.run(), get_enabled()) == (0, 0, 0, new)
    new_worker.stop()
    assert (old_worker.run(), restarted.run(), get_enabled()) == (0, 1, old)


@releases
def test_worker_undoes_the_migrate_of_an_old_container_after_a_delay(
    old: Code, new: Code, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy_long_ago(old)
    migrate(new)
    worker = start("new", new)
    migrate(old)
    with monkeypatch.context() as patch:
        patch.setattr(schedules, "REVERSAL_GRACE_SECONDS", 3600)
        assert (worker.run(), get_enabled()) == (0, old)
    assert (worker.run(), get_enabled()) == (1, new)


@releases
def test_rollback_with_migrate_stays_once_one_of_its_workers_has_started(old: Code, new: Code) -> None:
    deploy_long_ago(old)
    migrate(new)
    new_worker = start("new", new)
    migrate(old)
    start("old", old)
    assert (new_worker.run(), get_enabled()) == (0, old)


@releases
@pytest.mark.parametrize("is_rollback_migrated", [True, False])
def test_old_worker_does_not_undo_a_release_that_is_deployed_again(
    old: Code, new: Code, is_rollback_migrated: bool
) -> None:
    deploy_long_ago(old)
    migrate(new)
    if is_rollback_migrated:
        migrate(old)
    old_worker = start("old", old)
    assert get_enabled() == old
    migrate(new)
    assert (old_worker.run(), get_enabled()) == (0, new)


@releases
def test_worker_undoes_the_migrate_of_each_old_container(old: Code, new: Code) -> None:
    deploy_long_ago(old)
    migrate(new)
    worker = start("new", new)
    for _ in range(3):
        migrate(old)
        assert (worker.run(), get_enabled()) == (1, new)


def test_rollback_is_restored_by_a_worker_that_was_starting_when_it_was_undone() -> None:
    deploy_long_ago(THREE)
    migrate(FOUR)
    new_worker = start("new", FOUR)
    migrate(THREE)
    corrector = ScheduleCorrector(worker="old", dead_after=timedelta(hours=1), using="default")
    assert new_worker.run() == 1
    register("old")
    new_worker.stop()
    assert (FakeWorker(THREE, corrector).run(), get_enabled()) == (1, THREE)


def test_occurrence_runs_although_an_old_container_had_disabled_its_schedule() -> None:
    migrate(THREE)
    worker = start("new", THREE)
    run_scheduler()
    migrate(NONE)
    Schedule.objects.update(next_run_at=now() - timedelta(days=1))
    worker.run()
    run_scheduler()
    assert Job.objects.count() == 1


def test_worker_undoes_a_sync_by_a_release_that_records_no_versions() -> None:
    migrate(THREE)
    worker = start("new", THREE)
    Schedule.objects.update(declared={}, enabled=False, disabled_by_sync=True)
    assert (worker.run(), get_enabled()) == (1, THREE)


@pytest.mark.parametrize(
    ("columns", "is_added"),
    [
        ({}, False),
        ({"seen_at": Now() - timedelta(hours=2)}, True),
        ({"schedules": {"project": "other.settings", "versions": {}}}, True),
    ],
    ids=["no report", "dead", "other project"],
)
def test_only_live_workers_of_the_project_delay_a_new_schedule(
    columns: dict[str, Any], is_added: bool
) -> None:
    register("other", **columns)
    start("new", THREE)
    assert Schedule.objects.exists() == is_added


def test_worker_writes_nothing_without_a_difference() -> None:
    code = (Cron("@daily", name="s", kwargs={"what": {"long key": 1e20, "b": [1.0, -0.0, 2**70, "é"]}}),)
    migrate(code)
    Schedule.objects.update(overlap="skip")
    worker = start("new", code)
    with CaptureQueriesContext(connection) as queries:
        assert worker.run() == 0
    assert len(queries) == 2 and not any("UPDATE" in query["sql"] for query in queries)


@pytest.mark.parametrize(
    ("disable", "is_enabled_by_migrate"),
    [
        (lambda: operations.disable_schedule("s"), False),
        (lambda: Schedule.objects.update(enabled=False, error="invalid"), True),
    ],
    ids=["by an operator", "by an error"],
)
def test_worker_does_not_enable_a_disabled_schedule(
    disable: Callable[[], object], is_enabled_by_migrate: bool
) -> None:
    migrate(THREE)
    disable()
    start("new", FOUR)
    assert Schedule.objects.values_list("rule", "enabled").get() == ("0 4 * * *", False)
    migrate(FOUR)
    assert Schedule.objects.get().enabled == is_enabled_by_migrate


@releases
def test_worker_with_schedules_turned_off_neither_corrects_nor_delays(
    old: Code, new: Code, settings: Any
) -> None:
    migrate(old)
    tasks = settings.TASKS
    settings.TASKS = {"default": {**tasks["default"], "OPTIONS": {"SCHEDULES_ENABLED": False}}}
    start("off", new), start("off and old", old)
    assert get_enabled() == old
    settings.TASKS = tasks
    start("on", new)
    assert get_enabled() == new


def test_worker_leaves_a_manual_schedule_alone() -> None:
    create_schedule("s")
    before = Schedule.objects.values().get()
    assert start("new", THREE).run() == 0
    assert Schedule.objects.values().get() == before


def test_worker_with_an_import_error_removes_no_schedule() -> None:
    migrate(THREE)
    registry._IMPORT_RESULTS["django.contrib.auth.tasks"] = ImportError("missing library")
    start("new", NONE)
    assert get_enabled() == THREE


def test_worker_with_other_settings_removes_no_schedule() -> None:
    migrate(THREE)
    Schedule.objects.update(
        declared=Schedule.objects.get().declared | {"settings_module": "site.web_settings"}
    )
    start("new", NONE)
    assert get_enabled() == THREE


def test_schedule_that_only_a_job_has_imported_is_not_added() -> None:
    worker = start("new", NONE)
    worker.code = THREE
    assert (worker.run(), get_enabled()) == (0, NONE)


def test_schedule_is_renamed_in_a_module_that_only_its_row_names() -> None:
    migrate(THREE)
    declarations.register_schedules(nightly, NONE)  # The worker starts without the module.
    corrector = ScheduleCorrector(worker="new", dead_after=timedelta(hours=1), using="default")
    register("new")
    assert (FakeWorker(RENAMED, corrector).run(), get_enabled()) == (1, RENAMED)


def test_refused_write_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_schedule ADD CONSTRAINT refuse CHECK (false)")
        try:
            assert start("new", THREE).run() == 0
        finally:
            cursor.execute("ALTER TABLE django_pgqueue_schedule DROP CONSTRAINT refuse")
    assert caplog.text.count("Could not compare the stored schedules") == 1


def test_batch_worker_saves_a_changed_schedule(caplog: pytest.LogCaptureFixture) -> None:
    migrate(THREE)
    declarations.register_schedules(nightly, FOUR)
    run_worker("--pool=threads")
    assert get_enabled() == FOUR
    assert "differs between the code and the database" not in caplog.text


def test_corrected_schedule_starts_without_another_pass_of_the_scheduler() -> None:
    migrate(THREE)
    start("batch", FOUR)
    assert Schedule.objects.get().next_run_at > now()
