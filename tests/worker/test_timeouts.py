"""Tests for the grace period after a timeout, and for the subprocesses of jobs that are stopped."""

import json
import linecache
import os
import signal
import sys

import psutil
import pytest

from django_pgqueue import operations
from django_pgqueue.tracebacks import find_task_line
from tests.support.harness import ProcessHarness
from tests.worker.subprocesses import get_effects

pytestmark = pytest.mark.usefixtures("effects_table")

TASKS = "tests.worker.timeout_tasks"
TIMEOUT_FAILURES = [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", [pytest.param("processes", marks=pytest.mark.slow), "threads"])
def test_timed_out_job_can_write_to_database_while_cleaning_up(harness: ProcessHarness, pool: str) -> None:
    cases = [
        ("clean_up", "python" if pool == "threads" else "system call"),
        ("clean_up", "query"),
        ("clean_up", "short queries"),
        ("clean_up", "transaction"),
        ("aclean_up", "sleep"),
        ("aclean_up", "query"),
        ("ignore_timeout_in_transaction",),
    ]
    jobs = [harness.enqueue(f"{TASKS}.{name}", *args, max_attempts=1) for name, *args in cases]
    harness.worker("--pool", pool, "--lease", "60", "--concurrency", "7" if pool == "threads" else "3")
    for job in jobs:
        harness.wait_state(job, "failed")
        assert harness.failures(job) == TIMEOUT_FAILURES
    assert [get_effects(harness, job) for job in jobs] == [["cleanup"]] * 6 + [[]], harness.logs()
    harness.wait_state(harness.enqueue("ask"), "done")


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_timed_out_job_keeps_its_lease_while_cleaning_up(harness: ProcessHarness, pool: str) -> None:
    limit = {"state": "blocked", "limit_key": "key", "limit_concurrency": 1}
    job = harness.enqueue(f"{TASKS}.clean_up_slowly", max_attempts=1, **limit)
    harness.enqueue("noop", **limit)
    flags = ("--pool", pool, "--concurrency", "2", "--shutdown-timeout", "0.2")
    worker = harness.worker(*flags, faults="late-iteration")
    harness.wait_note("cleaning up", job)
    lease_until = harness.job(job)["lease_until"]
    harness.wait(lambda: harness.job(job)["lease_until"] > lease_until, "the lease is renewed")
    assert harness.states() == {"running": 1, "blocked": 1}
    worker.stop()
    assert worker.wait() == 0, worker.output
    assert harness.failures(job) == TIMEOUT_FAILURES


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_soft_timeout_raises_its_own_error_which_the_task_may_survive(
    harness: ProcessHarness, pool: str
) -> None:
    survivor, other = (
        harness.enqueue(f"{TASKS}.reach_soft_timeout", each, max_attempts=1) for each in (True, False)
    )
    harness.worker("--pool", pool, "--concurrency", "2")
    harness.wait_state(survivor, "done")
    harness.wait_state(other, "failed")
    assert (get_effects(harness, survivor), harness.failures(survivor)) == (["completion"], [])
    assert harness.failures(other) == [(1, "error", f"{TASKS}.SoftTimeout")]


@pytest.mark.slow
@pytest.mark.nightly_variants
def test_timeout_is_not_swallowed_by_a_template_or_a_fenced_block(harness: ProcessHarness, pool: str) -> None:
    names = ("send_reminder", "reach_end_of_fence_after_timeout")
    jobs = [harness.enqueue(f"{TASKS}.{name}", max_attempts=1) for name in names]
    harness.worker("--pool", pool, "--concurrency", "2")
    for job in jobs:
        harness.wait_state(job, "failed")
        assert (harness.failures(job), get_effects(harness, job)) == (TIMEOUT_FAILURES, [])
    assert harness.notes("sent") == []


@pytest.mark.slow
@pytest.mark.nightly_variants
def test_task_that_returns_late_is_done_only_in_a_thread_and_unless_transactional(
    harness: ProcessHarness, pool: str
) -> None:
    plain, transactional = (
        harness.enqueue(f"{TASKS}.{name}", max_attempts=1) for name in ("commit_late", "complete_late")
    )
    worker = harness.worker("--pool", pool, "--concurrency", "2", "--batch", "-v", "2", wait=False)
    assert worker.wait() == 0
    is_done = pool == "threads"
    assert (harness.failures(plain), get_effects(harness, plain)) == (
        ([], ["row"]) if is_done else (TIMEOUT_FAILURES, [])
    )
    assert (harness.failures(transactional), get_effects(harness, transactional)) == (TIMEOUT_FAILURES, [])
    assert ("commit_late): done" in worker.output) == is_done
    totals = "SELECT sum(done) AS done, sum(failed) AS failed FROM django_pgqueue_jobstats"
    assert harness.sql(totals) == [{"done": int(is_done), "failed": 2 - is_done}]


def build_payload(*, timeout: float) -> str:
    return json.dumps({"args": [], "kwargs": {}, "using": {"timeout": timeout}})


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("pool", "name"), [("processes", "acharge_late"), ("threads", "charge_late"), ("threads", "acharge_late")]
)
def test_side_effect_that_returns_late_is_saved_before_the_timeout_is_raised(
    harness: ProcessHarness, pool: str, name: str
) -> None:
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
    for seconds in (0.7, 3, 15):  # On a busy machine, a job can time out before it calls the service.
        job = harness.enqueue(f"{TASKS}.{name}", max_attempts=2, payload=build_payload(timeout=seconds))
        harness.wait_state(job, "scheduled")
        if harness.notes("called"):
            break
    assert harness.notes("called", job)
    # The second attempt must have enough time to start and to read the saved result.
    harness.sql("UPDATE django_pgqueue_job SET payload = %s WHERE id = %s", build_payload(timeout=30), job)
    assert operations.run_now(job)
    harness.wait(lambda: harness.job(job)["finished_at"], "the job has finished")
    assert (len(harness.notes("called")), harness.failures(job)) == (1, TIMEOUT_FAILURES)
    assert harness.job(job)["result"] == "receipt"


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.compat
def test_error_and_log_show_where_the_task_was_at_its_timeout(harness: ProcessHarness, pool: str) -> None:
    cases = [("download_and_query",), ("download_past_grace_period",)]
    cases += [("adownload", how) for how in ("await", "sync_to_async", "blocking")]
    jobs = {harness.enqueue(f"{TASKS}.{name}", *args, max_attempts=1): name for name, *args in cases}
    worker = harness.worker("--pool", pool, "--concurrency", "4", "--batch", wait=False)
    assert worker.wait() == 0
    for job, name in jobs.items():
        (failure,) = harness.sql("SELECT traceback FROM django_pgqueue_failure WHERE job_id = %s", job)
        stack = failure["traceback"].rpartition("Traceback (most recent call last):\n")[2]
        assert stack.partition("\n")[0].endswith(f", in {name}")
        assert "/django_pgqueue/" not in stack
        path, line = find_task_line(failure["traceback"])
        assert "The slow line" in linecache.getline(path, int(line))
        (record,) = (
            each for each in worker.output.splitlines() if f"Job {job} " in each and "failed" in each
        )
        assert record.endswith(f"(raised in {path}, line {line})")


@pytest.mark.slow
@pytest.mark.nightly_variants
def test_retry_rule_for_exception_applies_to_a_timeout(harness: ProcessHarness, pool: str) -> None:
    names = ("never_retry", "never_retry_without_grace", "have_no_backoff_without_grace")
    jobs = [harness.enqueue(f"{TASKS}.{name}", max_attempts=5) for name in names]
    harness.worker("--pool", pool, "--concurrency", "3")
    harness.wait(lambda: all(map(harness.failures, jobs)), "the jobs have timed out")
    harness.assert_jobs(jobs, state="failed", generation=1, attempts=1)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs each thread's CPU clock")
@pytest.mark.threads
def test_worker_shuts_down_gracefully_if_a_terminated_job_keeps_computing(harness: ProcessHarness) -> None:
    worker = harness.worker("--concurrency", "2", "--shutdown-timeout", "60", faults="short-runaway")
    other = harness.enqueue("tests.worker.tasks.hold", "end")
    harness.wait_note("started", other)
    job = harness.enqueue(f"{TASKS}.compute_forever", max_attempts=1)
    worker.wait_for(lambda: "Stopping with exit code 1" in worker.output)
    harness.open("end")
    assert worker.wait() == 1, worker.output
    harness.assert_job(other, state="done", generation=1, attempts=1)
    assert harness.failures(job) == TIMEOUT_FAILURES
    assert worker.output.count("its thread is still running") == 1


def has_exited(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "cause",
    [
        *(pytest.param(cause, marks=pytest.mark.slow) for cause in ("timeout", "parent killed")),
        *(
            pytest.param(cause, marks=pytest.mark.nightly)
            for cause in ("timeout ignored", "child killed", "shutdown", "second Ctrl-C")
        ),
    ],
)
def test_subprocesses_are_killed_when_their_job_is_stopped(harness: ProcessHarness, cause: str) -> None:
    harness.enqueue(f"{TASKS}.start_subprocesses", cause == "timeout ignored", max_attempts=1)
    options = {"timeout": {"TIMEOUT": 2, "TIMEOUT_GRACE": 300}, "timeout ignored": {"TIMEOUT": 2}}
    worker = harness.worker(
        "--pool",
        "processes",
        "--concurrency",
        "1",
        "--lease",
        "60",
        "--shutdown-timeout",
        "0" if cause == "shutdown" else "300",
        settings={"tasks": options.get(cause, {})},
    )
    started = harness.wait_note("started")
    match cause:
        case "parent killed":
            os.kill(worker.pid, signal.SIGKILL)
        case "child killed":
            os.kill(started["pid"], signal.SIGKILL)
        case "shutdown":
            worker.stop()
        case "second Ctrl-C":
            os.killpg(worker.pid, signal.SIGINT)
            worker.wait_for(lambda: "Stopping" in worker.output)
            assert not any(map(has_exited, started["subprocesses"]))
            os.killpg(worker.pid, signal.SIGINT)
    harness.wait(lambda: all(map(has_exited, started["subprocesses"])), "the subprocesses have exited")


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.skipif(sys.platform != "linux", reason="Needs sigtimedwait()")
@pytest.mark.parametrize(
    "place",
    ["before a system call", "in a finalizer", "in a finalizer that blocks", "in a wait that restarts"],
)
def test_missed_signal_is_repeated_up_to_ten_times(harness: ProcessHarness, place: str) -> None:
    job = harness.enqueue(f"{TASKS}.miss_first_signal", place, max_attempts=1)
    harness.worker("--pool", "processes", "--concurrency", "1", "--lease", "60")
    harness.wait_state(job, "failed")
    assert harness.failures(job) == TIMEOUT_FAILURES
    assert harness.notes("cleaned up", job)
    if place == "in a wait that restarts":
        assert 1 < len(harness.notes("signal", job)) <= 10  # The kernel can merge signals.
