"""Another worker recovers a job whose worker is suspended while it holds locks, but ends no healthy transaction."""

import os
import signal
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import psycopg
import pytest

from testproject.lab.pgbouncer import PGBOUNCER, PgBouncer
from testproject.lab.target import Target
from tests.support.databases import create_scratch_database
from tests.support.harness import LEASE, ProcessHarness
from tests.support.server import create_role_with_password

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not os.path.exists("/proc/self/status"), reason="needs Linux"),
]

TASKS = "tests.integration.processes.stall_tasks"
# With the fault `quick-stall-checks`, this is longer than the lease and all of an observer's checks.
BEYOND_PATIENCE_SECONDS = LEASE + 3

nightly = pytest.mark.nightly
pools = pytest.mark.parametrize("pool", ["processes", pytest.param("threads", marks=nightly)])


def create_ledger(harness):
    harness.sql("DROP TABLE IF EXISTS ledger; CREATE TABLE ledger AS SELECT '{}'::int[] AS generations")


def read_ledger(harness):
    return harness.sql("SELECT generations FROM ledger")[0]["generations"]


def start_job(harness, task, *args, pool="processes", flags=(), **options):
    """Start a worker with one slot, and return it with a job that holds its lock."""
    create_ledger(harness)
    job = harness.enqueue(f"{TASKS}.{task}", *args)
    worker = harness.worker("--pool", pool, "--concurrency", "1", *flags, name="owner", **options)
    harness.wait_note("locked", job)
    return worker, job


def start_observer(harness, **options):
    return harness.worker("--concurrency", "1", name="observer", faults="quick-stall-checks", **options)


@contextmanager
def suspend(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def suspend_worker(harness, worker):
    return suspend(worker.pid, harness.notes("locked")[0]["pid"])


def assert_recovers(harness, worker, job, **options):
    with suspend_worker(harness, worker):
        start_observer(harness, **options)
        harness.wait_state(job, "done", seconds=LEASE + 20)
    harness.open("resume")
    harness.wait(lambda: harness.rejections(job), harness.logs)
    harness.assert_job(job, state="done", generation=2)
    assert harness.failures(job) == [(1, "lease_expired", "")]


def assert_first_attempt_succeeds(harness, job):
    harness.open("resume")
    harness.wait_state(job, "done")
    harness.assert_job(job, generation=1)
    assert (read_ledger(harness), harness.events(job)) == ([1], [])


def wait_beyond_patience(harness, job):
    harness.assert_remains_true(
        lambda: harness.job_matches(job, state="running", generation=1),
        BEYOND_PATIENCE_SECONDS,
        "the job keeps running",
    )


@pytest.fixture
def pgbouncer(harness):
    """Return the environment of a worker that connects through PgBouncer in transaction mode."""
    if PGBOUNCER is None:
        pytest.skip("needs pgbouncer")
    log = harness.folder / "pgbouncer.log"
    with PgBouncer(Target.from_url(harness.url), mode="transaction", log=log) as pooler:
        yield {"PGQUEUE_DATABASE_URL": pooler.target.url}


@contextmanager
def connect_unnamed_clients(pgbouncer):
    """Yield six clients of the pool. They set no `application_name`, so a server connection keeps its last one."""
    with ExitStack() as stack:
        url = pgbouncer["PGQUEUE_DATABASE_URL"]
        yield [
            stack.enter_context(psycopg.connect(url, autocommit=True, prepare_threshold=None))
            for _ in range(6)
        ]


# A stalled worker.


@pools
def test_job_is_recovered_in_time_and_its_history_says_why(harness, pool):
    worker, job = start_job(harness, "complete", pool=pool)
    observer = harness.worker("--concurrency", "1", name="observer")
    with suspend_worker(harness, worker):
        harness.wait_state(job, "done", seconds=LEASE + 20)
    harness.open("resume")
    harness.wait(lambda: "fail" in [action for _, _, action, _ in harness.rejections(job)], harness.logs)

    assert read_ledger(harness) == [2]
    assert harness.failures(job) == [(1, "lease_expired", "")]
    assert [event[:3] for event in harness.events(job)] == [(1, "rolled_back", observer.id)]
    with harness.child("pgqueue", "jobs", "explain", str(job)) as command:
        explanation = " ".join(command.stdout.read().decode().split())
    assert f"its worker had stalled in a transaction, which {observer.id} rolled back" in explanation
    assert f"Worker {worker.id} has sent no heartbeat for over 1.5 s" in observer.output

    observer.stop()
    assert observer.wait() == 0
    harness.wait_state(harness.enqueue("ask"), "done")


@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize(
    ("task", "args"),
    [
        ("atomic", ()),
        ("complete", ("query",)),
        pytest.param("fence", (), marks=nightly),
        pytest.param("transactional", (), marks=nightly),
        pytest.param("acomplete", (), marks=nightly),
    ],
)
def test_writes_of_a_stalled_transaction_commit_once(harness, task, args, pool):
    assert_recovers(harness, *start_job(harness, task, *args, pool=pool))
    assert read_ledger(harness) == [2]


@nightly
def test_advisory_lock_of_a_stalled_worker_is_released(harness):
    assert_recovers(harness, *start_job(harness, "advisory"))


def test_worker_that_stalls_in_its_first_moment_is_recovered(harness):
    create_ledger(harness)
    job = harness.enqueue(f"{TASKS}.complete", "suspend")
    harness.worker("--pool", "threads", name="owner", faults="late-heartbeat", wait=False)
    harness.wait_note("locked", job)
    start_observer(harness)
    assert harness.wait_state(job, "done", seconds=LEASE + 20)["generation"] == 2


@pools
@pytest.mark.parametrize("task", ["atomic_in_thread", pytest.param("complete", marks=nightly)])
def test_worker_with_a_long_name_is_recovered_behind_pgbouncer(harness, pgbouncer, task, pool):
    flags = ("--worker-id", "Zürich-100%-" + "x" * 88)
    worker, job = start_job(harness, task, pool=pool, flags=flags, env=pgbouncer)
    assert_recovers(harness, worker, job, env=pgbouncer)
    assert read_ledger(harness) == [2]


@nightly
@pools
@pytest.mark.parametrize("task", ["after_iterator", "in_pipeline"])
def test_transaction_that_begins_unusually_is_ended_behind_pgbouncer(harness, pgbouncer, task, pool):
    assert_recovers(harness, *start_job(harness, task, pool=pool, env=pgbouncer), env=pgbouncer)
    assert read_ledger(harness) == [2]


def test_worker_is_recovered_while_other_clients_use_its_pool(harness, pgbouncer):
    def use_pool():
        while not is_done.wait(0.05):
            with ExitStack() as stack:
                for (
                    client
                ) in clients:  # Together, they reach every server connection that the worker has used.
                    stack.enter_context(client.transaction())
                    # This is the name that a connection keeps if the worker's loop was the last to use it.
                    client.execute(
                        "SELECT set_config('application_name', %s, false)", [f"pgqueue {worker.id} loop"]
                    )

    worker, job = start_job(harness, "complete", env=pgbouncer)
    is_done, thread = threading.Event(), threading.Thread(target=use_pool)
    with connect_unnamed_clients(pgbouncer) as clients:
        thread.start()
        try:
            assert_recovers(harness, worker, job)
            assert thread.is_alive()
        finally:
            is_done.set()
            thread.join()


@nightly
def test_lock_in_another_database_of_the_server_is_released(harness):
    worker, job = start_job(harness, "advisory_elsewhere")
    assert_recovers(harness, worker, job)


@nightly
def test_worker_that_assumes_a_role_is_recovered(isolated_harness, server):
    create_role_with_password(server)
    harness = isolated_harness
    harness.sql(
        "CREATE ROLE assumed IN ROLE pg_read_all_data, pg_write_all_data; GRANT assumed TO app;"
        " GRANT USAGE ON django_pgqueue_job_id_seq TO assumed; ALTER ROLE app NOINHERIT"
    )
    settings = {"database": {"USER": "app", "PASSWORD": "old"}, "options": {"assume_role": "assumed"}}
    assert_recovers(harness, *start_job(harness, "complete", settings=settings), settings=settings)


@nightly
def test_worker_with_another_role_names_the_missing_privilege(isolated_harness):
    harness = isolated_harness
    harness.sql("CREATE ROLE one LOGIN IN ROLE pg_read_all_data, pg_write_all_data")
    harness.sql("CREATE ROLE two LOGIN IN ROLE pg_read_all_data, pg_write_all_data")
    harness.sql("GRANT USAGE ON django_pgqueue_job_id_seq TO one, two")
    worker, job = start_job(harness, "complete", settings={"database": {"USER": "one"}})
    with suspend_worker(harness, worker):
        observer = start_observer(harness, settings={"database": {"USER": "two"}})
        observer.wait_for_output("Give all workers the same database role")
        harness.sql("GRANT pg_signal_backend TO two")
        wait_beyond_patience(harness, job)  # The role cannot see whether the session is still working.
        harness.sql("GRANT one TO two")
        assert harness.wait_state(job, "done")["generation"] == 2
    assert observer.output.count("Give all workers the same database role") == 1


# A stalled child.


@pytest.mark.parametrize("task", ["complete", pytest.param("atomic", marks=nightly)])
def test_suspended_child_is_replaced_and_its_job_runs_again_without_backoff(harness, task):
    _, job = start_job(harness, task)
    with suspend(harness.notes("locked")[0]["pid"]):
        row = harness.wait_state(job, "done", seconds=LEASE + 20)

    assert (row["generation"], read_ledger(harness)) == (2, [2])
    (failure,) = harness.sql("SELECT * FROM django_pgqueue_failure WHERE job_id = %s", job)
    assert "was suspended for longer than the job's lease" in failure["message"]
    assert (row["run_after"] - failure["created_at"]).total_seconds() < 1


def test_child_that_is_throttled_with_signals_is_not_killed(harness):
    _, job = start_job(harness, "complete")
    until = time.monotonic() + BEYOND_PATIENCE_SECONDS
    while time.monotonic() < until:
        with suspend(harness.notes("locked")[0]["pid"]):
            time.sleep(0.5)
        time.sleep(0.005)
    assert_first_attempt_succeeds(harness, job)


# Healthy transactions.


def test_other_clients_of_a_killed_workers_pool_keep_their_transactions(harness, pgbouncer):
    worker = harness.worker("--pool", "threads", name="owner", env=pgbouncer)
    harness.wait_state(harness.enqueue("ask"), "done")
    harness.wait(lambda: harness.count("django_pgqueue_worker"), "the worker's row")
    worker.kill()
    with connect_unnamed_clients(pgbouncer) as clients, ExitStack() as transactions:
        for client in clients:
            transactions.enter_context(client.transaction())
            client.execute("SELECT pg_current_xact_id()")
        start_observer(harness)
        is_open = (
            "datname = current_database() AND state = 'idle in transaction' AND query LIKE '%%xact_id()'"
        )
        harness.assert_remains_true(
            lambda: harness.count("pg_stat_activity", is_open) == 6, BEYOND_PATIENCE_SECONDS, "they stay open"
        )


@pytest.mark.parametrize("is_pooled", [True, pytest.param(False, marks=nightly)])
def test_worker_of_a_restored_copy_leaves_the_original_alone(harness, pgbouncer, is_pooled, tmp_path_factory):
    flags = ("--interval", "600")
    _, job = start_job(
        harness, "complete", flags=flags, faults="rare-polls", env=pgbouncer if is_pooled else {}
    )
    (row,) = harness.sql("SELECT row_to_json(w)::text AS text FROM django_pgqueue_worker AS w")
    with (
        create_scratch_database() as url,
        closing(ProcessHarness(url, tmp_path_factory.mktemp("staging"))) as staging,
    ):
        with staging.child("migrate") as command:
            assert command.wait() == 0, command.stdout.read()
        staging.sql(
            "INSERT INTO django_pgqueue_worker SELECT * FROM json_populate_record(NULL::django_pgqueue_worker, %s)",
            row["text"],
        )
        start_observer(staging)
        wait_beyond_patience(harness, job)
    assert_first_attempt_succeeds(harness, job)


@pytest.mark.parametrize(
    ("pool", "how"),
    [
        pytest.param("processes", "gil", marks=nightly),
        ("processes", ""),
        pytest.param("threads", "", marks=nightly),
    ],
)
def test_idle_transaction_of_a_live_worker_is_kept(harness, pool, how):
    _, job = start_job(harness, "complete", how, pool=pool)
    start_observer(harness)
    wait_beyond_patience(harness, job)
    assert_first_attempt_succeeds(harness, job)


@pools
def test_health_check_accepts_a_transaction_that_outlasts_its_lease(harness, pool):
    _, job = start_job(harness, "transactional", pool=pool)
    harness.wait(lambda: harness.count("django_pgqueue_job", "lease_until < now() - interval '1s'"), "expiry")
    with harness.child("pgqueue", "health", "--behind-after", "1") as command:
        output = command.stdout.read()
        assert command.wait() == 0, output
    assert_first_attempt_succeeds(harness, job)


@pools
@pytest.mark.parametrize(
    ("task", "flags"), [("long_lease", ()), pytest.param("complete", ("--lease", "300"), marks=nightly)]
)
def test_stall_within_a_longer_lease_is_tolerated(harness, task, flags, pool):
    worker, job = start_job(harness, task, pool=pool, flags=flags)
    start_observer(harness)
    with suspend_worker(harness, worker):
        wait_beyond_patience(harness, job)
    assert_first_attempt_succeeds(harness, job)


@nightly
def test_stall_just_before_a_heartbeat_is_tolerated_behind_pgbouncer(harness, pgbouncer):
    """Only the heartbeat shows when this stall began, and it is almost an interval older than the stall."""
    worker, job = start_job(harness, "complete", flags=("--lease", "30"), env=pgbouncer)
    start_observer(harness, env=pgbouncer)
    harness.wait(
        lambda: harness.count(
            "django_pgqueue_worker", "id LIKE 'owner%%' AND seen_at < now() - interval '9s'"
        ),
        "an old heartbeat",
    )
    with suspend_worker(harness, worker):
        harness.assert_remains_true(lambda: not harness.events(job), 24, "the transaction is kept")
    assert_first_attempt_succeeds(harness, job)


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT FROM django_pgqueue_worker WHERE id LIKE 'owner%' FOR SHARE",
        pytest.param("LOCK TABLE django_pgqueue_worker IN SHARE MODE", marks=nightly),
        pytest.param("LOCK TABLE django_pgqueue_worker IN ACCESS EXCLUSIVE MODE", marks=nightly),
    ],
)
def test_transaction_is_kept_while_its_worker_cannot_write_its_row(harness, statement):
    """The worker's loop is quiet too, so only the lock explains the silence."""
    _, job = start_job(harness, "complete", flags=("--interval", "600"), faults="rare-polls")
    start_observer(harness)
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute(statement)
        wait_beyond_patience(harness, job)
    harness.wait(lambda: harness.count("django_pgqueue_worker", "seen_at + lease > now()") == 2, "heartbeats")
    assert_first_attempt_succeeds(harness, job)


@nightly
def test_transaction_is_kept_while_a_migration_waits_for_the_job_table(harness):
    _, job = start_job(harness, "complete")
    harness.worker("--queue-name", "other", name="observer", faults="quick-stall-checks")
    with harness.connect() as migration:
        migration.execute(f"SET lock_timeout = '{2 * BEYOND_PATIENCE_SECONDS}s'")
        with pytest.raises(Exception, match="lock timeout"), migration.transaction():
            migration.execute("LOCK TABLE django_pgqueue_job")
    assert_first_attempt_succeeds(harness, job)


@nightly
def test_transaction_is_kept_while_only_the_heartbeat_cannot_connect(isolated_harness, server):
    create_role_with_password(server)
    harness = isolated_harness
    harness.sql("ALTER ROLE app INHERIT")
    worker, job = start_job(harness, "complete", settings={"database": {"USER": "app", "PASSWORD": "old"}})
    start_observer(harness)
    harness.sql("ALTER ROLE app CONNECTION LIMIT 0")
    harness.terminate_once_connected(worker, "heartbeat")
    wait_beyond_patience(harness, job)
    assert_first_attempt_succeeds(harness, job)


@nightly
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_transaction_is_kept_when_the_database_freezes(isolated_harness, server, pool):
    harness = isolated_harness
    _, job = start_job(harness, "complete", pool=pool)
    harness.worker(name="observer")
    backends = harness.sql("SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'pgqueue %'")
    with suspend(server.pid, *(row["pid"] for row in backends)):
        time.sleep(LEASE + 10)  # No event marks the end of an outage that the test has made.
    harness.assert_remains_true(lambda: harness.job_matches(job, generation=1), 10, "the job keeps running")
    assert_first_attempt_succeeds(harness, job)
