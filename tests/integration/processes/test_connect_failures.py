"""A database that accepts no new connection costs no attempt, and at most one job for each slot on its last attempt."""

from contextlib import contextmanager

import pytest

from testproject.lab.pgbouncer import PGBOUNCER, PgBouncer
from testproject.lab.target import Target
from tests.support.server import create_role_with_password

pytestmark = pytest.mark.slow

TASKS = "tests.integration.processes.reconnect_tasks"
SLOTS = 2
JOBS = 40

nightly = pytest.mark.nightly
pools = pytest.mark.parametrize("pool", ["processes", pytest.param("threads", marks=nightly)])


@pytest.fixture
def harness(isolated_harness, server):
    create_role_with_password(server)
    isolated_harness.sql("TRUNCATE django_pgqueue_event")
    return isolated_harness


def start_worker(harness, pool, *flags, database=None, **options):
    """Start a worker, and wait until it has all of its own connections."""
    worker = harness.worker(
        *("--pool", pool, "--concurrency", str(SLOTS), "--lease", "60", *flags),
        settings={"database": {"USER": "app", "PASSWORD": "old", **(database or {})}},
        **options,
    )
    if "env" not in options:
        worker.wait_for(lambda: any(session["query"] for session in harness.sessions(worker, "maintenance")))
    return worker


@contextmanager
def fill_server(harness):
    harness.sql("ALTER ROLE app CONNECTION LIMIT 0")
    yield
    harness.sql("ALTER ROLE app CONNECTION LIMIT -1")


def enqueue_last_attempts(harness, tasks, *args):
    harness.sql("BEGIN")
    for number in range(JOBS):
        harness.enqueue(f"{TASKS}.{tasks[number % len(tasks)]}", *args, max_attempts=1)
    harness.sql("COMMIT")


def wait_for_postponements(harness, number):
    harness.wait(lambda: harness.count("django_pgqueue_event", "kind = 'released'") >= number, harness.logs)


def assert_one_job_per_slot_is_lost(harness):
    harness.wait(lambda: set(harness.states()) <= {"done", "failed"}, harness.logs)
    assert 1 <= harness.states()["failed"] <= SLOTS


def assert_first_attempt_succeeds(harness, job):
    harness.wait_state(job, "done")
    harness.assert_job(job, attempts=1)
    assert harness.failures(job) == []


@pools
@pytest.mark.parametrize(
    ("tasks", "flags"),
    [
        (["query", "connect", "aconnect"], ()),
        pytest.param(["query"], ("--prefetch", "0"), marks=nightly),
    ],
)
def test_full_server_fails_one_last_attempt_per_slot(harness, pool, tasks, flags):
    start_worker(harness, pool, *flags)
    with fill_server(harness):
        enqueue_last_attempts(harness, tasks)
        wait_for_postponements(harness, SLOTS)
    assert_one_job_per_slot_is_lost(harness)


def test_new_child_learns_that_the_server_is_full(harness):
    start_worker(harness, "processes", "--max-tasks-per-child", "1")
    with fill_server(harness):
        enqueue_last_attempts(harness, ["query"])
        wait_for_postponements(harness, SLOTS)
    assert_one_job_per_slot_is_lost(harness)


@pools
def test_jobs_with_attempts_to_spare_run_while_the_server_is_full(harness, pool):
    start_worker(harness, pool)
    with fill_server(harness):
        harness.wait_state(harness.enqueue(f"{TASKS}.query", max_attempts=1), "failed")
        job = harness.enqueue(f"{TASKS}.query")
        harness.enqueue_many("noop", JOBS)
        harness.wait_all_done(JOBS)
    assert_first_attempt_succeeds(harness, job)


@pools
def test_failed_host_lookup_uses_no_attempt(harness, server, pool):
    start_worker(harness, pool, faults="unknown-host")
    job = harness.enqueue(f"{TASKS}.query", "other")
    wait_for_postponements(harness, 1)
    harness.open("dns")
    assert_first_attempt_succeeds(harness, job)


@pools
def test_unreachable_second_database_holds_up_only_the_tasks_that_use_it(harness, pool):
    start_worker(harness, pool, faults="unknown-host")
    enqueue_last_attempts(harness, ["query"], "other")
    wait_for_postponements(harness, SLOTS)
    harness.wait_state(harness.enqueue(f"{TASKS}.connect", max_attempts=1), "done")
    harness.open("dns")
    assert_one_job_per_slot_is_lost(harness)


@pytest.mark.skipif(PGBOUNCER is None, reason="needs pgbouncer")
class TestExhaustedPooler:
    """The worker reaches the queue directly, and the database `other` through a pool of one connection."""

    @pytest.fixture
    def pooler(self, harness, server):
        log, target = harness.folder / "pgbouncer.log", Target.from_url(harness.url)
        with PgBouncer(
            target, mode="transaction", log=log, pool_size=1, settings="query_wait_timeout = 0.5"
        ) as pooler:
            yield pooler

    def start_worker(self, harness, pool, pooler, **database):
        other = {"HOST": pooler.target.params["host"], "PORT": pooler.target.params["port"], **database}
        other["NAME"] = pooler.target.params["dbname"]
        harness.worker("--pool", pool, "--concurrency", str(SLOTS), settings={"other": other})

    @contextmanager
    def exhaust(self, pooler):
        with pooler.target.connect() as client, client.transaction():
            client.execute("SELECT 1")
            yield

    @pytest.mark.nightly_variants
    @pools
    @pytest.mark.parametrize("max_age", [0, None])
    def test_first_statement_uses_no_attempt(self, harness, pooler, pool, max_age):
        self.start_worker(harness, pool, pooler, CONN_MAX_AGE=max_age)
        for _ in range(4 * SLOTS):
            harness.enqueue(f"{TASKS}.query", "other")
        harness.wait_all_done(4 * SLOTS)
        with self.exhaust(pooler):
            job = harness.enqueue(f"{TASKS}.query", "other")
            wait_for_postponements(harness, 1)
        assert_first_attempt_succeeds(harness, job)

    @pools
    @pytest.mark.parametrize("max_age", [0, pytest.param(None, marks=nightly)])
    def test_one_last_attempt_per_slot_fails(self, harness, pooler, pool, max_age):
        self.start_worker(harness, pool, pooler, CONN_MAX_AGE=max_age)
        with self.exhaust(pooler):
            enqueue_last_attempts(harness, ["query"], "other")
            wait_for_postponements(harness, 2 * SLOTS)
        assert_one_job_per_slot_is_lost(harness)

    @pools
    def test_earlier_statement_on_another_database_uses_an_attempt(self, harness, pooler, pool):
        self.start_worker(harness, pool, pooler)
        with self.exhaust(pooler):
            job = harness.enqueue(f"{TASKS}.query_both")
            harness.wait(lambda: harness.failures(job) or harness.events(job), harness.logs)
        assert harness.wait_state(job, "done")["attempts"] == 2

    @pools
    def test_later_statement_uses_an_attempt(self, harness, pooler, pool):
        self.start_worker(harness, pool, pooler)
        job = harness.enqueue(f"{TASKS}.query", "other", 2)
        harness.wait_note("started")
        with self.exhaust(pooler):
            harness.open("enter")
            harness.wait(lambda: harness.failures(job), harness.logs)
        assert harness.wait_state(job, "done")["attempts"] == 2
