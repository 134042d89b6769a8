"""A child whose signal receiver hangs is replaced, and no other signal is lost."""

import os
import signal

import pytest

from testproject.lab.waiting import pause
from tests.support.harness import ProcessHarness, Worker, is_alive

pytestmark = pytest.mark.slow

REPLACE = "shorten-SLOW_RECEIVER_SECONDS"
KILL = "shorten-HUNG_RECEIVER_SECONDS"


def start_worker(harness: ProcessHarness, faults: str, *flags: str) -> Worker:
    return harness.worker("--pool", "processes", "--concurrency", "1", "--lease", "60", *flags, faults=faults)


def get_finished_jobs(harness: ProcessHarness) -> list[int]:
    return sorted(note["job"] for note in harness.notes("finished"))


def test_jobs_continue_after_a_receiver_has_hung_in_every_child(harness: ProcessHarness) -> None:
    worker = start_worker(harness, f"block-job_failed,{REPLACE}", "--concurrency", "2")
    failed = []
    for count in (1, 2):
        failed.append(harness.enqueue("leave_with", "exit", max_attempts=1))
        harness.wait_note("blocks", count=count)
    harness.wait_state(harness.enqueue("noop"), "done", seconds=30)
    for job in failed:
        worker.wait_for_output(f"Job {job} (tests.integration.processes.tasks.leave_with): a signal receiver")


@pytest.mark.nightly_variants
@pytest.mark.parametrize("flags", [(), ("--max-tasks-per-child", "1")], ids=["kept", "recycled"])
def test_slow_receiver_finishes_in_the_replaced_child(
    harness: ProcessHarness, flags: tuple[str, ...]
) -> None:
    faults = f"hang-once,finished-promptly,{REPLACE},shorten-RECYCLE_TIMEOUT_SECONDS"
    worker = start_worker(harness, faults, *flags)
    job = harness.enqueue("noop")
    child = harness.wait_note("blocks", job)["pid"]
    worker.wait_for_output("has not returned. Replacing its child.")
    harness.assert_remains_true(lambda: is_alive(child), 1.5, "the receiver keeps running")
    harness.open("receivers")
    harness.wait(lambda: not is_alive(child), "the child has exited")
    assert [note["pid"] for note in harness.notes("finished")] == [child]
    assert "Dropping" not in worker.output


def test_hang_among_prefetched_jobs_loses_only_the_signals_of_its_own_job(harness: ProcessHarness) -> None:
    harness.folder.mkdir(exist_ok=True)
    (harness.folder / "has-blocked").touch()  # No receiver hangs until the worker is prefetching.
    with harness.after_short_jobs():
        harness.enqueue("let_next_receiver_hang")
        harness.enqueue_many("noop", 20)
    worker = start_worker(harness, f"hang-once,finished-promptly,{REPLACE},{KILL}")
    hung = harness.wait_note("blocks")["job"]
    worker.wait_for_output("Dropping its signals.")
    harness.wait_all_done(321)
    worker.stop()
    assert worker.wait() == 0, worker.output
    others = harness.sql("SELECT id FROM django_pgqueue_job WHERE id <> %s ORDER BY id", hung)
    assert get_finished_jobs(harness) == [row["id"] for row in others]
    assert worker.output.count(f"Job {hung} (") == 2


def test_suspended_worker_loses_no_signal(harness: ProcessHarness) -> None:
    worker = start_worker(harness, f"hang-once,finished-promptly,{REPLACE}")
    job = harness.enqueue("noop")
    child = harness.wait_note("blocks", job)["pid"]
    worker.freeze()
    os.kill(child, signal.SIGSTOP)
    harness.open("receivers")
    pause(1.5)  # Longer than a receiver may take.
    worker.thaw()
    worker.wait_for_output("Replacing its child.")
    os.kill(child, signal.SIGCONT)
    assert harness.wait_note("finished", job)["pid"] == child
    harness.wait(lambda: not is_alive(child), "the child has exited")
    assert "Dropping" not in worker.output
