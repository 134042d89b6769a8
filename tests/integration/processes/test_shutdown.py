"""Signals, exit codes, draining and --batch."""

import os
import random
import signal
import time
from dataclasses import dataclass

import pytest

from testproject.lab.waiting import pause
from tests.integration.processes import tasks
from tests.support.harness import ProcessHarness

TERM, INT, KILL = signal.SIGTERM, signal.SIGINT, signal.SIGKILL
QUIT, HUP = signal.SIGQUIT, signal.SIGHUP


# Rounds of the race between a signal and a claim; 300 take a minute or two.
FEW_ROUNDS, MANY_ROUNDS = 10, int(os.environ.get("PROCESS_ROUNDS", "30"))

NEVER = 600
TIME_LIMITS = (
    "EVENT_LOOP_STOP_SECONDS",
    "EXIT_TIMEOUT_SECONDS",
    "FORCE_EXIT_SECONDS",
    "IDLE_EXIT_TIMEOUT_SECONDS",
    "SHUTDOWN_RELEASE_SECONDS",
    "SHUTDOWN_STATEMENT_SECONDS",
    "THREAD_JOIN_TIMEOUT_SECONDS",
    "THREAD_WAIT_SECONDS",
)


@dataclass
class SignalCase:
    """The signals to send to a worker, its workload, and the expected exit code and job state."""

    signals: tuple[signal.Signals, ...]
    busy: str  # "idle", "short" (the job ends while draining), "long" or "async" (it never ends)
    code: int
    row: dict[str, object] | None = None

    def __str__(self) -> str:
        return f"{'+'.join(item.name for item in self.signals)} {self.busy}"


UNCLAIMED = {"state": "ready", "generation": 0, "attempts": 0}
RUNNING = {"state": "running", "generation": 1, "attempts": 1}
RELEASED = {"state": "ready", "generation": 1, "attempts": 0}
DONE = {"state": "done", "generation": 1, "attempts": 1}

CASES = [
    SignalCase((TERM,), "long", 0, RELEASED),
    SignalCase((TERM,), "idle", 0),
    SignalCase((INT,), "idle", 0),
    SignalCase((KILL,), "idle", -9),
    SignalCase((TERM,), "short", 0, DONE),
    SignalCase((INT,), "short", 0, DONE),
    SignalCase((INT,), "long", 0, RELEASED),
    SignalCase((TERM,), "async", 0, RELEASED),
    SignalCase((KILL,), "long", -9, RUNNING),
    SignalCase((TERM, TERM), "long", 128 + 15, RUNNING),
    SignalCase((INT, INT), "long", 128 + 2, RUNNING),
    SignalCase((TERM, INT), "long", 128 + 2, RUNNING),
    SignalCase((QUIT,), "short", 0, DONE),
    SignalCase((QUIT, QUIT), "long", 128 + 3, RUNNING),
    SignalCase((HUP,), "short", 0, DONE),
    SignalCase((HUP, HUP), "short", 0, DONE),
    SignalCase((TERM, HUP), "short", 0, DONE),
]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", pytest.param("threads", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("case", CASES, ids=str)
def test_each_signal_gives_expected_exit_code_and_job_state(
    harness: ProcessHarness, case: SignalCase, pool: str
) -> None:
    """No step of the shutdown may wait for its time limit. The limits are raised, so that one that does hangs."""
    job = None if case.busy == "idle" else harness.enqueue("ahold" if case.busy == "async" else "hold", "end")
    reaches_timeout = case.row == RELEASED
    worker = harness.worker(
        *("--shutdown-timeout", "1" if reaches_timeout else str(NEVER), "--lease", "30"),
        *("--pool", pool, "--concurrency", "2"),
        settings={"time_limits": dict.fromkeys(TIME_LIMITS, NEVER)},
    )
    if job:
        harness.wait_note("started", job)

    started_at = time.monotonic()
    worker.send(case.signals[0])
    for item in case.signals[1:]:
        worker.wait_for_output("Stopping")
        if item == TERM:
            pause(2)  # An earlier SIGTERM would be a duplicate.
        worker.send(item)
    if case.row == DONE:
        worker.wait_for_output("Stopping")
        harness.open("end")

    assert worker.wait(15) == case.code, worker.output
    if reaches_timeout:
        assert time.monotonic() - started_at >= 1
    if job:
        harness.assert_job(job, **case.row)
    assert harness.count("django_pgqueue_worker", "id = %s", worker.id) == (case.code != 0)


@pytest.mark.slow
def test_job_released_at_shutdown_is_claimed_immediately_without_using_attempt(
    harness: ProcessHarness,
) -> None:
    job = harness.enqueue("hold", "end")
    first = harness.worker("--shutdown-timeout", "0", "--lease", "60", wait=False)
    harness.wait_note("started", job)
    first.stop()
    assert first.wait() == 0
    assert "from the beginning. To split a long job, see docs/recipes/backfill.md" in first.output

    second = harness.worker("--lease", "60")
    assert harness.wait_note("started", job, count=2)["attempt"] == 1
    harness.open("end")
    assert harness.wait_state(job, "done")["worker_ids"] == [first.id, second.id]
    harness.assert_job(job, state="done", generation=2, attempts=1)
    assert harness.failures(job) == []


@pytest.mark.slow
def test_job_can_detect_worker_shutdown(harness: ProcessHarness) -> None:
    job = harness.enqueue("tidy_up_when_stopping")
    worker = harness.worker(wait=False)
    harness.wait_note("started", job)
    worker.stop()
    assert worker.wait() == 0
    assert harness.job(job)["result"] == "tidied up"


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", [pytest.param("processes", marks=pytest.mark.slow), "threads"])
def test_repeated_sigterm_does_not_abandon_running_jobs(harness: ProcessHarness, pool: str) -> None:
    job = harness.enqueue("hold", "end")
    worker = harness.worker("--pool", pool, "--concurrency", "1", "--lease", "30", wait=False)
    harness.wait_note("started", job)
    worker.send(TERM)
    worker.wait_for_output("Stopping")
    pause(0.1)
    worker.send(TERM)
    harness.open("end")
    assert worker.wait() == 0, worker.output
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_repeated_sigterm_does_not_interrupt_exit_handlers(harness: ProcessHarness) -> None:
    job = harness.enqueue("tests.integration.processes.attempt_tasks.wait_at_exit")
    with harness.child("runworker", "--pool", "threads") as worker:
        harness.wait_state(job, "done")
        worker.send_signal(TERM)
        harness.wait_note("exiting")
        worker.send_signal(TERM)
        harness.open("exit")
        assert worker.wait(60) == 0


@pytest.mark.slow
def test_worker_is_shown_as_draining_before_its_next_heartbeat(harness: ProcessHarness) -> None:
    held = harness.enqueue("hold", "end")
    worker = harness.worker(
        "--lease", "3600", settings={"tasks": {"LEASE": 3600, "HEARTBEAT_INTERVAL": 600}}, wait=False
    )
    harness.wait_note("started", held)
    harness.wait(lambda: harness.count("django_pgqueue_worker", "true") == 1, "the worker has a row")
    worker.stop()
    harness.wait(lambda: harness.count("django_pgqueue_worker", "draining") == 1, "the worker is draining")
    harness.open("end")
    assert worker.wait() == 0


def test_draining_worker_claims_no_new_jobs(harness: ProcessHarness) -> None:
    # Both slots are busy, so that no claim is in progress when the signal arrives.
    first, second = harness.enqueue("hold", "end"), harness.enqueue("hold", "free a slot")
    worker = harness.worker("--concurrency", "2", wait=False)
    harness.wait_note("started", count=2)
    worker.stop()
    worker.wait_for(lambda: "Stopping" in worker.output)
    later = harness.enqueue("noop")
    harness.open("free a slot")
    harness.wait_state(second, "done")
    harness.assert_remains_true(
        lambda: harness.job_matches(later, state="ready", generation=0, attempts=0),
        0.5,
        "the job is not claimed",
    )
    harness.open("end")
    assert worker.wait() == 0
    harness.assert_job(first, state="done", generation=1, attempts=1)
    harness.assert_job(later, state="ready", generation=0, attempts=0)


@pytest.mark.slow
@pytest.mark.timeout(120 + 2 * MANY_ROUNDS)
@pytest.mark.parametrize(
    "rounds",
    [pytest.param(FEW_ROUNDS, id="few"), pytest.param(MANY_ROUNDS, id="many", marks=pytest.mark.nightly)],
)
def test_sigterm_during_claim_leaves_no_job_running(harness: ProcessHarness, rounds: int) -> None:
    """Send SIGTERM at a random time up to 60 ms after an enqueue. Set PROCESS_ROUNDS for more rounds."""
    seed = random.randrange(2**32)
    rng = random.Random(seed)
    for _ in range(rounds):
        worker = harness.worker("--lease", "60", "--interval", "0.02")
        harness.wait_state(harness.enqueue("noop"), "done")  # A worker claims only once a child is ready.
        job = harness.enqueue("noop")
        time.sleep(rng.uniform(0, 0.06))
        worker.send(TERM)

        assert worker.wait() == 0, f"seed {seed}\n{harness.logs()}"
        assert any(harness.job_matches(job, **row) for row in (DONE, UNCLAIMED, RELEASED)), (
            f"seed {seed}: {harness.job(job)}\n{harness.logs()}"
        )
        assert harness.job(job)["lease_until"] is None
        harness.sql("DELETE FROM django_pgqueue_job")


@pytest.mark.slow
def test_batch_worker_runs_due_jobs_and_exits(harness: ProcessHarness) -> None:
    ready_jobs = [harness.enqueue("noop", queue="three") for _ in range(3)]
    future = [
        int(tasks.noop.using(queue_name="reports", run_after=tasks.timedelta(hours=1)).enqueue().id)
        for _ in range(2)
    ]
    harness.enqueue("enqueue_more", 3, queue="chain")
    failing = harness.enqueue("leave_with", "exit", queue="failing", max_attempts=1)
    workers = {
        queue: harness.worker("--batch", "--queue-name", queue, wait=False)
        for queue in ("none", "three", "reports", "chain", "failing")
    }

    assert {queue: worker.wait() for queue, worker in workers.items()} == dict.fromkeys(workers, 0)
    harness.assert_jobs(ready_jobs, state="done", generation=1, attempts=1)
    harness.assert_jobs(future, state="scheduled", generation=0, attempts=0)
    assert harness.count("django_pgqueue_job", "queue = 'chain' AND state = 'done'") == 4
    harness.assert_job(failing, state="failed", generation=1, attempts=1)


def test_batch_worker_runs_due_scheduled_jobs(harness: ProcessHarness) -> None:
    job = harness.enqueue("noop", state="scheduled")
    assert harness.worker("--batch", wait=False).wait() == 0
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_batch_worker_fails_job_whose_last_attempt_crashed(harness: ProcessHarness) -> None:
    """Otherwise, a deployment that only runs --batch workers would never mark the job as failed."""
    job = harness.enqueue("hold", "never", max_attempts=1)
    worker = harness.worker("--lease", "1")
    harness.wait_note("started", job)
    worker.kill()
    harness.wait(
        lambda: harness.count("django_pgqueue_job", "lease_until < clock_timestamp()") == 1,
        "the lease expires",
    )
    assert harness.worker("--batch", wait=False).wait() == 0
    harness.assert_job(job, state="failed", generation=1, attempts=1)


@pytest.mark.slow
def test_worker_runs_exactly_max_tasks_jobs(harness: ProcessHarness) -> None:
    harness.enqueue_many("noop", 7)
    assert harness.worker("--max-tasks", "5", wait=False).wait() == 0
    assert harness.states() == {"done": 5, "ready": 2}


@pytest.mark.slow
def test_worker_finishes_running_job_after_reaching_max_tasks(
    harness: ProcessHarness,
) -> None:
    """If the shutdown timeout applied, each --max-tasks worker would release a long job and it would never
    finish.
    """
    unknown = harness.enqueue("tests.integration.processes.tasks.of_another_version", priority=1)
    job = harness.enqueue("hold", "end")
    worker = harness.worker("--max-tasks", "1", "--concurrency", "1", "--shutdown-timeout", "0", wait=False)
    harness.wait_note("started", job, seconds=60)
    harness.assert_remains_true(
        lambda: harness.job_matches(job, state="running", generation=1, attempts=1),
        0.5,
        "the job keeps running",
    )
    harness.open("end")
    assert worker.wait() == 0, worker.output
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.job(unknown)["attempts"] == 0
