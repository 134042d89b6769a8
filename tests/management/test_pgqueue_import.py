"""Tests for `pgqueue import`, using the real django-tasks-db package."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from io import StringIO
from pathlib import Path
from typing import Any

import psycopg
import pytest
from django.apps import apps
from django.conf import settings as django_settings
from django.contrib import admin
from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import connection, connections
from django.db.migrations.executor import MigrationExecutor
from django.test import override_settings

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from testproject import MANAGE
from testproject.lab.waiting import until
from testproject.shop.tasks import echo, send_receipt, summarize_orders
from tests.support.databases import build_database_url

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

LABEL = "django_tasks_database"
TABLE = "django_tasks_database_dbtaskresult"
SOURCE_TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend", "QUEUES": []}}
FUTURE = datetime(2090, 5, 4, 12, tzinfo=UTC)

PREVENT_DELETE_SQL = f"""
    CREATE FUNCTION no_delete() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no deletes'; END $$;
    CREATE TRIGGER no_delete BEFORE DELETE ON {TABLE} EXECUTE FUNCTION no_delete()
"""


class SourceRouter:
    """Route django-tasks-db to the "other" database."""

    def db_for_write(self, model: Any, **hints: Any) -> str | None:
        return "other" if model._meta.app_label == LABEL else None

    db_for_read = db_for_write


@task(unique_key="the only one")
def unique_task() -> None: ...


@pytest.fixture(scope="module")
def source_tables(django_db_setup: None, django_db_blocker: Any) -> Iterator[None]:
    """Apply the migrations of django-tasks-db to both databases."""
    with override_settings(INSTALLED_APPS=[*django_settings.INSTALLED_APPS, "django_tasks_db"]):
        with django_db_blocker.unblock():
            for alias in connections:
                executor = MigrationExecutor(connections[alias])
                executor.migrate(executor.loader.graph.leaf_nodes(LABEL))
        yield
        with django_db_blocker.unblock():
            for alias in connections:  # Some of the migrations are irreversible.
                with connections[alias].cursor() as cursor:
                    cursor.execute(f"DROP TABLE {TABLE}; DELETE FROM django_migrations WHERE app = '{LABEL}'")
    for model in [model for model in admin.site._registry if model._meta.app_label == LABEL]:
        admin.site.unregister(model)  # Later admin tests would fail on the uninstalled app.


@pytest.fixture
def source_model(source_tables: None, transactional_db: None) -> Iterator[Any]:
    """Yield the DBTaskResult model, and empty its tables afterwards."""
    model = apps.get_model(LABEL, "DBTaskResult")
    yield model
    for alias in connections:
        with connections[alias].cursor() as cursor:
            cursor.execute(f"DROP FUNCTION IF EXISTS no_delete CASCADE; DELETE FROM {TABLE}")


def enqueue_in_source(source_task: Any, *args: Any, **kwargs: Any) -> str:
    """Enqueue a task with the django-tasks-db backend and return the result ID."""
    with override_settings(TASKS=SOURCE_TASKS):
        return str(source_task.enqueue(*args, **kwargs).id)


def run_command(*args: str, **options: Any) -> str:
    out = StringIO()
    call_command("pgqueue", "import", *args, stdout=out, **options)
    return out.getvalue()


def run_failing_command(*args: str) -> tuple[str, CommandError]:
    out = StringIO()
    with pytest.raises(CommandError) as excinfo:
        call_command("pgqueue", "import", *args, stdout=out)
    return out.getvalue(), excinfo.value


def test_imported_jobs_keep_their_options_and_run(source_model: Any) -> None:
    first = enqueue_in_source(echo.using(priority=7), text="früh")
    second = enqueue_in_source(send_receipt.using(run_after=FUTURE), 42)
    assert run_command().splitlines() == [
        "JOBS  QUEUE     TASK",
        "1     default   testproject.shop.tasks.echo",
        "1     receipts  testproject.shop.tasks.send_receipt",
        "Moved 2 jobs.",
    ]
    assert source_model.objects.count() == 0
    jobs = Job.objects.order_by("pk")
    columns = ("task", "queue", "priority", "state", "max_attempts", "backend", "headers")
    assert list(jobs.values_list(*columns)) == [
        ("testproject.shop.tasks.echo", "default", 7, "ready", 5, "default", {"django_tasks_db_id": first}),
        (
            *("testproject.shop.tasks.send_receipt", "receipts", 0, "scheduled", 5, "default"),
            {"django_tasks_db_id": second},
        ),
    ]
    assert [(job.payload["args"], job.payload["kwargs"]) for job in jobs] == [
        ([], {"text": "früh"}),
        ([42], {}),
    ]
    assert jobs[1].run_after == FUTURE
    run_jobs()
    assert echo.get_result(str(jobs[0].pk)).return_value == "früh"

    out = StringIO()
    call_command("pgqueue", "jobs", "list", "--where", f"django_tasks_db_id={second}", stdout=out)
    assert [line.split()[0] for line in out.getvalue().splitlines()] == ["ID", str(jobs[1].pk)]


def test_jobs_can_be_imported_one_queue_at_a_time(source_model: Any) -> None:
    enqueue_in_source(summarize_orders)
    enqueue_in_source(echo, "a")
    assert "Moved 1 job" in run_command("--queue-name", "reports")
    assert [row.queue_name for row in source_model.objects.all()] == ["default"]
    assert "Moved 1 job" in run_command()
    assert run_command() == "Moved 0 jobs.\n"
    assert Job.objects.count() == 2


@pytest.mark.slow
def test_enqueue_order_is_preserved_across_batches(source_model: Any) -> None:
    source_model.objects.bulk_create(
        source_model(
            task_path=echo.module_path,
            args_kwargs={"args": [str(number)], "kwargs": {}},
            backend_name="default",
            run_after=FUTURE,
        )
        for number in reversed(range(1101))
    )
    with connection.cursor() as cursor:
        cursor.execute(
            f"UPDATE {TABLE} SET enqueued_at = now() + (args_kwargs->'args'->>0)::int * interval '1 second'"
        )
    assert "Moved 1101 jobs." in run_command()
    imported = [
        payload["args"][0] for payload in Job.objects.order_by("pk").values_list("payload", flat=True)
    ]
    assert imported == [str(number) for number in range(1101)]


def test_invalid_rows_are_skipped_with_reason(source_model: Any) -> None:
    for change in (
        {"task_path": "testproject.shop.tasks.gone"},
        {"task_path": "os.path.join"},
        {"queue_name": "letters"},
        {"args_kwargs": {"args": [], "kwargs": {"txt": "a"}}},
        {"args_kwargs": {"args": "ab", "kwargs": {}}},
        {"status": "RUNNING"},
        {"status": "SUCCESSFUL"},
        {"status": "FAILED"},
        {},
    ):
        row_id = enqueue_in_source(echo, "a")
        source_model.objects.filter(pk=row_id).update(**change)
    before = list(source_model.objects.order_by("pk").values())

    output, error = run_failing_command("--dry-run")
    assert "Would move 1 job." in output
    assert list(source_model.objects.order_by("pk").values()) == before
    assert not Job.objects.exists()

    output, error = run_failing_command()
    assert (str(error), error.returncode) == ("5 waiting jobs cannot be moved.", 1)
    assert "Moved 1 job." in output
    assert "Skipped 2 finished jobs." in output
    reasons = [line for line in output.splitlines() if line.startswith("1 ")]
    for reason in (
        'does not define a "gone" attribute',
        "os.path.join is a function, not a task",
        "Queue 'letters' is not valid for backend",
        "echo() got an unexpected keyword argument 'txt'",
        "The job is running in django-tasks-db, or its worker crashed.",
    ):
        assert [line for line in reasons if reason in line], output
    assert source_model.objects.count() == len(before) - 1


def test_legacy_rows_are_imported(source_model: Any) -> None:
    """Until django-tasks 0.7, waiting rows had the status NEW and `run_after` could be NULL."""
    enqueue_in_source(echo, "a")
    source_model.objects.update(status="NEW")
    with connection.cursor() as cursor:
        cursor.execute(
            f"ALTER TABLE {TABLE} ALTER run_after DROP NOT NULL; UPDATE {TABLE} SET run_after = NULL"
        )
    assert "Moved 1 job." in run_command()
    assert Job.objects.get().state == "ready"


def test_locked_row_is_skipped(source_model: Any) -> None:
    enqueue_in_source(echo, "a")
    enqueue_in_source(echo, "b")
    with psycopg.connect(build_database_url(connection.settings_dict["NAME"])) as worker:
        worker.execute(f"UPDATE {TABLE} SET status = 'RUNNING' WHERE args_kwargs->'args'->>0 = 'a'")
        assert "Moved 1 job." in run_command()
    assert [row.status for row in source_model.objects.all()] == ["RUNNING"]
    assert [job.payload["args"] for job in Job.objects.all()] == [["b"]]


def test_running_row_is_imported_after_reset_to_ready(source_model: Any) -> None:
    enqueue_in_source(echo, "a")
    source_model.objects.update(status="RUNNING")
    assert "Moved 0 jobs." in run_command()
    source_model.objects.running().update(status="READY")  # The migration guide recommends this.
    assert "Moved 1 job." in run_command()


def test_failed_delete_rolls_back_imported_jobs(source_model: Any) -> None:
    enqueue_in_source(echo, "a")
    with connection.cursor() as cursor:
        cursor.execute(PREVENT_DELETE_SQL)
    _, error = run_failing_command()
    assert (str(error), error.returncode) == ("Database error: no deletes", 1)
    assert (source_model.objects.count(), Job.objects.count()) == (1, 0)


def test_job_stays_in_both_databases_if_deleting_the_source_row_fails(
    source_model: Any, settings: Any
) -> None:
    settings.DATABASE_ROUTERS = [SourceRouter()]
    enqueue_in_source(echo, "a")
    with connections["other"].cursor() as cursor:
        cursor.execute(PREVENT_DELETE_SQL)
    run_failing_command()
    assert (source_model.objects.count(), Job.objects.count()) == (1, 1)
    with connections["other"].cursor() as cursor:
        cursor.execute("DROP FUNCTION no_delete CASCADE")
    assert "Moved 1 job." in run_command()
    assert (source_model.objects.count(), Job.objects.count()) == (0, 2)


def test_rows_with_same_unique_key_are_deduplicated(source_model: Any) -> None:
    enqueue_in_source(unique_task)
    enqueue_in_source(unique_task)
    assert "Moved 2 jobs, of which 1 matched an unfinished job with the same unique key." in run_command()
    assert (source_model.objects.count(), Job.objects.count()) == (0, 1)


def test_imported_job_keeps_its_backend_if_still_configured(source_model: Any, settings: Any) -> None:
    backend = django_settings.TASKS["default"]
    enqueue_in_source(echo, "a")
    source_model.objects.update(backend_name="second")
    settings.TASKS = {"default": backend, "second": backend}
    run_command()
    settings.TASKS = {"default": backend}
    enqueue_in_source(echo, "b")
    source_model.objects.update(backend_name="gone")
    run_command()
    assert list(Job.objects.order_by("pk").values_list("backend", flat=True)) == ["second", "default"]

    settings.TASKS = {**SOURCE_TASKS, "second": backend}
    enqueue_in_source(echo, "c")
    output, _ = run_failing_command()
    assert "Backend 'default' is not a PgQueueBackend." in output


@pytest.mark.parametrize("value", ["", "mail*", "a,,b"])
def test_invalid_queue_name_is_usage_error(source_model: Any, value: str) -> None:
    _, error = run_failing_command("--queue-name", value)
    assert str(error) == f"--queue-name must be * or a comma-separated list of queue names, got {value!r}."
    assert error.returncode == 2


def test_missing_app_or_backend_is_usage_error(settings: Any) -> None:
    settings.INSTALLED_APPS = [name for name in settings.INSTALLED_APPS if name != "django_tasks_db"]
    _, error = run_failing_command()
    assert "django_tasks_db is not in INSTALLED_APPS" in str(error)
    assert error.returncode == 2
    settings.TASKS = SOURCE_TASKS
    _, error = run_failing_command()
    assert "No backend in TASKS uses django_pgqueue" in str(error)
    assert error.returncode == 2


@pytest.mark.slow
def test_import_while_old_workers_run_neither_loses_nor_duplicates_jobs(
    source_model: Any, tmp_path: Path
) -> None:
    """Two `db_worker` processes claim rows while the import runs."""
    (tmp_path / "source_settings.py").write_text(
        f"""
from testproject.settings import *
INSTALLED_APPS += ["django_tasks_db"]
TASKS = {SOURCE_TASKS!r}
"""
    )
    ids = {enqueue_in_source(echo, str(number)) for number in range(1000)}
    environment = {
        **os.environ,
        "PGQUEUE_DATABASE_URL": build_database_url(connection.settings_dict["NAME"]),
        "DJANGO_SETTINGS_MODULE": "source_settings",
        "PYTHONPATH": str(tmp_path),
    }
    command = [sys.executable, MANAGE, "db_worker", "--batch", "--no-reload", "--no-startup-delay"]
    workers = [subprocess.Popen(command, env=environment) for _ in range(2)]
    try:
        until(lambda: source_model.objects.exclude(status="READY").count() > 20, "the old workers run jobs")
        run_command()
        assert [worker.wait(60) for worker in workers] == [0, 0]
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    executed_ids = {str(row.pk) for row in source_model.objects.filter(status="SUCCESSFUL")}
    imported_ids = {job.headers["django_tasks_db_id"] for job in Job.objects.all()}
    assert (executed_ids | imported_ids, executed_ids & imported_ids) == (ids, set())
    assert executed_ids and imported_ids
