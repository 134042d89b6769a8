"""The database stops, restarts, hangs or becomes read-only.

These tests use a dedicated server so that they do not affect other tests.
"""

import signal
import time
from collections.abc import Iterator

import pytest

from django_pgqueue.worker.service import OUTAGE_MAX_RETRY_SECONDS
from testproject.lab.servers import Server
from tests.support.harness import ProcessHarness, Worker
from tests.support.server import throwaway_server

OUTAGE_SECONDS = 5.0
ROLES = ("loop", "heartbeat", "maintenance")


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with throwaway_server() as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize(
    ("immediately", "outage_seconds"),
    [pytest.param(False, OUTAGE_SECONDS, marks=pytest.mark.nightly), (True, 1.0)],
)
def test_worker_resumes_after_database_outage(
    isolated_harness: ProcessHarness, server: Server, immediately: bool, outage_seconds: float
) -> None:
    """One job runs throughout the outage, one finishes during it, and others are waiting."""
    worker = isolated_harness.worker("--concurrency", "2", "--lease", "60", faults="keep-prefetched")
    long_job, short_job = (
        isolated_harness.enqueue("hold", "through"),
        isolated_harness.enqueue("hold", "amid"),
    )
    waiting = [isolated_harness.enqueue("noop") for _ in range(20)]
    for job in (long_job, short_job):
        isolated_harness.wait_note("started", job)

    started_at = time.monotonic()
    server.stop(immediately)
    isolated_harness.open("amid")
    isolated_harness.wait_note("ended", short_job)
    time.sleep(outage_seconds)
    assert worker.returncode is None
    server.start()
    restarted_at = time.monotonic()
    downtime = restarted_at - started_at  # a crashed server first recovers

    isolated_harness.wait_state(short_job, "done")
    recovery_seconds = time.monotonic() - restarted_at
    isolated_harness.open("through")
    for job in (long_job, short_job, *waiting):
        isolated_harness.wait_state(job, "done")
        isolated_harness.assert_job(job, state="done", generation=1, attempts=1)
    # The retry delay grows with the outage, up to two seconds.
    assert recovery_seconds < min(downtime, OUTAGE_MAX_RETRY_SECONDS) + 2
    assert isolated_harness.count("django_pgqueue_rejection") == 0
    assert len(worker.log_lines) < 19, worker.output
    assert "The database is available again" in worker.output
    worker.stop()
    assert worker.wait() == 0
    assert isolated_harness.job(short_job)["result"] == 1
    isolated_harness.assert_consistent()


@pytest.mark.slow
def test_completion_lost_in_database_crash_is_recorded_as_event(
    isolated_harness: ProcessHarness, server: Server
) -> None:
    """With `synchronous_commit = off`, a crash can lose a commit. The job runs again, and an event explains
    why.
    """
    with isolated_harness.connect() as session:
        for setting in ("synchronous_commit = off", "wal_writer_delay = '10s'"):
            session.execute(f"ALTER SYSTEM SET {setting}")
        session.execute("SELECT pg_reload_conf()")
    try:
        worker = isolated_harness.worker("--lease", "60")
        for number in range(10):  # the server may write a commit sooner than it must
            job = isolated_harness.enqueue("hold", f"end {number}")
            isolated_harness.wait_note("started", job)
            isolated_harness.sql("CHECKPOINT")  # the claim is on disk
            isolated_harness.open(f"end {number}")
            isolated_harness.wait_state(job, "done")
            server.stop(immediately=True)
            server.start()
            if isolated_harness.job(job)["state"] != "done":
                break
        isolated_harness.wait_state(job, "done")
        assert len(isolated_harness.notes("started", job)) == 2
        assert isolated_harness.events(job) == [
            (1, "released", worker.id, "the database lost the job's saved outcome")
        ]
        assert isolated_harness.rejections(job) == isolated_harness.failures(job) == []
    finally:
        with isolated_harness.connect() as session:
            session.execute("ALTER SYSTEM RESET synchronous_commit")
            session.execute("ALTER SYSTEM RESET wal_writer_delay")
            session.execute("SELECT pg_reload_conf()")


@pytest.mark.slow
def test_job_timeout_applies_during_database_outage(isolated_harness: ProcessHarness, server: Server) -> None:
    isolated_harness.worker("--concurrency", "1", "--lease", "60", settings={"tasks": {"TIMEOUT": 3}})
    job = isolated_harness.enqueue("record_timeout", max_attempts=1)
    isolated_harness.wait_note("started", job)
    server.stop(immediately=True)
    isolated_harness.wait_note("timed out", job, seconds=30)
    server.start()
    isolated_harness.wait_state(job, "failed")
    assert isolated_harness.failures(job) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]


@pytest.mark.slow
def test_completion_is_accepted_after_lease_expired_during_outage(
    isolated_harness: ProcessHarness, server: Server
) -> None:
    """No other worker has reclaimed the job, so FENCING="token" accepts the late completion."""
    worker = isolated_harness.worker("--lease", "0.5")
    job = isolated_harness.enqueue("hold", "end")
    isolated_harness.wait_note("started", job)
    server.stop(immediately=True)
    isolated_harness.open("end")
    isolated_harness.wait_note("ended", job)
    time.sleep(0.6)
    server.start()

    isolated_harness.wait_state(job, "done")
    isolated_harness.assert_job(job, state="done", generation=1, attempts=1)
    assert worker.returncode is None


@pytest.mark.nightly
def test_workers_keep_their_jobs_after_outage_longer_than_the_lease(
    isolated_harness: ProcessHarness, server: Server
) -> None:
    """This includes jobs on their last attempt, which maintenance would otherwise fail."""
    for _ in range(3):
        isolated_harness.worker("--lease", "10", "--concurrency", "4")
    jobs = [isolated_harness.enqueue("hold", "end", max_attempts=1 + number % 2) for number in range(9)]
    for job in jobs:
        isolated_harness.wait_note("started", job)
    server.stop(immediately=True)
    time.sleep(10.2)
    server.start()
    isolated_harness.wait(
        lambda: isolated_harness.count("django_pgqueue_job", "lease_until > clock_timestamp()") == len(jobs),
        lambda: f"all leases are renewed; {isolated_harness.states()}\n{isolated_harness.logs()}",
    )
    isolated_harness.assert_jobs(jobs, state="running", generation=1, attempts=1)
    isolated_harness.open("end")
    for job in jobs:
        isolated_harness.wait_state(job, "done")
        isolated_harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_shutdown_during_outage_exits_after_shutdown_timeout(
    isolated_harness: ProcessHarness, server: Server
) -> None:
    worker = isolated_harness.worker("--lease", "2", "--shutdown-timeout", "1")
    job = isolated_harness.enqueue("hold", "never")
    isolated_harness.wait_note("started", job)
    server.stop(immediately=True)
    worker.stop()
    started_at = time.monotonic()
    assert worker.wait() == 0
    assert time.monotonic() - started_at < 1 + 5

    server.start()
    isolated_harness.assert_job(job, state="running", generation=1, attempts=1)  # Until the lease expires.
    isolated_harness.worker()
    isolated_harness.wait_note("started", job, count=2)


@pytest.mark.slow
def test_worker_started_before_database_logs_and_waits(
    isolated_harness: ProcessHarness, server: Server
) -> None:
    job = isolated_harness.enqueue("noop")
    server.stop()
    worker = isolated_harness.worker(wait=False)
    worker.wait_for(lambda: "The database is unavailable" in worker.output)
    stopped = isolated_harness.worker(wait=False)
    stopped.wait_for(lambda: "The database is unavailable" in stopped.output)
    stopped.stop()
    assert stopped.wait(8) == 0
    server.start()

    isolated_harness.wait_state(job, "done")
    for each in (worker, stopped):
        assert "Traceback" not in each.output
        assert len(each.log_lines) <= 11, each.output


@pytest.mark.slow
def test_worker_started_before_migrate_exits_with_one_line_error(
    isolated_harness: ProcessHarness, server: Server
) -> None:
    isolated_harness.sql("DROP DATABASE IF EXISTS fresh")
    isolated_harness.sql("CREATE DATABASE fresh")
    worker = isolated_harness.worker(
        wait=False, env={"PGQUEUE_DATABASE_URL": server.url.replace("/shop?", "/fresh?")}
    )
    assert worker.wait() == 1
    (error_line,) = worker.log_lines
    assert worker.output.startswith("Worker ")
    missing = "CommandError: The queue's tables are missing in database 'default': run manage.py migrate"
    assert error_line.startswith(missing)


def pause_idle_backend(harness: ProcessHarness, server: Server, worker: Worker, role: str) -> None:
    """Pause the backend of the worker's `role` connection while it is idle, so that it holds no locks."""
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        (session,) = harness.sessions(worker, role)
        server.freeze(session["pid"])
        (now,) = harness.sessions(worker, role)
        if now["state"] == "idle":
            return
        server.thaw()
    raise AssertionError(f"The {role} connection never became idle")


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("role", ROLES)
def test_unresponsive_connection_is_closed_and_replaced(
    isolated_harness: ProcessHarness, server: Server, role: str
) -> None:
    worker = isolated_harness.worker("--lease", "6", "--queue-name", "default", faults="impatient")
    running_job = isolated_harness.enqueue("hold", "end")
    isolated_harness.wait_note("started", running_job)
    isolated_harness.wait(lambda: len(isolated_harness.sessions(worker, role)) == 1, "the connection is open")
    pause_idle_backend(isolated_harness, server, worker, role)
    before = isolated_harness.job(running_job)["lease_until"]

    later = isolated_harness.enqueue("noop", state="scheduled" if role == "maintenance" else "ready")
    isolated_harness.wait_state(later, "done", seconds=15)
    isolated_harness.wait(
        lambda: isolated_harness.job(running_job)["lease_until"] > before, "the lease is renewed", seconds=10
    )
    isolated_harness.open("end")
    isolated_harness.wait_state(running_job, "done")
    isolated_harness.assert_job(running_job, state="done", generation=1, attempts=1)

    worker.stop()
    started_at = time.monotonic()
    assert worker.wait() == 0
    assert time.monotonic() - started_at < 10


@pytest.mark.nightly
def test_worker_can_be_stopped_when_all_connections_are_unresponsive(
    isolated_harness: ProcessHarness, server: Server
) -> None:
    """One signal stops the worker once its statements count as stuck. A second signal stops it immediately."""
    patient = isolated_harness.worker("--shutdown-timeout", "600", wait=False, faults="patient")
    impatient = isolated_harness.worker("--shutdown-timeout", "1", faults="impatient", wait=False)
    isolated_harness.wait_until_registered(patient, impatient)
    for worker in (patient, impatient):
        for role in ROLES:
            isolated_harness.wait(
                lambda worker=worker, role=role: len(isolated_harness.sessions(worker, role)) == 1,
                "the connection is open",
            )
            pause_idle_backend(isolated_harness, server, worker, role)

    impatient.stop()
    patient.stop()
    patient.wait_for(lambda: "Stopping" in patient.output)
    patient.send(signal.SIGINT)
    assert patient.wait(2) == 128 + signal.SIGINT, patient.output
    started_at = time.monotonic()
    assert impatient.wait(60) == 0
    assert time.monotonic() - started_at < 15


@pytest.mark.slow
def test_worker_listens_for_notifications_after_reconnecting(isolated_harness: ProcessHarness) -> None:
    """The poll interval is long, so only a notification can start each job in time."""
    worker = isolated_harness.worker("--interval", "30", faults="rare-polls")
    for _ in range(3):
        job = isolated_harness.enqueue("noop")
        isolated_harness.sql("NOTIFY django_pgqueue_ready")
        isolated_harness.wait_state(job, "done", seconds=5)
        assert isolated_harness.terminate(worker, "loop") == 1
        isolated_harness.wait(
            lambda: len(isolated_harness.sessions(worker, "loop")) == 1, "the worker has reconnected"
        )
    isolated_harness.assert_consistent()


@pytest.mark.slow
def test_worker_resumes_after_database_was_read_only(isolated_harness: ProcessHarness) -> None:
    worker = isolated_harness.worker("--lease", "30")
    job = isolated_harness.enqueue("hold", "end")
    isolated_harness.wait_note("started", job)
    try:
        isolated_harness.sql("ALTER SYSTEM SET default_transaction_read_only = on")
        isolated_harness.sql("SELECT pg_reload_conf()")
        worker.wait_for(lambda: "read-only" in worker.output, what="the error is logged")
        isolated_harness.open("end")
        isolated_harness.wait_note("ended", job)
        isolated_harness.assert_remains_true(
            lambda: isolated_harness.job(job)["state"] == "running", 1.5, "nothing can be written"
        )
    finally:
        with isolated_harness.connect() as session:
            session.execute("SET default_transaction_read_only = off")
            session.execute("ALTER SYSTEM RESET default_transaction_read_only")
            session.execute("SELECT pg_reload_conf()")
    isolated_harness.wait_state(job, "done")
    isolated_harness.assert_job(job, state="done", generation=1, attempts=1)
    isolated_harness.wait_state(isolated_harness.enqueue("noop"), "done")
    assert len(worker.log_lines) < 19, worker.output
    assert worker.returncode is None
    assert isolated_harness.count("django_pgqueue_failure") == 0
    isolated_harness.assert_consistent()
