"""A job that misuses its thread or connection, or raises an unusual exception, does not affect the next job."""

from pathlib import Path

import pytest

from tests.support.harness import ProcessHarness, Worker

pytestmark = pytest.mark.threads

PERSISTENT_CONNECTIONS = {"database": {"CONN_MAX_AGE": None}}
CONNECTION_MISUSES = {  # Maps each misuse to the job's final state.
    "commits by itself": "done",
    "closes its connection": "done",
    "closes the raw connection": "done",
    "leaves atomic open": "done",
    "leaves two atomic blocks open": "done",
    "turns autocommit off": "done",
    "turns autocommit off, then fails": "failed",
    "swallows an error in atomic": "done",
    "leaves an aborted transaction": "done",
    "begins by hand": "done",
    "leaves a callback for a commit that never comes": "done",
    "fails inside atomic": "failed",
    "replaces its connection": "done",
    "is ended by the server": "failed",
}
EXPECTED_EXCEPTIONS = {  # Maps the task's argument to the recorded exception class.
    "exit": "builtins.SystemExit",
    "interrupt": "builtins.KeyboardInterrupt",
    "generator exit": "builtins.GeneratorExit",
    "bare": "tests.integration.processes.tasks.Bare",
    "stop iteration": "builtins.StopIteration",
    "nul": "builtins.ValueError",
    "nul in a key": "django_pgqueue.exceptions.InvalidPayload",
    "infinite": "django_pgqueue.exceptions.InvalidPayload",
    "surrogate": "builtins.ValueError",
    "unprintable": "tests.integration.processes.tasks.Unprintable",
    "unserialisable": "builtins.TypeError",
    "group": "builtins.ExceptionGroup",
    "long": "builtins.ValueError",
    "recursion": "builtins.RecursionError",
}
EXPECTED_ASYNC_EXCEPTIONS = {
    "cancelled": "asyncio.exceptions.CancelledError",
    "exit": "builtins.SystemExit",
    "interrupt": "builtins.KeyboardInterrupt",
    "cancels itself": "asyncio.exceptions.CancelledError",
}


def stop_gracefully(worker: Worker) -> None:
    """Check that the worker still shuts down cleanly on a signal."""
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_next_job_gets_healthy_connection_after_previous_job_misused_it(
    harness: ProcessHarness, pool: str
) -> None:
    jobs: dict[str, tuple[int, int]] = {}
    for how in CONNECTION_MISUSES:
        jobs[how] = harness.enqueue("damage", how, max_attempts=2), harness.enqueue("check_health")
    worker = harness.worker(
        "--pool", pool, "--concurrency", "1", "--lease", "30", settings=PERSISTENT_CONNECTIONS
    )

    for how, (job, check) in jobs.items():
        harness.wait(lambda job=job: harness.job(job)["state"] in ("done", "failed"), lambda: harness.logs())
        harness.wait_state(check, "done")
        state = CONNECTION_MISUSES[how]
        attempts = 2 if state == "failed" else 1
        harness.assert_job(job, how, state=state, generation=attempts, attempts=attempts)
        harness.assert_job(check, how, result="healthy")
    assert harness.notes("callback") == []
    stop_gracefully(worker)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_job_that_returns_with_uncommitted_writes_fails_without_retry(
    harness: ProcessHarness, pool: str
) -> None:
    harness.sql("DROP TABLE IF EXISTS plain_rows")
    harness.sql("CREATE TABLE plain_rows (n int)")
    jobs = [
        harness.enqueue(task, how, max_attempts=3)
        for task in ("insert_row_without_commit", "ainsert_row_without_commit")
        for how in ("generator", "atomic", "autocommit", "begin")
    ]
    last = harness.enqueue("insert_row", priority=-1)
    worker = harness.worker("--pool", pool, "--concurrency", "1", "--lease", "30")

    harness.wait_state(last, "done")
    for job in jobs:
        harness.wait_state(job, "failed")
        harness.assert_job(job, attempts=1)
    assert harness.count("django_pgqueue_failure", "message LIKE '%%open transaction%%'") == len(jobs)
    assert harness.count("plain_rows") == 1
    stop_gracefully(worker)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_unusual_exceptions_and_results_fail_job_but_not_worker(harness: ProcessHarness, pool: str) -> None:
    jobs = {
        ("leave_with", how): harness.enqueue("leave_with", how, max_attempts=1) for how in EXPECTED_EXCEPTIONS
    }
    jobs |= {
        ("aleave_with", how): harness.enqueue("aleave_with", how, max_attempts=1)
        for how in EXPECTED_ASYNC_EXCEPTIONS
    }
    last = harness.enqueue("noop", priority=-1)
    worker = harness.worker("--pool", pool, "--concurrency", "2", "--lease", "30")

    harness.wait_state(last, "done")
    recorded = {}
    for key, job in jobs.items():
        harness.wait_state(job, "failed")
        # Ignore the generation, because a prefetched job may have been released and claimed again.
        recorded[key] = [(kind, name) for _, kind, name in harness.failures(job)]
        harness.assert_job(job, state="failed", attempts=1)
    assert recorded == {
        **{("leave_with", how): [("error", name)] for how, name in EXPECTED_EXCEPTIONS.items()},
        **{("aleave_with", how): [("error", name)] for how, name in EXPECTED_ASYNC_EXCEPTIONS.items()},
    }
    sizes = harness.sql("SELECT max(length(message) + length(traceback)) AS n FROM django_pgqueue_failure")
    assert sizes[0]["n"] < 200_000
    stop_gracefully(worker)


@pytest.fixture
def broken_modules(tmp_path: Path) -> Path:
    """Create task modules that fail to import. They are generated so that linters do not see them."""
    folder = tmp_path / "modules"
    (folder / "broken").mkdir(parents=True)
    for name, text in {
        "raises": "1 / 0",
        "syntax": "def broken(:\n    pass",
        "exits": "raise SystemExit(3)",
        "interrupts": "raise KeyboardInterrupt",
    }.items():
        (folder / "broken" / f"{name}.py").write_text(f"{text}\n")
    return folder


@pytest.mark.slow
def test_task_that_cannot_be_loaded_fails_with_its_name_in_error(
    harness: ProcessHarness, broken_modules: Path
) -> None:
    expected = {
        "broken.raises.task": "builtins.ZeroDivisionError",
        "broken.syntax.task": "builtins.SyntaxError",
        "broken.exits.task": "builtins.SystemExit",
        "broken.interrupts.task": "builtins.KeyboardInterrupt",
        "pgqueue_missing.task": "builtins.ImportError",
        "tests.integration.processes.tasks.missing": "builtins.ImportError",
        "tests.integration.processes.tasks.no_task": "builtins.TypeError",
        "tests.integration.processes.tasks.one_argument": "builtins.TypeError",
        "nodots.": "builtins.ImportError",
    }
    jobs = {path: harness.enqueue(path, max_attempts=1) for path in expected}
    nameless = harness.enqueue("x.y", max_attempts=1)
    harness.sql("UPDATE django_pgqueue_job SET task = '' WHERE id = %s", nameless)
    last = harness.enqueue("mark", priority=-1)
    worker = harness.worker(
        "--concurrency",
        "1",
        settings={"tasks": {"TASK_MODULES": ["broken"], "UNKNOWN_TASK_GRACE": 0}},
        env={"PYTHONPATH": str(broken_modules)},
    )

    harness.wait_state(last, "done")
    recorded = {}
    for path, job in jobs.items():
        harness.wait_state(job, "failed")
        recorded[path] = harness.failures(job)[0][2]
        row = harness.sql("SELECT message, traceback FROM django_pgqueue_failure WHERE job_id = %s", job)[0]
        module, _, name = path.rpartition(".")
        assert module in row["traceback"] or (name or module) in row["message"], row
    harness.wait_state(nameless, "failed")
    assert recorded == expected
    stop_gracefully(worker)


def test_thread_and_connection_state_does_not_leak_to_next_job(harness: ProcessHarness) -> None:
    before = harness.enqueue("report_traces")
    after = {}
    for task in ("change_environment", "achange_environment"):
        for how in ("set", "set_config", "commented"):
            job = harness.enqueue(task, how)
            after[task, how] = job, harness.enqueue("report_traces")
    harness.worker("--concurrency", "1", settings=PERSISTENT_CONNECTIONS)

    clean = harness.wait_state(before, "done")["result"]
    assert clean["time zone"] == "UTC"
    assert clean["context variable"] == "none"
    assert clean["custom setting"] == ""
    environments = {}
    for key, (job, report) in after.items():
        assert harness.wait_state(job, "done")["attempts"] == 1
        environments[key] = harness.wait_state(report, "done")["result"]
    assert environments == dict.fromkeys(after, clean)


@pytest.mark.slow
def test_errors_in_receivers_and_log_handlers_do_not_change_outcomes(harness: ProcessHarness) -> None:
    worker = harness.worker("--concurrency", "2", faults="receivers,handler", wait=False)
    harness.wait_until_registered(worker)
    good = [harness.enqueue("mark") for _ in range(3)]
    bad = [harness.enqueue("leave_with", "exit", max_attempts=1) for _ in range(3)]
    lost = harness.enqueue("hold", "end")
    harness.wait_note("started", lost)
    harness.sql(
        "UPDATE django_pgqueue_job SET generation = 2, worker_ids = worker_ids || 'b'::text WHERE id = %s",
        lost,
    )
    harness.wait_note("lease_lost", lost)
    harness.terminate(worker)  # every thread has something to log
    harness.open("end")

    for job in good:
        harness.wait_state(job, "done")
    for job in bad:
        harness.wait_state(job, "failed")
        harness.wait_note("job_failed", job)  # The second receiver runs although the first raised.
    harness.wait(
        lambda: bool(harness.rejections(lost)), lambda: f"the rejection is recorded\n{harness.logs()}"
    )
    harness.wait_state(harness.enqueue("mark"), "done")
    stop_gracefully(worker)


@pytest.mark.slow
def test_adding_job_column_does_not_break_running_worker(harness: ProcessHarness) -> None:
    worker = harness.worker("--concurrency", "2", settings={"options": {"prepare_threshold": 1}})
    held = harness.enqueue("hold", "end")
    harness.wait_note("started", held)
    for _ in range(5):
        harness.wait_state(harness.enqueue("noop"), "done")
    try:
        harness.sql("ALTER TABLE django_pgqueue_job ADD COLUMN later integer DEFAULT 0")
        for _ in range(5):
            job = harness.enqueue("noop")
            harness.wait_state(job, "done")
            harness.assert_job(job, state="done", generation=1, attempts=1)
    finally:
        harness.sql("ALTER TABLE django_pgqueue_job DROP COLUMN later")
    harness.open("end")
    harness.wait_state(held, "done")
    harness.assert_job(held, state="done", generation=1, attempts=1)
    stop_gracefully(worker)
