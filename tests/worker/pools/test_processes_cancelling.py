"""Tests that killing a child process to cancel a job affects no other job."""

from __future__ import annotations

from typing import Any

from django_pgqueue.worker.pools.base import CancelStatus
from tests.worker.factories import make_claimed_job, make_lease_for_queue
from tests.worker.pools.test_processes_events import FakeChild, child, make_pool

__all__ = ["child"]  # the fixture


def test_cancelling_job_does_not_kill_child_process_that_has_other_jobs(child: Any) -> None:
    """Otherwise the kill could interrupt the child's next job, which may start at any moment."""
    pool, fake_child = make_pool(1), child()
    killed: list[FakeChild] = []
    fake_child.member.process.kill = lambda: killed.append(fake_child)
    pool._children = [fake_child.member]
    pool._record_job_duration(0.001)  # Short jobs are assigned in batches.
    first, behind, waiting = (
        make_claimed_job(make_lease_for_queue("q")._replace(job_id=number)) for number in range(3)
    )
    pool.submit([first, behind])
    pool._assign_work_to_idle_children()
    pool.submit([waiting])

    assert pool.cancel(waiting, forced=False) == CancelStatus.DEQUEUED
    assert pool.take_unstarted_jobs() == []
    assert pool.cancel(first, forced=False) == CancelStatus.DEFERRED  # The job has not started.
    fake_child.member._counters.record_job_start()
    assert pool.cancel(first, forced=True) == CancelStatus.DEFERRED  # The child has another job.
    assert killed == []

    fake_child.member.assigned.pop()  # Simulate reassignment to another child.
    assert pool.cancel(first, forced=False) == CancelStatus.INTERRUPTED
    assert killed == [fake_child]
    assert (first.outcome_flags.abandoned, behind.outcome_flags.abandoned) == (True, False)


def test_child_killed_for_cancellation_receives_no_more_jobs(child: Any) -> None:
    pool, fake_child = make_pool(1), child()
    pool._children = [fake_child.member]
    first, second = (
        make_claimed_job(make_lease_for_queue("q")._replace(job_id=number)) for number in range(2)
    )
    pool.submit([first])
    pool._assign_work_to_idle_children()
    fake_child.member._counters.record_job_start()
    assert pool.cancel(first, forced=False) == CancelStatus.INTERRUPTED
    fake_child.member.assigned.clear()  # The child sent an outcome just before the kill.
    pool.submit([second])
    pool._assign_work_to_idle_children()
    assert not fake_child.member.assigned
    assert pool.take_unstarted_jobs() == [second]
