"""Tests for behavior that is the same in the thread pool and the process pool."""

import signal
from pathlib import Path

import pytest

from django_pgqueue import operations
from tests.support.harness import ProcessHarness
from tests.worker.subprocesses import LONG_LEASE_FLAGS, TASKS, StartWorker, get_effects

pytestmark = pytest.mark.compat

DONE = {"state": "done", "generation": 1, "attempts": 1}
DONE_AFTER_RETRY = {"state": "done", "generation": 2, "attempts": 2}
DONE_AFTER_SNOOZE = {"state": "done", "generation": 2, "attempts": 1}
FAILED = {"state": "failed", "generation": 1, "attempts": 1}

# Each case has the task with its arguments, the job's final row, and its failures.
OUTCOME_CASES = {
    "add": (("add", 1, 2), DONE, []),
    "fails and is tried again": (("fail_first",), DONE_AFTER_RETRY, [(1, "error", f"{TASKS}.Deliberate")]),
    "raises Retry": (("try_again_once",), DONE_AFTER_RETRY, [(1, "error", f"{TASKS}.Deliberate")]),
    "most specific exception class disables retries": (
        ("raise_key_error",),
        FAILED,
        [(1, "error", "builtins.KeyError")],
    ),
    "retried after timeout": (
        ("spin_the_first_time",),
        DONE_AFTER_RETRY,
        [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")],
    ),
    "snoozes": (("snooze_first",), DONE_AFTER_SNOOZE, []),
    "SystemExit": (("raise_or_return_object", "SystemExit"), FAILED, [(1, "error", "builtins.SystemExit")]),
    "KeyboardInterrupt": (
        ("raise_or_return_object", "KeyboardInterrupt"),
        FAILED,
        [(1, "error", "builtins.KeyboardInterrupt")],
    ),
    "bare": (("raise_or_return_object", "Bare"), FAILED, [(1, "error", f"{TASKS}.Bare")]),
    "CancelledError": (
        ("raise_or_return_object", "CancelledError"),
        FAILED,
        [(1, "error", "asyncio.exceptions.CancelledError")],
    ),
    "unserialisable": (("raise_or_return_object", "object"), FAILED, [(1, "error", "builtins.TypeError")]),
    "async SystemExit": (
        ("araise_or_return_object", "SystemExit"),
        FAILED,
        [(1, "error", "builtins.SystemExit")],
    ),
    "async CancelledError": (
        ("araise_or_return_object", "CancelledError"),
        FAILED,
        [(1, "error", "asyncio.exceptions.CancelledError")],
    ),
    "async unserialisable": (
        ("araise_or_return_object", "object"),
        FAILED,
        [(1, "error", "builtins.TypeError")],
    ),
    "no such task": (("gone",), FAILED, [(1, "error", "builtins.ImportError")]),
    "completes itself, then fails": (
        ("complete_and_fail",),
        DONE,
        [(1, "after_completion", f"{TASKS}.Deliberate")],
    ),
    "fails inside a fence": (("fence_and_fail",), FAILED, [(1, "error", f"{TASKS}.Deliberate")]),
    "transactional": (("write_and_fail_first",), DONE_AFTER_RETRY, [(1, "error", f"{TASKS}.Deliberate")]),
    "sends once": (("send_once",), DONE_AFTER_RETRY, [(1, "error", f"{TASKS}.Deliberate")]),
}


def test_every_outcome_is_recorded_and_worker_continues(
    harness: ProcessHarness, start: StartWorker, pool: str
) -> None:
    jobs = {}
    for name, ((task, *args), expected, _) in OUTCOME_CASES.items():
        columns = {} if expected["generation"] > 1 else {"max_attempts": 1}
        jobs[name] = harness.enqueue(f"{TASKS}.{task}", *args, **columns)
    worker = start(
        *LONG_LEASE_FLAGS, "--concurrency", "2", wait=False, settings={"tasks": {"UNKNOWN_TASK_GRACE": 0}}
    )
    for job in jobs.values():
        harness.wait(
            lambda job=job: harness.job(job)["finished_at"] is not None,
            lambda: f"{harness.states()}\n{harness.logs()}",
        )

    for name, (_, expected, failures) in OUTCOME_CASES.items():
        harness.assert_job(jobs[name], name, **expected)
        assert harness.failures(jobs[name]) == failures, name
    assert harness.job(jobs["add"])["result"]["sum"] == 3
    assert (harness.job(jobs["add"])["result"]["pid"] == worker.pid) is (pool == "threads")
    assert harness.job(jobs["completes itself, then fails"])["result"] == "by itself"
    assert get_effects(harness, jobs["completes itself, then fails"]) == ["once"]
    assert get_effects(harness, jobs["fails inside a fence"]) == ["kept"]
    assert get_effects(harness, jobs["transactional"]) == ["attempt 2"]
    assert len(harness.notes("sent", jobs["sends once"])) == 1
    assert harness.job(jobs["sends once"])["result"] == "by generation 1"
    assert harness.count("django_pgqueue_rejection") == 0
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
def test_each_outcome_is_logged_once_in_worker_format(harness: ProcessHarness, start: StartWorker) -> None:
    """This includes failures that a child process logs because only it has the traceback."""
    done = harness.enqueue(f"{TASKS}.add", 1, 2)
    failed = harness.enqueue(f"{TASKS}.raise_or_return_object", "SystemExit", max_attempts=1)
    late = harness.enqueue(f"{TASKS}.spin_until_timeout", max_attempts=1)
    worker = start(*LONG_LEASE_FLAGS, "--concurrency", "1", "--verbosity", "2", wait=False)
    harness.wait_state(late, "failed")
    worker.stop()
    assert worker.wait() == 0, worker.output
    lines = [line.split(maxsplit=3)[2:] for line in worker.output.splitlines() if " Job " in line]
    assert sorted((text.split(":")[0], level) for level, text in lines) == sorted(
        [  # Child processes log independently, so the order varies.
            (f"Job {done} ({TASKS}.add)", "INFO"),
            (f"Job {failed} ({TASKS}.raise_or_return_object)", "ERROR"),
            (f"Job {late} ({TASKS}.spin_until_timeout)", "ERROR"),
        ]
    ), worker.output
    assert "raise SystemExit(3)" in worker.output


def test_running_job_sees_cancellation_at_next_check(harness: ProcessHarness, start: StartWorker) -> None:

    job = harness.enqueue(f"{TASKS}.check_until_stopped")
    start("--lease", "6")
    harness.wait_note("started", job)
    assert operations.cancel(job).message == "cancellation requested"
    harness.wait_state(job, "cancelled", 5)
    assert harness.failures(job) == [(1, "cancelled", "django_pgqueue.exceptions.JobCancelled")]


def test_lost_lease_of_running_job_is_detected(harness: ProcessHarness, start: StartWorker) -> None:
    from django_pgqueue.jobs import reclaim

    job = harness.enqueue(f"{TASKS}.check_until_stopped")
    start("--lease", "1.5")
    harness.wait_note("started", job)

    def try_reclaim() -> bool:  # Fails if the heartbeat renews the lease first.
        harness.sql("UPDATE django_pgqueue_job SET lease_until = now() - interval '1 s' WHERE id = %s", job)
        return bool(reclaim.reclaim(worker="another"))

    harness.wait(try_reclaim, "another worker reclaims the job")
    harness.wait(
        lambda: (1, 2, "renew", "superseded") in harness.rejections(job), "the rejection is saved", 5
    )
    harness.assert_job(job, generation=2)


def test_timed_out_job_fails_promptly_and_frees_its_slot(
    harness: ProcessHarness, start: StartWorker, pool: str
) -> None:
    """Cover a busy loop, a blocking call and a coroutine. Writes after the timeout are rejected."""
    worker = start(*LONG_LEASE_FLAGS, "--concurrency", "3")
    tasks = ("spin_too_long", "sleep_too_long", "anap_too_long")
    late = {task: harness.enqueue(f"{TASKS}.{task}", max_attempts=1) for task in tasks}
    rows = [harness.wait_state(job, "failed") for job in late.values()]
    for row in rows:
        assert 0.45 <= (row["finished_at"] - row["started_at"]).total_seconds() < 3
        assert harness.failures(row["id"]) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]

    after = [harness.enqueue(f"{TASKS}.hold", "end") for _ in tasks]
    harness.wait(
        lambda: len([note for note in harness.notes("started") if note["job"] in after]) == 3,
        "all slots work",
    )
    harness.open("end")
    assert {harness.wait_state(job, "done")["generation"] for job in after} == {1}
    if pool == "threads":  # a child process is dead by then
        harness.wait_note("late", late["sleep_too_long"])
    assert get_effects(harness, late["sleep_too_long"]) == []
    harness.assert_jobs(late.values(), state="failed", generation=1, attempts=1)
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
def test_timeout_includes_task_module_import(
    harness: ProcessHarness, start: StartWorker, tmp_path: Path
) -> None:
    """The import blocks, as it would on a request to an unresponsive server."""
    text = (
        "from tests.integration.processes.notes import wait_for_gate\nwait_for_gate('import', seconds=60)\n"
    )
    (tmp_path / "pgqueue_hangs").mkdir()
    (tmp_path / "pgqueue_hangs" / "jobs.py").write_text(text)
    settings = {"tasks": {"TIMEOUT": 0.5, "TASK_MODULES": ["pgqueue_hangs"]}}
    start(*LONG_LEASE_FLAGS, "--concurrency", "1", settings=settings, env={"PYTHONPATH": str(tmp_path)})
    late = harness.enqueue("pgqueue_hangs.jobs.task", max_attempts=1)
    harness.wait_state(late, "failed")
    assert harness.failures(late) == [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]
    harness.wait_note("job_failed", late)  # Sending the signal must not block on the import.
    harness.wait_state(harness.enqueue("noop"), "done")


def test_jobs_run_in_parallel_up_to_worker_concurrency(harness: ProcessHarness, start: StartWorker) -> None:
    start(*LONG_LEASE_FLAGS, "--concurrency", "3")
    jobs = [harness.enqueue(f"{TASKS}.hold", "end") for _ in range(4)]
    harness.wait(lambda: len(harness.notes("started")) == 3, "three have started")
    harness.assert_remains_true(
        lambda: len(harness.notes("started")) == 3, 0.3, "the fourth job does not start"
    )
    harness.open("end")
    assert {harness.wait_state(job, "done")["state"] for job in jobs} == {"done"}


@pytest.mark.slow
def test_job_can_start_and_terminate_subprocesses(harness: ProcessHarness, start: StartWorker) -> None:
    """The subprocesses must not inherit the worker's handling of SIGTERM."""
    worker = start(
        "--concurrency", "1", *LONG_LEASE_FLAGS
    )  # multiprocessing loses exit codes between threads
    terminated = [harness.enqueue(f"{TASKS}.start_and_terminate") for _ in range(4)]
    pool = harness.enqueue(f"{TASKS}.compute_in_a_pool")
    assert {harness.wait_state(job, "done")["result"] for job in terminated} == {-signal.SIGTERM}
    assert harness.wait_state(pool, "done")["result"] == [2, 4, 6]
    worker.stop()
    assert worker.wait() == 0, worker.output


@pytest.mark.slow
def test_snoozed_and_released_attempts_record_their_duration(
    harness: ProcessHarness, start: StartWorker
) -> None:
    harness.sql("TRUNCATE django_pgqueue_jobstats")
    worker = start(*LONG_LEASE_FLAGS, "--concurrency", "3", "--shutdown-timeout", "0.1")
    for job in (harness.enqueue(f"{TASKS}.hold", "never"), harness.enqueue(f"{TASKS}.await_forever")):
        harness.wait_note("started", job)
    for task in ("poll", "apoll"):
        harness.wait_state(harness.enqueue(f"{TASKS}.{task}", 0.2), "scheduled")
    worker.stop()
    worker.wait()
    rows = harness.sql(
        "SELECT split_part(task, '.', -1) AS task FROM django_pgqueue_jobstats"
        " WHERE released > 0 AND run_seconds >= 0.2"
    )
    assert {row["task"] for row in rows} == {"hold", "await_forever", "poll", "apoll"}
