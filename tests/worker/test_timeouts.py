"""Tests for the grace period after a timeout, and for the subprocesses of jobs that are stopped."""

import os
import signal

import psutil
import pytest

from tests.support.harness import ProcessHarness
from tests.worker.tools import get_effects

pytestmark = pytest.mark.usefixtures("effects_table")

TASKS = "tests.worker.timeout_tasks"
TIMEOUT_FAILURES = [(1, "timeout", "django_pgqueue.exceptions.JobTimeout")]


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.slow)])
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


def has_exited(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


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
