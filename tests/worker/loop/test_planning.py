"""Tests for deciding which jobs to claim, and how many."""

from typing import Any

import pytest

from django_pgqueue.worker.loop.planning import (
    NO_CLAIM,
    ClaimAction,
    ClaimPlan,
    ClaimSnapshot,
    JobWithExpiredLease,
    plan_claim,
)

CLAIM, DEFER, RECLAIM = ClaimAction.CLAIM, ClaimAction.DEFER, ClaimAction.RECLAIM
EXPIRED = JobWithExpiredLease((1, 1, 0), needs_isolation=False, needs_slot=False)


def plan(**facts: Any) -> ClaimPlan:
    """Return the plan of a worker with four slots, which are free by default."""
    return plan_claim(ClaimSnapshot(**{"slots": 4, "free_slots": 4, "max_prefetch": 500, **facts}))


def test_idle_worker_fills_its_slots_and_its_prefetch() -> None:
    assert plan() == ClaimPlan(CLAIM, 4, 4)
    assert plan(prefetch=20) == ClaimPlan(CLAIM, 24, 4)


def test_worker_without_capacity_claims_nothing() -> None:
    assert plan(free_slots=0, held=4) == plan(free_slots=-1, held=5) == NO_CLAIM


def test_stopping_worker_claims_nothing() -> None:
    assert plan(must_not_claim=True) == plan(must_not_claim=True, expired_job=EXPIRED) == NO_CLAIM


def test_job_counts_toward_concurrency_until_its_outcome_is_saved() -> None:
    assert [plan(held=held).free_slots for held in (0, 3, 4, 9)] == [4, 1, 0, 0]


def test_held_jobs_never_exceed_the_slots_plus_the_prefetch_option() -> None:
    assert [plan(held=held, prefetch=2, max_prefetch=2).limit for held in (0, 3, 6, 9)] == [6, 3, 0, 0]


def test_claim_size_is_limited_by_remaining_max_tasks() -> None:
    assert plan(remaining_tasks=3, prefetch=20) == ClaimPlan(CLAIM, 3, 3)
    assert plan(remaining_tasks=0) == plan(remaining_tasks=-1) == NO_CLAIM


def test_worker_does_not_claim_until_a_quarter_of_prefetched_jobs_have_started() -> None:
    assert [plan(prefetch=20, free_slots=-waiting).limit for waiting in (0, 15, 16, 20)] == [20, 5, 0, 0]


def test_suspended_prefetch_resumes_when_a_slot_is_free() -> None:
    assert plan(prefetch=20, is_prefetch_suspended=True, free_slots=0) == NO_CLAIM
    assert plan(prefetch=20, is_prefetch_suspended=True, free_slots=1) == ClaimPlan(CLAIM, 21, 1)


def test_pause_defers_a_claim_only_if_the_worker_has_capacity() -> None:
    assert plan(is_pausing=True) == ClaimPlan(DEFER, 4, 4)
    assert plan(is_pausing=True, free_slots=0) == NO_CLAIM


def test_expired_jobs_come_before_ready_jobs_and_ignore_pauses() -> None:
    facts = {"free_slots": 0, "prefetch": 20, "is_pausing": True, "is_prefetch_suspended": True}
    assert plan(expired_job=EXPIRED, **facts) == ClaimPlan(RECLAIM, 20, 0)


@pytest.mark.parametrize(("restriction", "limit"), [("needs_slot", 4), ("needs_isolation", 1)])
def test_restricted_expired_job_waits_for_a_free_slot_and_holds_back_ready_jobs(
    restriction: str, limit: int
) -> None:
    job = EXPIRED._replace(**{restriction: True})
    assert plan(expired_job=job, prefetch=20) == ClaimPlan(RECLAIM, limit, limit)
    assert plan(expired_job=job, prefetch=20, free_slots=0) == NO_CLAIM
