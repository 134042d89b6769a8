"""Tests for a worker's notifications and transactions behind a real PgBouncer."""

from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta

import pytest
from django.db import connection

from django_pgqueue import operations
from django_pgqueue.db.notify import CHANNELS
from django_pgqueue.db.sessions import configure_worker_connections
from testproject.lab.pgbouncer import PGBOUNCER, PgBouncer
from testproject.lab.target import Target
from tests.support.harness import ProcessHarness, Worker

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(PGBOUNCER is None, reason="needs pgbouncer"),
]


@pytest.fixture
def pgbouncer(harness: ProcessHarness, mode: str) -> Iterator[PgBouncer]:
    """Run PgBouncer in the test's `mode`. With transaction pooling, all clients share one session."""
    size = 1 if mode == "transaction" else 20
    log = harness.folder / "pgbouncer.log"
    with PgBouncer(Target.from_url(harness.url), mode=mode, pool_size=size, log=log) as pooler:
        yield pooler


def start_worker(harness: ProcessHarness, pgbouncer: PgBouncer, *flags: str) -> Worker:
    """Start a worker with persistent connections, whose heartbeat is too rare to notice a cancellation."""
    return harness.worker(
        *("--lease", "600", *flags),
        env={"PGQUEUE_DATABASE_URL": pgbouncer.target.url},
        settings={"database": {"CONN_MAX_AGE": None}, "tasks": {"LEASE": 600}},
    )


@pytest.mark.nightly_variants
@pytest.mark.parametrize("mode", ["session"])
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_worker_listens_in_session_mode_before_and_after_a_restart(
    harness: ProcessHarness, pgbouncer: PgBouncer, pool: str
) -> None:
    def run_and_cancel_job() -> None:
        job = harness.enqueue("anap", 600)
        harness.sql(f"NOTIFY {CHANNELS['ready']}")
        harness.wait_note("started", job)
        operations.cancel(job)
        harness.wait_state(job, "cancelled")

    worker = start_worker(harness, pgbouncer, "--listen", "--pool", pool, "--interval", "600")
    run_and_cancel_job()
    pgbouncer.restart()
    run_and_cancel_job()
    assert "Connection pooler detected" not in worker.output
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.parametrize("mode", ["session"])
def test_worker_without_the_flag_polls_and_recommends_it(
    harness: ProcessHarness, pgbouncer: PgBouncer
) -> None:
    worker = start_worker(harness, pgbouncer)
    harness.wait_state(harness.enqueue("noop"), "done")
    assert "session mode, pass --listen, and set CONN_MAX_AGE to None" in worker.output


@pytest.mark.nightly_variants
@pytest.mark.parametrize("mode", ["transaction"])
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_every_job_finishes_if_the_worker_listens_in_transaction_mode(
    harness: ProcessHarness, pgbouncer: PgBouncer, pool: str
) -> None:
    with pgbouncer.target.connect() as other_client:
        other_client.execute("LISTEN chat")
    worker = start_worker(harness, pgbouncer, "--listen", "--pool", pool)
    for task in ("noop", "ask", "complete_in_block"):
        harness.enqueue_many(task, 20)
    harness.enqueue_many("noop", 20, state="scheduled")
    harness.enqueue_many("noop", 20, max_attempts=1)

    def notify_and_check_jobs() -> bool:
        harness.sql(f"NOTIFY chat; NOTIFY {CHANNELS['ready']}")
        return harness.states() == {"done": 100}

    harness.wait(notify_and_check_jobs, harness.logs)
    assert harness.count("django_pgqueue_failure") == 0
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.parametrize("mode", ["transaction"])
@pytest.mark.parametrize("block", ["complete", pytest.param("fence", marks=pytest.mark.nightly)])
def test_block_reconnects_after_a_restart(harness: ProcessHarness, pgbouncer: PgBouncer, block: str) -> None:
    harness.sql("DROP TABLE IF EXISTS written; CREATE TABLE written (job_id bigint)")
    job = harness.enqueue("tests.integration.processes.reconnect_tasks.enter", block, max_attempts=1)
    start_worker(harness, pgbouncer)
    harness.wait_note("started", job)
    pgbouncer.restart()
    harness.open("enter")
    harness.wait_state(job, "done")
    assert harness.count("written") == 1


@pytest.mark.parametrize("mode", ["session"])
def test_stale_prepared_statement_is_retried_in_a_named_transaction(
    harness: ProcessHarness, pgbouncer: PgBouncer
) -> None:
    def read_table() -> tuple[object, ...]:
        pooled.set_autocommit(False)
        with pooled.cursor() as cursor:
            row = cursor.execute("SELECT current_setting('application_name'), * FROM shelf").fetchone()
        pooled.commit()
        return row

    harness.sql("DROP TABLE IF EXISTS shelf; CREATE TABLE shelf AS SELECT 1 AS jars")
    with (
        configure_worker_connections(lease=timedelta(minutes=1), name="pgqueue w job"),
        closing(connection.copy()) as pooled,
    ):
        pooled.settings_dict.update(
            HOST=pgbouncer.target.params["host"], PORT=pgbouncer.target.params["port"]
        )
        pooled.settings_dict["OPTIONS"].update(server_side_binding=True, prepare_threshold=0)
        assert read_table() == ("pgqueue w job *", 1)
        harness.sql("ALTER TABLE shelf ADD tins int")
        assert read_table() == ("pgqueue w job *", 1, None)


SESSION_TASKS = "tests.integration.processes.session_tasks"


def read_name(harness: ProcessHarness, blocks: str = "") -> str:
    job = harness.enqueue(f"{SESSION_TASKS}.read_name", *blocks.split(), max_attempts=1)
    return harness.wait_state(job, "done")["result"]


@pytest.mark.compat
@pytest.mark.nightly_variants
@pytest.mark.parametrize("mode", ["transaction"])
@pytest.mark.parametrize("options", [{}, {"server_side_binding": True}], ids=["client", "server"])
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_transaction_is_marked_however_it_begins_and_the_mark_ends_with_it(
    harness: ProcessHarness, pgbouncer: PgBouncer, pool: str, options: dict
) -> None:
    env = {"PGQUEUE_DATABASE_URL": pgbouncer.target.url}
    harness.worker("--pool", pool, "-c1", env=env, settings={"options": options})
    for blocks in (
        "atomic iterator",
        "atomic pipeline",
        "pipeline atomic",
        "pipeline",
        "pipeline psycopg",
        "psycopg",
        "atomic pipeline serializable",
        "pipeline psycopg serializable",
    ):
        assert read_name(harness, blocks).endswith(" *"), blocks
        assert not read_name(harness).endswith(" *"), blocks
        with pgbouncer.target.connect() as other_client:
            assert not other_client.execute("SHOW application_name").fetchone()[0].endswith(" *"), blocks


@pytest.mark.nightly_variants
@pytest.mark.parametrize("mode", ["transaction"])
@pytest.mark.parametrize("is_pooled", [False, True])
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_receiver_that_renames_the_session_does_not_remove_the_mark(
    harness: ProcessHarness, pgbouncer: PgBouncer, pool: str, is_pooled: bool
) -> None:
    env = {"PGQUEUE_DATABASE_URL": pgbouncer.target.url} if is_pooled else {}
    worker = harness.worker("--pool", pool, "-c1", env=env)
    harness.wait_state(harness.enqueue(f"{SESSION_TASKS}.connect_renaming_receiver"), "done")
    for blocks in ("atomic", "atomic", "atomic iterator"):
        name = read_name(harness, blocks)
        assert name.startswith(f"pgqueue {worker.id} job") and name.endswith(" *")
