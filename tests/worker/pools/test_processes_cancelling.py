"""In a child process, a cancellation interrupts the task as a timeout does, and lets it clean up."""

import json
import re

import pytest
from django.core.management import call_command

from django_pgqueue import operations
from tests.support.harness import ProcessHarness
from tests.worker.subprocesses import LONG_LEASE_FLAGS, get_effects, is_running

pytestmark = pytest.mark.usefixtures("effects_table")

TASKS = "tests.worker.cancelled_tasks"
JOB_CANCELLED = "django_pgqueue.exceptions.JobCancelled"
slow = pytest.mark.slow


def start_job(
    harness: ProcessHarness, task: str, *args: object, faults: str = "", **columns: object
) -> tuple[int, dict]:
    """Run a job in a worker with the default pool. Return its ID and the note of its start."""
    job = harness.enqueue(f"{TASKS}.{task}", *args, **columns)
    harness.worker("--concurrency", "1", *LONG_LEASE_FLAGS, faults=faults, wait=False)
    return job, harness.wait_note("started", job)


def wait_until_replaced(harness: ProcessHarness, pid: int) -> None:
    harness.wait(lambda: not is_running(pid), "the child has exited")
    harness.wait_state(harness.enqueue("noop"), "done")


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("task", "activity"),
    [
        ("clean_up", "python"),
        pytest.param("clean_up", "check", marks=slow),
        pytest.param("clean_up", "system call", marks=slow),
        pytest.param("clean_up", "query", marks=slow),
        pytest.param("clean_up", "short queries", marks=slow),
        pytest.param("clean_up", "transaction", marks=slow),
        pytest.param("aclean_up", "sleep", marks=slow),
        pytest.param("aclean_up", "query", marks=slow),
    ],
)
def test_cancelled_job_cleans_up_before_its_processes_are_killed(
    harness: ProcessHarness, task: str, activity: str
) -> None:
    now = harness.sql("SELECT now()")[0]["now"]  # An earlier test's query may still sleep.
    job, started = start_job(harness, task, activity)
    if activity in ("query", "transaction"):
        is_sleeping = "wait_event = 'PgSleep' AND datname = current_database() AND query_start > %s"
        harness.wait(lambda: harness.count("pg_stat_activity", is_sleeping, now) == 1, "the query is running")
    operations.cancel(job)

    harness.wait_state(job, "cancelled")
    assert get_effects(harness, job) == ["except", "finally"]
    error = JOB_CANCELLED if task == "clean_up" else "asyncio.exceptions.CancelledError"
    assert harness.failures(job) == [(1, "cancelled", error)]
    harness.wait(lambda: not is_running(started["subprocess"]), "the subprocess has exited")
    wait_until_replaced(harness, started["pid"])


@pytest.mark.nightly_variants
@slow
@pytest.mark.parametrize(
    ("reaction", "error"), [("return", JOB_CANCELLED), ("crash", "django_pgqueue.exceptions.JobCrashed")]
)
def test_last_attempt_is_cancelled_whatever_its_task_does_next(
    harness: ProcessHarness, reaction: str, error: str
) -> None:
    job, started = start_job(harness, "react", reaction, max_attempts=1)
    operations.cancel(job)

    assert harness.wait_state(job, "cancelled")["result"] is None
    assert harness.notes("cleaning up", job)
    assert harness.failures(job) == [(1, "cancelled", error)]
    wait_until_replaced(harness, started["pid"])


@pytest.mark.nightly_variants
@slow
@pytest.mark.parametrize("is_forced", [False, True])
def test_cleanup_ends_with_its_grace_period_or_a_forced_cancellation(
    harness: ProcessHarness, is_forced: bool
) -> None:
    options = {} if is_forced else {"timeout_grace": 1}
    job, started = start_job(harness, "react", payload=json.dumps({"args": ["hang"], "using": options}))
    operations.cancel(job)
    harness.wait_note("cleaning up", job)
    if is_forced:
        operations.cancel(job, force=True)

    harness.wait_state(job, "cancelled")
    assert harness.failures(job) == [(1, "cancelled", JOB_CANCELLED)]
    wait_until_replaced(harness, started["pid"])


@slow
def test_forced_cancellation_allows_no_cleanup(harness: ProcessHarness) -> None:
    job, started = start_job(harness, "clean_up", "system call")
    operations.cancel(job, force=True)

    harness.wait_state(job, "cancelled")
    wait_until_replaced(harness, started["pid"])
    assert get_effects(harness, job) == []


@pytest.mark.nightly_variants
@slow
@pytest.mark.parametrize("block", ["fence", "complete"])
def test_cancellation_waits_for_a_commit_and_leaves_a_completed_job_alone(
    harness: ProcessHarness, block: str
) -> None:
    harness.sql(
        "CREATE OR REPLACE FUNCTION wait_for_test() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END $$"
    )
    harness.sql(
        "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON pool_effect DEFERRABLE INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION wait_for_test()"
    )

    def is_committing() -> bool:
        return (
            harness.count("pg_stat_activity", "wait_event = 'advisory' AND datname = current_database()") == 1
        )

    job, started = start_job(harness, "commit_and_continue", block, faults="late-cancellation")
    with harness.connect() as blocker:
        blocker.execute("SELECT pg_advisory_lock(1)")
        # The request must precede the block, which locks the row, but the worker must notice it during the commit.
        operations.cancel(job)
        harness.open("commit")
        harness.wait(is_committing, "the block is committing")
        harness.wait_note("cancelled", job)
        harness.assert_remains_true(is_committing, 2.5, "the commit outlasts the grace period")

    if block == "fence":
        harness.wait_state(job, "cancelled")
        assert harness.notes("cleaned up", job)
    else:
        harness.wait_state(job, "done")
        harness.assert_remains_true(lambda: is_running(started["pid"]), 2.5, "the task continues")
        harness.open("end")
        harness.wait_note("ended", job)
    assert get_effects(harness, job) == [block]


@slow
def test_function_is_not_called_if_the_job_is_cancelled_in_its_middleware(harness: ProcessHarness) -> None:
    job, _ = start_job(harness, "start_late")
    operations.cancel(job)

    harness.wait_state(job, "cancelled")
    assert (harness.failures(job), harness.notes("called")) == ([(1, "cancelled", JOB_CANCELLED)], [])


@pytest.mark.nightly_variants
@slow
@pytest.mark.parametrize("pool", ["processes", "threads"])
@pytest.mark.parametrize("task", ["refund_finally", "arefund_finally"])
def test_only_an_error_in_the_cleanup_is_logged(harness: ProcessHarness, pool: str, task: str) -> None:
    endings = ["error", "nothing", "Retry", "Retry with a cause", "DoNotRetry", "group"]
    jobs = [harness.enqueue(f"{TASKS}.{task}", ending) for ending in endings]
    worker = harness.worker("--pool", pool, "--concurrency", "6", "--batch", *LONG_LEASE_FLAGS, wait=False)
    for job in jobs:
        harness.wait_note("started", job)
    operations.cancel(jobs)

    assert worker.wait() == 0
    assert harness.states() == {"cancelled": 6}
    (line,) = re.findall(r".*after it was told to stop.*", worker.output)
    assert re.search(rf"ERROR.*Job {jobs[0]} .*: the refund has failed", line)
    assert "LookupError: the refund has failed" in worker.output


@pytest.mark.nightly_variants
@slow
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_command_cancels_a_job_between_its_fenced_blocks(harness: ProcessHarness, pool: str) -> None:
    job = harness.enqueue(f"{TASKS}.save_batches")
    harness.worker("--pool", pool, *LONG_LEASE_FLAGS, wait=False)
    harness.wait_note("started", job)
    call_command("pgqueue", "jobs", "cancel", job, "--force")
    harness.wait_state(job, "cancelled")


@pytest.mark.nightly_variants
@slow
@pytest.mark.parametrize("max_attempts", [1, 2])
def test_error_is_logged_once_if_the_task_never_notices_its_cancellation(
    harness: ProcessHarness, max_attempts: int
) -> None:
    job = harness.enqueue(f"{TASKS}.refund_without_check", max_attempts=max_attempts)
    worker = harness.worker("--pool", "threads", "--batch", *LONG_LEASE_FLAGS, wait=False)
    harness.wait_note("started", job)
    operations.cancel(job)
    assert worker.wait() == 0
    assert len(re.findall("ERROR.*the refund has failed", worker.output)) == 1, worker.output
