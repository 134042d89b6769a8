"""The number and lifetime of a worker's database connections, and recovery when they are lost."""

import time

import pytest

from tests.support.harness import ProcessHarness, Worker

pytestmark = pytest.mark.threads

ROLES = ("loop", "heartbeat", "maintenance", "job")
# Excludes other test runs.
TEST_DATABASES_FILTER = "datname IN (current_database(), current_database() || '_other')"


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("checks", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_terminated_connection_is_not_reused(harness: ProcessHarness, checks: bool) -> None:
    """Terminate the job connection between jobs and during a job, three times for each CONN_MAX_AGE."""
    workers = {}
    for age in (0, 60, None):
        settings = {"database": {"CONN_MAX_AGE": age, "CONN_HEALTH_CHECKS": checks}}
        flags = ("--concurrency", "1", "--queue-name", f"age{age}", "--lease", "30")
        workers[f"age{age}"] = harness.worker(*flags, settings=settings, wait=False)
    harness.wait_until_registered(*workers.values())

    for round_number in range(3):
        for queue, worker in workers.items():
            harness.wait_state(harness.enqueue("ask", queue=queue), "done")
            harness.terminate(worker, "job")
            between = harness.enqueue("ask", queue=queue)
            harness.wait_state(between, "done")
            harness.assert_job(
                between, f"{queue}, round {round_number}", state="done", generation=1, attempts=1
            )

            during = harness.enqueue("ask", f"{queue}-{round_number}", queue=queue)
            harness.wait_note("asked", during)
            assert harness.terminate(worker, "job") == 1
            harness.open(f"{queue}-{round_number}")
            harness.wait_state(during, "done")
            harness.assert_job(
                during, f"{queue}, round {round_number}", state="done", generation=2, attempts=2
            )


@pytest.mark.nightly
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("age", [0, None])
def test_worker_opens_a_bounded_number_of_connections(harness: ProcessHarness, age: int | None) -> None:
    worker = harness.worker("--concurrency", "8", settings={"database": {"CONN_MAX_AGE": age}})
    harness.enqueue_many("touch_two_databases", 270)
    harness.enqueue_many("atouch_two_databases", 30)
    max_connections = 0

    def all_done() -> bool:
        nonlocal max_connections
        max_connections = max(max_connections, len(harness.sessions(worker)))
        return harness.states() == {"done": 300}

    harness.wait(all_done, lambda: f"all are done; {harness.states()}\n{harness.logs()}", 60)
    harness.enqueue("touch_two_databases")
    max_connections = max(max_connections, len(harness.sessions(worker)))

    assert max_connections <= 8 * 2 + len(ROLES) - 1
    names = {row["application_name"].split()[2] for row in harness.sessions(worker)}
    assert names <= set(ROLES)
    assert {"loop", "heartbeat", "maintenance"} <= names
    # Every worker connection has an application name. The remaining connections belong to the test.
    unexpected_connections = harness.sql(
        f"SELECT application_name FROM pg_stat_activity WHERE {TEST_DATABASES_FILTER}"
        " AND application_name NOT LIKE 'pgqueue %' AND application_name NOT IN ('the test', '')"
    )
    assert unexpected_connections == []
    unnamed = harness.count(
        "pg_stat_activity",
        f"{TEST_DATABASES_FILTER} AND application_name = '' AND backend_type = 'client backend'"
        " AND backend_start > (SELECT min(started_at) FROM django_pgqueue_worker)",
    )
    assert unnamed == 0


@pytest.mark.slow
@pytest.mark.compat
def test_exhausted_connection_pool_does_not_block_heartbeat(harness: ProcessHarness) -> None:
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 4}}}
    worker = harness.worker("--concurrency", "8", settings=settings)
    held = [harness.enqueue("ask", "end") for _ in range(4)]  # these take the whole pool
    for job in held:
        harness.wait_note("asked", job)
    harness.enqueue_many("keep_connection_busy", 40)
    before = harness.job(held[0])["lease_until"]
    harness.wait(
        lambda: harness.job(held[0])["lease_until"] > before, "the heartbeat does not wait for the pool"
    )
    harness.open("end")

    harness.wait_all_done(44)
    assert harness.count("django_pgqueue_job", "attempts = 1") == 44
    worker.stop()
    assert worker.wait() == 0, worker.output


def test_slots_bypass_connection_pool_without_max_size(harness: ProcessHarness) -> None:
    """Outside a worker, `"pool": True` creates a pool of four connections."""
    harness.worker(
        "--concurrency", "8", settings={"database": {"CONN_MAX_AGE": 0}, "options": {"pool": True}}
    )
    jobs = [harness.enqueue("ask", "end") for _ in range(8)]
    for job in jobs:
        harness.wait_note("asked", job)
    harness.open("end")
    harness.wait_all_done(8)


@pytest.mark.slow
def test_connection_pool_timeout_releases_job_without_using_attempt(harness: ProcessHarness) -> None:
    pool = {"min_size": 1, "max_size": 1, "timeout": 0.2}
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": pool}}
    worker = harness.worker("--concurrency", "2", "--lease", "30", settings=settings)
    holding_job = harness.enqueue("ask", "end")
    harness.wait_note("asked", holding_job)
    waiting_job = harness.enqueue("ask", max_attempts=2)
    harness.wait(
        lambda: len(harness.events(waiting_job)) >= 2, lambda: f"the job is released twice\n{harness.logs()}"
    )
    harness.open("end")
    row = harness.wait_state(waiting_job, "done")
    assert (row["attempts"], harness.failures(waiting_job)) == (1, [])
    generation, kind, actor, note = harness.events(waiting_job)[0]
    assert (generation, kind, actor) == (1, "released", worker.id)
    assert "no database connection available: couldn't get a connection" in note


@pytest.mark.slow
def test_job_timeout_does_not_close_pooled_connection_used_by_another_job(harness: ProcessHarness) -> None:
    """Both threads have used the pool's only connection. One is using it when the other's job times out."""
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}
    harness.worker("--concurrency", "2", "--lease", "30", settings=settings)
    first = harness.enqueue("ask", "first")
    harness.wait_note("asked", first)
    second = harness.enqueue("ask", "second")  # Runs on the other thread and waits for the connection.
    harness.open("first")
    harness.wait_note("asked", second)
    harness.open("second")
    harness.wait_all_done(2)

    holding_job = harness.enqueue("ask", "end")
    harness.wait_note("asked", holding_job)
    timed_out_job = harness.enqueue("tests.worker.tasks.spin_until_timeout", max_attempts=1)
    harness.wait_state(timed_out_job, "failed")
    assert harness.failures(timed_out_job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
    harness.open("end")
    harness.wait_state(holding_job, "done")
    harness.assert_job(holding_job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_startup_connection_is_not_shared_with_job_threads(harness: ProcessHarness) -> None:
    worker = harness.worker(
        "--concurrency", "4", faults="ready-query", settings={"database": {"CONN_MAX_AGE": None}}
    )
    startup_connections = harness.sql(
        "SELECT pid FROM pg_stat_activity WHERE query = 'SELECT pg_backend_pid()'"
        " AND application_name NOT LIKE 'pgqueue%' AND datname = current_database()"
    )
    assert len(startup_connections) == 1
    jobs = [harness.enqueue("ask") for _ in range(12)]
    pids = {harness.wait_state(job, "done")["result"] for job in jobs}
    assert startup_connections[0]["pid"] not in pids
    assert 1 <= len(pids) <= 4
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_queue_on_separate_database_does_not_affect_job_transaction(harness: ProcessHarness) -> None:
    other = harness.url.replace("?", "_other?", 1)
    harness.sql("DROP TABLE IF EXISTS process_audit")
    harness.sql("CREATE TABLE process_audit (job_id bigint, generation bigint, pid int)")
    job = harness.enqueue("write_slowly", "end", url=other)
    settings = {"tasks": {"DATABASE": "other", "HEARTBEAT_INTERVAL": 0.2}}
    worker = harness.worker("--lease", "30", settings=settings, wait=False)
    harness.wait_until_registered(worker, url=other)
    harness.wait_note("written", job)
    before = harness.job(job, url=other)["lease_until"]

    def renewed() -> bool:
        return (harness.job(job, url=other)["lease_until"] - before).total_seconds() > 1

    harness.wait(renewed, "the lease is renewed on the queue's alias")
    for _ in range(5):  # Maintenance and other jobs continue.
        harness.wait_state(harness.enqueue("noop", url=other), "done", url=other)
    default_database = harness.sql("SELECT current_database() AS name")[0]["name"]
    roles = {
        row["application_name"].split()[2]
        for row in harness.sessions(worker)
        if row["datname"] == default_database
    }
    assert roles == {"job"}
    harness.open("end")

    row = harness.wait_state(job, "done", url=other)
    assert (row["generation"], row["attempts"]) == (1, 1)
    assert harness.count("process_audit", "job_id = %s", job) == 1  # it was committed
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
def test_worker_keeps_no_transaction_open_while_busy_or_idle(harness: ProcessHarness) -> None:
    worker = harness.worker("--lease", "1")

    def no_old_transaction() -> bool:
        return not any(
            row["xact_age"] is not None
            and row["state"].startswith("idle in")
            and row["xact_age"].total_seconds() > 1
            for row in harness.sessions(worker)
        )

    harness.assert_remains_true(no_old_transaction, 1, "idle")
    job = harness.enqueue("hold", "end")
    harness.wait_note("started", job)
    harness.assert_remains_true(no_old_transaction, 3, "a job runs")
    assert all(row["xact_age"] is None for row in harness.sessions(worker, "job"))
    harness.open("end")
    harness.wait_state(job, "done")


def assert_connections_bounded(
    harness: ProcessHarness, worker: Worker, max_connections: int, seconds: float
) -> int:
    """Check the worker's connection count for `seconds` and return the peak.

    The count may briefly exceed the maximum while a connection is being replaced.
    """
    deadline = time.monotonic() + seconds
    peak = 0
    while time.monotonic() < deadline:
        count = len(harness.sessions(worker))
        peak = max(peak, count)
        if count > max_connections:
            harness.wait(
                lambda: len(harness.sessions(worker)) <= max_connections,
                lambda: (
                    f"at most {max_connections} connections; "
                    f"{[row['application_name'] for row in harness.sessions(worker)]}"
                ),
                seconds=3,
            )
        time.sleep(0.05)
    return peak


@pytest.mark.nightly
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_long_table_lock_does_not_leak_connections(harness: ProcessHarness, pool: str) -> None:
    """Each stuck thread reconnects, and its old backend exits instead of continuing to wait for the lock."""
    worker = harness.worker("--concurrency", "2", "--lease", "60", "--pool", pool, faults="impatient")
    held = [harness.enqueue("hold", "end") for _ in range(2)]
    for job in held:
        harness.wait_note("started", job)
    harness.enqueue("noop", state="scheduled")
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        assert_connections_bounded(harness, worker, len(ROLES) - 1, seconds=12)
    assert "closing its connection" in worker.output
    harness.open("end")
    for job in held:
        harness.wait_state(job, "done")
        harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.nightly
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("alias", ["default", pytest.param("other", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("task", ["query_locked_table", "aquery_locked_table"])
def test_jobs_that_time_out_waiting_for_lock_do_not_leak_connections(
    harness: ProcessHarness, pool: str, task: str, alias: str
) -> None:
    url = harness.url if alias == "default" else harness.url.replace("?", "_other?", 1)
    harness.sql("CREATE TABLE IF NOT EXISTS locked_by_others (n int)", url=url)
    worker = harness.worker(
        "--concurrency", "2", "--lease", "30", "--pool", pool, settings={"tasks": {"TIMEOUT": 1}}
    )
    with harness.connect(url) as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE locked_by_others IN ACCESS EXCLUSIVE MODE")
        jobs = [harness.enqueue(task, alias, max_attempts=1) for _ in range(8)]
        for job in jobs:
            harness.wait_state(job, "failed", seconds=60)
            assert_connections_bounded(harness, worker, len(ROLES) - 1 + 2, seconds=0.1)
    assert {kind for job in jobs for _, kind, _ in harness.failures(job)} == {"timeout"}
    harness.wait_state(harness.enqueue("noop"), "done")


@pytest.mark.nightly
def test_timed_out_job_cannot_open_new_connection(harness: ProcessHarness) -> None:
    worker = harness.worker("--concurrency", "2", "--lease", "30", settings={"tasks": {"TIMEOUT": 1}})
    jobs = [harness.enqueue("query_after_timeout", max_attempts=1) for _ in range(8)]
    for job in jobs:
        harness.wait_state(job, "failed")
        assert_connections_bounded(harness, worker, len(ROLES) - 1 + 2, seconds=0.5)
    assert_connections_bounded(harness, worker, len(ROLES) - 1 + 2, seconds=2.0)


@pytest.mark.nightly
def test_shutdown_is_bounded_while_job_table_is_locked(harness: ProcessHarness) -> None:
    worker = harness.worker("--lease", "30", "--shutdown-timeout", "1")
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        harness.wait(
            lambda: any(row["wait_event_type"] == "Lock" for row in harness.sessions(worker, "loop")),
            "the loop waits",
        )
        started_at = time.monotonic()
        worker.stop()
        assert worker.wait(40) == 0, worker.output
        assert time.monotonic() - started_at < 20 + 1  # The stuck-statement threshold alone is 20 seconds.


@pytest.mark.slow
def test_connections_of_killed_worker_close_while_waiting_for_lock(
    harness: ProcessHarness,
) -> None:
    worker = harness.worker("--concurrency", "1", "--lease", "30")
    harness.sql("CREATE TABLE IF NOT EXISTS locked_by_others (n int)")
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE locked_by_others, django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        harness.wait(
            lambda: any(row["wait_event_type"] == "Lock" for row in harness.sessions(worker)),
            "the worker is blocked",
        )
        worker.kill()
        harness.wait(lambda: not harness.sessions(worker), "the worker's connections are closed", seconds=10)


# Autocommit


POOLED = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}


@pytest.mark.slow
def test_pooled_connection_settings_are_reset_between_jobs(harness: ProcessHarness) -> None:
    harness.worker("--concurrency", "2", settings=POOLED)
    before = harness.wait_state(harness.enqueue("report_traces"), "done")["result"]
    harness.wait_state(harness.enqueue("change_environment", "set"), "done")
    assert harness.wait_state(harness.enqueue("report_traces"), "done")["result"] == before


@pytest.mark.slow
def test_connection_is_reset_after_job_replaces_connection_object(
    harness: ProcessHarness,
) -> None:
    harness.sql("DROP TABLE IF EXISTS plain_rows")
    harness.sql("CREATE TABLE plain_rows (n int)")
    harness.worker("--concurrency", "1")
    for how in ("replaces its connection", "turns autocommit off"):
        harness.wait_state(harness.enqueue("damage", how), "done")
    harness.wait_state(harness.enqueue("insert_row"), "done")
    assert harness.count("plain_rows") == 1


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pooled", [False, True])
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_worker_commits_when_autocommit_setting_is_off(
    harness: ProcessHarness, pool: str, pooled: bool
) -> None:
    """Otherwise nothing would be committed, and every restart would run all jobs again."""
    settings = {**POOLED} if pooled else {"database": {}}
    settings["database"] = {**settings["database"], "AUTOCOMMIT": False}
    harness.sql("DROP TABLE IF EXISTS plain_rows")
    harness.sql("CREATE TABLE plain_rows (n int)")
    for _ in range(4):
        harness.enqueue("insert_row")
    jobs = [
        harness.enqueue(task)
        for task in ("mark", "complete_in_block", "acomplete_in_block", "transactional_note")
    ]
    jobs.append(harness.enqueue("tests.worker.tasks.fail", max_attempts=1))
    for _ in range(2):
        worker = harness.worker(
            "--batch", "--pool", pool, settings=settings, faults="keep-prefetched", wait=False
        )
        assert worker.wait() == 0
    for job, state in zip(jobs, ["done"] * 4 + ["failed"], strict=True):
        harness.assert_job(job, state=state, generation=1, attempts=1)
    assert harness.count("plain_rows") == 4
    assert len(harness.notes("ran")) == 1
    assert len(harness.notes("in complete()")) == 3
    assert not harness.count("django_pgqueue_worker")


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("how", ["fence", "complete"])
def test_lease_checked_transaction_raises_if_job_disabled_autocommit(
    harness: ProcessHarness, how: str
) -> None:
    harness.worker()
    job = harness.enqueue("turn_autocommit_off", how, max_attempts=1)
    harness.wait_state(job, "failed")
    (failure,) = harness.sql("SELECT * FROM django_pgqueue_failure WHERE job_id = %s", job)
    assert failure["exception_class"] == "builtins.RuntimeError"
    assert "autocommit is off on 'default'" in failure["message"]
    assert harness.notes("in the block") == []
    harness.wait_state(harness.enqueue("complete_in_block"), "done")


@pytest.mark.slow
def test_repeated_async_job_without_queries_holds_no_pooled_connection(harness: ProcessHarness) -> None:
    harness.enqueue_many("snooze_then_wait", 3, args=["finish"])
    harness.worker("--pool", "threads", "--concurrency", "3", settings=POOLED)
    harness.wait(lambda: len(harness.notes("waiting")) == 3, "all three jobs run together")
    harness.open("finish")
    harness.wait_all_done(3)
