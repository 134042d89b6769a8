"""What real workers report about themselves in the worker table."""

import pytest

from django_pgqueue import __version__
from tests.support.harness import ProcessHarness

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("pool", ["threads", "processes"])]
WORKERS = "django_pgqueue_worker"


def wait_for_row(harness: ProcessHarness, condition: str) -> None:
    harness.wait(lambda: harness.count(WORKERS, condition) == 1, f"the worker reports {condition}")


@pytest.mark.nightly_variants
def test_memory_includes_jobs_that_are_still_running(harness: ProcessHarness, pool: str) -> None:
    harness.worker("--pool", pool, "--concurrency", "2", "--lease", "2", "--max-memory", "900")
    harness.enqueue_many("hold_memory", 1, args=[300, "end"])
    # Idle processes share most of their pages, so only a second job sets the total apart from the largest child.
    harness.enqueue_many("hold_memory", 1, args=[100, "end"])
    child = (
        "child_memory_mb BETWEEN 300 AND memory_mb - 80" if pool == "processes" else "child_memory_mb IS NULL"
    )
    # A heartbeat can report the memory while the jobs are still allocating it.
    wait_for_row(harness, f"memory_mb > 400 AND running = 2 AND {child}")
    assert harness.count(WORKERS, "max_memory_mb = 900 AND pool = %s AND version = %s", pool, __version__)
    harness.open("end")
    wait_for_row(harness, "memory_mb < 300 AND running = 0")


@pytest.mark.nightly_variants
def test_prefetched_jobs_are_not_counted_as_running(harness: ProcessHarness, pool: str) -> None:
    harness.enqueue_many("noop", 1500)
    harness.enqueue_many("hold", 50, args=["end"])
    harness.worker("--pool", pool, "--concurrency", "2", "--prefetch", "6", "--lease", "0.6")
    wait_for_row(harness, "running = 2 AND prefetched BETWEEN 1 AND 6")
    harness.open("end")
