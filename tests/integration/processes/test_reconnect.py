"""Fenced blocks wait for the database on entry, and never continue in a different transaction."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from psycopg.conninfo import make_conninfo

from testproject.lab.servers import Server
from tests.integration.processes.workers import pools, start_proxied_worker
from tests.support.harness import ProcessHarness, Worker

TASKS = "tests.integration.processes.reconnect_tasks"


@pytest.fixture(autouse=True)
def written_table(isolated_harness: ProcessHarness) -> None:
    isolated_harness.sql("DROP TABLE IF EXISTS written; CREATE TABLE written (job_id bigint)")


def start(harness: ProcessHarness, name: str, *args: object, max_attempts: int = 1) -> int:
    job = harness.enqueue(f"{TASKS}.{name}", *args, max_attempts=max_attempts)
    harness.wait_note("started", job)
    return job


def start_worker(
    harness: ProcessHarness, pool: str = "threads", slots: int = 2, **settings: object
) -> Worker:
    flags = ("--pool", pool, "--concurrency", str(slots), "--lease", "60")
    worker = harness.worker(*flags, settings={"tasks": {"HEARTBEAT_INTERVAL": 0.2}, **settings})
    harness.wait(lambda: bool(harness.sessions(worker, "loop")), "the worker loop is connected")
    return worker


def enter_blocks(harness: ProcessHarness, worker: Worker, jobs: list[int]) -> None:
    harness.open("enter")
    worker.wait_for(
        lambda: worker.output.count("is waiting for the database") >= len(jobs), what="the jobs wait"
    )


def assert_done_in_first_attempt(harness: ProcessHarness, jobs: list[int]) -> None:
    for job in jobs:
        harness.wait_state(job, "done")
        harness.assert_job(job, state="done", generation=1, attempts=1)
        assert harness.count("written", "job_id = %s", job) == 1
    assert harness.count("django_pgqueue_rejection") == 0


@contextmanager
def stopped(harness: ProcessHarness, server: Server) -> Iterator[None]:
    server.stop(immediately=True)
    yield
    server.start()


@contextmanager
def read_only(harness: ProcessHarness, server: Server) -> Iterator[None]:
    """Make new connections read-only for their whole lifetime, like connections to a demoted primary."""
    harness.sql(f"ALTER DATABASE {server.database} SET default_transaction_read_only = on")
    try:
        terminate_job_connections(harness)
        yield
    finally:
        harness.sql(f"ALTER DATABASE {server.database} RESET default_transaction_read_only")


@contextmanager
def jobs_disconnected(harness: ProcessHarness, server: Server) -> Iterator[None]:
    """Refuse connections from jobs, while the worker keeps its own connections."""
    url = make_conninfo(harness.url, dbname="postgres")
    harness.sql(f"ALTER DATABASE {server.database} ALLOW_CONNECTIONS false", url=url)
    try:
        terminate_job_connections(harness)
        yield
    finally:
        harness.sql(f"ALTER DATABASE {server.database} ALLOW_CONNECTIONS true", url=url)


def terminate_job_connections(harness: ProcessHarness) -> None:
    """Terminate the connections of jobs, including spare connections in Django's pool, which have no name yet."""
    harness.sql(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity"
        " WHERE backend_type = 'client backend' AND application_name !~ ' (loop|heartbeat|maintenance) |the test'"
    )


@pytest.mark.slow
@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize("outage", [stopped, read_only])
def test_job_context_methods_wait_until_database_outage_ends(isolated_harness, server, pool, outage):
    worker = start_worker(isolated_harness, pool, slots=6)
    jobs = [
        start(isolated_harness, name, block)
        for name in ("enter", "aenter")
        for block in ("complete", "fence")
    ]
    jobs += [start(isolated_harness, "save_effect"), start(isolated_harness, "read_effect")]
    with outage(isolated_harness, server):
        enter_blocks(isolated_harness, worker, jobs)
    assert_done_in_first_attempt(isolated_harness, jobs)
    assert len(isolated_harness.notes("started")) == len(jobs)


@pytest.mark.slow
@pytest.mark.parametrize("outage", [stopped, pytest.param(read_only, marks=pytest.mark.nightly)])
def test_job_context_methods_wait_for_database_when_using_connection_pool(isolated_harness, server, outage):
    options = {"pool": {"min_size": 2, "max_size": 2, "timeout": 3}}
    worker = start_worker(isolated_harness, slots=3, database={"CONN_MAX_AGE": 0}, options=options)
    jobs = [start(isolated_harness, name, "complete") for name in ("enter", "aenter")]
    with outage(isolated_harness, server):
        enter_blocks(isolated_harness, worker, jobs)
    assert_done_in_first_attempt(isolated_harness, jobs)


@pytest.mark.slow
def test_transactional_task_waits_for_the_database(isolated_harness, server):
    worker = start_worker(isolated_harness)
    with read_only(isolated_harness, server):
        jobs = [isolated_harness.enqueue(f"{TASKS}.transactional", max_attempts=1)]
        enter_blocks(isolated_harness, worker, jobs)
    assert_done_in_first_attempt(isolated_harness, jobs)


SCHEMA_MIDDLEWARE = {"MIDDLEWARE": ["tests.integration.processes.reconnect_tasks.SchemaMiddleware"]}


@pytest.fixture
def tenant_table(isolated_harness: ProcessHarness) -> None:
    isolated_harness.sql("DROP SCHEMA IF EXISTS acme CASCADE; CREATE SCHEMA acme")
    isolated_harness.sql("CREATE TABLE acme.written (job_id bigint)")


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("pool", "options"), [("threads", {}), ("processes", {}), ("threads", {"pool": {"max_size": 7}})]
)
def test_attempt_fails_instead_of_replacing_a_changed_session(isolated_harness, tenant_table, pool, options):
    harness = isolated_harness
    slots = 8 if options else 7  # Slots use Django's pool only if they outnumber it.
    start_worker(
        harness, pool, slots=slots, tasks=SCHEMA_MIDDLEWARE, database={"CONN_MAX_AGE": 0}, options=options
    )
    jobs = [start(harness, name, block) for name in ("enter", "aenter") for block in ("complete", "fence")]
    jobs += [
        start(harness, name) for name in ("save_effect", "read_effect", "complete_after_django_reconnects")
    ]
    terminate_job_connections(harness)
    harness.open("enter")
    for job in jobs:
        harness.wait_state(job, "failed")
    assert harness.count("written") == harness.count("acme.written") == 0
    assert harness.count("django_pgqueue_failure", "traceback LIKE %s", "%may have changed its session%") == 7
    assert harness.count("django_pgqueue_effect") == 1  # The side effect of save_effect() has happened.

    later_jobs = [harness.enqueue(f"{TASKS}.enter", "complete", max_attempts=1) for _ in range(7)]
    for job in later_jobs:
        harness.wait_state(job, "done")
    assert (harness.count("written"), harness.count("acme.written")) == (0, 7)


@pytest.mark.slow
def test_changed_session_on_read_only_server_fails_the_attempt(isolated_harness, tenant_table, server):
    start_worker(isolated_harness, tasks=SCHEMA_MIDDLEWARE)
    isolated_harness.open("enter")
    with read_only(isolated_harness, server):
        isolated_harness.wait_state(
            isolated_harness.enqueue(f"{TASKS}.enter", "complete", max_attempts=1), "failed"
        )
    assert isolated_harness.count("django_pgqueue_failure", "traceback LIKE %s", "%changed its session%") == 1


@pytest.mark.slow
def test_transactional_task_is_postponed_if_changed_session_is_lost_before_it_starts(
    isolated_harness, tenant_table, server
):
    worker = start_worker(isolated_harness, tasks=SCHEMA_MIDDLEWARE)
    with read_only(isolated_harness, server):
        job = isolated_harness.enqueue(f"{TASKS}.transactional", max_attempts=1)
        worker.wait_for(lambda: "released to run again" in worker.output, what="the job is postponed")
    assert isolated_harness.wait_state(job, "done")["attempts"] == 1
    assert (isolated_harness.count("written"), isolated_harness.count("acme.written")) == (0, 1)


@pytest.mark.slow
def test_changed_session_is_set_up_again_in_next_attempt(isolated_harness, tenant_table):
    start_worker(isolated_harness, tasks=SCHEMA_MIDDLEWARE)
    job = isolated_harness.enqueue(
        "tests.integration.processes.reconnect_tasks.enter", "complete", max_attempts=2
    )
    isolated_harness.wait_note("started", job)
    terminate_job_connections(isolated_harness)
    isolated_harness.open("enter")
    assert isolated_harness.wait_state(job, "done")["attempts"] == 2
    assert (isolated_harness.count("written"), isolated_harness.count("acme.written")) == (0, 1)


@pytest.mark.slow
def test_closing_a_changed_session_never_commits_on_another(isolated_harness, tenant_table):
    start_worker(isolated_harness, tasks=SCHEMA_MIDDLEWARE, database={"CONN_MAX_AGE": 0})
    for only_if_old, state in [(False, "failed"), (True, "done")]:
        isolated_harness.wait_state(
            isolated_harness.enqueue(
                f"{TASKS}.complete_after_closing_connection", only_if_old, max_attempts=1
            ),
            state,
        )
    assert (isolated_harness.count("written"), isolated_harness.count("acme.written")) == (0, 1)
    (failure,) = isolated_harness.sql("SELECT message FROM django_pgqueue_failure")
    assert "closed its connection to 'default'" in failure["message"]
    assert '"SET search_path ..."' in failure["message"]


@pytest.mark.slow
def test_task_cannot_query_after_completion_if_its_changed_session_is_lost_in_the_commit(
    isolated_harness, tenant_table, proxy
):
    worker = start_proxied_worker(isolated_harness, proxy, settings={"tasks": SCHEMA_MIDDLEWARE})
    trap = proxy.set_trap("INSERT INTO written", at="reply")
    job = isolated_harness.enqueue(f"{TASKS}.write_after_completion", max_attempts=1)
    assert trap.caught.wait(60)
    trap.drop()
    worker.wait_for(lambda: "may have changed its session" in worker.output, what="the query has failed")
    isolated_harness.assert_job(job, state="done", generation=1, attempts=1)
    assert (isolated_harness.count("written"), isolated_harness.count("acme.written")) == (0, 1)


@pytest.mark.slow
def test_connection_lost_in_a_transaction_fails_the_attempt(isolated_harness):
    start_worker(isolated_harness)
    jobs = [start(isolated_harness, "enter_in_transaction", raw) for raw in (False, True)]
    terminate_job_connections(isolated_harness)
    isolated_harness.open("enter")
    for job in jobs:
        isolated_harness.wait_state(job, "failed")
    assert isolated_harness.count("written") == 0


@pytest.mark.slow
@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize("reason", ["shutdown", "cancellation", "lost lease"])
def test_job_stops_waiting_for_database_when_told_to_stop(isolated_harness, server, pool, reason):
    worker = start_worker(isolated_harness, pool)
    jobs = [start(isolated_harness, name, "complete", max_attempts=2) for name in ("enter", "aenter")]
    with jobs_disconnected(isolated_harness, server):
        enter_blocks(isolated_harness, worker, jobs)
        if reason == "shutdown":
            worker.stop()
            assert worker.wait() == 0
            assert [note["exception"] for note in isolated_harness.notes("raised")] == ["Snooze"] * 2
            assert [isolated_harness.job(job)["attempts"] for job in jobs] == [0, 0]
        elif reason == "cancellation":
            isolated_harness.sql("UPDATE django_pgqueue_job SET cancel_requested_at = now()")
            for job in jobs:
                isolated_harness.wait_state(job, "cancelled")
        else:
            isolated_harness.sql("UPDATE django_pgqueue_job SET generation = 2")
            for job in jobs:
                assert isolated_harness.wait_note("raised", job)["exception"] == "LeaseLost"
            isolated_harness.wait(
                lambda: all(map(isolated_harness.rejections, jobs)), "the rejections are recorded"
            )
    assert isolated_harness.count("written") == 0


@pytest.mark.slow
@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize("database_returns", [False, True])
def test_job_with_one_attempt_waits_for_database_until_shutdown_timeout(
    isolated_harness, server, pool, database_returns
):
    flags = ("--pool", pool, "--concurrency", "2", "--lease", "60")
    worker = isolated_harness.worker(*flags, "--shutdown-timeout", "30" if database_returns else "2")
    started = start(isolated_harness, "enter", "complete")
    isolated_harness.wait(lambda: bool(isolated_harness.sessions(worker, "loop")), "the loop is connected")
    with jobs_disconnected(isolated_harness, server):
        # This job waits before its function starts.
        unstarted = isolated_harness.enqueue(f"{TASKS}.transactional", max_attempts=1)
        enter_blocks(isolated_harness, worker, [started, unstarted])
        worker.stop()
        isolated_harness.wait(
            lambda: isolated_harness.job(unstarted)["attempts"] == 0, "the job is postponed"
        )
        if not database_returns:
            assert worker.wait() == 0
    assert worker.wait() == 0
    isolated_harness.assert_job(
        started, state="done" if database_returns else "failed", generation=1, attempts=1
    )
    assert isolated_harness.failures(unstarted) == []


@pytest.mark.slow
@pytest.mark.nightly_variants
@pools
def test_job_timeout_interrupts_wait_for_database(isolated_harness, server, pool):
    worker = start_worker(isolated_harness, pool, tasks={"TIMEOUT": 2, "TIMEOUT_GRACE": 5})
    with read_only(isolated_harness, server):
        jobs = [
            isolated_harness.enqueue(f"{TASKS}.{name}", "complete", max_attempts=1)
            for name in ("enter", "aenter")
        ]
        enter_blocks(isolated_harness, worker, jobs)
        for job in jobs:
            isolated_harness.wait_state(job, "failed")
            assert isolated_harness.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
            if pool == "threads":  # A child process is killed instead.
                isolated_harness.wait_note("raised", job)


@pytest.mark.nightly
@pools
def test_asyncio_timeout_interrupts_wait_for_database_in_aonce(isolated_harness, server, pool):
    start_worker(isolated_harness, pool)
    job = start(isolated_harness, "read_effect_with_deadline")
    with jobs_disconnected(isolated_harness, server):
        isolated_harness.open("enter")
        isolated_harness.wait_state(job, "failed")
        assert isolated_harness.failures(job)[0][2].endswith("TimeoutError")


@pytest.mark.slow
@pytest.mark.nightly_variants
@pools
def test_transactional_task_fails_if_it_runs_rollback_in_raw_sql(isolated_harness, pool):
    start_worker(isolated_harness, pool)
    job = isolated_harness.enqueue(f"{TASKS}.roll_back", max_attempts=1)
    isolated_harness.wait_state(job, "failed")
    assert isolated_harness.failures(job) == [
        (1, "error", "django.db.transaction.TransactionManagementError")
    ]
    assert isolated_harness.count("written") == 0
