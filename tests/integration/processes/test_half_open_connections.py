"""Half-open connections: a host or network path fails silently, and at least one side does not notice."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product

import pytest

from testproject.lab.proxy import Proxy
from testproject.lab.sql_markers import CLAIM, END
from tests.integration.processes.workers import start_proxied_worker
from tests.support.harness import ProcessHarness, Worker

ROLES = ("loop", "heartbeat", "maintenance")
LEASE_SECONDS = 2.0
RECOVERY_SECONDS = LEASE_SECONDS + 15
LONG_LEASE = ("--lease", "60")


@contextmanager
def assert_finishes_within(seconds: float) -> Iterator[None]:
    started_at = time.monotonic()
    yield
    assert time.monotonic() - started_at < seconds


def simulate_power_loss(proxy: Proxy, worker: Worker) -> None:
    """Drop all of the worker's traffic and kill it, so that the server sees no disconnect."""
    assert proxy.blackhole() > 0
    worker.kill()


# The server does not know that the worker is gone


@pytest.mark.slow
@pytest.mark.threads  # Every slot is ready at once, so one claim takes all the jobs.
def test_jobs_recover_after_power_loss_during_claim(isolated_harness: ProcessHarness, proxy: Proxy) -> None:
    """The COMMIT never arrives, so the rows stay locked until the server closes the connection."""
    victim = start_proxied_worker(
        isolated_harness, proxy, "--lease", str(LEASE_SECONDS), "--concurrency", "32"
    )
    trap = proxy.set_trap(CLAIM, at="request")
    isolated_harness.enqueue_many("mark", 32)
    assert trap.caught.wait(60)
    simulate_power_loss(proxy, victim)
    with assert_finishes_within(RECOVERY_SECONDS):
        isolated_harness.worker("--lease", str(LEASE_SECONDS), "--concurrency", "32", name="survivor")
        isolated_harness.wait_all_done(32, seconds=RECOVERY_SECONDS)
    assert len(isolated_harness.notes("ran")) == 32
    isolated_harness.assert_consistent()


@pytest.mark.slow
@pytest.mark.parametrize(
    "task", ["complete_in_block", pytest.param("transactional_note", marks=pytest.mark.nightly)]
)
def test_job_recovers_after_power_loss_during_its_commit(
    isolated_harness: ProcessHarness, proxy: Proxy, task: str
) -> None:
    """A job connection may stay idle in a transaction indefinitely, so the dead host has to be detected."""
    victim = start_proxied_worker(isolated_harness, proxy, "--lease", str(LEASE_SECONDS))
    trap = proxy.set_trap(END, at="request")
    job = isolated_harness.enqueue(task)
    assert trap.caught.wait(60)
    simulate_power_loss(proxy, victim)
    with assert_finishes_within(RECOVERY_SECONDS):
        isolated_harness.worker("--lease", str(LEASE_SECONDS), name="survivor")
        isolated_harness.wait_state(job, "done", seconds=RECOVERY_SECONDS)
    isolated_harness.assert_job(job, state="done", generation=2, attempts=2)
    assert isolated_harness.failures(job) == [(1, "lease_expired", "")]
    isolated_harness.assert_consistent()


# The worker does not know that the server is unreachable


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("direction", ["replies", pytest.param("requests", marks=pytest.mark.nightly)])
def test_worker_replaces_its_silently_dropped_connection(
    isolated_harness: ProcessHarness, proxy: Proxy, role: str, direction: str
) -> None:
    worker = start_proxied_worker(
        isolated_harness, proxy, *LONG_LEASE, "--interval", "0.3", faults="impatient"
    )
    running_job = isolated_harness.enqueue("hold", "end")
    isolated_harness.wait_note("started", running_job)
    isolated_harness.wait(lambda: len(isolated_harness.sessions(worker, role)) == 1, "the connection is open")
    (before,) = isolated_harness.sessions(worker, role)
    assert proxy.blackhole(role, requests=direction == "requests", replies=direction == "replies") == 1
    isolated_harness.wait(
        lambda: [row["pid"] != before["pid"] for row in isolated_harness.sessions(worker, role)] == [True],
        lambda: (
            f"the connection is replaced; {isolated_harness.sessions(worker, role)}\n{isolated_harness.logs()}"
        ),
        seconds=40,
    )
    later = isolated_harness.enqueue("noop", state="scheduled")
    isolated_harness.wait_state(later, "done")
    isolated_harness.open("end")
    isolated_harness.wait_state(running_job, "done")
    isolated_harness.assert_job(running_job, state="done", generation=1, attempts=1)
    worker.stop()
    assert worker.wait() == 0


@pytest.mark.nightly
def test_job_keeps_lease_if_heartbeat_connection_is_silently_dropped(
    isolated_harness: ProcessHarness, proxy: Proxy
) -> None:
    """A firewall drops one connection. The heartbeat reconnects in time to renew the lease."""
    lease = ("--lease", "9")
    start_proxied_worker(isolated_harness, proxy, *lease)
    running_job = isolated_harness.enqueue("hold", "end")
    isolated_harness.wait_note("started", running_job)
    isolated_harness.worker(*lease, name="thief")
    for _ in range(2):
        before = isolated_harness.job(running_job)["lease_until"]
        assert proxy.blackhole("heartbeat") > 0
        isolated_harness.wait(
            lambda before=before: isolated_harness.job(running_job)["lease_until"] > before,
            "the lease is renewed",
            seconds=20,
        )
    isolated_harness.open("end")
    isolated_harness.wait_state(running_job, "done")
    isolated_harness.assert_job(running_job, state="done", generation=1, attempts=1)


SELF_COMPLETING_TASKS = ("complete_in_block", "acomplete_in_block", "transactional_note")
NON_NIGHTLY_CASES = {("complete_in_block", "none"), ("acomplete_in_block", "timeout")}


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("task", "limit"),
    [
        pytest.param(*each, marks=[] if each in NON_NIGHTLY_CASES else pytest.mark.nightly)
        for each in product(SELF_COMPLETING_TASKS, ("none", "timeout"))
    ],
)
@pytest.mark.threads
def test_worker_recovers_if_database_never_confirms_job_completion(
    isolated_harness: ProcessHarness, proxy: Proxy, task: str, limit: str
) -> None:
    options = {"tasks": {"TIMEOUT": 1}} if limit == "timeout" else {}
    worker = start_proxied_worker(
        isolated_harness, proxy, *LONG_LEASE, "--concurrency", "1", settings=options, faults="impatient"
    )
    trap = proxy.set_trap(END, at="reply")
    job = isolated_harness.enqueue(task)
    assert trap.caught.wait(60)
    assert proxy.blackhole("job 0", requests=False) == 1
    trap.forward()
    later = isolated_harness.enqueue("mark")
    isolated_harness.wait_state(later, "done", seconds=15)
    isolated_harness.assert_job(job, state="done", generation=1, attempts=1)
    assert isolated_harness.failures(job) == []
    assert isolated_harness.rejections(job) == []
    assert worker.output.count("no reply to COMMIT") == 1
    isolated_harness.wait(
        lambda: len(isolated_harness.sessions(worker, "job")) <= 2, "the half-open connection is terminated"
    )


@pytest.mark.nightly
def test_child_process_recovers_if_database_never_confirms_job_completion(
    isolated_harness: ProcessHarness, proxy: Proxy
) -> None:
    worker = start_proxied_worker(
        isolated_harness, proxy, *LONG_LEASE, "--pool", "processes", "--concurrency", "1", faults="impatient"
    )
    trap = proxy.set_trap(END, at="reply")
    job = isolated_harness.enqueue("complete_in_block")
    assert trap.caught.wait(60)
    assert proxy.blackhole("job", requests=False) == 1
    trap.forward()
    isolated_harness.wait_state(isolated_harness.enqueue("mark"), "done", seconds=15)
    isolated_harness.assert_job(job, state="done", generation=1, attempts=1)
    assert (isolated_harness.failures(job), isolated_harness.rejections(job)) == ([], [])
    assert "no reply to COMMIT" in worker.output


@pytest.mark.slow
@pytest.mark.threads
def test_job_is_retried_if_database_never_confirms_an_intermediate_commit(
    isolated_harness: ProcessHarness, proxy: Proxy
) -> None:
    """The job's row does not show whether the fence() block was committed."""
    start_proxied_worker(isolated_harness, proxy, *LONG_LEASE, "--concurrency", "1", faults="impatient")
    trap = proxy.set_trap("INSERT INTO fenced_note", at="reply")
    isolated_harness.sql("CREATE TABLE IF NOT EXISTS fenced_note (job_id bigint)")
    job = isolated_harness.enqueue("insert_in_fence")
    assert trap.caught.wait(60)
    proxy.blackhole("job 0", requests=False)
    trap.forward()
    isolated_harness.wait_state(job, "done", seconds=20)
    isolated_harness.assert_job(job, state="done", generation=2, attempts=2)
    assert isolated_harness.failures(job) == [(1, "error", "django.db.utils.OperationalError")]


@pytest.mark.nightly
@pytest.mark.parametrize("pool", ["threads", "processes"])
@pytest.mark.parametrize(
    "statement", ["SELECT pg_backend_pid()", "CLOSE ALL"], ids=["query", "session-reset"]
)
def test_timeout_retries_job_when_proxy_discards_replies(
    isolated_harness: ProcessHarness, proxy: Proxy, pool: str, statement: str
) -> None:
    """Without a timeout, the job would wait indefinitely, because TCP reports no problem."""
    options = {"tasks": {"TIMEOUT": 3, "TIMEOUT_GRACE": 1}}
    flags = (*LONG_LEASE, "--pool", pool, "--concurrency", "1")
    start_proxied_worker(isolated_harness, proxy, *flags, settings=options)
    role = "job 0" if pool == "threads" else "job"
    trap = proxy.set_trap(statement, at="before", role=role)
    job = isolated_harness.enqueue("ask")
    assert trap.caught.wait(60)
    assert proxy.blackhole(role, requests=False) == 1
    trap.forward()
    isolated_harness.wait_state(job, "done")
    isolated_harness.assert_job(job, state="done", generation=2, attempts=2)
    assert [kind for _, kind, _ in isolated_harness.failures(job)] == ["timeout"]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(("pool", "role"), [("processes", "job"), ("threads", "job 0")])
def test_session_of_a_kept_connection_is_terminated_after_an_unanswered_ping(
    isolated_harness: ProcessHarness, proxy: Proxy, pool: str, role: str
) -> None:
    """The proxy answers keepalives and does not pass on the close, so the server would keep the session forever."""
    harness, settings = isolated_harness, {"database": {"CONN_HEALTH_CHECKS": True}}
    worker = start_proxied_worker(harness, proxy, "--pool", pool, "--concurrency", "1", settings=settings)
    harness.wait_state(harness.enqueue("ask"), "done")
    assert proxy.blackhole(role, replies=False) == 1
    new_pid = harness.wait_state(harness.enqueue("ask"), "done")["result"]
    assert [session["pid"] for session in harness.sessions(worker, "job")] == [new_pid]
