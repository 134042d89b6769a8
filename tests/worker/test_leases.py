"""Tests for LeaseRegistry, which tracks a worker's leases and accepts one outcome for each."""

from __future__ import annotations

import threading

from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.worker.leases import LeaseRegistry
from tests.worker.factories import make_claimed_job, make_lease_for_queue


def test_only_first_outcome_reported_for_a_job_is_kept() -> None:
    woken = threading.Event()
    registry = LeaseRegistry(woken)
    claimed_job = make_claimed_job(make_lease_for_queue("q"))
    registry.add([claimed_job])
    assert not registry.has_pending_outcomes
    assert registry.submit_outcome(claimed_job, AttemptOutcome.done(claimed_job.lease))
    assert not registry.submit_outcome(claimed_job, AttemptOutcome.released(claimed_job.lease))
    assert (claimed_job.outcome_flags.decided, woken.is_set(), len(registry)) == (True, True, 1)
    (outcome,) = registry.pop_pending_outcomes()
    assert outcome.state == "done"
    assert registry.pop_pending_outcomes() == []


def test_only_one_concurrent_outcome_is_accepted() -> None:
    registry = LeaseRegistry(threading.Event())
    for _ in range(200):
        claimed_job = make_claimed_job(make_lease_for_queue("q"))
        registry.add([claimed_job])
        start = threading.Barrier(4)
        accepted: list[bool] = []

        def end(claimed_job=claimed_job, start=start, accepted=accepted) -> None:
            start.wait()
            accepted.append(registry.submit_outcome(claimed_job, AttemptOutcome.done(claimed_job.lease)))

        threads = [threading.Thread(target=end) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(accepted) == [False, False, False, True]
        assert len(registry.pop_pending_outcomes()) == 1


def test_job_outcomes_keep_their_order_when_saving_is_retried() -> None:
    registry = LeaseRegistry(threading.Event())
    first, second = (
        make_claimed_job(make_lease_for_queue("a")),
        make_claimed_job(make_lease_for_queue("b")._replace(job_id=2)),
    )
    registry.add([first, second])
    registry.submit_outcome(first, AttemptOutcome.done(first.lease))
    taken = registry.pop_pending_outcomes()
    registry.submit_outcome(second, AttemptOutcome.done(second.lease))
    registry.requeue_outcomes(taken)
    assert [outcome.lease.queue for outcome in registry.pop_pending_outcomes()] == ["a", "b"]


def test_worker_tracks_lease_until_job_has_nothing_left_to_save() -> None:
    registry = LeaseRegistry(threading.Event())
    first, second = (
        make_claimed_job(make_lease_for_queue("a")),
        make_claimed_job(make_lease_for_queue("b")._replace(job_id=2)),
    )
    registry.add([first, second])
    registry.submit_outcome(first, None)
    assert registry.keys() == [second.lease.key]
    assert not registry.has_pending_outcomes
    registry.submit_outcome(second, AttemptOutcome.done(second.lease))
    assert registry.get_jobs() == [second]
    registry.remove([second.lease])
    assert (len(registry), registry.keys()) == (0, [])
