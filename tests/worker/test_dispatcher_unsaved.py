"""Tests for rows that cannot be updated because a trigger raises an unknown SQLSTATE."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.harness import ProcessHarness

# psycopg raises OperationalError for this class, as it does for a lost connection.
STATE = "HV0ZZ"
CREATE_FAILING_FUNCTION = f"""
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN RAISE 'not this row' USING ERRCODE = '{STATE}', DETAIL = 'a second line'; END $$
"""
EXPIRED = {"state": "running", "generation": 1, "lease_until": "2020-01-01", "last_attempted_at": "2020-01-01",
           "started_at": "2020-01-01", "worker_ids": ["gone"]}  # fmt: skip
ONE_SLOT = ("--concurrency", "1")


@pytest.fixture
def trigger_harness(harness: ProcessHarness) -> Iterator[ProcessHarness]:
    """Create a trigger function that always raises an error, and drop it after the test."""
    harness.sql(CREATE_FAILING_FUNCTION)
    try:
        yield harness
    finally:
        harness.sql("DROP FUNCTION refuse CASCADE")


def fail_job_updates(harness: ProcessHarness, when: str) -> None:
    """Make job updates fail when they match the SQL condition `when`."""
    harness.sql(
        f"CREATE TRIGGER refuse BEFORE UPDATE ON django_pgqueue_job FOR EACH ROW WHEN ({when})"
        " EXECUTE FUNCTION refuse()"
    )


@pytest.mark.slow
def test_error_saving_one_jobs_outcome_does_not_block_other_jobs(
    trigger_harness: ProcessHarness,
) -> None:
    bad = trigger_harness.enqueue("noop", priority=10)
    fail_job_updates(trigger_harness, f"NEW.id = {bad} AND OLD.state = 'running' AND NEW.state <> 'running'")
    others = [trigger_harness.enqueue("noop") for _ in range(20)]
    worker = trigger_harness.worker(*ONE_SLOT)
    for job in others:
        trigger_harness.wait_state(job, "done")
    assert trigger_harness.brief(bad) == ("running", 1, 1)
    message = f"Could not save the outcome of job {bad}: database error (not this row)"
    worker.wait_for(lambda: message in worker.output, what="the error is logged")

    trigger_harness.sql("DROP TRIGGER refuse ON django_pgqueue_job")
    assert trigger_harness.wait_state(bad, "done")["generation"] == 1  # it has run once
    assert (worker.output.count(message), "database is unavailable" in worker.output) == (1, False)
    worker.stop()


@pytest.mark.slow
def test_shutdown_does_not_wait_for_outcome_that_cannot_be_saved(trigger_harness: ProcessHarness) -> None:
    bad = trigger_harness.enqueue("noop")
    fail_job_updates(trigger_harness, f"NEW.id = {bad} AND OLD.state = 'running' AND NEW.state <> 'running'")
    worker = trigger_harness.worker("--batch", "--shutdown-timeout", "600", wait=False)
    assert worker.wait() == 0
    assert f"Could not save the outcome of job {bad}. Its lease will no longer be renewed." in worker.output


KINDS = {
    "claim": ({}, "NEW.state = 'running'", "Job {} cannot be claimed"),
    "reclaim": (
        {**EXPIRED, "attempts": 1},
        "NEW.generation > OLD.generation",
        "Job {}, whose lease has expired, cannot be claimed again",
    ),
    "exhaust": (
        {**EXPIRED, "attempts": 5},
        "NEW.state = 'failed'",
        "Job {}, whose lease has expired, could not be marked as failed or cancelled",
    ),
    "promote": (
        {"state": "scheduled", "run_after": "2020-01-01"},
        "NEW.state = 'ready'",
        "Job {} is due, but marking it as ready failed",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_row_that_cannot_be_updated_is_skipped_and_logged_once(
    trigger_harness: ProcessHarness, kind: str
) -> None:
    columns, change, message = KINDS[kind]
    first, bad, last = [trigger_harness.enqueue("noop", **columns) for _ in range(3)]
    fail_job_updates(trigger_harness, f"NEW.id = {bad} AND {change}")
    worker = trigger_harness.worker(*ONE_SLOT)
    for job in (first, last, trigger_harness.enqueue("noop")):
        trigger_harness.wait_state(job, "failed" if kind == "exhaust" and job in (first, last) else "done")
    assert trigger_harness.job(bad)["state"] == columns.get("state", "ready")
    worker.wait_for(lambda: message.format(bad) in worker.output, what="the error is logged")
    for _ in range(3):
        trigger_harness.wait_state(trigger_harness.enqueue("noop"), "done")
    assert worker.output.count(f"{message.format(bad)}: database error (not this row)") == 1
    assert "database is unavailable" not in worker.output and "Maintenance failed" not in worker.output


@pytest.mark.slow
def test_failed_lease_renewal_does_not_affect_other_leases(trigger_harness: ProcessHarness) -> None:
    bad, good = trigger_harness.enqueue("hold", "open"), trigger_harness.enqueue("hold", "open")
    fail_job_updates(
        trigger_harness,
        f"NEW.id = {bad} AND OLD.state = 'running' AND NEW.generation = 1 AND NEW.state = 'running'",
    )
    worker = trigger_harness.worker("--concurrency", "2", "--lease", "3")
    message = f"The lease of job {bad} cannot be renewed: database error (not this row)"
    worker.wait_for(lambda: message in worker.output, what="the error is logged")
    before = trigger_harness.job(good)["lease_until"]
    trigger_harness.wait(
        lambda: trigger_harness.job(good)["lease_until"] > before, "the other lease is renewed"
    )
    trigger_harness.open("open")
    assert trigger_harness.wait_state(good, "done")["generation"] == 1


@pytest.mark.slow
def test_heartbeat_keeps_connection_if_worker_row_cannot_be_written(trigger_harness: ProcessHarness) -> None:
    trigger_harness.sql(
        "CREATE TRIGGER refuse BEFORE INSERT ON django_pgqueue_worker FOR EACH ROW EXECUTE FUNCTION refuse()"
    )
    worker = trigger_harness.worker("--lease", "1", wait=False)
    message = "Could not update this worker's row in the Worker table: not this row"
    worker.wait_for(lambda: message in worker.output, what="the error is logged")
    held = trigger_harness.enqueue("hold", "open")
    trigger_harness.wait_note("started", held)
    (before,) = trigger_harness.sessions(worker, "heartbeat")
    until = trigger_harness.job(held)["lease_until"]
    trigger_harness.wait(
        lambda: (trigger_harness.job(held)["lease_until"] - until).total_seconds() > 1,
        "several heartbeats have run",
    )
    assert [session["pid"] for session in trigger_harness.sessions(worker, "heartbeat")] == [before["pid"]]
    assert (worker.output.count(message), "Heartbeat failed" in worker.output) == (1, False)
    trigger_harness.open("open")
    trigger_harness.wait_state(held, "done")


@pytest.mark.slow
def test_batch_worker_skips_unclaimable_rows_and_exits(trigger_harness: ProcessHarness) -> None:
    trigger_harness.enqueue_many("noop", 150, priority=7)
    fail_job_updates(trigger_harness, "NEW.priority = 7")
    last = trigger_harness.enqueue("noop")
    worker = trigger_harness.worker("--batch", wait=False)
    assert worker.wait(60) == 0
    assert trigger_harness.job(last)["state"] == "done"
    assert trigger_harness.states() == {"ready": 150, "done": 1}
