"""`pgqueue import`: what waits in the table of the real django-tasks-db becomes jobs here, and is in one table only."""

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
from django.conf import settings as present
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
from tests.support.databases import address_of

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

LABEL = "django_tasks_database"
TABLE = "django_tasks_database_dbtaskresult"
OLD = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend", "QUEUES": []}}
LATER = datetime(2090, 5, 4, 12, tzinfo=UTC)

KEPT_HERE = f"""
    CREATE FUNCTION stay() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'nobody leaves'; END $$;
    CREATE TRIGGER stay BEFORE DELETE ON {TABLE} EXECUTE FUNCTION stay()
"""


class ElsewhereRouter:
    """Keeps the rows of django-tasks-db in the other database."""

    def db_for_write(self, model: Any, **hints: Any) -> str | None:
        return "other" if model._meta.app_label == LABEL else None

    db_for_read = db_for_write


@task(unique_key="the only one")
def only_once() -> None: ...


@pytest.fixture(scope="module")
def old_tables(django_db_setup: None, django_db_blocker: Any) -> Iterator[None]:
    """Let the app's own migrations make its table, in both databases."""
    with override_settings(INSTALLED_APPS=[*present.INSTALLED_APPS, "django_tasks_db"]):
        with django_db_blocker.unblock():
            for alias in connections:
                executor = MigrationExecutor(connections[alias])
                executor.migrate(executor.loader.graph.leaf_nodes(LABEL))
        yield
        with django_db_blocker.unblock():
            for alias in connections:  # some of its migrations have no way back
                with connections[alias].cursor() as cursor:
                    cursor.execute(f"DROP TABLE {TABLE}; DELETE FROM django_migrations WHERE app = '{LABEL}'")
    for model in [model for model in admin.site._registry if model._meta.app_label == LABEL]:
        admin.site.unregister(model)  # else no later test of the admin in this process could name its app


@pytest.fixture
def old(old_tables: None, transactional_db: None) -> Iterator[Any]:
    """Give the model of the old queue, without rows."""
    model = apps.get_model(LABEL, "DBTaskResult")
    yield model
    for alias in connections:
        with connections[alias].cursor() as cursor:
            cursor.execute(f"DROP FUNCTION IF EXISTS stay CASCADE; DELETE FROM {TABLE}")


def enqueue_there(called: Any, *args: Any, **kwargs: Any) -> str:
    """Enqueue as a project did whose TASKS named the old queue; return the result's id."""
    with override_settings(TASKS=OLD):
        return str(called.enqueue(*args, **kwargs).id)


def run(*words: str, **options: Any) -> str:
    out = StringIO()
    call_command("pgqueue", "import", *words, stdout=out, **options)
    return out.getvalue()


def refused(*words: str) -> tuple[str, CommandError]:
    out = StringIO()
    with pytest.raises(CommandError) as caught:
        call_command("pgqueue", "import", *words, stdout=out)
    return out.getvalue(), caught.value


def test_jobs_keep_all_that_they_were_enqueued_with_and_run_here(old: Any) -> None:
    first = enqueue_there(echo.using(priority=7), text="früh")
    second = enqueue_there(send_receipt.using(run_after=LATER), 42)
    assert run().splitlines() == [
        "JOBS  QUEUE     TASK",
        "1     default   testproject.shop.tasks.echo",
        "1     receipts  testproject.shop.tasks.send_receipt",
        "2 jobs were moved.",
    ]
    assert old.objects.count() == 0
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
    assert jobs[1].run_after == LATER
    run_jobs()
    assert echo.get_result(str(jobs[0].pk)).return_value == "früh"

    found = StringIO()
    call_command("pgqueue", "jobs", "list", "--header", f"django_tasks_db_id={second}", stdout=found)
    assert [line.split()[0] for line in found.getvalue().splitlines()] == ["ID", str(jobs[1].pk)]


def test_it_can_be_run_again_and_takes_the_queues_that_it_is_told(old: Any) -> None:
    enqueue_there(summarize_orders)
    enqueue_there(echo, "a")
    assert "1 job was moved" in run("--queue-name", "reports")
    assert [row.queue_name for row in old.objects.all()] == ["default"]
    assert "1 job was moved" in run()
    assert run() == "0 jobs were moved.\n"
    assert Job.objects.count() == 2


def test_more_than_a_batch_arrives_in_the_order_of_the_enqueueing(old: Any) -> None:
    old.objects.bulk_create(
        old(
            task_path=echo.module_path,
            args_kwargs={"args": [str(number)], "kwargs": {}},
            backend_name="default",
            run_after=LATER,
        )
        for number in reversed(range(1101))
    )
    with connection.cursor() as cursor:
        cursor.execute(
            f"UPDATE {TABLE} SET enqueued_at = now() + (args_kwargs->'args'->>0)::int * interval '1 second'"
        )
    assert "1101 jobs were moved." in run()
    arrived = [payload["args"][0] for payload in Job.objects.order_by("pk").values_list("payload", flat=True)]
    assert arrived == [str(number) for number in range(1101)]


def test_what_cannot_come_stays_and_is_told_with_its_reason(old: Any) -> None:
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
        row_id = enqueue_there(echo, "a")
        old.objects.filter(pk=row_id).update(**change)
    before = list(old.objects.order_by("pk").values())

    said, error = refused("--dry-run")
    assert "1 job would be moved. Nothing was changed." in said
    assert list(old.objects.order_by("pk").values()) == before
    assert not Job.objects.exists()

    said, error = refused()
    assert (str(error), error.returncode) == ("5 waiting jobs cannot be moved, and are left", 1)
    assert "1 job was moved." in said
    assert "2 finished jobs are left." in said
    reasons = [line for line in said.splitlines() if line.startswith("1 ")]
    for reason in (
        'does not define a "gone" attribute',
        "os.path.join is a function, not a task",
        "Queue 'letters' is not valid for backend",
        "echo() got an unexpected keyword argument 'txt'",
        "a worker of the old queue runs it, or has died with it",
    ):
        assert [line for line in reasons if reason in line], said
    assert old.objects.count() == len(before) - 1


def test_rows_of_the_first_versions_come_too(old: Any) -> None:
    """Until django-tasks 0.7 a row that waited was NEW, and had no time, which its table does not allow any more."""
    enqueue_there(echo, "a")
    old.objects.update(status="NEW")
    with connection.cursor() as cursor:
        cursor.execute(
            f"ALTER TABLE {TABLE} ALTER run_after DROP NOT NULL; UPDATE {TABLE} SET run_after = NULL"
        )
    assert "1 job was moved." in run()
    assert Job.objects.get().state == "ready"


def test_a_row_that_its_worker_is_just_claiming_is_left_to_it(old: Any) -> None:
    enqueue_there(echo, "a")
    enqueue_there(echo, "b")
    with psycopg.connect(address_of(connection.settings_dict["NAME"])) as worker:
        worker.execute(f"UPDATE {TABLE} SET status = 'RUNNING' WHERE args_kwargs->'args'->>0 = 'a'")
        assert "1 job was moved." in run()
    assert [row.status for row in old.objects.all()] == ["RUNNING"]
    assert [job.payload["args"] for job in Job.objects.all()] == [["b"]]


def test_what_a_dead_worker_had_can_be_put_back(old: Any) -> None:
    enqueue_there(echo, "a")
    old.objects.update(status="RUNNING")
    assert "0 jobs were moved." in run()
    old.objects.running().update(status="READY")  # as docs/coming-from.md has it
    assert "1 job was moved." in run()


def test_a_batch_that_cannot_leave_does_not_arrive_either(old: Any) -> None:
    enqueue_there(echo, "a")
    with connection.cursor() as cursor:
        cursor.execute(KEPT_HERE)
    _, error = refused()
    assert (str(error), error.returncode) == ("the database says: nobody leaves", 1)
    assert (old.objects.count(), Job.objects.count()) == (1, 0)


def test_from_another_database_a_job_may_be_in_both_tables_but_never_in_none(old: Any, settings: Any) -> None:
    settings.DATABASE_ROUTERS = [ElsewhereRouter()]
    enqueue_there(echo, "a")
    with connections["other"].cursor() as cursor:
        cursor.execute(KEPT_HERE)
    refused()
    assert (old.objects.count(), Job.objects.count()) == (1, 1)
    with connections["other"].cursor() as cursor:
        cursor.execute("DROP FUNCTION stay CASCADE")
    assert "1 job was moved." in run()
    assert (old.objects.count(), Job.objects.count()) == (0, 2)


def test_a_live_job_with_the_same_unique_key_stands_for_a_row(old: Any) -> None:
    enqueue_there(only_once)
    enqueue_there(only_once)
    assert "2 jobs were moved; for 1 of them stands a live job with the same unique key." in run()
    assert (old.objects.count(), Job.objects.count()) == (0, 1)


def test_jobs_go_to_the_backend_whose_name_they_have(old: Any, settings: Any) -> None:
    own = present.TASKS["default"]
    enqueue_there(echo, "a")
    old.objects.update(backend_name="second")
    settings.TASKS = {"default": own, "second": own}
    run()
    settings.TASKS = {"default": own}
    enqueue_there(echo, "b")
    old.objects.update(backend_name="gone")
    run()
    assert list(Job.objects.order_by("pk").values_list("backend", flat=True)) == ["second", "default"]

    settings.TASKS = {**OLD, "second": own}
    enqueue_there(echo, "c")
    said, _ = refused()
    assert "its backend in TASKS, “default”, is none of this queue" in said


@pytest.mark.parametrize("given", ["", "mail*", "a,,b"])
def test_nonsense_is_one_line_and_exit_code_2(old: Any, given: str) -> None:
    _, error = refused("--queue-name", given)
    assert str(error) == f"--queue-name must be * or a comma-separated list of queue names, not {given!r}"
    assert error.returncode == 2


def test_it_says_what_is_missing_in_the_settings(settings: Any) -> None:
    settings.INSTALLED_APPS = [name for name in settings.INSTALLED_APPS if name != "django_tasks_db"]
    _, error = refused()
    assert "django_tasks_db is not in INSTALLED_APPS" in str(error)
    assert error.returncode == 2
    settings.TASKS = OLD
    _, error = refused()
    assert "no backend in TASKS is of this queue" in str(error)
    assert error.returncode == 2


@pytest.mark.slow
def test_beside_workers_of_the_old_queue_each_job_is_in_one_table(old: Any, tmp_path: Path) -> None:
    """Two real `db_worker` with the settings of yesterday take jobs from the table while it is emptied."""
    (tmp_path / "yesterday.py").write_text(
        f"""
from testproject.settings import *
INSTALLED_APPS += ["django_tasks_db"]
TASKS = {OLD!r}
"""
    )
    ids = {enqueue_there(echo, str(number)) for number in range(1000)}
    environment = {
        **os.environ,
        "PGQUEUE_DATABASE_URL": address_of(connection.settings_dict["NAME"]),
        "DJANGO_SETTINGS_MODULE": "yesterday",
        "PYTHONPATH": str(tmp_path),
    }
    command = [sys.executable, MANAGE, "db_worker", "--batch", "--no-reload", "--no-startup-delay"]
    workers = [subprocess.Popen(command, env=environment) for _ in range(2)]
    try:
        until(lambda: old.objects.exclude(status="READY").count() > 20, "the old workers run jobs")
        run()
        assert [worker.wait(60) for worker in workers] == [0, 0]
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    ran = {str(row.pk) for row in old.objects.filter(status="SUCCESSFUL")}
    came = {job.headers["django_tasks_db_id"] for job in Job.objects.all()}
    assert (ran | came, ran & came) == (ids, set())
    assert ran and came
