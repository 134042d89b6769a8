"""Tests that signal receivers are called for every finished job, including during shutdown."""

import pytest

from tests.support.harness import ProcessHarness
from tests.worker.subprocesses import LONG_LEASE_FLAGS, TASKS, StartWorker


@pytest.mark.slow
@pytest.mark.nightly_variants
def test_signals_are_sent_for_jobs_finishing_during_shutdown(
    harness: ProcessHarness, start: StartWorker, pool: str
) -> None:
    """Include a slow receiver and a failed job. In the process pool, a child sends the signals."""
    worker = start(*LONG_LEASE_FLAGS, "--concurrency", "3", faults="finished")
    done = [harness.enqueue(f"{TASKS}.hold", "end") for _ in range(2)]
    failed = harness.enqueue(f"{TASKS}.hold_and_fail", "end", max_attempts=1)
    for job in (*done, failed):
        harness.wait_note("started", job)
    worker.stop()
    worker.wait_for(lambda: "Stopping" in worker.output)
    harness.open("end")
    assert worker.wait() == 0, worker.output
    received = harness.notes("finished")
    assert {note["job"]: note["status"] for note in received} == {
        **dict.fromkeys(done, "SUCCESSFUL"),
        failed: "FAILED",
    }
    assert len(received) == 3
    assert len(harness.notes("job_failed", failed)) == 1
    assert {note["pid"] == worker.pid for note in received} == {pool == "threads"}


@pytest.mark.nightly_variants
def test_task_finished_is_sent_before_next_job_finishes(harness: ProcessHarness, start: StartWorker) -> None:
    """The next job may run for hours and be released at shutdown, which would lose a delayed signal."""
    worker = start(
        *LONG_LEASE_FLAGS, "--concurrency", "1", "--shutdown-timeout", "0", faults="finished,slow-announcer"
    )
    first, second = (harness.enqueue(f"{TASKS}.hold", gate) for gate in ("first", "never"))
    harness.wait_note("started", first)
    harness.open("first")
    harness.wait_note("finished", first)
    harness.wait_note("started", second)
    worker.stop()
    assert worker.wait() == 0, worker.output
    harness.assert_job(second, state="ready")
    assert [note["job"] for note in harness.notes("finished")] == [first]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("signal", ["completion_rejected", "lease_lost"])
def test_blocked_receiver_does_not_delay_jobs_or_lease_renewal(
    harness: ProcessHarness, start: StartWorker, signal: str
) -> None:
    start("--lease", "3", "--concurrency", "3", faults=f"block-{signal}")
    lost, held = (harness.enqueue(f"{TASKS}.hold", gate) for gate in ("lost", "held"))
    for job in (lost, held):
        harness.wait_note("started", job)
    harness.sql(
        "UPDATE django_pgqueue_job SET generation = 2, worker_ids = worker_ids || 'b'::text,"
        " last_attempted_at = clock_timestamp(), lease_until = clock_timestamp() + interval '1 hour' WHERE id = %s",
        lost,
    )
    if signal == "completion_rejected":
        harness.open("lost")
    harness.wait_note("blocks")
    before = harness.job(held)["lease_until"]
    harness.wait_state(harness.enqueue(f"{TASKS}.add", 1, 2), "done")
    harness.wait(lambda: harness.job(held)["lease_until"] > before, "its lease is renewed")
    for gate in ("receivers", "lost", "held"):
        harness.open(gate)
    harness.wait_state(held, "done")


@pytest.mark.slow
@pytest.mark.nightly_variants
def test_batch_worker_sends_all_job_failed_signals_before_exiting(
    harness: ProcessHarness, start: StartWorker
) -> None:
    harness.sql(
        "INSERT INTO django_pgqueue_job (task, state, generation, attempts, max_attempts, started_at,"
        "                                last_attempted_at, lease_until, worker_ids)"
        " SELECT 'tests.integration.processes.tasks.noop', 'running', 1, 1, 1,"
        " now(), now(), now() - interval '1 minute',"
        "        ARRAY['gone'] FROM generate_series(1, 100)"
    )
    worker = start("--batch", wait=False)
    assert worker.wait(60) == 0, worker.output
    assert len(harness.notes("job_failed")) == harness.count("django_pgqueue_job", "state = 'failed'")
