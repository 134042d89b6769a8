"""Tests for LeaseRegistry, which tracks a worker's leases and accepts one outcome for each."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.worker.leases import LeaseRegistry
from tests.worker.factories import make_claimed_job, make_lease, make_lease_for_queue


def test_only_first_outcome_reported_for_a_job_is_kept() -> None:
    woken = threading.Event()
    registry = LeaseRegistry(woken)
    claimed_job = make_claimed_job(make_lease_for_queue("q"))
    registry.add([claimed_job])
    assert registry.pop_pending_outcomes() == []
    assert claimed_job.end(AttemptOutcome.done(claimed_job.lease))
    assert not claimed_job.end(AttemptOutcome.released(claimed_job.lease))
    assert (claimed_job.has_ended, woken.is_set(), len(registry)) == (True, True, 1)
    (outcome,) = registry.pop_pending_outcomes()
    assert outcome.state == "done"
    assert registry.pop_pending_outcomes() == []


def test_only_one_of_several_concurrent_calls_ends_an_attempt() -> None:
    registry, racers = LeaseRegistry(threading.Event()), 4
    jobs = registry.add([make_claimed_job(make_lease(job_id=number)) for number in range(5000)])
    start = threading.Barrier(racers)

    def end_all(racer: int) -> list[bool]:
        start.wait()
        return [job.end(AttemptOutcome.done(job.lease, str(racer))) for job in jobs]

    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(racers) as executor:
            answers = list(executor.map(end_all, range(racers)))
    finally:
        sys.setswitchinterval(before)
    for job, *has_won in zip(jobs, *answers, strict=True):
        assert has_won.count(True) == 1
        assert job.outcome.result == str(has_won.index(True))
    outcomes = sorted(registry.pop_pending_outcomes(), key=lambda outcome: outcome.lease.job_id)
    assert outcomes == [job.outcome for job in jobs]


def test_worker_tracks_lease_until_job_has_nothing_left_to_save() -> None:
    registry = LeaseRegistry(threading.Event())
    first, second = (
        make_claimed_job(make_lease_for_queue("a")),
        make_claimed_job(make_lease_for_queue("b")._replace(job_id=2)),
    )
    registry.add([first, second])
    first.end(None)
    assert registry.keys() == [second.lease.key]
    assert registry.pop_pending_outcomes() == []
    second.end(AttemptOutcome.done(second.lease))
    assert registry.get_jobs() == [second]
    registry.remove([second.lease])
    assert (len(registry), registry.keys()) == (0, [])
