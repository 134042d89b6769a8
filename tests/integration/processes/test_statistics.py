"""The statistics that workers record match the job table."""

import time

import pytest

from tests.support.harness import ProcessHarness


@pytest.mark.nightly
@pytest.mark.timeout(400)
@pytest.mark.parametrize("total", [20_000, pytest.param(100_000, marks=pytest.mark.nightly)])
def test_statistics_stay_consistent_after_connection_loss_and_worker_kill(
    harness: ProcessHarness, total: int
) -> None:
    """Only the killed worker's unflushed counts may be missing, and no job is counted twice."""
    failing = total // 100
    harness.sql("TRUNCATE django_pgqueue_jobstats, django_pgqueue_statsflush")
    harness.enqueue_many("noop", total - failing)
    harness.enqueue_many("always_fail", failing, max_attempts=1, priority=1)
    workers = [harness.worker(faults="quick-flushes") for _ in range(3)]
    killed = workers[0]

    def count_active_jobs() -> int:
        return harness.count("django_pgqueue_job", "state IN ('ready', 'running')")

    while (remaining := count_active_jobs()) > 0:
        for worker in workers:
            harness.terminate(worker, "maintenance")
        if remaining < total / 2 and killed in workers:
            killed.kill()
            workers.remove(killed)
        time.sleep(0.3)
    for worker in workers:
        worker.stop()
        assert worker.wait() == 0

    (totals,) = harness.sql(
        "SELECT sum(done) AS done, sum(failed) AS failed, sum(claimed) AS claimed FROM django_pgqueue_jobstats"
    )
    unflushed = harness.count(
        "django_pgqueue_job",
        "worker_ids[cardinality(worker_ids)] = %s AND finished_at > now() - interval '1 s'"
        " - (SELECT now() - flushed_at FROM django_pgqueue_statsflush WHERE worker = %s)",
        killed.id,
        killed.id,
    )
    assert harness.states() == {"done": total - failing, "failed": failing}
    missing = total - totals["done"] - totals["failed"]
    assert 0 <= missing <= unflushed
    assert totals["failed"] <= failing
    assert totals["claimed"] >= totals["done"] + totals["failed"]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_every_kind_of_attempt_records_its_duration(harness: ProcessHarness, pool: str) -> None:
    harness.sql("TRUNCATE django_pgqueue_jobstats, django_pgqueue_statsflush")
    tasks = ["noop", "always_fail", "complete_in_block", "acomplete_in_block", "transactional_note"]
    for task in [*tasks, *(["kill_own_process"] if pool == "processes" else [])]:
        harness.enqueue(task, max_attempts=1)
    harness.enqueue("nap_past_timeout", max_attempts=1)
    assert harness.worker("--pool", pool, "--batch", wait=False).wait() == 0
    rows = harness.sql(
        "SELECT split_part(task, '.', -1) AS task, sum(run_seconds) AS seconds FROM django_pgqueue_jobstats GROUP BY 1"
    )
    seconds = {row["task"]: row["seconds"] for row in rows}
    assert len(seconds) == harness.count("django_pgqueue_job", "true")
    assert min(seconds.values()) > 0, seconds
    assert 0.3 <= seconds["nap_past_timeout"] < 10
