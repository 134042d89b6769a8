"""Tests for the psycopg integration, including prepared statements invalidated by schema changes."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from django.db import NotSupportedError, connection, connections, transaction
from psycopg_pool import ConnectionPool

from django_pgqueue import JobContext, task
from django_pgqueue.compat import Task
from django_pgqueue.conf import Options
from django_pgqueue.db import driver
from django_pgqueue.db.connections import enable_prepared_statements, use_dedicated_connection
from django_pgqueue.db.driver import is_stale_statement_error
from django_pgqueue.db.errors import is_transaction_conflict, retry_on_conflict
from django_pgqueue.models import Event, Failure, Job
from django_pgqueue.worker.attempt import failures
from django_pgqueue.worker.main import WorkerRuntime
from django_pgqueue.worker.options import WorkerSettings
from testproject.lab.waiting import until
from tests.support.concurrency import WAIT_TIMEOUT, DatabaseThread
from tests.support.harness import ProcessHarness

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]

SELECT_ALL_SQL = "SELECT * FROM pantry"
AddColumn = Callable[[], None]


@pytest.fixture
def add_column(harness: ProcessHarness) -> Iterator[AddColumn]:
    """Create a table and provide a function that adds a column to it from another connection."""
    harness.sql("DROP TABLE IF EXISTS pantry")
    harness.sql("CREATE TABLE pantry (jars int)")
    harness.sql("INSERT INTO pantry VALUES (3)")
    numbers = iter(range(100))
    yield lambda: harness.sql(f"ALTER TABLE pantry ADD COLUMN c{next(numbers)} int") and None
    harness.sql("DROP TABLE pantry")


def read() -> int:
    with connection.cursor() as cursor:
        cursor.execute(SELECT_ALL_SQL)
        return len(cursor.fetchone())


def run_with_prepared_statements(work: Callable[[], Any]) -> Any:
    """Call `work` on a thread whose connection prepares statements, as the worker loop's does."""

    def body() -> Any:
        use_dedicated_connection("default", name="pgqueue test loop")
        try:
            assert enable_prepared_statements("default")
            return work()
        finally:
            connection.close()

    return DatabaseThread(body).result()


def test_invalidated_prepared_statement_is_prepared_again_outside_transaction(add_column: AddColumn) -> None:
    def work() -> list[int]:
        widths = [read(), read()]
        for _ in range(2):
            add_column()
            widths += [read(), read()]
        return widths

    assert run_with_prepared_statements(work) == [1, 1, 2, 2, 3, 3]


def test_invalidated_prepared_statement_is_prepared_again_at_transaction_start(add_column: AddColumn) -> None:
    def work() -> list[int]:
        widths = [read()]
        add_column()
        with transaction.atomic():
            widths += [read(), read()]
        return widths

    assert run_with_prepared_statements(work) == [1, 2, 2]


def test_prepared_statement_invalidated_mid_transaction_causes_transaction_retry(
    add_column: AddColumn,
) -> None:
    runs: list[int] = []

    def block() -> int:
        with transaction.atomic(), connection.cursor() as cursor:
            runs.append(1)
            cursor.execute("SELECT 1")
            return read()

    def work() -> int:
        read()
        add_column()
        with pytest.raises(NotSupportedError) as caught:
            block()
        assert is_transaction_conflict(caught.value)
        read()
        add_column()
        return retry_on_conflict(block)

    assert run_with_prepared_statements(work) == 3
    assert len(runs) == 3


def test_deallocated_statement_is_prepared_again(add_column: AddColumn) -> None:
    def work() -> int:
        read()
        connection.connection.pgconn.exec_(b"DEALLOCATE ALL")  # Bypasses psycopg's cache.
        return read()

    assert run_with_prepared_statements(work) == 1


def test_unrelated_errors_are_not_mistaken_for_invalidated_prepared_statements() -> None:
    with pytest.raises(NotSupportedError) as caught, connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM django_pgqueue_job FOR UPDATE")
    assert not is_stale_statement_error(caught.value)
    assert not is_stale_statement_error(ValueError("cached plan must not change result type"))
    with pytest.raises(psycopg.errors.InvalidSqlStatementName) as own, connection.cursor() as cursor:
        cursor.connection.execute("EXECUTE of_my_own")
    assert not is_stale_statement_error(own.value)


@task
def read_table() -> int:
    """Query the table on the job's persistent connection."""
    return read()


@task(takes_context=True)
def read_table_in_fence(context: JobContext) -> int:
    """Query the table inside a fenced block."""
    with context.fence():
        return read()


@task(transactional=True)
def read_table_in_transaction() -> int:
    """Query the table in the transaction that completes the job."""
    return read()


SCHEMA_CHANGES = [
    "ALTER TABLE django_pgqueue_job ADD COLUMN later text",
    "ALTER TABLE django_pgqueue_worker ADD COLUMN later int DEFAULT 7",
    "ALTER TABLE django_pgqueue_job ALTER COLUMN queue TYPE varchar(120), ALTER COLUMN task TYPE text",
    "CREATE INDEX passing ON django_pgqueue_job (task, queue)",
    "DROP INDEX passing",
    "ANALYZE django_pgqueue_job",
]


@pytest.fixture
def restore_schema(harness: ProcessHarness) -> Iterator[None]:
    """Put the queue's tables back as they were."""
    types = {name: Job._meta.get_field(name).db_type(connection) for name in ("queue", "task")}
    yield
    harness.sql("DROP INDEX IF EXISTS passing")
    harness.sql("ALTER TABLE django_pgqueue_worker DROP COLUMN IF EXISTS later")
    harness.sql(
        "ALTER TABLE django_pgqueue_job DROP COLUMN IF EXISTS later,"
        f" ALTER COLUMN queue TYPE {types['queue']}, ALTER COLUMN task TYPE {types['task']}"
    )


@pytest.fixture
def prepare_job_statements(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give jobs persistent connections that prepare every statement on first use."""
    connection.ensure_connection()  # Open the test's connection with the original settings.
    configured = connections.settings["default"]
    options = {**configured["OPTIONS"], "server_side_binding": True, "prepare_threshold": 0}
    with monkeypatch.context() as patch:
        patch.setitem(configured, "OPTIONS", options)
        patch.setitem(configured, "CONN_MAX_AGE", None)
        yield


@pytest.fixture
def run(prepare_job_statements: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Task], None]]:
    """Provide a function that runs a task on a single long-lived worker."""
    monkeypatch.setattr(failures, "CONFLICT_DELAY_SECONDS", (0.0, 0.01))
    worker = WorkerRuntime(WorkerSettings(using="default", options=Options(), concurrency=1, listen=False))
    running = DatabaseThread(worker.run)

    def run(job_task: Task) -> None:
        job_task.enqueue()
        worker._loop.listener.notify_jobs_ready()
        until(lambda: not Job.objects.unfinished().exists(), f"{job_task.name} is done", within=WAIT_TIMEOUT)

    yield run
    worker._shutdown.request()
    assert running.result() == 0


@pytest.mark.usefixtures("restore_schema")
def test_running_worker_survives_schema_changes(
    run: Callable[[Task], None],
    add_column: AddColumn,
    harness: ProcessHarness,
    caplog: pytest.LogCaptureFixture,
) -> None:
    run(read_table)
    for change in SCHEMA_CHANGES:
        harness.sql(change)
        add_column()
        run(read_table)
    assert Job.objects.filter(state="done", attempts=1, generation=1).count() == len(SCHEMA_CHANGES) + 1
    assert [record.getMessage() for record in caplog.records if record.levelname != "INFO"] == []


def test_schema_change_does_not_use_up_a_job_attempt(
    run: Callable[[Task], None], add_column: AddColumn
) -> None:
    for job_task in (read_table_in_fence, read_table_in_transaction):
        run(job_task)
        add_column()
        run(job_task)
    assert Job.objects.filter(state="done", attempts=1).count() == 4
    assert list(Event.objects.values_list("kind", flat=True)) == ["conflict"] * 2
    assert not Failure.objects.exists()


@pytest.mark.slow
def test_child_process_survives_schema_changes(add_column: AddColumn, harness: ProcessHarness) -> None:
    settings = {
        "database": {"CONN_MAX_AGE": None},
        "options": {"server_side_binding": True, "prepare_threshold": 0},
    }
    harness.worker("--pool", "processes", "--concurrency", "1", settings=settings)
    rows = []
    for _ in range(3):
        rows.append(harness.wait_state(harness.enqueue("read", SELECT_ALL_SQL), "done", seconds=60))
        add_column()
    (_, process), *_ = (row["result"] for row in rows)
    assert [row["result"] for row in rows] == [[1, process], [2, process], [3, process]]
    assert [row["attempts"] for row in rows] == [1, 1, 1]


WEB_PROCESS = """
import json, sys
import django, psycopg
import django.db.backends.postgresql.base
from django.conf import settings

# psycopg and Django have already imported what they need from these modules.
for name in list(sys.modules):
    if name.startswith(("psycopg._", "psycopg.generators", "psycopg.waiting", "psycopg.pq.")):
        sys.modules[name] = None
del psycopg.generators, psycopg.waiting

def get_public_attribute(self, name):
    if sys._getframe(1).f_globals["__name__"].startswith("django_pgqueue"):
        assert not name.startswith("_") and name not in ("lock", "wait"), name
    return object.__getattribute__(self, name)

psycopg.Connection.__getattribute__ = psycopg.Cursor.__getattribute__ = get_public_attribute

settings.configure(
    DATABASES={"default": json.load(sys.stdin)},
    INSTALLED_APPS=["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes", "django_pgqueue"],
    TASKS={"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend"}},
)
django.setup()

from django_pgqueue import *
from django_pgqueue import operations, views
from web_tasks import noop

noop.enqueue(1).refresh()
noop.enqueue_many([2, 3])
noop.using(unique_key="{number}").enqueue_many([4, 4])
chain(noop.s(5), noop.s(6)).enqueue()
"""


@pytest.mark.slow
def test_import_and_enqueue_use_no_private_psycopg_api(tmp_path: Path) -> None:
    (tmp_path / "web_tasks.py").write_text("from django_pgqueue import task\n@task\ndef noop(number): ...\n")
    names = ("ENGINE", "NAME", "USER", "PASSWORD", "HOST", "PORT")
    process = subprocess.run(
        [sys.executable, "-c", f"import sys; sys.path.append({str(tmp_path)!r})\n{WEB_PROCESS}"],
        input=json.dumps({name: connection.settings_dict[name] for name in names}),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT.total_seconds(),
    )
    assert process.returncode == 0, process.stderr
    assert Job.objects.count() == 6


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"_check": print}, {"_check": print}),
        ({"_check": None}, {"_check": driver.check_pooled_connection}),
    ],
)
def test_connection_pool_gets_a_default_health_check_unless_it_has_one(before: dict, after: dict) -> None:
    pool = SimpleNamespace(**before)
    driver.install_pool_health_check(pool)
    assert vars(pool) == after


def test_pool_replaces_a_connection_that_the_server_has_closed() -> None:
    with ConnectionPool(kwargs=connection.get_connection_params(), min_size=1) as pool:
        driver.install_pool_health_check(pool)
        with pool.connection() as first, connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(%s)", [first.info.backend_pid])
            until(lambda: driver.is_idle_connection_lost(first), "the session ends", within=WAIT_TIMEOUT)
        with pool.connection() as second:
            assert second.execute("SELECT 1").fetchone() == (1,)


def test_failed_raw_statement_raises_its_own_error() -> None:
    connection.ensure_connection()
    with pytest.raises(psycopg.errors.DivisionByZero):
        driver.execute_raw(connection.connection, b"SELECT 1 / 0")


def test_ping_succeeds_only_while_the_session_is_open() -> None:
    with psycopg.connect(**connection.get_connection_params()) as raw:
        assert driver.ping(raw, timeout=WAIT_TIMEOUT.total_seconds())
    assert not driver.ping(raw, timeout=WAIT_TIMEOUT.total_seconds())
