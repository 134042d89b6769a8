"""`runworker --max-idle`."""

import time

import pytest

from tests.support.harness import ProcessHarness

MESSAGE = "has had no job for"
# Neither a poll nor a notification wakes this worker.
UNNOTIFIED = ("--interval", "600", "--no-listen")


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "flags",
    [
        (),
        pytest.param(("--reload",), marks=pytest.mark.slow),
        pytest.param(("--max-tasks", "5"), marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_worker_without_jobs_exits(harness: ProcessHarness, flags: tuple[str, ...]) -> None:
    harness.enqueue("noop", state="scheduled", run_after="2999-01-01T00:00Z")
    worker = harness.worker("--max-idle", "0.3", *UNNOTIFIED, *flags, wait=False)
    assert worker.wait() == 0, worker.output
    assert worker.output.count(f"{MESSAGE} 0.3 s") == 1
    assert harness.count("django_pgqueue_worker") == 0


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(("pool", "task"), [("processes", "hold"), ("threads", "hold"), ("threads", "ahold")])
def test_idle_time_counts_from_the_end_of_the_last_job(harness: ProcessHarness, pool: str, task: str) -> None:
    job = harness.enqueue(task, "end")
    worker = harness.worker(
        "--max-idle", "0.5", "--pool", pool, "-c", "2", "--shutdown-timeout", "0", wait=False
    )
    harness.wait_note("started", job, seconds=60)
    harness.assert_remains_true(
        lambda: harness.job_matches(job, state="running", generation=1, attempts=1),
        0.8,
        "the job keeps running",
    )
    opened_at = time.monotonic()
    harness.open("end")
    assert worker.wait() == 0, worker.output
    assert time.monotonic() - opened_at >= 0.5
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("columns", [{}, {"state": "scheduled", "run_after": "2000-01-01T00:00Z"}], ids=str)
def test_due_job_that_no_poll_has_found_runs_before_the_exit(
    harness: ProcessHarness, columns: dict[str, str]
) -> None:
    worker = harness.worker("--max-idle", "1.5", *UNNOTIFIED)
    harness.assert_remains_true(lambda: MESSAGE not in worker.output, 0.3, "the worker waits")
    job = harness.enqueue("noop", **columns)
    assert worker.wait() == 0, worker.output
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_worker_does_not_wait_for_a_rate_limit(harness: ProcessHarness) -> None:
    harness.enqueue_many("noop", 2, state="blocked", limit_key="key", limit_rate=1 / 50, limit_burst=1)
    worker = harness.worker("--max-idle", "0.5", wait=False)
    assert worker.wait() == 0, worker.output
    assert harness.states() == {"done": 1, "blocked": 1}


@pytest.mark.slow
def test_worker_does_not_exit_while_its_queries_fail(harness: ProcessHarness) -> None:
    worker = harness.worker("--max-idle", "1")
    harness.sql("ALTER TABLE django_pgqueue_job RENAME TO unavailable_job")
    try:
        harness.assert_remains_true(lambda: MESSAGE not in worker.output, 1.5, "the worker keeps retrying")
        recovered_at = time.monotonic()
    finally:
        harness.sql("ALTER TABLE unavailable_job RENAME TO django_pgqueue_job")
    assert worker.wait() == 0, worker.output
    assert time.monotonic() - recovered_at >= 1
    assert MESSAGE in worker.output
