"""A job that misuses its thread or connection, or raises an unusual exception, does not affect the next job."""

from pathlib import Path

import pytest

from tests.support.stage import ProcessHarness, Worker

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


def test_next_job_gets_healthy_connection_after_misuse(stage: ProcessHarness) -> None:
    jobs: dict[str, tuple[int, int]] = {}
    for how in CONNECTION_MISUSES:
        jobs[how] = stage.enqueue("damage", how, max_attempts=2), stage.enqueue("check_health")
    worker = stage.worker("--concurrency", "1", settings=PERSISTENT_CONNECTIONS)

    outcome = {}
    for how, (job, check) in jobs.items():
        stage.wait(lambda job=job: stage.job(job)["state"] in ("done", "failed"), lambda: stage.logs())
        stage.wait_state(check, "done")
        outcome[how] = stage.job(job)["state"], stage.job(check)["result"], stage.brief(job)[1:]
    assert outcome == {
        how: (state, "healthy", (2, 2) if state == "failed" else (1, 1))
        for how, state in CONNECTION_MISUSES.items()
    }
    assert stage.notes("callback") == []
    stop_gracefully(worker)


def test_unusual_exceptions_and_results_fail_job_but_not_worker(stage: ProcessHarness) -> None:
    jobs = {
        ("leave_with", how): stage.enqueue("leave_with", how, max_attempts=1) for how in EXPECTED_EXCEPTIONS
    }
    jobs |= {
        ("aleave_with", how): stage.enqueue("aleave_with", how, max_attempts=1)
        for how in EXPECTED_ASYNC_EXCEPTIONS
    }
    last = stage.enqueue("noop", priority=-1)
    worker = stage.worker("--concurrency", "2", "--lease", "30")

    stage.wait_state(last, "done")
    recorded = {}
    for key, job in jobs.items():
        stage.wait_state(job, "failed")
        # Ignore the generation, because a prefetched job may have been released and claimed again.
        recorded[key] = [(kind, name) for _, kind, name in stage.failures(job)]
        state, _, attempts = stage.brief(job)
        assert (state, attempts) == ("failed", 1)
    assert recorded == {
        **{("leave_with", how): [("error", name)] for how, name in EXPECTED_EXCEPTIONS.items()},
        **{("aleave_with", how): [("error", name)] for how, name in EXPECTED_ASYNC_EXCEPTIONS.items()},
    }
    sizes = stage.sql("SELECT max(length(message) + length(traceback)) AS n FROM django_pgqueue_failure")
    assert sizes[0]["n"] < 200_000
    stop_gracefully(worker)


@pytest.fixture
def broken_modules(tmp_path: Path) -> Path:
    """Create task modules that fail to import. They are generated so that linters do not see them."""
    folder = tmp_path / "modules"
    folder.mkdir()
    for name, text in {
        "raises": "1 / 0",
        "syntax": "def broken(:\n    pass",
        "exits": "raise SystemExit(3)",
        "interrupts": "raise KeyboardInterrupt",
    }.items():
        (folder / f"pgqueue_{name}.py").write_text(f"{text}\n")
    return folder


def test_task_that_cannot_be_loaded_fails_with_its_name_in_error(
    stage: ProcessHarness, broken_modules: Path
) -> None:
    expected = {
        "pgqueue_raises.task": "builtins.ZeroDivisionError",
        "pgqueue_syntax.task": "builtins.SyntaxError",
        "pgqueue_exits.task": "builtins.SystemExit",
        "pgqueue_interrupts.task": "builtins.KeyboardInterrupt",
        "pgqueue_missing.task": "builtins.ImportError",
        "tests.integration.processes.tasks.missing": "builtins.ImportError",
        "tests.integration.processes.tasks.no_task": "builtins.TypeError",
        "tests.integration.processes.tasks.one_argument": "builtins.TypeError",
        "nodots.": "builtins.ImportError",
    }
    jobs = {path: stage.enqueue(path, max_attempts=1) for path in expected}
    nameless = stage.enqueue("x.y", max_attempts=1)
    stage.sql("UPDATE django_pgqueue_job SET task = '' WHERE id = %s", nameless)
    last = stage.enqueue("mark", priority=-1)
    allowed = [f"pgqueue_{name}" for name in ("raises", "syntax", "exits", "interrupts")]
    worker = stage.worker(
        "--concurrency",
        "1",
        settings={"tasks": {"TASK_MODULES": allowed, "UNKNOWN_TASK_GRACE": 0}},
        env={"PYTHONPATH": str(broken_modules)},
    )

    stage.wait_state(last, "done")
    recorded = {}
    for path, job in jobs.items():
        stage.wait_state(job, "failed")
        recorded[path] = stage.failures(job)[0][2]
        row = stage.sql("SELECT message, traceback FROM django_pgqueue_failure WHERE job_id = %s", job)[0]
        module, _, name = path.rpartition(".")
        assert module in row["traceback"] or (name or module) in row["message"], row
    stage.wait_state(nameless, "failed")
    assert recorded == expected
    stop_gracefully(worker)


def test_thread_and_connection_state_does_not_leak_to_next_job(stage: ProcessHarness) -> None:
    before = stage.enqueue("report_traces")
    after = {}
    for task in ("change_environment", "achange_environment"):
        for how in ("set", "set_config", "commented"):
            job = stage.enqueue(task, how)
            after[task, how] = job, stage.enqueue("report_traces")
    stage.worker("--concurrency", "1", settings=PERSISTENT_CONNECTIONS)

    clean = stage.wait_state(before, "done")["result"]
    assert clean["time zone"] == "UTC"
    assert clean["context variable"] == "none"
    assert clean["custom setting"] == ""
    environments = {}
    for key, (job, report) in after.items():
        assert stage.wait_state(job, "done")["attempts"] == 1
        environments[key] = stage.wait_state(report, "done")["result"]
    assert environments == dict.fromkeys(after, clean)


def test_errors_in_receivers_and_log_handlers_do_not_change_outcomes(stage: ProcessHarness) -> None:
    worker = stage.worker("--concurrency", "2", faults="receivers,handler", wait=False)
    stage.wait_until_registered(worker)
    good = [stage.enqueue("mark") for _ in range(3)]
    bad = [stage.enqueue("leave_with", "exit", max_attempts=1) for _ in range(3)]
    lost = stage.enqueue("hold", "end")
    stage.wait_note("started", lost)
    stage.sql(
        "UPDATE django_pgqueue_job SET generation = 2, worker_ids = worker_ids || 'b'::text WHERE id = %s",
        lost,
    )
    stage.wait_note("lease_lost", lost)
    stage.terminate(worker)  # every thread has something to log
    stage.open("end")

    for job in good:
        stage.wait_state(job, "done")
    for job in bad:
        stage.wait_state(job, "failed")
        stage.wait_note("job_failed", job)  # The second receiver runs although the first raised.
    stage.wait(lambda: bool(stage.rejections(lost)), lambda: f"the rejection is recorded\n{stage.logs()}")
    stage.wait_state(stage.enqueue("mark"), "done")
    stop_gracefully(worker)


def test_adding_job_column_does_not_break_running_worker(stage: ProcessHarness) -> None:
    worker = stage.worker("--concurrency", "2", settings={"options": {"prepare_threshold": 1}})
    held = stage.enqueue("hold", "end")
    stage.wait_note("started", held)
    for _ in range(5):
        stage.wait_state(stage.enqueue("noop"), "done")
    try:
        stage.sql("ALTER TABLE django_pgqueue_job ADD COLUMN later integer DEFAULT 0")
        for _ in range(5):
            job = stage.enqueue("noop")
            stage.wait_state(job, "done")
            assert stage.brief(job) == ("done", 1, 1)
    finally:
        stage.sql("ALTER TABLE django_pgqueue_job DROP COLUMN later")
    stage.open("end")
    stage.wait_state(held, "done")
    assert stage.brief(held) == ("done", 1, 1)
    stop_gracefully(worker)
