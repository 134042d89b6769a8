"""Queue concurrency limits and pauses, with real workers."""

import os
import signal

import pytest

from tests.support.stage import ProcessHarness


def update_queue(stage: ProcessHarness, queue: str, **columns: object) -> None:
    """Update the queue's row and notify workers, as the queue operations do."""
    changes = ", ".join(f"{name} = {value}" for name, value in columns.items())
    stage.sql("INSERT INTO django_pgqueue_queue (name) VALUES (%s) ON CONFLICT DO NOTHING", queue)
    stage.sql(f"UPDATE django_pgqueue_queue SET {changes} WHERE name = %s", queue)
    stage.sql("NOTIFY django_pgqueue_queue_changed")


def enqueue(stage: ProcessHarness, number: int, lock_count: int, queue: str) -> None:
    """Insert jobs that each take one of `lock_count` advisory locks."""
    stage.sql(
        "INSERT INTO django_pgqueue_job (task, payload, queue) "
        "SELECT 'tests.integration.processes.tasks.hold_advisory_lock',"
        " jsonb_build_object('args', jsonb_build_array(%s::int), 'kwargs', '{}'::jsonb), %s"
        " FROM generate_series(1, %s)",
        lock_count,
        queue,
        number,
    )


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_ten_workers_never_exceed_queue_concurrency(stage: ProcessHarness) -> None:
    """Each job detects a violation by trying to take one of N advisory locks. One worker is killed midway."""
    for queue, concurrency in (("one", 1), ("two", 2), ("five", 5)):
        update_queue(stage, queue, concurrency=concurrency)
    with stage.forks() as forks:
        workers = [
            forks.start(f"w{number}", "--concurrency", "4", "--lease", "5", "--interval", "1")
            for number in range(10)
        ]
        stage.wait(lambda: stage.count("django_pgqueue_worker") == 10, "all workers have registered", 300)
        for done, (queue, concurrency) in enumerate((("one", 1), ("two", 2), ("five", 5)), 1):
            enqueue(stage, 200, concurrency, queue)
            stage.enqueue_many("noop", 100)  # In a queue without a limit.
            stage.sql("NOTIFY django_pgqueue_ready")
            if queue == "two":
                stage.wait(lambda: len(stage.notes("started")) > 250, "some jobs have run", 300)
                os.kill(workers[0], signal.SIGKILL)
            stage.wait_all_done(done * 300, 300)
    assert stage.notes("too many") == []


@pytest.mark.slow
@pytest.mark.parametrize("names", [[], ["--queue-name", "emails,other"]], ids=["every queue", "a list"])
def test_worker_applies_queue_pause_and_resume_immediately(stage: ProcessHarness, names: list[str]) -> None:
    """The poll interval is one minute, so the worker must react to the notifications."""
    worker = stage.worker("--interval", "60", "--lease", "60", *names)
    first = stage.enqueue("hold", "gate", queue="emails")
    stage.sql("NOTIFY django_pgqueue_ready")
    stage.wait_note("started", first)
    update_queue(stage, "emails", paused_at="clock_timestamp()")
    worker.wait_for(
        lambda: "Paused claiming jobs from queue emails" in stage.logs(), what="the pause is logged"
    )
    waiting = stage.enqueue("mark", queue="emails")
    other = stage.enqueue("mark", queue="other")
    stage.sql("NOTIFY django_pgqueue_ready")
    stage.wait_state(other, "done")
    stage.open("gate")
    stage.wait_state(first, "done")
    assert stage.brief(waiting) == ("ready", 0, 0)
    update_queue(stage, "emails", paused_at="NULL")
    stage.wait_state(waiting, "done")
