"""What a worker makes of a failure, and of expired jobs."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any

import psycopg
import pytest
from django.db import InternalError, OperationalError

from django_pgqueue import consumer
from django_pgqueue.conf import Options
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.worker.claimer import Claimer, ClaimSize
from django_pgqueue.worker.executor import UnknownTasks
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.options import WorkerSettings
from tests.support.stage import Stage
from tests.support.tools import claim_one, expire, new_job, new_jobs
from tests.worker.held import hold


def a_claimer(monkeypatch, worker: str = "A") -> Claimer:
    monkeypatch.setattr("django_pgqueue.worker.claimer.ORPHAN_CHECK_SECONDS", 0.0)
    settings = WorkerSettings(using="default", options=Options(), id=worker)
    return Claimer(settings, LeaseRegistry(threading.Event()), UnknownTasks())


@pytest.mark.django_db(transaction=True)
def test_a_claim_that_comes_through_long_after_its_failure_is_found(monkeypatch) -> None:
    """Through a pooler a COMMIT may arrive late; on its last attempt the job would fail without having run."""
    job_id = new_job(max_attempts=1)
    claimer = a_claimer(monkeypatch)
    assert claimer.find_orphaned_claims() == []
    claimer.record_database_error()
    assert claimer.find_orphaned_claims() == []
    claimer.record_committed_claims(
        claim.claim(worker="A")
    )  # what is claimed meanwhile is no proof that the late one has run
    late = new_job(max_attempts=1)
    claim_one("A")
    given_back = {ending.lease.job_id: ending.event for ending in claimer.find_orphaned_claims()}
    assert given_back == {job_id: None, late: None}


@pytest.mark.django_db(transaction=True)
def test_an_expired_job_is_left_to_its_owner_for_a_moment_and_after_an_outage_for_longer(monkeypatch) -> None:
    clock = Clock()
    monkeypatch.setattr("django_pgqueue.jobs.claim.time", clock)
    monkeypatch.setattr("django_pgqueue.worker.claimer.time", clock)
    job_id = new_job()
    lease = claim_one("owner")
    claimer = a_claimer(monkeypatch)
    for seconds, after_an_outage in ((0.5, False), (3.0, True)):
        expire(job_id)
        if after_an_outage:
            claimer.record_database_error()
        clock.now += 10
        assert reclaim(claimer) == []
        clock.now += seconds - 0.1
        assert reclaim(claimer) == []
        assert 0 < claimer.reclaimer.grace_seconds <= 0.11
        assert claim.renew([lease]).renewed  # the owner was in time
        clock.now += 10
        assert reclaim(claimer) == []
        assert claimer.reclaimer.grace_seconds is None
    expire(job_id)
    clock.now += 10
    assert reclaim(claimer) == []
    clock.now += 10
    assert [(taken.job_id, taken.generation) for taken in reclaim(claimer)] == [(job_id, 2)]


@pytest.mark.django_db(transaction=True)
def test_an_expired_job_that_was_found_is_not_forgotten_when_the_database_answers_late(
    monkeypatch, clock
) -> None:
    """A batch would end without it."""
    new_job()
    expire(claim_one("owner").job_id)
    claimer = a_claimer(monkeypatch)
    assert not takes(claimer, clock, after=0)
    claimer.reclaimer.record_outage()
    assert claimer.reclaimer.grace_seconds is not None
    assert takes(claimer, clock, after=5) or takes(claimer, clock, after=5)
    assert claimer.reclaimer.grace_seconds is None


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Give the clock that a claimer counts by."""
    clock = Clock()
    monkeypatch.setattr("django_pgqueue.jobs.claim.time", clock)
    monkeypatch.setattr("django_pgqueue.worker.claimer.time", clock)
    return clock


def reclaim(claimer: Claimer, free_slots: int = 5, limit: int = 5) -> list[Lease]:
    claimer.reclaimer.scan_if_due()
    return claimer.reclaimer.reclaim(ClaimSize(limit, free_slots))


def takes(claimer: Claimer, clock: Clock, *, after: float) -> bool:
    clock.now += after
    return bool(reclaim(claimer))


@pytest.mark.django_db(transaction=True)
def test_a_lease_that_runs_out_soon_after_an_outage_is_left_to_its_owner_for_as_long(
    monkeypatch, clock
) -> None:
    job_id = new_job()
    claim_one("owner")
    claimer = a_claimer(monkeypatch)
    claimer.record_database_error()
    assert not takes(claimer, clock, after=0)
    expire(job_id)
    assert not takes(claimer, clock, after=1.5)  # the owner may still be waiting for its next try
    assert not takes(claimer, clock, after=1.4)
    assert takes(claimer, clock, after=5) or takes(claimer, clock, after=5)


@pytest.mark.django_db(transaction=True)
def test_while_the_table_is_locked_no_grace_runs_out(stage: Stage, monkeypatch, clock) -> None:
    """An index is being built, say: no owner can renew, and the first to come afterwards shall be one."""
    job_id = new_job()
    claim_one("owner")
    expire(job_id)
    claimer = a_claimer(monkeypatch)
    assert not takes(claimer, clock, after=0)
    with stage.connect() as somebody, somebody.transaction():
        somebody.execute("LOCK TABLE django_pgqueue_job IN SHARE MODE")
        for _ in range(5):
            with pytest.raises(OperationalError, match="lock timeout"):
                takes(claimer, clock, after=10)
    assert not takes(claimer, clock, after=10)
    assert not takes(claimer, clock, after=2.9)
    assert takes(claimer, clock, after=5)


@pytest.mark.django_db(transaction=True)
def test_where_every_statement_is_slow_expired_jobs_are_taken_all_the_same(monkeypatch, clock) -> None:
    job_id = new_job()
    claim_one("gone")
    expire(job_id)
    claimer = a_claimer(monkeypatch)
    for _ in range(10):
        if takes(claimer, clock, after=5):
            return
        claimer.reclaimer.record_outage()
    pytest.fail("the job is left to its owner for ever")


@pytest.mark.django_db(transaction=True)
def test_expired_jobs_that_were_taken_before_a_lock_came_are_run(monkeypatch, clock) -> None:
    """The database refuses one row, so that they are taken in parts, and somebody locks the records in between."""
    jobs = new_jobs(4)
    for _ in jobs:
        claim_one("gone")
    for job_id in jobs:
        expire(job_id)
    claimer = a_claimer(monkeypatch)
    asked: list[int] = []

    def refuse_and_lock(**given: Any) -> list[Lease]:
        asked.append(len(given["among"]))
        if len(asked) == 1:
            raise InternalError("not these rows") from psycopg.errors.RaiseException()
        if len(asked) == 3:
            raise OperationalError("locked") from psycopg.errors.LockNotAvailable()
        return claim.reclaim(**given)

    monkeypatch.setattr("django_pgqueue.worker.claimer.reclaim", refuse_and_lock)
    assert not reclaim(claimer)
    clock.now += 10
    assert [lease.job_id for lease in reclaim(claimer)] == jobs[:2]
    assert asked == [4, 2, 2]


@pytest.mark.django_db(transaction=True)
def test_one_scan_supplies_many_reclaims_in_priority_order(monkeypatch, clock) -> None:
    job_ids, urgent_id = new_jobs(9), new_job(priority=100)
    for lease in claim.claim(worker="gone", limit=10):
        expire(lease.job_id)
    claimer = a_claimer(monkeypatch)
    assert not reclaim(claimer, free_slots=0)
    clock.now += 1
    batches = [reclaim(claimer, free_slots=0, limit=2) for _ in range(5)]
    assert [lease.job_id for batch in batches for lease in batch] == [urgent_id, *job_ids]
    assert claimer.reclaimer.is_idle


@pytest.mark.django_db(transaction=True)
def test_last_attempt_is_reclaimed_only_for_a_free_slot(monkeypatch, clock) -> None:
    new_jobs(3, max_attempts=2)
    for lease in claim.claim(worker="gone", limit=3):
        expire(lease.job_id)
    claimer = a_claimer(monkeypatch)
    for _ in range(3):
        assert not reclaim(claimer, free_slots=0)
        clock.now += 10
    assert claimer.reclaimer.has_reclaimable_jobs
    assert len(reclaim(claimer, free_slots=2)) == 2


@pytest.mark.django_db(transaction=True)
def test_earlier_errors_do_not_count_as_lost_leases(monkeypatch, clock) -> None:
    new_jobs(3)
    for lease in claim.claim(worker="gone", limit=3):
        consumer.fail(lease, ValueError(), delay=timedelta(0))
    for lease in claim.claim(worker="gone", limit=3):
        expire(lease.job_id)
    claimer = a_claimer(monkeypatch)
    assert not reclaim(claimer)
    clock.now += 1
    assert len(reclaim(claimer)) == 3


@pytest.mark.django_db(transaction=True)
def test_jobs_that_lost_two_leases_are_held_one_at_a_time(clock) -> None:
    job_ids = new_jobs(2)
    for take in (claim.claim, claim.reclaim):
        for lease in take(worker="gone", limit=2):
            expire(lease.job_id)
    registry = LeaseRegistry(threading.Event())
    claimer = Claimer(WorkerSettings(using="default", options=Options()), registry, UnknownTasks())
    assert not reclaim(claimer)
    clock.now += 1
    (first,) = reclaim(claimer)
    registry.add([hold(first)])
    assert not reclaim(claimer)
    assert not claimer.reclaimer.has_reclaimable_jobs  # Ready jobs may use the other slots.
    claimer.reclaimer.record_finished([AttemptOutcome.done(first)])
    assert claimer.reclaimer.has_reclaimable_jobs
    assert [lease.job_id for lease in (first, *reclaim(claimer))] == job_ids


class Clock:
    """A clock that a test moves."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now
