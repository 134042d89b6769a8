"""The script in the guide to migrating from django-tasks-db, run against the real package."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest
from django.apps import apps
from django.conf import settings as django_settings
from django.contrib import admin
from django.db import connection, connections
from django.db.migrations.executor import MigrationExecutor
from django.test import override_settings

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from testproject import MANAGE
from testproject.lab.waiting import until
from testproject.shop.tasks import echo, send_receipt
from tests.support.databases import build_database_url

from .blocks import ROOT

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

GUIDE = (ROOT / "docs/recipes/migrating-from-django-tasks-db.md").read_text()
SCRIPT = GUIDE.partition("```python\n")[2].partition("```")[0]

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


@pytest.fixture
def move_jobs(source_model: Any, capsys: Any) -> Callable[[], list[str]]:
    """Return a function that runs only the guide's script, and returns the lines that it prints."""

    def run() -> list[str]:
        capsys.readouterr()
        exec(SCRIPT, {})
        return capsys.readouterr().out.splitlines()

    return run


@pytest.mark.slow
@pytest.mark.compat
def test_moved_jobs_keep_their_options_and_order_and_run(source_model: Any, move_jobs: Any) -> None:
    first = enqueue_in_source(echo.using(priority=-7, queue_name="reports"), text="früh")
    second = enqueue_in_source(send_receipt.using(run_after=FUTURE), 42)
    output = move_jobs()
    assert move_jobs() == []
    assert not source_model.objects.exists()
    jobs = Job.objects.order_by("pk")
    assert output == [f"{first} is now job {jobs[0].pk}", f"{second} is now job {jobs[1].pk}"]
    assert list(jobs.values_list("task", "queue", "priority", "state", "max_attempts", "backend")) == [
        ("testproject.shop.tasks.echo", "reports", -7, "ready", 5, "default"),
        ("testproject.shop.tasks.send_receipt", "receipts", 0, "scheduled", 5, "default"),
    ]
    assert [(job.payload["args"], job.payload["kwargs"]) for job in jobs] == [
        ([], {"text": "früh"}),
        ([42], {}),
    ]
    assert jobs[1].run_after == FUTURE
    run_jobs()
    assert echo.get_result(str(jobs[0].pk)).return_value == "früh"


def test_invalid_running_and_finished_rows_stay(source_model: Any, move_jobs: Any) -> None:
    for change in (
        {"task_path": "testproject.shop.tasks.gone"},
        {"task_path": "os.path.join"},
        {"queue_name": "letters"},
        {"backend_name": "gone"},
        {"args_kwargs": {"args": [], "kwargs": {"txt": "a"}}},
        {"status": "RUNNING"},
        {"status": "SUCCESSFUL"},
        {"status": "FAILED"},
    ):
        source_model.objects.filter(pk=enqueue_in_source(echo, "a")).update(**change)
    before = list(source_model.objects.order_by("pk").values())
    enqueue_in_source(echo, "valid")
    assert ["was not moved" in line for line in move_jobs()] == [True] * 5 + [False]
    assert list(source_model.objects.order_by("pk").values()) == before
    assert Job.objects.get().payload["args"] == ["valid"]


def test_row_stays_if_backend_has_not_been_changed(source_model: Any, move_jobs: Any) -> None:
    old_id = enqueue_in_source(echo, "a")
    with override_settings(TASKS=SOURCE_TASKS):
        [line] = move_jobs()
    assert "Set the BACKEND of 'default' to PgQueueBackend." in line
    assert str(source_model.objects.get().pk) == old_id


def test_row_that_an_old_worker_is_claiming_stays(source_model: Any, move_jobs: Any) -> None:
    old_id = enqueue_in_source(echo, "a")
    enqueue_in_source(echo, "b")
    with psycopg.connect(build_database_url(connection.settings_dict["NAME"])) as worker:
        worker.execute(f"UPDATE {TABLE} SET status = 'RUNNING' WHERE id = %s", [old_id])
        assert move_jobs()[0] == f"{old_id} was taken by another process"
    assert source_model.objects.get().status == "RUNNING"
    assert Job.objects.get().payload["args"] == ["b"]


def test_abandoned_job_is_listed_and_moved_after_reset(
    source_model: Any, move_jobs: Any, open_page: Any, capsys: Any
) -> None:
    old_id = enqueue_in_source(echo, "a")
    source_model.objects.update(status="RUNNING")
    with open_page("docs/recipes/migrating-from-django-tasks-db.md") as page:
        page.run()
    assert capsys.readouterr().out == f"{old_id} RUNNING {echo.module_path}\n"
    move_jobs()
    assert (source_model.objects.count(), Job.objects.count()) == (0, 1)


@pytest.mark.parametrize(("source_database", "job_count"), [("default", 0), ("other", 1)])
def test_failed_delete_rolls_back_job_if_queues_share_a_database(
    source_model: Any, move_jobs: Any, settings: Any, source_database: str, job_count: int
) -> None:
    if source_database == "other":
        settings.DATABASE_ROUTERS = [SourceRouter()]
    enqueue_in_source(echo, "a")
    with connections[source_database].cursor() as cursor:
        cursor.execute(PREVENT_DELETE_SQL)
    [line] = move_jobs()
    assert "no deletes" in line
    assert (source_model.objects.count(), Job.objects.count()) == (1, job_count)


def test_rows_with_same_unique_key_become_one_job(source_model: Any, move_jobs: Any) -> None:
    enqueue_in_source(unique_task)
    enqueue_in_source(unique_task)
    move_jobs()
    assert (source_model.objects.count(), Job.objects.count()) == (0, 1)


@pytest.mark.nightly
def test_moving_while_old_workers_run_neither_loses_nor_duplicates_jobs(
    source_model: Any, move_jobs: Any, tmp_path: Path
) -> None:
    """Two `db_worker` processes claim rows while the script runs."""
    (tmp_path / "source_settings.py").write_text(
        f"""
from testproject.settings import *
INSTALLED_APPS += ["django_tasks_db"]
TASKS = {SOURCE_TASKS!r}
"""
    )
    for number in range(300):
        enqueue_in_source(echo.using(run_after=None if number % 10 else FUTURE), str(number))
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
        move_jobs()
        assert [worker.wait(60) for worker in workers] == [0, 0]
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    executed = [row.return_value for row in source_model.objects.successful()]
    moved = [job.payload["args"][0] for job in Job.objects.all()]
    assert sorted(map(int, executed + moved)) == list(range(300))
    assert executed and moved
