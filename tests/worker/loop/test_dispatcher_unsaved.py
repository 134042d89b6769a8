"""Tests for rows that cannot be updated because a trigger raises an unknown SQLSTATE."""

import time
from collections.abc import Iterator

import pytest

from tests.support.harness import ProcessHarness

# psycopg raises OperationalError for this class, as it does for a lost connection.
STATE = "HV0ZZ"
CREATE_FAILING_FUNCTION = f"""
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN PERFORM nextval('refusals'); RAISE 'not this row' USING ERRCODE = '{STATE}', DETAIL = 'a second line'; END $$
"""
EXPIRED = {"state": "running", "generation": 1, "lease_until": "2020-01-01", "last_attempted_at": "2020-01-01",
           "started_at": "2020-01-01", "worker_ids": ["gone"]}  # fmt: skip
ONE_SLOT = ("--concurrency", "1")


@pytest.fixture
def trigger_harness(harness: ProcessHarness) -> Iterator[ProcessHarness]:
    """Create a trigger function that always raises an error, and drop it after the test."""
    harness.sql("CREATE SEQUENCE refusals")
    harness.sql(CREATE_FAILING_FUNCTION)
    try:
        yield harness
    finally:
        harness.sql("DROP FUNCTION refuse CASCADE")
        harness.sql("DROP SEQUENCE refusals")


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
    trigger_harness.assert_job(bad, state="running", generation=1, attempts=1)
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


LIMITED = {"state": "blocked", "limit_key": "key", "limit_concurrency": 1}
# For each step: the columns of a job that needs the step, the step's description in the log, and the job's last state.
STEPS = {
    "claim": ({}, "claim jobs", "done"),
    "reclaim": ({**EXPIRED, "attempts": 1}, "reclaim jobs whose lease has expired", "done"),
    "exhaust": ({**EXPIRED, "attempts": 5}, "fail or cancel jobs whose last lease has expired", "failed"),
    "promote": ({"state": "scheduled", "run_after": "2020-01-01"}, "make scheduled jobs ready", "done"),
    "expire": (
        {"state": "scheduled", "run_after": "2100-01-01", "expires_at": "2020-01-01"},
        "cancel expired jobs",
        "cancelled",
    ),
    "limit": (LIMITED, "unblock jobs that wait for a limit", "done"),
    "workflow": (
        {"state": "blocked", "awaits_prerequisites": True},
        "update jobs whose prerequisites have finished",
        "done",
    ),
}


def enqueue_failing_job(harness: ProcessHarness, **columns: object) -> int:
    """Enqueue a job whose row cannot be updated. The sequence `refusals` counts the attempts."""
    fail_job_updates(harness, "OLD.priority = 7")
    return harness.enqueue("noop", priority=7, **columns)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("step", STEPS)
def test_row_error_stops_only_its_own_step_until_the_trigger_is_dropped(
    trigger_harness: ProcessHarness, step: str
) -> None:
    harness, (columns, action, final_state) = trigger_harness, STEPS[step]
    held = harness.enqueue("hold", "open")
    worker = harness.worker("--concurrency", "2", "--lease", "4")
    harness.wait_note("started", held)
    bad = enqueue_failing_job(harness, **columns)
    message = f"Could not {action}: database error (not this row)"
    worker.wait_for(lambda: message in worker.output, what="the error is logged")

    harness.open("open")
    harness.wait_state(held, "done")
    other_step = "exhaust" if step == "claim" else "claim"
    harness.wait_state(harness.enqueue("noop", **STEPS[other_step][0]), STEPS[other_step][2])

    def count_refusals() -> int:
        return harness.sql("SELECT last_value FROM refusals")[0]["last_value"]

    # A step is retried about once per poll interval of 0.1 s: in the combined transaction, and then on its own.
    before, since = count_refusals(), time.monotonic()
    harness.assert_remains_true(
        lambda: count_refusals() - before < 6 + 25 * (time.monotonic() - since),
        1.2,
        "retries are spaced out",
    )
    assert harness.job(bad)["state"] == columns.get("state", "ready")

    harness.sql("DROP TRIGGER refuse ON django_pgqueue_job")
    harness.wait_state(bad, final_state)
    assert worker.output.count(message) == 1
    assert "The database is" not in worker.output and "Maintenance failed" not in worker.output


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("step", STEPS)
def test_batch_worker_exits_although_a_step_keeps_failing(trigger_harness: ProcessHarness, step: str) -> None:
    columns, action, _ = STEPS[step]
    enqueue_failing_job(trigger_harness, **columns)
    trigger_harness.enqueue("nap", 0.3)  # Gives the maintenance thread time for its first run.
    worker = trigger_harness.worker("--batch", wait=False)
    assert worker.wait(30) == 0
    assert f"Could not {action}: database error (not this row)" in worker.output
    assert trigger_harness.states().get("done", 0) == (0 if step == "claim" else 1)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("step", ["limit", "workflow", "cancel dependents"])
def test_outcome_is_saved_if_the_job_that_waits_for_it_cannot_be_updated(
    trigger_harness: ProcessHarness, step: str
) -> None:
    harness = trigger_harness
    if step == "limit":
        first = harness.enqueue("noop", **{**LIMITED, "state": "ready"})
        harness.sql("INSERT INTO django_pgqueue_limitstate (key, concurrency) VALUES ('key', 1)")
        bad = enqueue_failing_job(harness, **LIMITED)
    else:
        # The task raises if its argument is not a number.
        first = harness.enqueue(
            "nap", "never" if step == "cancel dependents" else 0, has_dependents=True, max_attempts=1
        )
        bad = enqueue_failing_job(harness, **STEPS["workflow"][0])
        harness.sql(
            "INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position) VALUES (%s, %s, 0)",
            bad,
            first,
        )
    last = harness.enqueue("noop")
    worker = harness.worker("--batch", *ONE_SLOT, wait=False)
    assert worker.wait(30) == 0
    first_state = "failed" if step == "cancel dependents" else "done"
    assert [harness.job(job)["state"] for job in (first, bad, last)] == [first_state, "blocked", "done"]
    assert "database error (not this row)" in worker.output and "The database is" not in worker.output


@pytest.mark.slow
def test_claim_that_lacks_a_column_is_reported_as_an_outage(harness: ProcessHarness) -> None:
    worker = harness.worker()
    harness.wait_state(harness.enqueue("noop"), "done")
    harness.sql("ALTER TABLE django_pgqueue_job RENAME started_at TO renamed")
    try:
        job = harness.enqueue("noop")
        worker.wait_for_output("The database is rejecting the worker's queries")
    finally:
        harness.sql("ALTER TABLE django_pgqueue_job RENAME renamed TO started_at")
    harness.wait_state(job, "done")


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
