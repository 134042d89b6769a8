"""Fenced blocks wait for the database on entry, and never continue in a different transaction."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from psycopg.conninfo import make_conninfo

from testproject.lab.servers import Server
from tests.support.stage import Stage, Worker

pools = pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.slow)])


@pytest.fixture(autouse=True)
def written_table(lonely: Stage) -> None:
    lonely.sql("DROP TABLE IF EXISTS written; CREATE TABLE written (job_id bigint)")


def enqueue(stage: Stage, name: str, *args: object) -> int:
    return stage.enqueue(f"tests.integration.processes.reconnect_tasks.{name}", *args, max_attempts=1)


def start(stage: Stage, name: str, *args: object) -> int:
    job = enqueue(stage, name, *args)
    stage.wait_note("started", job)
    return job


def start_worker(stage: Stage, pool: str = "threads", slots: int = 2, **settings: object) -> Worker:
    flags = ("--pool", pool, "--concurrency", str(slots), "--lease", "60")
    worker = stage.worker(*flags, settings={"tasks": {"HEARTBEAT_INTERVAL": 0.2}, **settings})
    stage.wait(lambda: bool(stage.sessions(worker, "loop")), "the worker loop is connected")
    return worker


def enter_blocks(stage: Stage, worker: Worker, jobs: list[int]) -> None:
    stage.open("enter")
    worker.wait_for(
        lambda: worker.output.count("is waiting for the database") >= len(jobs), what="the jobs wait"
    )


def assert_done_in_first_attempt(stage: Stage, jobs: list[int]) -> None:
    for job in jobs:
        stage.wait_state(job, "done")
        assert stage.brief(job) == ("done", 1, 1)
        assert stage.count("written", "job_id = %s", job) == 1
    assert stage.count("django_pgqueue_rejection") == 0


@contextmanager
def stopped(stage: Stage, server: Server) -> Iterator[None]:
    server.stop(immediately=True)
    yield
    server.start()


@contextmanager
def read_only(stage: Stage, server: Server) -> Iterator[None]:
    """Make new connections read-only for their whole lifetime, like connections to a demoted primary."""
    stage.sql(f"ALTER DATABASE {server.database} SET default_transaction_read_only = on")
    try:
        terminate_job_connections(stage)
        yield
    finally:
        stage.sql(f"ALTER DATABASE {server.database} RESET default_transaction_read_only")


@contextmanager
def jobs_disconnected(stage: Stage, server: Server) -> Iterator[None]:
    """Refuse connections from jobs, while the worker keeps its own connections."""
    url = make_conninfo(stage.url, dbname="postgres")
    stage.sql(f"ALTER DATABASE {server.database} ALLOW_CONNECTIONS false", url=url)
    try:
        terminate_job_connections(stage)
        yield
    finally:
        stage.sql(f"ALTER DATABASE {server.database} ALLOW_CONNECTIONS true", url=url)


def terminate_job_connections(stage: Stage) -> None:
    """Terminate the connections of jobs, including spare connections in Django's pool, which have no name yet."""
    stage.sql(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity"
        " WHERE backend_type = 'client backend' AND application_name !~ '(loop|heartbeat|maintenance|the test)$'"
    )


@pytest.mark.slow
@pools
@pytest.mark.parametrize("outage", [stopped, read_only])
def test_blocks_wait_for_the_database(lonely, server, pool, outage):
    worker = start_worker(lonely, pool, slots=6)
    jobs = [start(lonely, name, block) for name in ("enter", "aenter") for block in ("complete", "fence")]
    jobs += [start(lonely, "save_effect"), start(lonely, "read_effect")]
    with outage(lonely, server):
        enter_blocks(lonely, worker, jobs)
    assert_done_in_first_attempt(lonely, jobs)
    assert len(lonely.notes("started")) == len(jobs)


@pytest.mark.slow
@pytest.mark.parametrize("outage", [stopped, pytest.param(read_only, marks=pytest.mark.nightly)])
def test_blocks_wait_with_a_connection_pool(lonely, server, outage):
    worker = start_worker(lonely, database={"CONN_MAX_AGE": 0}, options={"pool": {"timeout": 3}})
    jobs = [start(lonely, name, "complete") for name in ("enter", "aenter")]
    with outage(lonely, server):
        enter_blocks(lonely, worker, jobs)
    assert_done_in_first_attempt(lonely, jobs)


def test_transactional_task_waits_for_the_database(lonely, server):
    worker = start_worker(lonely)
    with read_only(lonely, server):
        jobs = [enqueue(lonely, "transactional")]
        enter_blocks(lonely, worker, jobs)
    assert_done_in_first_attempt(lonely, jobs)


def test_connection_lost_in_a_transaction_fails_the_attempt(lonely):
    start_worker(lonely)
    jobs = [start(lonely, "enter_in_transaction", raw) for raw in (False, True)]
    terminate_job_connections(lonely)
    lonely.open("enter")
    for job in jobs:
        lonely.wait_state(job, "failed")
    assert lonely.count("written") == 0


@pytest.mark.slow
@pools
@pytest.mark.parametrize("reason", ["shutdown", "cancellation", "lost lease"])
def test_wait_is_interrupted(lonely, server, pool, reason):
    worker = start_worker(lonely, pool)
    jobs = [start(lonely, name, "complete") for name in ("enter", "aenter")]
    with jobs_disconnected(lonely, server):
        enter_blocks(lonely, worker, jobs)
        if reason == "shutdown":
            worker.stop()
            assert worker.wait() == 0
            assert [note["exception"] for note in lonely.notes("raised")] == ["Snooze"] * 2
            assert [lonely.job(job)["attempts"] for job in jobs] == [0, 0]
        elif reason == "cancellation":
            lonely.sql("UPDATE django_pgqueue_job SET cancel_requested_at = now()")
            for job in jobs:
                lonely.wait_state(job, "cancelled")
        else:
            lonely.sql("UPDATE django_pgqueue_job SET generation = 2")
            for job in jobs:
                assert lonely.wait_note("raised", job)["exception"] == "LeaseLost"
            lonely.wait(lambda: all(map(lonely.rejections, jobs)), "the rejections are recorded")
    assert lonely.count("written") == 0


@pytest.mark.slow
@pools
def test_timeout_stops_the_wait(lonely, server, pool):
    worker = start_worker(lonely, pool, tasks={"TIMEOUT": 2})
    with read_only(lonely, server):
        jobs = [enqueue(lonely, name, "complete") for name in ("enter", "aenter")]
        enter_blocks(lonely, worker, jobs)
        for job in jobs:
            lonely.wait_state(job, "failed")
            assert lonely.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
            if pool == "threads":  # A child process is killed instead.
                lonely.wait_note("raised", job)


@pytest.mark.slow
@pools
def test_asyncio_timeout_stops_the_wait(lonely, server, pool):
    start_worker(lonely, pool)
    jobs = [start(lonely, "enter_with_deadline", use_once) for use_once in (False, True)]
    with jobs_disconnected(lonely, server):
        lonely.open("enter")
        for job in jobs:
            lonely.wait_state(job, "failed")
            assert lonely.failures(job)[0][2].endswith("TimeoutError")


@pools
def test_raw_rollback_fails_a_transactional_task(lonely, pool):
    start_worker(lonely, pool)
    for name in ("roll_back", "aroll_back"):
        job = enqueue(lonely, name)
        lonely.wait_state(job, "failed")
        assert lonely.failures(job) == [(1, "error", "django.db.transaction.TransactionManagementError")]
    assert lonely.count("written") == 0
