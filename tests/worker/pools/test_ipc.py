"""Tests for child processes that fork, hang, crash or fail to start."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise

import psutil
import pytest

from tests.support.harness import ProcessHarness, Worker
from tests.worker.subprocesses import (
    TASKS,
    get_effects,
    get_pool_children,
    is_running,
    start_process_worker,
)

pytestmark = pytest.mark.usefixtures("effects_table")

CRASHED = "django_pgqueue.exceptions.JobCrashed"


@contextmanager
def suspend_processes(*pids: int) -> Iterator[None]:
    """Suspend the processes, and kill any that remain when the block exits."""
    processes = [psutil.Process(pid) for pid in pids]
    try:
        for process in processes:
            process.suspend()
        yield
    finally:
        for process in processes:
            if process.is_running():  # Also guards against PID reuse.
                process.kill()


def enqueue_together(harness: ProcessHarness, *jobs: tuple[object, ...]) -> list[int]:
    """Enqueue jobs (task, *arguments) in one statement, so that one claim finds them all, in this order."""
    rows = harness.sql(
        "INSERT INTO django_pgqueue_job (task, payload)"
        " SELECT task, payload FROM unnest(%s::text[], %s::jsonb[]) WITH ORDINALITY AS job (task, payload, place)"
        " ORDER BY place RETURNING id",
        [f"{TASKS}.{task}" for task, *_ in jobs],
        [json.dumps({"args": args, "kwargs": {}}) for _, *args in jobs],
    )
    return [row["id"] for row in rows]


def wait_renewed_twice(harness: ProcessHarness, job: int) -> None:
    """Wait for two more renewals of the job's lease."""
    for _ in range(2):
        before = harness.job(job)["lease_until"]
        harness.wait(lambda before=before: harness.job(job)["lease_until"] > before, f"job {job} is renewed")


def stop_and_assert_no_children(harness: ProcessHarness, worker: Worker) -> float:
    """Stop the worker, assert that its children exit, and return the shutdown time in seconds."""
    descendants = psutil.Process(worker.pid).children(recursive=True)
    start_time = time.monotonic()
    worker.stop()
    assert worker.wait(30) == 0, worker.output
    elapsed = time.monotonic() - start_time
    assert psutil.wait_procs(descendants, timeout=5)[1] == []
    return elapsed


def seconds_to_stop(worker: Worker) -> float:
    """Stop the worker and return the shutdown time in seconds."""
    start_time = time.monotonic()
    worker.stop()
    assert worker.wait(60) == 0, worker.output
    return time.monotonic() - start_time


@pytest.mark.slow
@pytest.mark.usefixtures("kill_forked_processes")
def test_child_death_is_detected_while_forked_process_holds_its_pipe(harness: ProcessHarness) -> None:
    """The pipe never reaches EOF, so the parent must monitor the process. Shutdown must not wait for the
    fork.
    """
    worker = start_process_worker(harness, "--lease", "60")
    dead = harness.enqueue(f"{TASKS}.leak_forked_process", "over", True, max_attempts=1)
    harness.wait_state(dead, "failed")
    assert harness.failures(dead) == [(1, "crashed", CRASHED)]
    alive = harness.enqueue(f"{TASKS}.leak_forked_process", "over", False)
    harness.wait_state(alive, "done")
    left = [harness.wait_note("started", job)["left"] for job in (dead, alive)]
    harness.wait_state(harness.enqueue(f"{TASKS}.add", 1, 2), "done")

    idle = seconds_to_stop(start_process_worker(harness, "--queue-name", "none"))
    assert seconds_to_stop(worker) < idle + 4  # Waiting for the forks would add five seconds.
    assert [is_running(pid) for pid in left] == [True, True]
    harness.open("over")
    harness.wait(lambda: not any(is_running(pid) for pid in left), "the forked processes have exited")


@pytest.mark.nightly
def test_suspended_child_process_does_not_block_other_jobs_or_outlive_worker(
    harness: ProcessHarness,
) -> None:
    """One child is suspended during a job. Another is suspended while idle and is sent a job larger than its
    pipe buffer. That child is killed, and the job is released without using an attempt.
    """
    # A child that is suspended for longer than its job's lease would be killed.
    flags = "--concurrency", "3", "--shutdown-timeout", "1", "--lease", "60"
    worker = start_process_worker(harness, *flags, settings={"tasks": {"HEARTBEAT_INTERVAL": 0.2}})
    held = harness.enqueue(f"{TASKS}.hold", "never")
    others = [harness.enqueue(f"{TASKS}.hold", "go") for _ in range(2)]
    busy, idle, _ = (harness.wait_note("started", job)["pid"] for job in (held, *others))
    harness.open("go")
    for job in others:
        harness.wait_state(job, "done")
    with suspend_processes(busy, idle):
        large = enqueue_together(harness, *[("length", "x" * 900_000)] * 2)
        for number in range(5):
            harness.wait_state(harness.enqueue(f"{TASKS}.add", number, number), "done")
        assert [harness.wait_state(job, "done")["attempts"] for job in large] == [1, 1]
        assert not is_running(idle)
        wait_renewed_twice(harness, held)
        harness.assert_job(held, state="running", generation=1, attempts=1)

        elapsed = stop_and_assert_no_children(harness, worker)
        assert 0.9 < elapsed < 1 + 5
        harness.assert_job(held, state="ready", generation=1, attempts=0)
        assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0


@pytest.mark.slow
def test_jobs_waiting_behind_long_job_run_in_another_child(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "60")
    with harness.after_short_jobs():
        long, *short = enqueue_together(harness, ("hold", "end"), *[("add", 1, 2)] * 30)
    for job in short:
        harness.wait_state(job, "done")
    harness.assert_job(long, state="running")
    rows = [harness.job(job) for job in short]
    assert {row["attempts"] for row in rows} == {1}
    assert harness.wait_note("started", long)["pid"] not in {row["result"]["pid"] for row in rows}
    waited = max(row["finished_at"] for row in rows) - harness.job(long)["started_at"]
    assert waited.total_seconds() < 10
    harness.open("end")
    assert harness.wait_state(long, "done")["attempts"] == 1
    assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0
    stop_and_assert_no_children(harness, worker)


@pytest.mark.slow
def test_child_crash_does_not_use_attempts_of_unstarted_jobs(harness: ProcessHarness) -> None:
    """The only child crashes while prefetched jobs are waiting for it."""
    worker = start_process_worker(harness, "--lease", "60", "--concurrency", "1")
    with harness.after_short_jobs():
        job, *behind = enqueue_together(harness, ("die_first", "kill"), *[("add", 1, 2)] * 15)
    harness.wait_note("started", job)
    harness.wait_running(2)
    harness.open("kill")
    for each in (job, *behind):
        harness.wait_state(each, "done")
    assert [kind for _, kind, _ in harness.failures(job)] == ["crashed"]
    harness.assert_job(job, attempts=2)
    harness.assert_jobs(behind, attempts=1)
    assert {len(harness.failures(each)) for each in behind} == {0}
    assert len(harness.notes("started", job)) == 2
    assert harness.count("django_pgqueue_rejection") == 0
    stop_and_assert_no_children(harness, worker)


@pytest.mark.slow
def test_jobs_done_before_child_crash_do_not_run_again(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "60", "--concurrency", "1")
    harness.open("kill")
    quiet = [("begin",)] * 8
    with harness.after_short_jobs():
        jobs = enqueue_together(harness, *quiet, ("die_first", "kill"), *quiet)
    for job in jobs:
        harness.wait_state(job, "done")
    crashing = jobs.pop(8)
    assert [kind for _, kind, _ in harness.failures(crashing)] == ["crashed"]
    assert {len(harness.notes("started", job)) for job in jobs} == {1}
    harness.assert_jobs(jobs, attempts=1)
    assert harness.count("django_pgqueue_failure") == 1
    assert harness.count("django_pgqueue_rejection") == 0
    stop_and_assert_no_children(harness, worker)


@pytest.mark.slow
def test_job_stays_done_if_child_process_dies_right_after_committing_completion(
    harness: ProcessHarness,
) -> None:
    worker = start_process_worker(harness, "--lease", "60", "--concurrency", "1")
    job = harness.enqueue(f"{TASKS}.complete_and_die")
    harness.wait_state(job, "done")
    worker.wait_for(lambda: "was killed by SIGKILL" in worker.output, what="the parent has noticed")
    harness.wait_state(harness.enqueue(f"{TASKS}.add", 1, 2), "done")
    stop_and_assert_no_children(harness, worker)  # Flush any pending writes.
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.job(job)["result"] == "by itself"
    assert get_effects(harness, job) == ["generation 1"]
    assert len(harness.notes("started", job)) == 1
    assert harness.failures(job) == [(1, "after_completion", "django_pgqueue.exceptions.JobCrashed")]
    assert harness.count("django_pgqueue_rejection") == 0


@pytest.mark.nightly
def test_failed_process_spawn_is_retried_with_backoff(harness: ProcessHarness) -> None:
    worker = start_process_worker(harness, "--lease", "60", faults="no-children")
    job = harness.enqueue(f"{TASKS}.add", 1, 2)
    harness.wait_note("refused", count=2)
    moments = [note["at"] for note in harness.notes("refused")]
    assert min(later - earlier for earlier, later in pairwise(moments)) > 1
    assert "Could not start a child process ([Errno" in worker.output
    harness.assert_job(job, state="ready", generation=0, attempts=0)
    harness.open("children")
    harness.wait_state(job, "done")
    harness.assert_job(job, state="done", generation=1, attempts=1)
    harness.wait(lambda: len(get_pool_children(worker)) == 2, "every child is there")
    stop_and_assert_no_children(harness, worker)


@pytest.mark.nightly
@pytest.mark.parametrize("bad", [("hold_gil", 60), ("suspend_own_process",)], ids=lambda bad: bad[0])
def test_jobs_behind_job_that_freezes_its_child_run_in_another_child(
    harness: ProcessHarness, bad: tuple[object, ...]
) -> None:
    start_process_worker(harness, "--lease", "60")
    with harness.after_short_jobs():
        stuck, *behind = enqueue_together(harness, bad, *[("add", 1, 2)] * 30)
    harness.wait_note("started", stuck)
    for job in behind:
        harness.wait_state(job, "done")
    harness.assert_jobs(behind, attempts=1)
    harness.assert_job(stuck, state="running", generation=1, attempts=1)
    assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0


@pytest.mark.nightly
def test_slow_signal_receivers_do_not_cause_job_timeouts(harness: ProcessHarness) -> None:
    """A child running signal receivers appears idle. Timeouts must count from each job's actual start."""
    start_process_worker(harness, "--lease", "60", faults="finished-late", settings={"tasks": {"TIMEOUT": 2}})
    jobs = [harness.enqueue(f"{TASKS}.add", 1, number) for number in range(6)]
    for job in jobs:
        harness.wait_state(job, "done", seconds=60)
        harness.assert_job(job, attempts=1)
    assert harness.count("django_pgqueue_failure") == 0


@pytest.mark.nightly
def test_jobs_that_crash_children_do_not_trigger_respawn_backoff(harness: ProcessHarness) -> None:
    """Respawn backoff applies only to children that crash outside a job."""
    start_process_worker(harness, "--lease", "60")
    harness.open("kill")
    crashing = [harness.enqueue(f"{TASKS}.die_first", "kill", max_attempts=1) for _ in range(10)]
    last = harness.enqueue(f"{TASKS}.add", 1, 2)
    harness.wait_state(last, "done", seconds=60)
    assert {harness.wait_state(job, "failed")["attempts"] for job in crashing} == {1}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "fault", "message"),
    [
        ("RESPONSE_TIMEOUT_SECONDS", "", "has not responded for 1 s"),
        (
            "STARTUP_TIMEOUT_SECONDS",
            "no-birth",
            "has not responded for 1 s. Killing it. The child had not finished",
        ),
        ("NO_CHILD_TIMEOUT_SECONDS", "no-children", "no child process has started for 1 s"),
    ],
)
def test_worker_stops_waiting_for_child_processes_that_hang_or_fail_to_start(
    harness: ProcessHarness, name: str, fault: str, message: str
) -> None:
    """With one-second timeouts, cover a suspended child, a child stuck at startup and failing spawns."""
    flags = ["--no-preload"] if fault == "no-birth" else []  # That fault is in AppConfig.ready().
    worker = start_process_worker(
        harness, "--lease", "60", *flags, faults=f"{fault},shorten-{name}", wait=False
    )
    if name == "RESPONSE_TIMEOUT_SECONDS":
        for job in [harness.enqueue(f"{TASKS}.hold", "both") for _ in range(2)]:
            harness.wait_note("started", job)  # so both have started
        harness.open("both")
        harness.wait_all_done(2)
        stopped = get_pool_children(worker)
        for child in stopped:
            child.suspend()
        jobs = [harness.enqueue(f"{TASKS}.add", 1, 2) for _ in range(4)]
        for job in jobs:
            harness.wait_state(job, "done")
            harness.assert_job(job, attempts=1)
        harness.wait(
            lambda: not any(is_running(child.pid) for child in stopped), "the suspended children are killed"
        )
    worker.wait_for_output(message)
    if name == "NO_CHILD_TIMEOUT_SECONDS":
        assert worker.wait(60) == 1
