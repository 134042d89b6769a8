"""What `migrate` does besides the tables: it writes the code's schedules, and harms nothing."""

from __future__ import annotations

import logging
from io import StringIO

import pytest
from django.core.management import call_command
from django.db.migrations.loader import MigrationLoader

from django_pgqueue import task
from django_pgqueue.apps import sync_schedules_after_migrate
from django_pgqueue.models import Schedule
from django_pgqueue.tasks import schedules
from django_pgqueue.tasks.schedules import Cron

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@task
def clean() -> None: ...


@pytest.fixture(autouse=True)
def declared(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the code have one schedule."""
    monkeypatch.setattr(schedules, "_DECLARED", {})
    schedules.register_schedules(clean, (Cron("0 3 * * *", name="nightly"),))


def test_migrate_writes_the_codes_schedules_to_the_queues_database_alone() -> None:
    out = StringIO()
    call_command("migrate", database="other", stdout=out)
    assert "Schedules" not in out.getvalue()
    assert not Schedule.objects.exists() and not Schedule.objects.using("other").exists()
    call_command("migrate", stdout=out)
    assert "Schedules declared in code: added: nightly" in out.getvalue()
    assert Schedule.objects.get().enabled


def test_backwards_and_before_its_table_there_is_nothing_to_write(caplog: pytest.LogCaptureFixture) -> None:
    sync_schedules_after_migrate(using="default", plan=[("the newest", True)])
    before = MigrationLoader(None).project_state(("django_pgqueue", "0001_initial"), at_end=False).apps
    sync_schedules_after_migrate(using="default", apps=before)
    assert not Schedule.objects.exists()
    assert not [record for record in caplog.records if record.name == "django_pgqueue"]


def test_a_name_that_people_have_taken_is_an_error_in_the_log_and_migrate_goes_on(
    caplog: pytest.LogCaptureFixture,
) -> None:
    Schedule.objects.create(name="nightly", task="shop.tasks.other", rule="0 5 * * *")
    call_command("migrate", verbosity=0)
    (line,) = [record for record in caplog.records if record.name == "django_pgqueue"]
    assert line.levelno == logging.ERROR and "shop.tasks.other" in line.getMessage()
