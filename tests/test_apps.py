"""Tests for synchronizing the schedules declared in code after `migrate`."""

import logging
from io import StringIO
from pathlib import Path

import pytest
from django.core.management import call_command
from django.db.migrations.loader import MigrationLoader

from django_pgqueue import operations, task
from django_pgqueue.apps import sync_schedules_after_migrate
from django_pgqueue.models import Job, JobStats, Schedule
from django_pgqueue.tasks import schedules
from django_pgqueue.tasks.schedules import Cron

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@task
def clean() -> None: ...


@pytest.fixture(autouse=True)
def declared_schedule(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the schedule registry with a single nightly schedule."""
    monkeypatch.setattr(schedules, "_DECLARED", {})
    schedules.register_schedules(clean, (Cron("0 3 * * *", name="nightly"),))


def test_migrate_syncs_schedules_only_on_queue_database() -> None:
    out = StringIO()
    call_command("migrate", database="other", stdout=out)
    assert "Schedules" not in out.getvalue()
    assert not Schedule.objects.exists() and not Schedule.objects.using("other").exists()
    call_command("migrate", stdout=out)
    assert "Schedules declared in code: added: nightly" in out.getvalue()
    assert Schedule.objects.get().enabled


def test_schedule_sync_is_skipped_on_reverse_migration_or_missing_table(
    caplog: pytest.LogCaptureFixture,
) -> None:
    sync_schedules_after_migrate(using="default", plan=[("the newest", True)])
    for at_end in (False, True):
        before = MigrationLoader(None).project_state(("django_pgqueue", "0001_initial"), at_end=at_end).apps
        sync_schedules_after_migrate(using="default", apps=before)
    assert not Schedule.objects.exists()
    assert not [record for record in caplog.records if record.name == "django_pgqueue"]


def test_schedule_name_conflict_is_logged_and_migrate_continues(
    caplog: pytest.LogCaptureFixture,
) -> None:
    Schedule.objects.create(name="nightly", task="shop.tasks.other", rule="0 5 * * *")
    call_command("migrate", verbosity=0)
    (line,) = [record for record in caplog.records if record.name == "django_pgqueue"]
    assert line.levelno == logging.ERROR and "shop.tasks.other" in line.getMessage()


@pytest.mark.compat
@pytest.mark.parametrize("format", ["json", "xml", "yaml"])
def test_dump_with_natural_keys_loads_into_migrated_database(tmp_path: Path, format: str) -> None:
    call_command("migrate", verbosity=0)
    Schedule.objects.update(enabled=False)
    name = Schedule.objects.get().name
    operations.run_schedule(name)
    call_command("runworker", batch=True, verbosity=0)
    runs = operations.schedule_runs(name)
    fixture = str(tmp_path / f"dump.{format}")
    call_command(
        "dumpdata",
        "django_pgqueue",
        use_natural_primary_keys=True,
        format=format,
        output=fixture,
        verbosity=0,
    )
    call_command("flush", interactive=False, verbosity=0)  # Like `migrate`, this creates the schedule.
    assert Schedule.objects.get().enabled
    Schedule.objects.update(id=10**9)  # The two databases need not agree on the ID.

    call_command("loaddata", fixture, verbosity=0)

    assert not Schedule.objects.get().enabled
    assert [run.job_id for run in operations.schedule_runs(name)] == [runs[0].job_id]
    job = Job.objects.get()
    stats = JobStats.objects.get(done=1)  # The claim may have been counted in the previous minute's row.
    assert (job.state, len(job.worker_ids), sum(stats.run_histogram)) == ("done", 1, 1)
