"""Queue concurrency limits and pauses, with real workers."""

import pytest

from tests.support.harness import ProcessHarness


def update_queue(harness: ProcessHarness, queue: str, **columns: object) -> None:
    """Update the queue's row and notify workers, as the queue operations do."""
    changes = ", ".join(f"{name} = {value}" for name, value in columns.items())
    harness.sql("INSERT INTO django_pgqueue_queue (name) VALUES (%s) ON CONFLICT DO NOTHING", queue)
    harness.sql(f"UPDATE django_pgqueue_queue SET {changes} WHERE name = %s", queue)
    harness.sql("NOTIFY django_pgqueue_queue_changed")


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_ten_workers_never_exceed_queue_concurrency(harness: ProcessHarness) -> None:
    """Each job detects a violation by trying to take one of N advisory locks. One worker is killed midway."""
    for queue, concurrency in (("one", 1), ("two", 2), ("five", 5)):
        update_queue(harness, queue, concurrency=concurrency)
    workers = [harness.worker("--lease", "5", "--interval", "1", wait=False) for _ in range(10)]
    harness.wait(lambda: harness.count("django_pgqueue_worker") == 10, "all workers have registered", 300)
    for done, (queue, concurrency) in enumerate((("one", 1), ("two", 2), ("five", 5)), 1):
        harness.enqueue_many("hold_advisory_lock", 200, args=[concurrency], queue=queue)
        harness.enqueue_many("noop", 100)  # In a queue without a limit.
        harness.sql("NOTIFY django_pgqueue_ready")
        if queue == "two":
            harness.wait(lambda: len(harness.notes("started")) > 250, "some jobs have run", 300)
            workers[0].kill()
        harness.wait_all_done(done * 300, 300)
    assert harness.notes("too many") == []


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("names", [[], ["--queue-name", "emails,other"]], ids=["every queue", "a list"])
def test_worker_applies_queue_pause_and_resume_immediately(harness: ProcessHarness, names: list[str]) -> None:
    """The poll interval is one minute, so the worker must react to the notifications."""
    worker = harness.worker("--interval", "60", "--lease", "60", *names, faults="rare-polls")
    first = harness.enqueue("hold", "gate", queue="emails")
    harness.sql("NOTIFY django_pgqueue_ready")
    harness.wait_note("started", first)
    update_queue(harness, "emails", paused_at="clock_timestamp()")
    worker.wait_for(
        lambda: "Paused claiming jobs from queue emails" in harness.logs(), what="the pause is logged"
    )
    waiting = harness.enqueue("mark", queue="emails")
    other = harness.enqueue("mark", queue="other")
    harness.sql("NOTIFY django_pgqueue_ready")
    harness.wait_state(other, "done")
    harness.open("gate")
    harness.wait_state(first, "done")
    harness.assert_job(waiting, state="ready", generation=0, attempts=0)
    update_queue(harness, "emails", paused_at="NULL")
    harness.wait_state(waiting, "done")
