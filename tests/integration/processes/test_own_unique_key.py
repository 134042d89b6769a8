"""A task that enqueues the unique key of its own job, in both pools."""

import pytest

from tests.integration.processes.workers import pools
from tests.jobs.test_enqueue_own_key import ABSORBED, ENQUEUED, REFUSED, acrawl, crawl, crawl_until_start
from tests.support.harness import ProcessHarness


@pytest.mark.nightly_variants
@pools
def test_worker_refuses_only_the_duplicates_that_would_be_lost(harness: ProcessHarness, pool: str) -> None:
    jobs = {
        how: harness.enqueue(crawl.module_path, how, unique_key=f"crawl-{how}")
        for how in REFUSED | ABSORBED | ENQUEUED
    }
    refused = [
        *map(jobs.__getitem__, REFUSED),
        harness.enqueue(acrawl.module_path, 1, unique_key="crawl-all"),
    ]
    harness.enqueue(crawl_until_start.module_path, 1, unique_key="crawl-all", unique_until_start=True)
    harness.worker("--pool", pool, "--concurrency", "2")
    expected = {"failed": len(refused), "done": len(ABSORBED) + 2 * len(ENQUEUED) + 3}
    harness.wait(lambda: harness.states() == expected, lambda: f"{expected}; {harness.states()}")
    failures = harness.sql("SELECT job_id, message FROM django_pgqueue_failure ORDER BY job_id")
    assert [row["job_id"] for row in failures if 'unique_until="start"' in row["message"]] == refused
