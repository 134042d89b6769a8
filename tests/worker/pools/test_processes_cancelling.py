"""Which child process a cancellation ends: the one that has the job, and nothing else."""

from __future__ import annotations

from typing import Any

from django_pgqueue.worker.pools.base import CancelStatus
from tests.worker.held import claimed_from, hold
from tests.worker.pools.test_processes_events import Child, child, pool_of

__all__ = ["child"]  # the fixture


def test_a_child_is_killed_once_it_has_only_that_job(child: Any) -> None:
    """Else what stands behind it there, and may begin at any moment, would be hit."""
    pool, one = pool_of(1), child()
    killed: list[Child] = []
    one.member.process.kill = lambda: killed.append(one)
    pool._children = [one.member]
    pool._record_duration(0.001)  # so short that a child gets several at once
    first, behind, waiting = (hold(claimed_from("q")._replace(job_id=number)) for number in range(3))
    pool.submit([first, behind])
    pool._assign_work()
    pool.submit([waiting])

    assert pool.cancel(waiting, forced=False) == CancelStatus.DEQUEUED
    assert pool.take_unstarted() == []
    assert pool.cancel(first, forced=False) == CancelStatus.DEFERRED  # it has not begun
    one.member._counters.record_start()
    assert pool.cancel(first, forced=True) == CancelStatus.DEFERRED  # another one stands behind it
    assert killed == []

    one.member.assigned.pop()  # it was not begun in time, and went to another child
    assert pool.cancel(first, forced=False) == CancelStatus.INTERRUPTED
    assert killed == [one]
    assert (first.outcome_flags.abandoned, behind.outcome_flags.abandoned) == (True, False)


def test_a_child_that_dies_of_a_cancellation_is_given_no_more_jobs(child: Any) -> None:
    pool, one = pool_of(1), child()
    pool._children = [one.member]
    first, second = (hold(claimed_from("q")._replace(job_id=number)) for number in range(2))
    pool.submit([first])
    pool._assign_work()
    one.member._counters.record_start()
    assert pool.cancel(first, forced=False) == CancelStatus.INTERRUPTED
    one.member.assigned.clear()  # the end that it had just sent was heard
    pool.submit([second])
    pool._assign_work()
    assert not one.member.assigned
    assert pool.take_unstarted() == [second]
