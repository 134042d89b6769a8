"""One row that the database refuses to change: by a trigger, with an SQLSTATE that no driver has heard of."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.stage import Stage

# Drivers take a state of this class for a lost connection's.
STATE = "HV0ZZ"
REFUSE = f"""
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN RAISE 'not this row' USING ERRCODE = '{STATE}', DETAIL = 'a second line'; END $$
"""
EXPIRED = {"state": "running", "generation": 1, "lease_until": "2020-01-01", "last_attempted_at": "2020-01-01",
           "started_at": "2020-01-01", "worker_ids": ["gone"]}  # fmt: skip
AT_ONCE = ("--concurrency", "1")


@pytest.fixture
def refusing(stage: Stage) -> Iterator[Stage]:
    """Give a stage with a function that refuses whatever calls it."""
    stage.sql(REFUSE)
    try:
        yield stage
    finally:
        stage.sql("DROP FUNCTION refuse CASCADE")


def refuse(stage: Stage, when: str) -> None:
    """Let the database refuse changes of jobs for which that holds."""
    stage.sql(
        f"CREATE TRIGGER refuse BEFORE UPDATE ON django_pgqueue_job FOR EACH ROW WHEN ({when})"
        " EXECUTE FUNCTION refuse()"
    )


@pytest.mark.slow
def test_an_end_that_cannot_be_written_stops_no_other_job_and_is_written_once_it_can_be(
    refusing: Stage,
) -> None:
    bad = refusing.enqueue("noop", priority=10)
    refuse(refusing, f"NEW.id = {bad} AND OLD.state = 'running' AND NEW.state <> 'running'")
    others = [refusing.enqueue("noop") for _ in range(20)]
    worker = refusing.worker(*AT_ONCE)
    for job in others:
        refusing.wait_state(job, "done")
    assert refusing.brief(bad) == ("running", 1, 1)
    said = f"Could not save the outcome of job {bad}: database error (not this row)"
    worker.wait_for(lambda: said in worker.output, what="the refusal is logged")

    refusing.sql("DROP TRIGGER refuse ON django_pgqueue_job")
    assert refusing.wait_state(bad, "done")["generation"] == 1  # it has run once
    assert (worker.output.count(said), "database is unavailable" in worker.output) == (1, False)
    worker.stop()


def test_a_stop_does_not_wait_for_an_end_that_cannot_be_written(refusing: Stage) -> None:
    bad = refusing.enqueue("noop")
    refuse(refusing, f"NEW.id = {bad} AND OLD.state = 'running' AND NEW.state <> 'running'")
    worker = refusing.worker("--batch", "--shutdown-timeout", "600", wait=False)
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
        "Job {}, whose lease has expired, cannot be finalized",
    ),
    "promote": (
        {"state": "scheduled", "run_after": "2020-01-01"},
        "NEW.state = 'ready'",
        "Job {} is due and cannot become ready",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_row_that_cannot_be_taken_is_passed_over_and_named_once(refusing: Stage, kind: str) -> None:
    columns, change, said = KINDS[kind]
    first, bad, last = [refusing.enqueue("noop", **columns) for _ in range(3)]
    refuse(refusing, f"NEW.id = {bad} AND {change}")
    worker = refusing.worker(*AT_ONCE)
    for job in (first, last, refusing.enqueue("noop")):
        refusing.wait_state(job, "failed" if kind == "exhaust" and job in (first, last) else "done")
    assert refusing.job(bad)["state"] == columns.get("state", "ready")
    worker.wait_for(lambda: said.format(bad) in worker.output, what="the refusal is logged")
    for _ in range(3):
        refusing.wait_state(refusing.enqueue("noop"), "done")
    assert worker.output.count(f"{said.format(bad)}: database error (not this row)") == 1
    assert "database is unavailable" not in worker.output and "Maintenance failed" not in worker.output


def test_a_lease_that_cannot_be_renewed_takes_no_other_along(refusing: Stage) -> None:
    bad, good = refusing.enqueue("hold", "open"), refusing.enqueue("hold", "open")
    refuse(
        refusing, f"NEW.id = {bad} AND OLD.state = 'running' AND NEW.generation = 1 AND NEW.state = 'running'"
    )
    worker = refusing.worker("--concurrency", "2", "--lease", "3")
    said = f"The lease of job {bad} cannot be renewed: database error (not this row)"
    worker.wait_for(lambda: said in worker.output, what="the refusal is logged")
    before = refusing.job(good)["lease_until"]
    refusing.wait(lambda: refusing.job(good)["lease_until"] > before, "the other lease is renewed")
    refusing.open("open")
    assert refusing.wait_state(good, "done")["generation"] == 1


@pytest.mark.slow
def test_a_worker_s_own_row_that_cannot_be_written_costs_the_heartbeat_no_session(refusing: Stage) -> None:
    refusing.sql(
        "CREATE TRIGGER refuse BEFORE INSERT ON django_pgqueue_worker FOR EACH ROW EXECUTE FUNCTION refuse()"
    )
    worker = refusing.worker("--lease", "1", wait=False)
    said = "The worker's row cannot be written: not this row"
    worker.wait_for(lambda: said in worker.output, what="the refusal is logged")
    held = refusing.enqueue("hold", "open")
    refusing.wait_note("started", held)
    (before,) = refusing.sessions(worker, "heartbeat")
    until = refusing.job(held)["lease_until"]
    refusing.wait(lambda: (refusing.job(held)["lease_until"] - until).total_seconds() > 1, "several beats")
    assert [session["pid"] for session in refusing.sessions(worker, "heartbeat")] == [before["pid"]]
    assert (worker.output.count(said), "Heartbeat failed" in worker.output) == (1, False)
    refusing.open("open")
    refusing.wait_state(held, "done")


def test_a_batch_runs_what_stands_behind_many_rows_that_cannot_be_taken_and_ends(refusing: Stage) -> None:
    refusing.enqueue_many("noop", 150, priority=7)
    refuse(refusing, "NEW.priority = 7")
    last = refusing.enqueue("noop")
    worker = refusing.worker("--batch", wait=False)
    assert worker.wait(60) == 0
    assert refusing.job(last)["state"] == "done"
    assert refusing.states() == {"ready": 150, "done": 1}
