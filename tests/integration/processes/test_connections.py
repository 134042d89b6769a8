"""The worker's connections: how many, which, for how long, and what happens when they die."""

import threading
import time

import pytest

from tests.support.stage import Stage, Worker

ROLES = ("loop", "heartbeat", "maintenance", "job")
OURS = "datname IN (current_database(), current_database() || '_other')"  # not those of another run


@pytest.mark.slow
@pytest.mark.parametrize("checks", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_connection_that_was_closed_is_not_used_again(stage: Stage, checks: bool) -> None:
    """The job thread's session is ended between two jobs, and during one; three rounds for each CONN_MAX_AGE.

    Report 57.
    """
    workers = {}
    for age in (0, 60, None):
        settings = {"database": {"CONN_MAX_AGE": age, "CONN_HEALTH_CHECKS": checks}}
        flags = ("--concurrency", "1", "--queue-name", f"age{age}", "--lease", "30")
        workers[f"age{age}"] = stage.worker(*flags, settings=settings, wait=False)
    stage.wait_working(*workers.values())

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
def test_connections_are_bounded_and_say_whose_they_are(stage: Stage, age: int | None) -> None:
    """Report 63."""
    worker = stage.worker("--concurrency", "8", settings={"database": {"CONN_MAX_AGE": age}})
    stage.enqueue_many("touch_two_databases", 270)
    stage.enqueue_many("atouch_two_databases", 30)
    most = 0

    def all_done() -> bool:
        nonlocal most
        most = max(most, len(stage.sessions(worker)))
        return stage.states() == {"done": 300}

    stage.wait(all_done, lambda: f"all are done; {stage.states()}\n{stage.logs()}", 60)
    stage.enqueue("touch_two_databases")
    most = max(most, len(stage.sessions(worker)))

    assert most <= 8 * 2 + len(ROLES) - 1
    names = {row["application_name"].split()[2] for row in stage.sessions(worker)}
    assert names <= set(ROLES)
    assert {"loop", "heartbeat", "maintenance"} <= names
    # Nothing of the worker's is anonymous: what is left are the test's own sessions.
    strangers = stage.sql(
        f"SELECT application_name FROM pg_stat_activity WHERE {OURS}"
        " AND application_name NOT LIKE 'pgqueue %' AND application_name NOT IN ('the test', '')"
    )
    assert strangers == []
    unnamed = stage.count(
        "pg_stat_activity",
        f"{OURS} AND application_name = '' AND backend_type = 'client backend'"
        " AND backend_start > (SELECT min(started_at) FROM django_pgqueue_worker)",
    )
    assert unnamed == 0


def test_a_pool_smaller_than_the_concurrency_stops_nobody(stage: Stage) -> None:
    """Report 64."""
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


def test_a_pool_whose_size_is_left_open_has_a_session_for_each_job(stage: Stage) -> None:
    """`"pool": True` means four for everybody else."""
    stage.worker("--concurrency", "8", settings={"database": {"CONN_MAX_AGE": 0}, "options": {"pool": True}})
    jobs = [stage.enqueue("ask", "end") for _ in range(8)]
    for job in jobs:
        stage.wait_note("asked", job)
    stage.open("end")
    stage.wait_all_done(8)


@pytest.mark.slow
def test_a_job_that_finds_no_place_in_the_pool_is_given_back_with_its_attempt(stage: Stage) -> None:
    pool = {"min_size": 1, "max_size": 1, "timeout": 0.2}
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": pool}}
    worker = stage.worker("--concurrency", "2", "--lease", "30", settings=settings)
    assert "allows 1 connections, but the concurrency is 2" in worker.output
    holds = stage.enqueue("ask", "end")
    stage.wait_note("asked", holds)
    waits = stage.enqueue("ask", max_attempts=1)
    stage.wait(lambda: len(stage.events(waits)) >= 2, lambda: f"it is given back again\n{stage.logs()}")
    stage.open("end")
    row = stage.wait_state(waits, "done")
    assert (row["attempts"], stage.failures(waits)) == (1, [])
    generation, what, by, note = stage.events(waits)[0]
    assert (generation, what, by) == (1, "released", worker.id)
    assert "no database connection available: couldn't get a connection" in note


def test_a_job_that_runs_out_of_time_cuts_no_session_that_it_gave_back_to_a_pool(stage: Stage) -> None:
    """Both threads have had the pool's only one; now one holds it, while the other is given up."""
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}
    stage.worker("--concurrency", "2", "--lease", "30", settings=settings)
    first = stage.enqueue("ask", "first")
    stage.wait_note("asked", first)
    second = stage.enqueue("ask", "second")  # on the other thread, which waits for it
    stage.open("first")
    stage.wait_note("asked", second)
    stage.open("second")
    stage.wait_all_done(2)

    holds = stage.enqueue("ask", "end")
    stage.wait_note("asked", holds)
    late = stage.enqueue("tests.worker.tasks.spin_in_vain", max_attempts=1)
    stage.wait_state(late, "failed")
    assert stage.failures(late) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
    stage.open("end")
    stage.wait_state(holds, "done")
    assert stage.brief(holds) == ("done", 1, 1), stage.logs()


def test_a_connection_opened_while_django_started_is_not_shared_with_a_thread(stage: Stage) -> None:
    """Report 65."""
    worker = stage.worker(
        "--concurrency", "4", faults="ready-query", settings={"database": {"CONN_MAX_AGE": None}}
    )
    mains = stage.sql(
        "SELECT pid FROM pg_stat_activity WHERE query = 'SELECT pg_backend_pid()'"
        " AND application_name NOT LIKE 'pgqueue%' AND datname = current_database()"
    )
    assert len(mains) == 1
    jobs = [stage.enqueue("ask") for _ in range(12)]
    pids = {stage.wait_state(job, "done")["result"] for job in jobs}
    assert mains[0]["pid"] not in pids
    assert 1 <= len(pids) <= 4
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_a_queue_on_its_own_alias_leaves_the_jobs_transaction_on_another_alone(stage: Stage) -> None:
    """Report 67."""
    other = stage.url.replace("?", "_other?", 1)
    stage.sql("DROP TABLE IF EXISTS process_audit")
    stage.sql("CREATE TABLE process_audit (job_id bigint, generation bigint, pid int)")
    job = stage.enqueue("write_slowly", "end", url=other)
    settings = {"tasks": {"DATABASE": "other", "HEARTBEAT_INTERVAL": 0.2}}
    worker = stage.worker("--lease", "0.6", settings=settings, wait=False)
    stage.wait_working(worker, url=other)
    stage.wait_note("written", job)
    before = stage.job(job, url=other)["lease_until"]

    def renewed() -> bool:
        return (stage.job(job, url=other)["lease_until"] - before).total_seconds() > 1

    stage.wait(renewed, "the lease is renewed on the queue's alias")
    for _ in range(5):  # upkeep and other jobs go on meanwhile
        stage.wait_state(stage.enqueue("noop", url=other), "done", url=other)
    mine = stage.sql("SELECT current_database() AS name")[0]["name"]
    roles = {row["application_name"].split()[2] for row in stage.sessions(worker) if row["datname"] == mine}
    assert roles == {"job"}
    stage.open("end")

    row = stage.wait_state(job, "done", url=other)
    assert (row["generation"], row["attempts"]) == (1, 1)
    assert stage.count("process_audit", "job_id = %s", job) == 1  # it was committed
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
def test_no_transaction_stays_open_while_a_job_runs_nor_while_idle(stage: Stage) -> None:
    """Report 69."""
    worker = stage.worker("--lease", "1")

    def no_old_transaction() -> bool:
        return not any(
            row["xact_age"] is not None
            and row["state"].startswith("idle in")
            and row["xact_age"].total_seconds() > 1
            for row in stage.sessions(worker)
        )

    stage.stays(no_old_transaction, 1, "idle")
    job = stage.enqueue("hold", "end")
    stage.wait_note("started", job)
    stage.stays(no_old_transaction, 3, "a job runs")
    assert all(row["xact_age"] is None for row in stage.sessions(worker, "job"))
    stage.open("end")
    stage.wait_state(job, "done")


def count_flat(stage: Stage, worker: Worker, most: int, seconds: float) -> int:
    """Look at the worker's sessions for so long: one that is being replaced may be there twice, for a moment only."""
    deadline = time.monotonic() + seconds
    seen = 0
    while time.monotonic() < deadline:
        count = len(stage.sessions(worker))
        seen = max(seen, count)
        if count > most:
            stage.wait(
                lambda: len(stage.sessions(worker)) <= most,
                lambda: (
                    f"at most {most} sessions; {[row['application_name'] for row in stage.sessions(worker)]}"
                ),
                seconds=3,
            )
        threading.Event().wait(0.05)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_a_table_lock_of_many_times_the_patience_costs_no_session_more(stage: Stage, pool: str) -> None:
    """Each stuck thread is cut and connects again; the server process that waits for the lock goes with it."""
    worker = stage.worker("--concurrency", "2", "--lease", "60", "--pool", pool, faults="impatient")
    held = [stage.enqueue("hold", "end") for _ in range(2)]
    for job in held:
        stage.wait_note("started", job)
    stage.enqueue("noop", state="scheduled")
    with stage.connect() as outsider, outsider.transaction():
        outsider.execute("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        count_flat(stage, worker, len(ROLES) - 1, seconds=12)
    assert "closing its connection" in worker.output
    stage.open("end")
    for job in held:
        stage.wait_state(job, "done")
        assert stage.brief(job) == ("done", 1, 1)


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("alias", ["default", pytest.param("other", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("task", ["ask_a_locked_table", "aask_a_locked_table"])
def test_jobs_that_run_out_of_time_behind_a_lock_leave_no_session_behind(
    stage: Stage, pool: str, task: str, alias: str
) -> None:
    url = stage.url if alias == "default" else stage.url.replace("?", "_other?", 1)
    stage.sql("CREATE TABLE IF NOT EXISTS locked_by_others (n int)", url=url)
    worker = stage.worker(
        *("--concurrency", "2", "--lease", "30", "--pool", pool), settings={"tasks": {"TIMEOUT": 1}}
    )
    with stage.connect(url) as outsider, outsider.transaction():
        outsider.execute("LOCK TABLE locked_by_others IN ACCESS EXCLUSIVE MODE")
        jobs = [stage.enqueue(task, alias, max_attempts=1) for _ in range(8)]
        for job in jobs:
            stage.wait_state(job, "failed", seconds=60)
            count_flat(stage, worker, len(ROLES) - 1 + 2, seconds=0.1)
    assert {kind for job in jobs for _, kind, _ in stage.failures(job)} == {"timeout"}
    stage.wait_state(stage.enqueue("noop"), "done")


@pytest.mark.slow
def test_what_goes_on_after_its_time_limit_opens_no_session_any_more(stage: Stage) -> None:
    worker = stage.worker("--concurrency", "2", "--lease", "30", settings={"tasks": {"TIMEOUT": 1}})
    jobs = [stage.enqueue("open_a_session_too_late", max_attempts=1) for _ in range(8)]
    for job in jobs:
        stage.wait_state(job, "failed")
        count_flat(stage, worker, len(ROLES) - 1 + 2, seconds=0.5)
    count_flat(stage, worker, len(ROLES) - 1 + 2, seconds=2.0)


@pytest.mark.slow
def test_a_stop_behind_a_locked_table_ends_soon_after_the_shutdown_timeout(stage: Stage) -> None:
    worker = stage.worker("--lease", "30", "--shutdown-timeout", "1")
    with stage.connect() as outsider, outsider.transaction():
        outsider.execute("LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        stage.wait(
            lambda: any(row["wait_event_type"] == "Lock" for row in stage.sessions(worker, "loop")),
            "the loop waits",
        )
        since = time.monotonic()
        worker.stop()
        assert worker.wait(40) == 0, worker.output
        assert time.monotonic() - since < 20 + 1  # a stuck statement alone is waited for for 20 s


@pytest.mark.slow
def test_the_sessions_of_a_worker_that_was_killed_behind_a_lock_end_while_the_lock_is_still_held(
    stage: Stage,
) -> None:
    worker = stage.worker("--concurrency", "1", "--lease", "30")
    stage.sql("CREATE TABLE IF NOT EXISTS locked_by_others (n int)")
    with stage.connect() as outsider, outsider.transaction():
        outsider.execute("LOCK TABLE locked_by_others, django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        stage.wait(
            lambda: any(row["wait_event_type"] == "Lock" for row in stage.sessions(worker)), "it waits"
        )
        worker.kill()
        stage.wait(lambda: not stage.sessions(worker), "its sessions are gone", seconds=10)


# Autocommit


POOLED = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"min_size": 1, "max_size": 1}}}


def test_what_a_job_sets_ends_with_it_although_its_session_came_from_a_pool(stage: Stage) -> None:
    stage.worker("--concurrency", "1", settings=POOLED)
    before = stage.wait_state(stage.enqueue("report_traces"), "done")["result"]
    stage.wait_state(stage.enqueue("leave_traces", "set"), "done")
    assert stage.wait_state(stage.enqueue("report_traces"), "done")["result"] == before


def test_a_thread_is_cleaned_although_its_first_job_put_another_connection_in_the_place_of_its_own(
    stage: Stage,
) -> None:
    """As the worker itself does after a commit whose reply was lost."""
    stage.sql("DROP TABLE IF EXISTS plain_rows")
    stage.sql("CREATE TABLE plain_rows (n int)")
    stage.worker("--concurrency", "1")
    for how in ("replaces its connection", "turns autocommit off"):
        stage.wait_state(stage.enqueue("damage", how), "done")
    stage.wait_state(stage.enqueue("insert_plainly"), "done")
    assert stage.count("plain_rows") == 1


@pytest.mark.slow
@pytest.mark.parametrize("pooled", [False, True])
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_a_worker_commits_although_databases_turn_autocommit_off(
    stage: Stage, pool: str, pooled: bool
) -> None:
    """Report 202: nothing was ever committed, and each start ran every job again."""
    settings = {**POOLED} if pooled else {"database": {}}
    settings["database"] = {**settings["database"], "AUTOCOMMIT": False}
    stage.sql("DROP TABLE IF EXISTS plain_rows")
    stage.sql("CREATE TABLE plain_rows (n int)")
    for _ in range(4):
        stage.enqueue("insert_plainly")
    jobs = [
        stage.enqueue(task)
        for task in ("mark", "complete_at_once", "acomplete_at_once", "transactional_note")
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
def test_a_fenced_block_in_a_job_that_turned_autocommit_off_says_so(stage: Stage, how: str) -> None:
    stage.worker()
    job = stage.enqueue("turn_autocommit_off", how, max_attempts=1)
    stage.wait_state(job, "failed")
    (failure,) = stage.sql("SELECT * FROM django_pgqueue_failure WHERE job_id = %s", job)
    assert failure["exception_class"] == "builtins.RuntimeError"
    assert "autocommit is off on 'default'" in failure["message"]
    assert stage.notes("in the block") == []
    stage.wait_state(stage.enqueue("complete_at_once"), "done")
