"""With real workers, a result is pending from the end of a `complete()` block until the task returns."""

import os
import signal

import pytest

from tests.support.harness import LEASE

from .late_result_tasks import (
    acontinue_after_block,
    continue_after_block,
    enqueue_chain,
    return_over_a_hanging_connection,
    time_out_after_block,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

pools = pytest.mark.parametrize("pool", ["processes", "threads"])


def assert_lost(harness, results, errors):
    first = results[0].wait(timeout=LEASE + 10)
    assert (first.status, [error.exception_class.__name__ for error in first.errors]) == (
        "SUCCESSFUL",
        errors,
    )
    with pytest.raises(ValueError, match="has no return value"):
        _ = first.return_value
    assert "after its complete() block" in results.last.wait(timeout=20).errors[0].traceback
    harness.assert_job(int(first.id), state="done", generation=1)


@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize("job_task", [continue_after_block, acontinue_after_block])
def test_every_waiter_gets_the_value_on_two_busy_workers(harness, pool, job_task):
    for _ in range(2):
        harness.worker("--pool", pool, "--lease", "30")
    results = job_task.enqueue_many(["quick"] * 200)
    assert [result.wait(timeout=30).return_value for result in results] == list(results.ids)


@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize(("action", "value"), [("workflow", 3), ("value", 7)])
def test_later_step_waits_for_longer_than_a_lease(harness, pool, action, value):
    results = enqueue_chain(continue_after_block.s(action))
    harness.worker("--pool", pool)
    harness.wait_note("committed")
    harness.assert_remains_true(lambda: results[0].status == "RUNNING", 2 * LEASE, "the result is pending")
    harness.open("resume")
    assert harness.wait_note("collected")["results"] == [value]


def test_returned_workflow_survives_a_lost_connection(harness):
    enqueue_chain(continue_after_block.s("workflow"))
    worker = harness.worker("--lease", "30")
    harness.wait_note("committed")
    assert harness.terminate(worker, "job")
    harness.open("resume")
    assert harness.wait_note("collected")["results"] == [3]


def test_crash_of_the_child_ends_pending_at_once(harness):
    results = enqueue_chain(continue_after_block.s("crash"))
    harness.open("resume")
    harness.worker("--lease", "600")
    assert_lost(harness, results, ["JobCrashed"])


@pytest.mark.nightly_variants
@pools
def test_timeout_ends_pending(harness, pool):
    results = enqueue_chain(time_out_after_block.s())
    harness.worker("--pool", pool, "--lease", "600")
    assert_lost(harness, results, ["JobTimeout"])


@pytest.mark.nightly
@pools
def test_shutdown_timeout_ends_pending(harness, pool):
    results = enqueue_chain(continue_after_block.s("value"))
    worker = harness.worker("--pool", pool, "--lease", "600", "--shutdown-timeout", "0")
    harness.wait_note("committed")
    worker.stop()
    assert worker.wait() == 0
    harness.worker()
    assert_lost(harness, results, ["JobInterrupted"])


def test_pending_ends_within_a_lease_of_the_workers_death(harness):
    results = enqueue_chain(continue_after_block.s("value"))
    worker = harness.worker()
    harness.wait_note("committed")
    worker.kill()
    results[0].wait(timeout=LEASE + 0.5)
    harness.worker()
    assert_lost(harness, results, ["LeaseLost"])


@pytest.mark.nightly_variants
@pytest.mark.parametrize(("action", "value"), [("value", 7), ("none", None)])
@pytest.mark.parametrize("job_task", [continue_after_block, acontinue_after_block])
def test_returned_value_survives_the_death_of_a_worker_that_has_not_saved_it(
    harness, job_task, action, value
):
    results = enqueue_chain(job_task.s(action))
    worker = harness.worker("--lease", "600")
    harness.wait_note("committed")
    os.kill(worker.pid, signal.SIGSTOP)  # Its children go on.
    harness.open("resume")
    assert results[0].wait(timeout=10).return_value == value
    worker.kill()
    harness.worker()
    assert harness.wait_note("collected")["results"] == [value]


@pytest.mark.nightly_variants
@pools
def test_worker_saves_the_value_if_the_slot_is_terminated_while_it_tries(harness, pool):
    enqueue_chain(return_over_a_hanging_connection.s())
    harness.worker("--pool", pool, "--lease", "600")
    assert harness.wait_note("collected")["results"] == [7]
