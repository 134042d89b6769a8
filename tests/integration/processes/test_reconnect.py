"""Fenced blocks wait for the database on entry, and never continue in a different transaction."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from psycopg.conninfo import make_conninfo

from testproject.lab.servers import Server
from tests.support.stage import ProcessHarness, Worker

pools = pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.slow)])


@pytest.fixture(autouse=True)
def written_table(isolated_stage: ProcessHarness) -> None:
    isolated_stage.sql("DROP TABLE IF EXISTS written; CREATE TABLE written (job_id bigint)")


def enqueue(stage: ProcessHarness, name: str, *args: object) -> int:
    return stage.enqueue(f"tests.integration.processes.reconnect_tasks.{name}", *args, max_attempts=1)


def start(stage: ProcessHarness, name: str, *args: object) -> int:
    job = enqueue(stage, name, *args)
    stage.wait_note("started", job)
    return job


def start_worker(stage: ProcessHarness, pool: str = "threads", slots: int = 2, **settings: object) -> Worker:
    flags = ("--pool", pool, "--concurrency", str(slots), "--lease", "60")
    worker = stage.worker(*flags, settings={"tasks": {"HEARTBEAT_INTERVAL": 0.2}, **settings})
    stage.wait(lambda: bool(stage.sessions(worker, "loop")), "the worker loop is connected")
    return worker


def enter_blocks(stage: ProcessHarness, worker: Worker, jobs: list[int]) -> None:
    stage.open("enter")
    worker.wait_for(
        lambda: worker.output.count("is waiting for the database") >= len(jobs), what="the jobs wait"
    )


def assert_done_in_first_attempt(stage: ProcessHarness, jobs: list[int]) -> None:
    for job in jobs:
        stage.wait_state(job, "done")
        assert stage.brief(job) == ("done", 1, 1)
        assert stage.count("written", "job_id = %s", job) == 1
    assert stage.count("django_pgqueue_rejection") == 0


@contextmanager
def stopped(stage: ProcessHarness, server: Server) -> Iterator[None]:
    server.stop(immediately=True)
    yield
    server.start()


@contextmanager
def read_only(stage: ProcessHarness, server: Server) -> Iterator[None]:
    """Make new connections read-only for their whole lifetime, like connections to a demoted primary."""
    stage.sql(f"ALTER DATABASE {server.database} SET default_transaction_read_only = on")
    try:
        terminate_job_connections(stage)
        yield
    finally:
        stage.sql(f"ALTER DATABASE {server.database} RESET default_transaction_read_only")


@contextmanager
def jobs_disconnected(stage: ProcessHarness, server: Server) -> Iterator[None]:
    """Refuse connections from jobs, while the worker keeps its own connections."""
    url = make_conninfo(stage.url, dbname="postgres")
    stage.sql(f"ALTER DATABASE {server.database} ALLOW_CONNECTIONS false", url=url)
    try:
        terminate_job_connections(stage)
        yield
    finally:
        stage.sql(f"ALTER DATABASE {server.database} ALLOW_CONNECTIONS true", url=url)


def terminate_job_connections(stage: ProcessHarness) -> None:
    """Terminate the connections of jobs, including spare connections in Django's pool, which have no name yet."""
    stage.sql(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity"
        " WHERE backend_type = 'client backend' AND application_name !~ '(loop|heartbeat|maintenance|the test)$'"
    )


@pytest.mark.slow
@pools
@pytest.mark.parametrize("outage", [stopped, read_only])
def test_blocks_wait_for_the_database(isolated_stage, server, pool, outage):
    worker = start_worker(isolated_stage, pool, slots=6)
    jobs = [
        start(isolated_stage, name, block) for name in ("enter", "aenter") for block in ("complete", "fence")
    ]
    jobs += [start(isolated_stage, "save_effect"), start(isolated_stage, "read_effect")]
    with outage(isolated_stage, server):
        enter_blocks(isolated_stage, worker, jobs)
    assert_done_in_first_attempt(isolated_stage, jobs)
    assert len(isolated_stage.notes("started")) == len(jobs)


@pytest.mark.slow
@pytest.mark.parametrize("outage", [stopped, pytest.param(read_only, marks=pytest.mark.nightly)])
def test_blocks_wait_with_a_connection_pool(isolated_stage, server, outage):
    worker = start_worker(isolated_stage, database={"CONN_MAX_AGE": 0}, options={"pool": {"timeout": 3}})
    jobs = [start(isolated_stage, name, "complete") for name in ("enter", "aenter")]
    with outage(isolated_stage, server):
        enter_blocks(isolated_stage, worker, jobs)
    assert_done_in_first_attempt(isolated_stage, jobs)


def test_transactional_task_waits_for_the_database(isolated_stage, server):
    worker = start_worker(isolated_stage)
    with read_only(isolated_stage, server):
        jobs = [enqueue(isolated_stage, "transactional")]
        enter_blocks(isolated_stage, worker, jobs)
    assert_done_in_first_attempt(isolated_stage, jobs)


def test_connection_lost_in_a_transaction_fails_the_attempt(isolated_stage):
    start_worker(isolated_stage)
    jobs = [start(isolated_stage, "enter_in_transaction", raw) for raw in (False, True)]
    terminate_job_connections(isolated_stage)
    isolated_stage.open("enter")
    for job in jobs:
        isolated_stage.wait_state(job, "failed")
    assert isolated_stage.count("written") == 0


@pytest.mark.slow
@pools
@pytest.mark.parametrize("reason", ["shutdown", "cancellation", "lost lease"])
def test_wait_is_interrupted(isolated_stage, server, pool, reason):
    worker = start_worker(isolated_stage, pool)
    jobs = [start(isolated_stage, name, "complete") for name in ("enter", "aenter")]
    with jobs_disconnected(isolated_stage, server):
        enter_blocks(isolated_stage, worker, jobs)
        if reason == "shutdown":
            worker.stop()
            assert worker.wait() == 0
            assert [note["exception"] for note in isolated_stage.notes("raised")] == ["Snooze"] * 2
            assert [isolated_stage.job(job)["attempts"] for job in jobs] == [0, 0]
        elif reason == "cancellation":
            isolated_stage.sql("UPDATE django_pgqueue_job SET cancel_requested_at = now()")
            for job in jobs:
                isolated_stage.wait_state(job, "cancelled")
        else:
            isolated_stage.sql("UPDATE django_pgqueue_job SET generation = 2")
            for job in jobs:
                assert isolated_stage.wait_note("raised", job)["exception"] == "LeaseLost"
            isolated_stage.wait(
                lambda: all(map(isolated_stage.rejections, jobs)), "the rejections are recorded"
            )
    assert isolated_stage.count("written") == 0


@pytest.mark.slow
@pools
def test_timeout_stops_the_wait(isolated_stage, server, pool):
    worker = start_worker(isolated_stage, pool, tasks={"TIMEOUT": 2})
    with read_only(isolated_stage, server):
        jobs = [enqueue(isolated_stage, name, "complete") for name in ("enter", "aenter")]
        enter_blocks(isolated_stage, worker, jobs)
        for job in jobs:
            isolated_stage.wait_state(job, "failed")
            assert isolated_stage.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
            if pool == "threads":  # A child process is killed instead.
                isolated_stage.wait_note("raised", job)


@pytest.mark.slow
@pools
def test_asyncio_timeout_stops_the_wait(isolated_stage, server, pool):
    start_worker(isolated_stage, pool)
    jobs = [start(isolated_stage, "enter_with_deadline", use_once) for use_once in (False, True)]
    with jobs_disconnected(isolated_stage, server):
        isolated_stage.open("enter")
        for job in jobs:
            isolated_stage.wait_state(job, "failed")
            assert isolated_stage.failures(job)[0][2].endswith("TimeoutError")


@pools
def test_raw_rollback_fails_a_transactional_task(isolated_stage, pool):
    start_worker(isolated_stage, pool)
    for name in ("roll_back", "aroll_back"):
        job = enqueue(isolated_stage, name)
        isolated_stage.wait_state(job, "failed")
        assert isolated_stage.failures(job) == [
            (1, "error", "django.db.transaction.TransactionManagementError")
        ]
    assert isolated_stage.count("written") == 0
