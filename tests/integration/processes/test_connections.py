"""The number and lifetime of a worker's database connections, and recovery when they are lost."""

import threading
import time

import pytest

from tests.support.stage import ProcessHarness, Worker

ROLES = ("loop", "heartbeat", "maintenance", "job")
# Excludes other test runs.
TEST_DATABASES_FILTER = "datname IN (current_database(), current_database() || '_other')"


@pytest.mark.slow
@pytest.mark.parametrize("checks", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_terminated_connection_is_not_reused(stage: ProcessHarness, checks: bool) -> None:
    """Terminate the job connection between jobs and during a job, three times for each CONN_MAX_AGE."""
    workers = {}
    for age in (0, 60, None):
        settings = {"database": {"CONN_MAX_AGE": age, "CONN_HEALTH_CHECKS": checks}}
        flags = ("--concurrency", "1", "--queue-name", f"age{age}", "--lease", "30")
        workers[f"age{age}"] = stage.worker(*flags, settings=settings, wait=False)
    stage.wait_until_registered(*workers.values())

    for round_number in range(3):
        for queue, worker in workers.items():
            stage.wait_state(stage.enqueue("ask", queue=queue), "done")
            stage.terminate(worker, "job")
            between = stage.enqueue("ask", queue=queue)
            stage.wait_state(between, "done")
            assert stage.brief(between) == ("done", 1, 1), f"{queue}, round {round_number}\n{stage.logs()}"

            during = stage.enqueue("ask", f"{queue}-{round_number}", queue=queue)
            stage.wait_note("asked", during)
            assert stage.terminate(worker, "job") == 1
            stage.open(f"{queue}-{round_number}")
            stage.wait_state(during, "done")
            assert stage.brief(during) == ("done", 2, 2), f"{queue}, round {round_number}\n{stage.logs()}"


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("age", [0, None])
def test_connections_are_bounded_and_have_application_names(stage: ProcessHarness, age: int | None) -> None:
    worker = stage.worker("--concurrency", "8", settings={"database": {"CONN_MAX_AGE": age}})
    stage.enqueue_many("touch_two_databases", 270)
    stage.enqueue_many("atouch_two_databases", 30)
    max_connections = 0

    def all_done() -> bool:
        nonlocal max_connections
        max_connections = max(max_connections, len(stage.sessions(worker)))
        return stage.states() == {"done": 300}

    stage.wait(all_done, lambda: f"all are done; {stage.states()}\n{stage.logs()}", 60)
    stage.enqueue("touch_two_databases")
    max_connections = max(max_connections, len(stage.sessions(worker)))

    assert max_connections <= 8 * 2 + len(ROLES) - 1
    names = {row["application_name"].split()[2] for row in stage.sessions(worker)}
    assert names <= set(ROLES)
    assert {"loop", "heartbeat", "maintenance"} <= names
    # Every worker connection has an application name. The remaining connections belong to the test.
    unexpected_connections = stage.sql(
        f"SELECT application_name FROM pg_stat_activity WHERE {TEST_DATABASES_FILTER}"
        " AND application_name NOT LIKE 'pgqueue %' AND application_name NOT IN ('the test', '')"
    )
    assert unexpected_connections == []
    unnamed = stage.count(
        "pg_stat_activity",
        f"{TEST_DATABASES_FILTER} AND application_name = '' AND backend_type = 'client backend'"
        " AND backend_start > (SELECT min(started_at) FROM django_pgqueue_worker)",
    )
    assert unnamed == 0


def test_exhausted_connection_pool_does_not_block_heartbeat(stage: ProcessHarness) -> None:
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 4}}}
    worker = stage.worker("--concurrency", "8", settings=settings)
    held = [stage.enqueue("ask", "end") for _ in range(4)]  # these take the whole pool
    for job in held:
        stage.wait_note("asked", job)
    stage.enqueue_many("keep_connection_busy", 40)
    before = stage.job(held[0])["lease_until"]
    stage.wait(lambda: stage.job(held[0])["lease_until"] > before, "the heartbeat does not wait for the pool")
    stage.open("end")

    stage.wait_all_done(44)
    assert stage.count("django_pgqueue_job", "attempts = 1") == 44
    worker.stop()
    assert worker.wait() == 0, worker.output


def test_default_connection_pool_size_matches_concurrency(stage: ProcessHarness) -> None:
    """Outside a worker, `"pool": True` creates a pool of four connections."""
    stage.worker("--concurrency", "8", settings={"database": {"CONN_MAX_AGE": 0}, "options": {"pool": True}})
    jobs = [stage.enqueue("ask", "end") for _ in range(8)]
    for job in jobs:
        stage.wait_note("asked", job)
    stage.open("end")
    stage.wait_all_done(8)


@pytest.mark.slow
def test_connection_pool_timeout_releases_job_without_using_attempt(stage: ProcessHarness) -> None:
    pool = {"min_size": 1, "max_size": 1, "timeout": 0.2}
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": pool}}
    worker = stage.worker("--concurrency", "2", "--lease", "30", settings=settings)
    assert "allows 1 connections, but the concurrency is 2" in worker.output
    holding_job = stage.enqueue("ask", "end")
    stage.wait_note("asked", holding_job)
    waiting_job = stage.enqueue("ask", max_attempts=1)
    stage.wait(
        lambda: len(stage.events(waiting_job)) >= 2, lambda: f"the job is released twice\n{stage.logs()}"
    )
    stage.open("end")
    row = stage.wait_state(waiting_job, "done")
    assert (row["attempts"], stage.failures(waiting_job)) == (1, [])
    generation, kind, actor, note = stage.events(waiting_job)[0]
    assert (generation, kind, actor) == (1, "released", worker.id)
    assert "no database connection available: couldn't get a connection" in note


def test_job_timeout_does_not_close_connection_returned_to_pool(stage: ProcessHarness) -> None:
    """Both threads have used the pool's only connection. One is using it when the other's job times out."""
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}
    stage.worker("--concurrency", "2", "--lease", "30", settings=settings)
    first = stage.enqueue("ask", "first")
    stage.wait_note("asked", first)
    second = stage.enqueue("ask", "second")  # Runs on the other thread and waits for the connection.
    stage.open("first")
    stage.wait_note("asked", second)
    stage.open("second")
    stage.wait_all_done(2)

    holding_job = stage.enqueue("ask", "end")
    stage.wait_note("asked", holding_job)
    timed_out_job = stage.enqueue("tests.worker.tasks.spin_until_timeout", max_attempts=1)
    stage.wait_state(timed_out_job, "failed")
    assert stage.failures(timed_out_job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
    stage.open("end")
    stage.wait_state(holding_job, "done")
    assert stage.brief(holding_job) == ("done", 1, 1), stage.logs()


def test_startup_connection_is_not_shared_with_job_threads(stage: ProcessHarness) -> None:
    worker = stage.worker(
        "--concurrency", "4", faults="ready-query", settings={"database": {"CONN_MAX_AGE": None}}
    )
    startup_connections = stage.sql(
        "SELECT pid FROM pg_stat_activity WHERE query = 'SELECT pg_backend_pid()'"
        " AND application_name NOT LIKE 'pgqueue%' AND datname = current_database()"
    )
    assert len(startup_connections) == 1
    jobs = [stage.enqueue("ask") for _ in range(12)]
    pids = {stage.wait_state(job, "done")["result"] for job in jobs}
    assert startup_connections[0]["pid"] not in pids
    assert 1 <= len(pids) <= 4
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_queue_on_separate_database_does_not_affect_job_transaction(stage: ProcessHarness) -> None:
    other = stage.url.replace("?", "_other?", 1)
    stage.sql("DROP TABLE IF EXISTS process_audit")
    stage.sql("CREATE TABLE process_audit (job_id bigint, generation bigint, pid int)")
    job = stage.enqueue("write_slowly", "end", url=other)
    settings = {"tasks": {"DATABASE": "other", "HEARTBEAT_INTERVAL": 0.2}}
    worker = stage.worker("--lease", "0.6", settings=settings, wait=False)
    stage.wait_until_registered(worker, url=other)
    stage.wait_note("written", job)
    before = stage.job(job, url=other)["lease_until"]

    def renewed() -> bool:
        return (stage.job(job, url=other)["lease_until"] - before).total_seconds() > 1

    stage.wait(renewed, "the lease is renewed on the queue's alias")
    for _ in range(5):  # Maintenance and other jobs continue.
        stage.wait_state(stage.enqueue("noop", url=other), "done", url=other)
    default_database = stage.sql("SELECT current_database() AS name")[0]["name"]
    roles = {
        row["application_name"].split()[2]
        for row in stage.sessions(worker)
        if row["datname"] == default_database
    }
    assert roles == {"job"}
    stage.open("end")

    row = stage.wait_state(job, "done", url=other)
    assert (row["generation"], row["attempts"]) == (1, 1)
    assert stage.count("process_audit", "job_id = %s", job) == 1  # it was committed
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
def test_worker_keeps_no_transaction_open_while_busy_or_idle(stage: ProcessHarness) -> None:
    worker = stage.worker("--lease", "1")

    def no_old_transaction() -> bool:
        return not any(
            row["xact_age"] is not None
            and row["state"].startswith("idle in")
            and row["xact_age"].total_seconds() > 1
            for row in stage.sessions(worker)
        )

    stage.assert_remains_true(no_old_transaction, 1, "idle")
    job = stage.enqueue("hold", "end")
    stage.wait_note("started", job)
    stage.assert_remains_true(no_old_transaction, 3, "a job runs")
    assert all(row["xact_age"] is None for row in stage.sessions(worker, "job"))
    stage.open("end")
    stage.wait_state(job, "done")


def assert_connections_bounded(
    stage: ProcessHarness, worker: Worker, max_connections: int, seconds: float
) -> int:
    """Check the worker's connection count for `seconds` and return the peak.

    The count may briefly exceed the maximum while a connection is being replaced.
    """
    deadline = time.monotonic() + seconds
    peak = 0
    while time.monotonic() < deadline:
        count = len(stage.sessions(worker))
        peak = max(peak, count)
        if count > max_connections:
            stage.wait(
                lambda: len(stage.sessions(worker)) <= max_connections,
                lambda: (
                    f"at most {max_connections} connections; "
                    f"{[row['application_name'] for row in stage.sessions(worker)]}"
                ),
                seconds=3,
            )
        threading.Event().wait(0.05)
    return peak


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_long_table_lock_does_not_leak_connections(stage: ProcessHarness, pool: str) -> None:
    """Each stuck thread reconnects, and its old backend exits instead of continuing to wait for the lock."""
    worker = stage.worker("--concurrency", "2", "--lease", "60", "--pool", pool, faults="impatient")
    held = [stage.enqueue("hold", "end") for _ in range(2)]
    for job in held:
        stage.wait_note("started", job)
    stage.enqueue("noop", state="scheduled")
    with stage.connect() as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        assert_connections_bounded(stage, worker, len(ROLES) - 1, seconds=12)
    assert "closing its connection" in worker.output
    stage.open("end")
    for job in held:
        stage.wait_state(job, "done")
        assert stage.brief(job) == ("done", 1, 1)


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("alias", ["default", pytest.param("other", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("task", ["query_locked_table", "aquery_locked_table"])
def test_jobs_that_time_out_waiting_for_lock_do_not_leak_connections(
    stage: ProcessHarness, pool: str, task: str, alias: str
) -> None:
    url = stage.url if alias == "default" else stage.url.replace("?", "_other?", 1)
    stage.sql("CREATE TABLE IF NOT EXISTS locked_by_others (n int)", url=url)
    worker = stage.worker(
        *("--concurrency", "2", "--lease", "30", "--pool", pool), settings={"tasks": {"TIMEOUT": 1}}
    )
    with stage.connect(url) as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE locked_by_others IN ACCESS EXCLUSIVE MODE")
        jobs = [stage.enqueue(task, alias, max_attempts=1) for _ in range(8)]
        for job in jobs:
            stage.wait_state(job, "failed", seconds=60)
            assert_connections_bounded(stage, worker, len(ROLES) - 1 + 2, seconds=0.1)
    assert {kind for job in jobs for _, kind, _ in stage.failures(job)} == {"timeout"}
    stage.wait_state(stage.enqueue("noop"), "done")


@pytest.mark.slow
def test_timed_out_job_cannot_open_new_connection(stage: ProcessHarness) -> None:
    worker = stage.worker("--concurrency", "2", "--lease", "30", settings={"tasks": {"TIMEOUT": 1}})
    jobs = [stage.enqueue("query_after_timeout", max_attempts=1) for _ in range(8)]
    for job in jobs:
        stage.wait_state(job, "failed")
        assert_connections_bounded(stage, worker, len(ROLES) - 1 + 2, seconds=0.5)
    assert_connections_bounded(stage, worker, len(ROLES) - 1 + 2, seconds=2.0)


@pytest.mark.slow
def test_shutdown_is_bounded_while_job_table_is_locked(stage: ProcessHarness) -> None:
    worker = stage.worker("--lease", "30", "--shutdown-timeout", "1")
    with stage.connect() as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        stage.wait(
            lambda: any(row["wait_event_type"] == "Lock" for row in stage.sessions(worker, "loop")),
            "the loop waits",
        )
        started_at = time.monotonic()
        worker.stop()
        assert worker.wait(40) == 0, worker.output
        assert time.monotonic() - started_at < 20 + 1  # The stuck-statement threshold alone is 20 seconds.


@pytest.mark.slow
def test_connections_of_killed_worker_close_while_waiting_for_lock(
    stage: ProcessHarness,
) -> None:
    worker = stage.worker("--concurrency", "1", "--lease", "30")
    stage.sql("CREATE TABLE IF NOT EXISTS locked_by_others (n int)")
    with stage.connect() as blocker, blocker.transaction():
        blocker.execute("LOCK TABLE locked_by_others, django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        stage.wait(
            lambda: any(row["wait_event_type"] == "Lock" for row in stage.sessions(worker)),
            "the worker is blocked",
        )
        worker.kill()
        stage.wait(lambda: not stage.sessions(worker), "the worker's connections are closed", seconds=10)


# Autocommit


POOLED = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}


def test_pooled_connection_settings_are_reset_between_jobs(stage: ProcessHarness) -> None:
    stage.worker("--concurrency", "1", settings=POOLED)
    before = stage.wait_state(stage.enqueue("report_traces"), "done")["result"]
    stage.wait_state(stage.enqueue("change_environment", "set"), "done")
    assert stage.wait_state(stage.enqueue("report_traces"), "done")["result"] == before


def test_connection_is_reset_after_job_replaces_connection_object(
    stage: ProcessHarness,
) -> None:
    """The worker also replaces the connection object when the reply to a commit is lost."""
    stage.sql("DROP TABLE IF EXISTS plain_rows")
    stage.sql("CREATE TABLE plain_rows (n int)")
    stage.worker("--concurrency", "1")
    for how in ("replaces its connection", "turns autocommit off"):
        stage.wait_state(stage.enqueue("damage", how), "done")
    stage.wait_state(stage.enqueue("insert_row"), "done")
    assert stage.count("plain_rows") == 1


@pytest.mark.slow
@pytest.mark.parametrize("pooled", [False, True])
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_worker_commits_when_autocommit_setting_is_off(
    stage: ProcessHarness, pool: str, pooled: bool
) -> None:
    """Otherwise nothing would be committed, and every restart would run all jobs again."""
    settings = {**POOLED} if pooled else {"database": {}}
    settings["database"] = {**settings["database"], "AUTOCOMMIT": False}
    stage.sql("DROP TABLE IF EXISTS plain_rows")
    stage.sql("CREATE TABLE plain_rows (n int)")
    for _ in range(4):
        stage.enqueue("insert_row")
    jobs = [
        stage.enqueue(task)
        for task in ("mark", "complete_in_block", "acomplete_in_block", "transactional_note")
    ]
    jobs.append(stage.enqueue("tests.worker.tasks.fail", max_attempts=1))
    for _ in range(2):
        worker = stage.worker("--batch", "--pool", pool, settings=settings, wait=False)
        assert worker.wait() == 0
    assert [stage.brief(job) for job in jobs] == [("done", 1, 1)] * 4 + [("failed", 1, 1)]
    assert stage.count("plain_rows") == 4
    assert len(stage.notes("ran")) == 1
    assert len(stage.notes("in complete()")) == 3
    assert not stage.count("django_pgqueue_worker")


@pytest.mark.parametrize("how", ["fence", "complete"])
def test_fenced_block_raises_if_job_disabled_autocommit(stage: ProcessHarness, how: str) -> None:
    stage.worker()
    job = stage.enqueue("turn_autocommit_off", how, max_attempts=1)
    stage.wait_state(job, "failed")
    (failure,) = stage.sql("SELECT * FROM django_pgqueue_failure WHERE job_id = %s", job)
    assert failure["exception_class"] == "builtins.RuntimeError"
    assert "autocommit is off on 'default'" in failure["message"]
    assert stage.notes("in the block") == []
    stage.wait_state(stage.enqueue("complete_in_block"), "done")
