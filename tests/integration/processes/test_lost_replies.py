"""Uncertain commits: the worker does not receive the reply to a claim or to saving an outcome."""

from collections.abc import Iterator
from datetime import timedelta
from urllib.parse import parse_qs, urlsplit

import psycopg
import pytest

from django_pgqueue.jobs import reclaim
from testproject.lab.proxy import Proxy, Trap
from testproject.lab.sql_markers import ADVANCE, CLAIM, END
from testproject.lab.target import Target
from tests.support.harness import LEASE, TASKS, ProcessHarness, Worker

# Much longer than a test, so that lease expiry cannot be the cause of a recovery.
LONG_LEASE = ("--lease", "60")


@pytest.fixture
def proxy(harness: ProcessHarness) -> Iterator[Proxy]:
    with psycopg.connect(harness.url) as session:
        parameters = session.info.get_parameters()
    with Proxy(Target(params=parameters)) as tcp_proxy:
        yield tcp_proxy


def start_proxied_worker(harness: ProcessHarness, proxy: Proxy, *flags: str) -> Worker:
    """Start a worker that reaches the database only through the proxy."""
    url = urlsplit(harness.url)
    user = url.username or parse_qs(url.query).get("user", ["postgres"])[0]
    password = f":{url.password}" if url.password else ""
    name = url.path.rpartition("/")[2]
    port = proxy.target.params["port"]
    proxy_url = f"postgres://{user}{password}@127.0.0.1:{port}/{name}?sslmode=disable&gssencmode=disable"
    return harness.worker(*LONG_LEASE, *flags, env={"PGQUEUE_DATABASE_URL": proxy_url})


def wait_for_trap(trap: Trap) -> None:
    assert trap.caught.wait(60), "the proxy did not intercept the expected statement"


def wait_until_idle(harness: ProcessHarness, worker: Worker) -> None:
    """Wait until the worker reports no running jobs."""
    harness.wait(
        lambda: harness.count("django_pgqueue_worker", "id = %s AND running = 0", worker.id) == 1,
        "the worker has no running jobs",
    )


# Claims


@pytest.mark.threads  # Every slot is ready at once, so one claim takes all the jobs.
def test_claim_with_lost_reply_is_recovered_before_lease_expires(
    harness: ProcessHarness, proxy: Proxy
) -> None:
    """The lost reply covers ten jobs. A job that is already running is not affected."""
    worker = start_proxied_worker(harness, proxy, "--concurrency", "12", "--interval", "0.3")
    running_job = harness.enqueue("hold", "end")
    harness.wait_note("started", running_job)
    trap = proxy.set_trap(CLAIM, at="reply")
    harness.enqueue_many("mark", 10)
    wait_for_trap(trap)
    assert harness.states() == {"running": 11}  # committed, and the worker does not know
    assert harness.notes("ran") == []
    trap.drop()

    harness.wait_all_done(10, seconds=20)
    harness.assert_job(running_job, state="running", generation=1, attempts=1)
    rows = harness.sql("SELECT generation, attempts, worker_ids FROM django_pgqueue_job WHERE state = 'done'")
    # The jobs were released without using an attempt, and then claimed normally with a new fencing token.
    assert {(row["generation"], row["attempts"]) for row in rows} == {(2, 1)}
    assert {worker_id for row in rows for worker_id in row["worker_ids"]} == {worker.id}
    assert len(harness.notes("ran")) == 10
    assert worker.output.count("reply to the claim was lost") == 10
    harness.open("end")
    harness.wait_state(running_job, "done")
    harness.assert_job(running_job, state="done", generation=1, attempts=1)
    assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0
    harness.assert_consistent()
    worker.stop()
    assert worker.wait() == 0


@pytest.mark.slow
def test_worker_whose_claim_rolled_back_leaves_job_to_its_new_owner(
    harness: ProcessHarness, proxy: Proxy
) -> None:
    first = start_proxied_worker(harness, proxy)
    trap = proxy.set_trap(CLAIM, at="request")
    job = harness.enqueue("hold", "end")
    wait_for_trap(trap)
    proxy.refusing = True
    trap.drop()
    second = harness.worker(*LONG_LEASE)
    harness.wait_note("started", job)
    # The first worker's claim would have had the same generation.
    harness.assert_job(job, state="running", generation=1, attempts=1)
    proxy.refusing = False
    first.wait_for(
        lambda: "The database is available again" in first.output, what="the worker has reconnected"
    )
    later = harness.enqueue("noop", queue="later")
    harness.wait_state(later, "done")

    assert "reply to the claim was lost" not in first.output
    harness.assert_job(job, state="running", generation=1, attempts=1, worker_ids=[second.id])
    harness.open("end")
    harness.wait_state(job, "done")
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.count("django_pgqueue_rejection") == 0


@pytest.mark.slow
def test_worker_whose_claim_rolled_back_claims_the_job_again(harness: ProcessHarness, proxy: Proxy) -> None:
    worker = start_proxied_worker(harness, proxy)
    trap = proxy.set_trap(CLAIM, at="request")
    job = harness.enqueue("mark")
    wait_for_trap(trap)
    trap.drop()
    harness.wait_state(job, "done", seconds=20)
    harness.assert_job(job, state="done", generation=1, attempts=1)
    harness.assert_consistent()
    worker.stop()
    assert worker.wait() == 0


# Outcomes


OUTCOMES = {
    "completion": ("mark", {}, ("done", 1, 1), 0),
    "last failure": ("tests.worker.tasks.fail", {"max_attempts": 1}, ("failed", 1, 1), 1),
    "failure, immediate retry": ("tests.worker.tasks.fail_first", {}, ("done", 2, 2), 1),
    "release": ("tests.worker.tasks.snooze_first", {}, ("done", 2, 1), 0),
}


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("at", ["reply", pytest.param("request", marks=pytest.mark.slow)])
@pytest.mark.parametrize("outcome", OUTCOMES)
def test_outcome_is_saved_once_when_connection_drops_during_commit(
    outcome: str, at: str, harness: ProcessHarness, proxy: Proxy
) -> None:
    """If the reply is lost, the outcome is already saved. If the request is lost, it is resent with the same
    generation.
    """
    task, columns, expected, failures = OUTCOMES[outcome]
    worker = start_proxied_worker(harness, proxy)
    trap = proxy.set_trap(END, at=at)
    job = harness.enqueue(task, **columns)
    wait_for_trap(trap)
    before = harness.job(job)
    # One transaction saves outcomes and claims jobs, so it may claim a job that it has just made ready.
    claimed_too = before["generation"] == 2
    assert at == "reply" or not claimed_too
    assert (before["state"] == "running") == (at == "request" or claimed_too)
    trap.drop()

    harness.wait_state(job, expected[0])
    wait_until_idle(harness, worker)
    state, generation, attempts = expected
    generation += claimed_too  # The orphaned claim is released and the job is claimed again.
    harness.assert_job(job, state=state, generation=generation, attempts=attempts)
    assert len(harness.failures(job)) == failures
    assert harness.rejections(job) == []
    expected_events = [(1, "snoozed", worker.id, "for 0:00:00")] if outcome == "release" else []
    assert harness.events(job) == expected_events
    assert harness.job(job)["worker_ids"] == [worker.id] * generation
    worker.stop()
    assert worker.wait() == 0


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("at", ["reply", "request"])
def test_job_state_stays_consistent_if_connection_drops_during_shutdown(
    at: str, harness: ProcessHarness, proxy: Proxy
) -> None:
    worker = start_proxied_worker(harness, proxy, "--shutdown-timeout", "0.5")
    job = harness.enqueue("hold", "never")
    harness.wait_note("started", job)
    trap = proxy.set_trap(END, at=at)
    worker.stop()
    wait_for_trap(trap)
    trap.drop()
    assert worker.wait() == 0
    if at == "reply" or harness.job_matches(job, state="ready"):
        harness.assert_job(job, state="ready", generation=1, attempts=0)
        assert len(harness.events(job)) == 1
    else:  # The release was not saved before the shutdown timeout, so the job keeps its lease.
        harness.assert_job(job, state="running", generation=1, attempts=1)
        assert harness.events(job) == []
    assert harness.count("django_pgqueue_rejection") == 0


@pytest.mark.slow
def test_resent_completion_is_rejected_after_reclaim(harness: ProcessHarness, proxy: Proxy) -> None:
    worker = start_proxied_worker(harness, proxy)
    trap = proxy.set_trap(END, at="request")
    job = harness.enqueue("mark")
    wait_for_trap(trap)
    proxy.refusing = True
    trap.drop()
    harness.wait(
        lambda: try_reclaim(harness, job), "the server has rolled back, and another worker reclaims the job"
    )
    proxy.refusing = False

    harness.wait(
        lambda: harness.count("django_pgqueue_rejection", "action = 'complete'") == 1,
        "the completion is rejected",
    )
    assert (1, 2, "complete", "superseded") in harness.rejections(job)
    harness.assert_job(job, state="running", generation=2, attempts=2)
    wait_until_idle(harness, worker)
    assert harness.count("django_pgqueue_rejection", "worker <> %s OR late_by IS NULL", worker.id) == 0


def try_reclaim(harness: ProcessHarness, job: int) -> bool:
    with harness.connect() as session:
        session.execute(
            "UPDATE django_pgqueue_job SET lease_until = clock_timestamp() - interval '1 s' WHERE id ="
            " (SELECT id FROM django_pgqueue_job WHERE id = %s FOR UPDATE SKIP LOCKED)",
            [job],
        )
    return bool(reclaim.reclaim(worker="another", lease=timedelta(minutes=1)))


# A task's writes


def enqueue_writing_job(harness: ProcessHarness, task: str) -> int:
    harness.sql("DROP TABLE IF EXISTS written_rows")
    harness.sql("CREATE TABLE written_rows (kind text, generation int)")
    return harness.enqueue(f"tests.integration.processes.commit_tasks.{task}")


def get_written_generations(harness: ProcessHarness) -> list[int]:
    return [row["generation"] for row in harness.sql("SELECT generation FROM written_rows ORDER BY 1")]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("task", "at", "written"),
    [
        ("complete", "request", [2]),
        ("transactional", "request", [2]),
        ("transactional", "reply", [1]),
        pytest.param("complete", "reply", [1], marks=pytest.mark.nightly),
        pytest.param("plain", "request", [1, 2], marks=pytest.mark.nightly),
        pytest.param("plain", "reply", [1], marks=pytest.mark.nightly),
    ],
)
def test_only_unfenced_writes_repeat_if_worker_is_killed_during_commit(
    task: str, at: str, written: list[int], harness: ProcessHarness, proxy: Proxy
) -> None:
    victim = start_proxied_worker(harness, proxy, "--lease", str(2 * LEASE))
    trap = proxy.set_trap(END, at=at)
    job = enqueue_writing_job(harness, task)
    wait_for_trap(trap)
    assert harness.job(job)["state"] == ("running" if at == "request" else "done")
    victim.kill()
    trap.drop()

    harness.worker()
    harness.wait_state(harness.enqueue("noop"), "done")
    assert harness.wait_state(job, "done")["generation"] == written[-1]
    assert get_written_generations(harness) == written
    harness.assert_consistent()


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("task", ["transactional", "complete", "plain"])
@pytest.mark.parametrize("at", ["request", "reply"])
def test_writes_happen_once_if_connection_drops_during_commit(
    task: str, at: str, harness: ProcessHarness, proxy: Proxy
) -> None:
    """A job runs again only if its writes were rolled back with its completion."""
    worker = start_proxied_worker(harness, proxy)
    trap = proxy.set_trap(END, at=at)
    job = enqueue_writing_job(harness, task)
    wait_for_trap(trap)
    trap.drop()

    generation = 2 if at == "request" and task != "plain" else 1
    assert harness.wait_state(job, "done", seconds=30)["generation"] == generation
    worker.stop()
    assert worker.wait() == 0
    assert get_written_generations(harness) == [generation]
    assert harness.rejections(job) == []
    harness.assert_consistent()


# Schedules


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("at", ["request", "reply"])
def test_occurrence_gets_one_job_if_worker_is_killed_while_enqueueing_it(
    at: str, harness: ProcessHarness, proxy: Proxy
) -> None:
    victim = start_proxied_worker(harness, proxy, "--queue-name", "other")
    trap = proxy.set_trap(ADVANCE, at=at)
    harness.sql(
        "INSERT INTO django_pgqueue_schedule (name, task, rule, next_run_at)"
        " VALUES ('daily', %s, 'every day', now())",
        f"{TASKS}.mark",
    )
    wait_for_trap(trap)
    harness.worker()
    assert harness.count("django_pgqueue_job") == (at == "reply")
    victim.kill()
    trap.drop()

    harness.wait_all_done(1)
    assert harness.count("django_pgqueue_schedule", "next_run_at > now()") == 1
    assert harness.count("django_pgqueue_job") == len(harness.notes("ran")) == 1
    harness.assert_consistent()
