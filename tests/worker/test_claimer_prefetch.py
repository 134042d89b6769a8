"""Tests for sizing the prefetch and releasing prefetched jobs."""

from __future__ import annotations

from collections import Counter

import pytest

from django_pgqueue.constants import PREFETCH
from django_pgqueue.worker.claimer import PREFETCH_SECONDS, PrefetchCountEstimator
from tests.support.harness import ProcessHarness
from tests.worker.tools import TASKS, enqueue


def prefetch_size_after(*samples: tuple[int, float], slots: int = 4) -> int:
    prefetch = PrefetchCountEstimator(slots)
    for jobs, seconds in samples:
        prefetch.record_job_durations(jobs, seconds)
    return prefetch.prefetch_count


def test_no_jobs_are_prefetched_until_job_durations_are_measured():
    assert prefetch_size_after() == 0
    assert prefetch_size_after((0, 0.0)) == 0


def test_worker_prefetches_more_jobs_as_short_jobs_finish():
    assert prefetch_size_after((1, 0.001)) == 1
    assert prefetch_size_after((10, 0.01)) == 10
    assert prefetch_size_after((10, 0.01), (15, 0.015)) == 25
    assert prefetch_size_after(*[(100, 0.01)] * 10) == PREFETCH.default


@pytest.mark.parametrize("seconds", [0.5, 1.0, 60.0])
def test_long_jobs_are_never_prefetched(seconds):
    assert prefetch_size_after(*[(4, 4 * seconds)] * 50) == 0


def test_worker_prefetches_about_50_milliseconds_of_work():
    """With four slots and 20 ms per job, 50 ms of work is ten jobs."""
    assert prefetch_size_after(*[(20, 20 * 0.02)] * 20) == int(4 * PREFETCH_SECONDS / 0.02) == 10
    assert prefetch_size_after(*[(20, 20 * 0.02)] * 20, slots=1) == 2


def test_prefetch_shrinks_when_jobs_become_long():
    short, long = (100, 0.01), (4, 8.0)
    assert prefetch_size_after(*[short] * 10) == PREFETCH.default
    assert prefetch_size_after(*[short] * 10, *[long] * 3) == 0


def test_single_long_job_does_not_disable_prefetch():
    assert prefetch_size_after(*[(50, 0.05)] * 10, (50, 0.05 + 0.05)) > 50


def test_prefetch_restarts_from_zero_after_reset():
    prefetch = PrefetchCountEstimator(4)
    prefetch.record_job_durations(50, 0.05)
    prefetch.reset()
    assert prefetch.prefetch_count == 0
    prefetch.record_job_durations(4, 0.004)
    assert prefetch.prefetch_count == 0
    prefetch.record_job_durations(2, 0.002)
    assert prefetch.prefetch_count == 2


def test_worker_does_not_claim_until_half_of_prefetched_jobs_have_started():
    prefetch = PrefetchCountEstimator(4)
    assert (prefetch.get_claim_limit(4), prefetch.get_claim_limit(0), prefetch.get_claim_limit(-1)) == (
        4,
        0,
        0,
    )
    prefetch.record_job_durations(100, 1.0)  # At 10 ms per job, 20 are prefetched.
    assert prefetch.prefetch_count == 20
    assert [prefetch.get_claim_limit(-waiting) for waiting in (0, 10, 11, 20)] == [20, 10, 0, 0]
    assert [round(prefetch.estimate_seconds_until_claim(-waiting), 4) for waiting in (0, 10, 14, 20)] == [
        0,
        0,
        0.01,
        0.025,
    ]


@pytest.mark.slow
def test_long_jobs_are_shared_evenly_between_workers(harness: ProcessHarness) -> None:
    """With half-second jobs, neither worker ever holds more leases than it has slots."""
    workers = [harness.worker("--concurrency", "2", "--lease", "60") for _ in range(2)]
    harness.sql(
        "INSERT INTO django_pgqueue_job (task, payload)"
        ' SELECT %s, \'{"args": [0.5], "kwargs": {}}\' FROM generate_series(1, 20)',
        f"{TASKS}.naps",
    )
    held = Counter[str]()

    def all_done() -> bool:
        rows = harness.sql("SELECT worker_ids[1] AS id FROM django_pgqueue_job WHERE state = 'running'")
        now = Counter(row["id"] for row in rows)
        for worker_id, count in now.items():
            held[worker_id] = max(held[worker_id], count)
        return harness.states() == {"done": 20}

    harness.wait(all_done, lambda: f"{harness.states()}\n{harness.logs()}", 40)
    assert held == {worker.id: 2 for worker in workers}
    rows = harness.sql("SELECT worker_ids FROM django_pgqueue_job")
    shares = Counter(row["worker_ids"][0] for row in rows)
    assert {len(row["worker_ids"]) for row in rows} == {1}
    assert min(shares.values()) >= 7, shares


@pytest.mark.slow
def test_prefetched_jobs_behind_long_job_are_released_to_other_workers(
    harness: ProcessHarness,
) -> None:
    """Short jobs increase the prefetch size, and a long job then occupies the only slot."""
    first = harness.worker("--concurrency", "1", "--lease", "60", "--interval", "0.2")
    harness.enqueue_many("noop", 300)
    harness.wait_all_done(300)
    long = enqueue(harness, "hold", "end", priority=1)
    harness.sql(
        "INSERT INTO django_pgqueue_job (task, payload)"
        ' SELECT %s, \'{"args": [1, 2], "kwargs": {}}\' FROM generate_series(1, 20)',
        f"{TASKS}.add",
    )
    harness.wait_note("started", long)
    unfinished_sql = (
        "SELECT state, attempts FROM django_pgqueue_job WHERE state <> 'done' ORDER BY state, attempts"
    )
    expected = [("ready", 0)] * 20 + [("running", 1)]
    harness.wait(
        lambda: [(row["state"], row["attempts"]) for row in harness.sql(unfinished_sql)] == expected,
        "the prefetched jobs are released",
        10,
    )
    second = harness.worker("--concurrency", "1", "--lease", "60")
    harness.wait_all_done(320)
    rows = harness.sql("SELECT * FROM django_pgqueue_job WHERE task LIKE %s", "%.add")
    assert {(row["state"], row["attempts"], row["worker_ids"][-1]) for row in rows} == {
        ("done", 1, second.id)
    }
    assert harness.brief(long)[0] == "running"
    assert first.returncode is None
    harness.open("end")
    harness.wait_state(long, "done")
    assert harness.count("django_pgqueue_failure") == harness.count("django_pgqueue_rejection") == 0
    assert harness.count("django_pgqueue_event") == 0  # Releasing an unstarted job records no event.
