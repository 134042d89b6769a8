"""Slow commits and on_commit() callbacks are not treated as stuck, but the job's timeout still applies."""

import pytest

from tests.support.harness import ProcessHarness

BLOCKS = ["complete", "fence"]
SLOW_QUERY_SECONDS = 5.0  # Longer than the stuck-statement threshold of the "impatient" fault.


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("block", "options"),
    [("complete", {"assume_role": "pg_database_owner"}), ("complete", {}), ("fence", {})],
)
def test_slow_commit_is_not_mistaken_for_a_dead_connection(
    isolated_harness: ProcessHarness, block: str, options: dict[str, str]
) -> None:
    """A commit can be slow when it checks the deferred foreign keys of a large import."""
    harness = isolated_harness
    harness.sql("DROP TABLE IF EXISTS checked_late")
    harness.sql("CREATE TABLE checked_late (n int)")
    harness.sql(
        "CREATE OR REPLACE FUNCTION check_slowly() RETURNS trigger LANGUAGE plpgsql AS"
        f" $$ BEGIN PERFORM pg_sleep({SLOW_QUERY_SECONDS}); RETURN NULL; END $$"
    )
    harness.sql(
        "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON checked_late DEFERRABLE INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION check_slowly()"
    )
    for objects in ("TABLES", "SEQUENCES"):
        harness.sql(f"GRANT ALL ON ALL {objects} IN SCHEMA public TO pg_database_owner")
    worker = harness.worker("--lease", "30", faults="impatient", settings={"options": options})
    job = harness.enqueue("insert_under_a_block", block, "checked_late")
    harness.wait_state(job, "done")
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.count("checked_late") == 1
    assert "no reply to COMMIT" not in worker.output


@pytest.mark.nightly
def test_job_succeeds_if_timeout_kills_its_process_during_commit(harness: ProcessHarness) -> None:
    """PostgreSQL finishes the commit, so the job is done."""
    harness.sql("DROP TABLE IF EXISTS checked_late")
    harness.sql("CREATE TABLE checked_late (n int)")
    harness.sql(
        "CREATE OR REPLACE FUNCTION check_slowly() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " PERFORM set_config('client_connection_check_interval', '0', true), pg_sleep(5); RETURN NULL; END $$"
    )
    harness.sql(
        "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON checked_late DEFERRABLE INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION check_slowly()"
    )
    flags = ("--lease", "30", "--pool", "processes", "--concurrency", "1")
    worker = harness.worker(*flags, settings={"tasks": {"TIMEOUT": 2}})
    job = harness.enqueue("insert_under_a_block", "complete", "checked_late", max_attempts=1)
    harness.wait_state(job, "done", seconds=60)
    hung = harness.enqueue("hold", "never", max_attempts=1)  # A real timeout failure is still logged.
    harness.wait_state(hung, "failed", seconds=60)
    worker.wait_for(lambda: f"Job {hung} " in worker.output, what="the failure is logged")
    worker.wait_for(
        lambda: "Replacing a child process because job" in worker.output, what="the kill is logged"
    )
    assert f"Job {job} " not in worker.output
    assert harness.failures(job) == []


@pytest.mark.nightly
@pytest.mark.parametrize("block", BLOCKS)
def test_slow_query_in_on_commit_callback_is_not_interrupted(harness: ProcessHarness, block: str) -> None:
    harness.worker("--lease", "30", faults="impatient")
    job = harness.enqueue("work_after_the_commit", block, SLOW_QUERY_SECONDS)
    harness.wait_note("through", job)
    harness.wait_state(job, "done")
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
@pytest.mark.parametrize(
    ("block", "state"),
    [("complete", "done"), pytest.param("fence", "failed", marks=pytest.mark.nightly)],
)
def test_job_that_hangs_after_commit_does_not_block_worker_past_its_timeout(
    harness: ProcessHarness, pool: str, block: str, state: str
) -> None:
    worker = harness.worker(
        "--lease", "30", "--concurrency", "1", "--pool", pool, settings={"tasks": {"TIMEOUT": 1}}
    )
    job = harness.enqueue("hang_after_the_commit", block, "never", max_attempts=1)
    harness.wait_note("committed", job)
    harness.wait_state(harness.enqueue("noop"), "done")
    assert harness.wait_state(job, state)["generation"] == 1
    kind = "timeout" if state == "failed" else "after_completion"
    assert harness.failures(job) == [(1, kind, "django_pgqueue.exceptions.JobTimeout")]
    assert harness.rejections(job) == []
    worker.stop()
    assert worker.wait() == 0, worker.output
