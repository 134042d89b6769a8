"""The statistics that workers record match the job table."""

import time
from collections.abc import Iterator

import pytest

from tests.support.harness import ProcessHarness


@pytest.fixture
def flush_log(harness: ProcessHarness) -> Iterator[None]:
    """Record how many finished jobs each transaction adds to the statistics, in the table `flush_log`."""
    harness.sql("CREATE TABLE flush_log (application_name text, finished bigint, batch xid8)")
    harness.sql(
        """
        CREATE FUNCTION log_flush() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO flush_log VALUES (
                current_setting('application_name'), NEW.done + NEW.failed - COALESCE(OLD.done + OLD.failed, 0),
                pg_current_xact_id());
            RETURN NULL;
        END $$
        """
    )
    harness.sql(
        "CREATE TRIGGER log_flush AFTER INSERT OR UPDATE ON django_pgqueue_jobstats"
        " FOR EACH ROW EXECUTE FUNCTION log_flush()"
    )
    yield
    harness.sql("DROP FUNCTION log_flush CASCADE")
    harness.sql("DROP TABLE flush_log")


@pytest.mark.nightly
@pytest.mark.usefixtures("flush_log")
@pytest.mark.timeout(400)
@pytest.mark.parametrize("total", [20_000, 100_000])
def test_statistics_stay_consistent_after_connection_loss_and_worker_kill(
    harness: ProcessHarness, total: int
) -> None:
    """Only the killed worker's unflushed counts may be missing.

    A worker that loses the reply to a commit repeats that batch, so its jobs may be counted twice. The counts of
    a worker that keeps its connection are exact.
    """
    failing = total // 100
    harness.sql("TRUNCATE django_pgqueue_jobstats")
    harness.enqueue_many("noop", total - failing)
    harness.enqueue_many("always_fail", failing, max_attempts=1, priority=1)
    killed, disconnected, undisturbed = workers = [harness.worker(faults="quick-flushes") for _ in range(3)]
    to_disconnect = [killed, disconnected]

    def count_active_jobs() -> int:
        return harness.count("django_pgqueue_job", "state IN ('ready', 'running')")

    def count_finished(worker) -> int:
        condition = "worker_ids[cardinality(worker_ids)] = %s AND finished_at IS NOT NULL"
        return harness.count("django_pgqueue_job", condition, worker.id)

    def count_flushed(worker) -> int:
        query = "SELECT sum(finished) FROM flush_log WHERE strpos(application_name, %s) > 0"
        return harness.sql(query, worker.id)[0]["sum"] or 0

    def count_possibly_repeated(worker) -> int:
        """Count the jobs in batches that have the same size as the worker's previous batch."""
        query = """
            SELECT sum(size) FROM (
                SELECT sum(finished) AS size, lag(sum(finished)) OVER (ORDER BY batch) AS previous_size
                FROM flush_log WHERE strpos(application_name, %s) > 0 GROUP BY batch
            ) AS batches WHERE size = previous_size
        """
        return harness.sql(query, worker.id)[0]["sum"] or 0

    def count_surplus(worker) -> int:
        return count_flushed(worker) - count_finished(worker)

    def wait_for_flush(worker) -> None:
        finished = count_finished(worker)
        harness.wait(lambda: count_flushed(worker) >= finished, f"{worker.id} has counted {finished} jobs")

    while (remaining := count_active_jobs()) > 0:
        for worker in to_disconnect:
            harness.terminate(worker, "maintenance")
        if remaining < total / 2 and killed in to_disconnect:
            wait_for_flush(killed)
            killed.kill()
            to_disconnect.remove(killed)
        time.sleep(0.3)
    for worker in (disconnected, undisturbed):
        wait_for_flush(worker)
        worker.stop()
        assert worker.wait() == 0
    assert count_flushed(undisturbed) == count_finished(undisturbed) > 0
    assert 0 <= count_surplus(disconnected) <= count_possibly_repeated(disconnected)
    assert count_surplus(killed) <= count_possibly_repeated(killed)

    (totals,) = harness.sql(
        "SELECT sum(done) AS done, sum(failed) AS failed, sum(claimed) AS claimed FROM django_pgqueue_jobstats"
    )
    assert harness.states() == {"done": total - failing, "failed": failing}
    assert totals["done"] + totals["failed"] == total + sum(map(count_surplus, workers))
    repeated = count_possibly_repeated(killed) + count_possibly_repeated(disconnected)
    assert totals["failed"] - repeated <= failing
    assert totals["done"] + totals["failed"] - repeated <= totals["claimed"]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_every_kind_of_attempt_records_its_duration(harness: ProcessHarness, pool: str) -> None:
    harness.sql("TRUNCATE django_pgqueue_jobstats")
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
