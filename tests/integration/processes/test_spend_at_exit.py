"""A job keeps its turn in `spend()` if a stopping worker could not usefully run the job again."""

import pytest

from tests.integration.processes import quota_tasks as tasks
from tests.integration.processes.workers import pools, start_worker
from tests.support.harness import ProcessHarness

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def test_max_memory_lets_a_waiting_job_finish(harness: ProcessHarness) -> None:
    job = harness.enqueue(tasks.spend_beyond_max_memory.module_path, 200)
    worker = harness.worker("--pool", "threads", "--max-memory", "200")
    assert worker.wait() == 0, worker.output
    harness.assert_jobs([job], state="done", generation=1)


@pytest.mark.nightly_variants
@pools
def test_shutdown_lets_a_completed_job_finish(harness: ProcessHarness, pool: str) -> None:
    job = harness.enqueue(tasks.spend_after_completion.module_path)
    worker = start_worker(harness, pool, 1, shutdown_timeout=600)
    harness.wait(lambda: harness.count("django_pgqueue_job", "state = 'done'") == 1, harness.logs)
    worker.stop()
    assert worker.wait() == 0, worker.output
    harness.assert_jobs([job], state="done")
    assert harness.count("django_pgqueue_failure") == 0
