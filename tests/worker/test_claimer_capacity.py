"""Tests for calculating how many jobs to claim."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from django_pgqueue.worker.claimer import MAX_GATHER_SECONDS, WorkerCapacity


def make_capacity(free: int, *, max_tasks: int | None = None, jobs: int = 0) -> tuple[WorkerCapacity, Any]:
    """Return a WorkerCapacity and its fake four-slot pool, whose recent jobs took 10 ms each."""
    pool = SimpleNamespace(
        free_slots=free,
        pop_job_duration_stats=lambda: (jobs, jobs * 0.01),
        get_longest_wait_seconds=lambda: 0.0,
    )
    return WorkerCapacity(pool, slots=4, prefetch=500, max_tasks=max_tasks), pool  # type: ignore[arg-type]


def test_job_counts_toward_concurrency_until_its_outcome_is_saved() -> None:
    capacity, _ = make_capacity(4)
    assert [capacity.get_claim_size(held=held).free_slots for held in (0, 3, 4, 9)] == [4, 1, 0, 0]


def test_claim_size_is_limited_by_remaining_max_tasks() -> None:
    capacity, _ = make_capacity(4, max_tasks=5)
    capacity.claimed = 2
    assert (capacity.get_claim_size(held=0).limit, capacity.has_reached_max_tasks) == (3, False)
    capacity.claimed = 5
    assert (capacity.get_claim_size(held=0).limit, capacity.has_reached_max_tasks) == (0, True)


def test_busy_worker_waits_briefly_to_save_job_results_in_one_batch() -> None:
    capacity, pool = make_capacity(4, jobs=100)
    assert capacity.get_claim_size(held=0).limit == 24
    waits: list[float] = []
    stopping: Any = SimpleNamespace(wait=waits.append)
    pool.free_slots = -20  # work for 50 ms
    capacity.wait_for_more_outcomes(stopping)
    assert waits == []
    capacity.may_gather = True
    capacity.wait_for_more_outcomes(stopping)
    assert waits == [MAX_GATHER_SECONDS]
    pool.free_slots = -10  # half of the prefetch: time to claim
    capacity.wait_for_more_outcomes(stopping)
    assert waits == [MAX_GATHER_SECONDS]
