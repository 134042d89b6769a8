"""Real workers never exceed a concurrency limit and eventually run every blocked job."""

import pytest

from tests.support.stage import ProcessHarness

LIMITED_JOB_FIELDS = {"state": "blocked", "limit_key": "key", "limit_concurrency": 1}


def enqueue(
    stage: ProcessHarness, number: int, concurrency: int, *, lock_count: int | None = None, key: str = "key"
) -> None:
    """Insert blocked jobs with one limit key. Each job takes one of `lock_count` advisory locks."""
    stage.sql(
        "INSERT INTO django_pgqueue_job (task, payload, state, limit_key, limit_concurrency)"
        " SELECT 'tests.integration.processes.tasks.hold_advisory_lock',"
        " jsonb_build_object('args', jsonb_build_array(%s::int), 'kwargs', '{}'::jsonb), 'blocked', %s, %s::int"
        " FROM generate_series(1, %s)",
        lock_count or concurrency,
        key,
        concurrency,
        number,
    )


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_twelve_workers_never_exceed_concurrency_limit(stage: ProcessHarness) -> None:
    """Each job detects a violation by trying to take one of N advisory locks."""
    with stage.forks() as forks:
        for number in range(12):
            forks.start(f"w{number}", "--concurrency", "4", "--lease", "60")
        stage.wait(lambda: stage.count("django_pgqueue_worker") == 12, "all workers have registered", 300)
        for done, concurrency in enumerate((1, 2, 5), 1):
            enqueue(stage, 300, concurrency, key=f"key {concurrency}")
            stage.sql("NOTIFY django_pgqueue_blocked")
            stage.wait_all_done(done * 300, 300)
    assert stage.notes("too many") == []
    assert len(stage.notes("started")) == 900
    logs = {log.name: log.read_text().splitlines() for log in stage.folder.glob("w*.log")}
    assert {name: len(lines) for name, lines in logs.items()} == dict.fromkeys(logs, 1), (
        logs
    )  # Only the startup messages.


@pytest.mark.slow
def test_killed_worker_does_not_leak_concurrency_capacity(stage: ProcessHarness) -> None:
    """Usage is counted from the job rows, so there is no counter for a crash to corrupt."""
    first = stage.worker("--lease", "2")
    running_job = stage.enqueue("hold_first", "never", **LIMITED_JOB_FIELDS)
    stage.sql("NOTIFY django_pgqueue_blocked")
    stage.wait_note("started", running_job)
    blocked_job = stage.enqueue("mark", **LIMITED_JOB_FIELDS)
    stage.worker("--lease", "2")
    assert stage.brief(blocked_job)[0] == "blocked"
    first.kill()
    stage.wait_state(blocked_job, "done")
    assert stage.brief(running_job)[0] == "done"  # It still counted towards the limit, so it ran first.
    assert stage.notes("ended", running_job)[0]["at"] < stage.notes("ran", blocked_job)[0]["at"]


def test_concurrency_override_applies_while_jobs_run(stage: ProcessHarness) -> None:
    stage.worker("--concurrency", "8", "--lease", "60")
    for number in range(12):
        stage.enqueue("hold", f"gate {number}", **{**LIMITED_JOB_FIELDS, "limit_concurrency": 3})
    stage.sql("NOTIFY django_pgqueue_blocked")

    def count_active_jobs() -> int:
        return stage.count("django_pgqueue_job", "state IN ('ready', 'running')")

    stage.wait(lambda: len(stage.notes("started")) == 3, "three jobs have started")
    stage.sql("UPDATE django_pgqueue_limitstate SET concurrency_override = 6")
    stage.wait(lambda: len(stage.notes("started")) == 6, "six jobs have started")
    stage.sql("UPDATE django_pgqueue_limitstate SET concurrency_override = 1")
    for number in range(5):
        stage.open(f"gate {number}")
    stage.wait(lambda: count_active_jobs() == 1, "one job is active")
    stage.open("gate 5")
    stage.wait(lambda: len(stage.notes("started")) == 7, "the next job has started")
    assert count_active_jobs() == 1
    for number in range(6, 12):
        stage.open(f"gate {number}")
    stage.wait_all_done(12)


@pytest.mark.slow
def test_concurrency_limit_applies_under_repeatable_read(stage: ProcessHarness) -> None:
    """Workers use READ COMMITTED, because an older snapshot would miss jobs that other workers just
    unblocked.
    """
    flags = ("--concurrency", "4", "--lease", "60")
    workers = [stage.worker(*flags, settings={"isolation": "REPEATABLE_READ"}, wait=False) for _ in range(3)]
    stage.wait_until_registered(*workers)
    enqueue(stage, 300, 2)
    stage.wait_all_done(300)
    assert stage.notes("too many") == []
    for worker in workers:
        assert len(worker.output.splitlines()) == 1, worker.output
