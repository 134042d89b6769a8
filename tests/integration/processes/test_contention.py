"""Each job completes exactly once when several workers compete for a large backlog."""

from collections.abc import Iterator

import pytest

from tests.support.harness import ProcessHarness, Worker

TRANSITION_LOG_SQL = """
    CREATE TABLE process_ledger (
        id bigint GENERATED ALWAYS AS IDENTITY, job_id bigint, old_state text, new_state text,
        old_generation bigint, new_generation bigint
    );
    CREATE FUNCTION process_ledger_note() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        INSERT INTO process_ledger (job_id, old_state, new_state, old_generation, new_generation)
        VALUES (NEW.id, OLD.state, NEW.state, OLD.generation, NEW.generation);
        RETURN NULL;
    END $$;
    CREATE TRIGGER process_ledger AFTER UPDATE ON django_pgqueue_job FOR EACH ROW
    WHEN ((OLD.state, OLD.generation) IS DISTINCT FROM (NEW.state, NEW.generation))
    EXECUTE FUNCTION process_ledger_note();
"""


@pytest.fixture
def transition_log(harness: ProcessHarness) -> Iterator[None]:
    """Install a trigger that logs every change of a job's state or generation."""
    harness.sql("DROP TABLE IF EXISTS process_ledger")
    harness.sql("DROP FUNCTION IF EXISTS process_ledger_note CASCADE")
    with harness.connect() as session:
        session.execute(TRANSITION_LOG_SQL)
    yield
    harness.close()
    harness.sql("DROP FUNCTION process_ledger_note CASCADE")
    harness.sql("DROP TABLE process_ledger")


@pytest.mark.nightly
@pytest.mark.usefixtures("audit_table")
def test_every_job_starts_exactly_once_among_three_workers(harness: ProcessHarness) -> None:
    settings = {"database": {"CONN_MAX_AGE": None}}
    workers = [harness.worker("--lease", "30", settings=settings, wait=False) for _ in range(3)]
    harness.wait_until_registered(*workers)
    harness.enqueue_many("audit", 3000)

    harness.wait_all_done(3000)

    # Count starts, not generations: a prefetched job that waits too long for a slot is released and claimed
    # again.
    (starts,) = harness.sql("SELECT count(*) AS all, count(DISTINCT job_id) AS jobs FROM process_audit")
    assert starts == {"all": 3000, "jobs": 3000}
    assert harness.count("django_pgqueue_job", "attempts = 1") == 3000
    assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0
    jobs_per_worker = harness.sql("SELECT count(*) FROM django_pgqueue_job GROUP BY worker_ids[generation]")
    assert len(jobs_per_worker) == 3
    for worker in workers:
        assert worker.log_lines == []


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("isolation", ["REPEATABLE_READ", "SERIALIZABLE"])
def test_strict_isolation_level_does_not_lose_or_repeat_jobs(harness: ProcessHarness, isolation: str) -> None:
    workers = [
        harness.worker(
            "--lease", "30", settings={"isolation": isolation}, faults="keep-prefetched", wait=False
        )
        for _ in range(2)
    ]
    harness.wait_until_registered(*workers)
    harness.enqueue_many("noop", 500)

    harness.wait_all_done(500)

    assert harness.count("django_pgqueue_job", "generation = 1 AND attempts = 1") == 500
    for worker in workers:
        assert worker.log_lines == []


@pytest.mark.slow
def test_serialization_conflicts_are_retried_without_using_attempts(harness: ProcessHarness) -> None:
    harness.sql("DROP TABLE IF EXISTS counted")
    harness.sql("CREATE TABLE counted AS SELECT 0 AS n")
    settings = {"options": {"options": "-c default_transaction_isolation=serializable"}}
    for pool in ("threads", "processes"):
        harness.worker("--lease", "30", "--pool", pool, "--concurrency", "2", settings=settings)
    harness.enqueue_many("count_up", 40)
    harness.wait_all_done(40)
    assert harness.sql("SELECT n FROM counted") == [{"n": 40}]
    assert harness.count("django_pgqueue_event", "kind = 'conflict'") > 0
    assert harness.count("django_pgqueue_event", "kind <> 'conflict'") == 0
    assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0


def pause_while_running_jobs(harness: ProcessHarness, worker: Worker) -> bool:
    """Pause the worker while it has running jobs. Return False if all jobs finish first."""
    while harness.count("django_pgqueue_job", "state <> 'done'"):
        worker.freeze()
        if count_running_jobs(harness, worker):
            return True
        worker.thaw()
    return False


def count_running_jobs(harness: ProcessHarness, worker: Worker) -> int:
    return harness.count("django_pgqueue_job", "state = 'running' AND worker_ids[generation] = %s", worker.id)


@pytest.mark.usefixtures("transition_log")
@pytest.mark.slow
def test_every_job_completes_once_despite_repeated_worker_kills(harness: ProcessHarness) -> None:
    batch_size, batches, total = 2500, 4, 0
    flags = ("--concurrency", "20", "--lease", "3")
    victim, survivor = (
        harness.worker(*flags, name=name, faults="keep-prefetched", wait=False)
        for name in ("victim", "survivor")
    )
    lost = 0
    for kill in range(batches):
        harness.wait_until_registered(victim, survivor)
        harness.enqueue_many("noop", batch_size)
        total += batch_size
        if kill == 0:
            continue
        while not pause_while_running_jobs(harness, victim):
            harness.enqueue_many("noop", batch_size)
            total += batch_size
        victim.kill()
        harness.wait(
            lambda worker=victim: not harness.sessions(worker), "the killed worker's connections are closed"
        )
        lost += count_running_jobs(harness, victim)
        victim = harness.worker(*flags, name="victim", faults="keep-prefetched", wait=False)
    harness.wait_all_done(total)

    assert harness.states() == {"done": total}
    # Every job has exactly one accepted completion.
    completions = harness.sql(
        "SELECT job_id, count(*) AS n FROM process_ledger WHERE new_state = 'done' GROUP BY job_id"
    )
    assert len(completions) == total
    assert {row["n"] for row in completions} == {1}
    assert harness.count("process_ledger", "new_state IN ('failed', 'cancelled')") == 0
    # Each claim adds one generation and one attempt. Only the killed workers' jobs were reclaimed.
    assert lost > 0
    assert harness.count("process_ledger", "new_generation NOT IN (old_generation, old_generation + 1)") == 0
    assert harness.count("process_ledger", "new_generation > old_generation") == total + lost
    assert harness.count("process_ledger", "old_state = 'running' AND new_state = 'running'") == lost
    totals = harness.sql(
        "SELECT sum(generation) AS generations, sum(attempts) AS attempts FROM django_pgqueue_job"
    )
    assert totals == [{"generations": total + lost, "attempts": total + lost}]
    assert harness.count("django_pgqueue_job", "cardinality(worker_ids) <> generation") == 0
    assert harness.count("django_pgqueue_failure") == lost
    assert harness.count("django_pgqueue_failure", "kind = 'lease_expired'") == lost
