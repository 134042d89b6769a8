"""Tests for finding orphaned claims and reclaiming jobs with expired leases."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any
from unittest import mock

import psycopg
import pytest
from django.db import InternalError, OperationalError, connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue import consumer
from django_pgqueue.conf import Options
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.worker.claimer import ClaimSize, JobClaimer
from django_pgqueue.worker.executor import UnimportableTaskTracker
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import LiveWorkerCounts
from tests.support.harness import ProcessHarness
from tests.support.tools import claim_one, expire, new_job, new_jobs
from tests.worker.factories import make_claimed_job


def make_claimer(monkeypatch, worker: str = "A") -> JobClaimer:
    monkeypatch.setattr("django_pgqueue.worker.claimer.ORPHAN_CHECK_SECONDS", 0.0)
    settings = WorkerSettings(using="default", options=Options(), id=worker)
    return JobClaimer(
        settings, LeaseRegistry(threading.Event()), UnimportableTaskTracker(), LiveWorkerCounts()
    )


@pytest.mark.django_db(transaction=True)
def test_worker_recovers_job_whose_claim_committed_despite_connection_error(monkeypatch) -> None:
    """Through a pooler a COMMIT may arrive late; on its last attempt the job would fail without having run."""
    job_id = new_job(max_attempts=1)
    claimer = make_claimer(monkeypatch)
    assert claimer.find_orphaned_claims() == []
    claimer.record_database_error()
    assert claimer.find_orphaned_claims() == []
    claimer.record_committed_claims(
        claim.claim(worker="A")
    )  # A later successful claim does not prove that the delayed one has committed.
    late = new_job(max_attempts=1)
    claim_one("A")
    released = {outcome.lease.job_id: outcome.event for outcome in claimer.find_orphaned_claims()}
    assert released == {job_id: None, late: None}


@pytest.mark.django_db(transaction=True)
def test_job_with_expired_lease_is_reclaimed_only_after_a_grace_period(monkeypatch) -> None:
    clock = FakeClock()
    monkeypatch.setattr("django_pgqueue.jobs.claim.time", clock)
    monkeypatch.setattr("django_pgqueue.worker.claimer.time", clock)
    job_id = new_job()
    lease = claim_one("owner")
    claimer = make_claimer(monkeypatch)
    for seconds, after_an_outage in ((0.5, False), (3.0, True)):
        expire(job_id)
        if after_an_outage:
            claimer.record_database_error()
        clock.now += 10
        assert reclaim(claimer) == []
        clock.now += seconds - 0.1
        assert reclaim(claimer) == []
        assert 0 < claimer.reclaimer.seconds_until_grace_period_ends <= 0.11
        assert claim.renew([lease]).renewed  # The owner renews within the grace period.
        clock.now += 10
        assert reclaim(claimer) == []
        assert claimer.reclaimer.seconds_until_grace_period_ends is None
    expire(job_id)
    clock.now += 10
    assert reclaim(claimer) == []
    clock.now += 10
    assert [(taken.job_id, taken.generation) for taken in reclaim(claimer)] == [(job_id, 2)]


@pytest.mark.django_db(transaction=True)
def test_expired_job_is_still_reclaimed_after_slow_database_response(monkeypatch, clock) -> None:
    """Otherwise a batch worker would exit without running the job."""
    new_job()
    expire(claim_one("owner").job_id)
    claimer = make_claimer(monkeypatch)
    assert not advance_and_reclaim(claimer, clock, after=0)
    claimer.reclaimer.record_outage()
    assert claimer.reclaimer.seconds_until_grace_period_ends is not None
    assert advance_and_reclaim(claimer, clock, after=5) or advance_and_reclaim(claimer, clock, after=5)
    assert claimer.reclaimer.seconds_until_grace_period_ends is None


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """Replace the claimer's clock with a FakeClock."""
    clock = FakeClock()
    monkeypatch.setattr("django_pgqueue.jobs.claim.time", clock)
    monkeypatch.setattr("django_pgqueue.worker.claimer.time", clock)
    return clock


def reclaim(claimer: JobClaimer, free_slots: int = 5, limit: int = 5) -> list[Lease]:
    claimer.reclaimer.scan_for_expired_leases_if_due()
    return claimer.reclaimer.reclaim(ClaimSize(limit, free_slots))


def advance_and_reclaim(claimer: JobClaimer, clock: FakeClock, *, after: float) -> bool:
    clock.now += after
    return bool(reclaim(claimer))


@pytest.mark.django_db(transaction=True)
def test_worker_waits_longer_to_reclaim_jobs_after_database_outage(monkeypatch, clock) -> None:
    job_id = new_job()
    claim_one("owner")
    claimer = make_claimer(monkeypatch)
    claimer.record_database_error()
    assert not advance_and_reclaim(claimer, clock, after=0)
    expire(job_id)
    assert not advance_and_reclaim(claimer, clock, after=1.5)  # The owner may still be waiting to reconnect.
    assert not advance_and_reclaim(claimer, clock, after=1.4)
    assert advance_and_reclaim(claimer, clock, after=5) or advance_and_reclaim(claimer, clock, after=5)


@pytest.mark.django_db(transaction=True)
def test_workers_get_time_to_renew_leases_after_job_table_is_unlocked(
    harness: ProcessHarness, monkeypatch, clock
) -> None:
    """Owners cannot renew during a table lock, such as an index build, so they need time afterwards."""
    job_id = new_job()
    claim_one("owner")
    expire(job_id)
    claimer = make_claimer(monkeypatch)
    assert not advance_and_reclaim(claimer, clock, after=0)
    with harness.connect() as other_connection, other_connection.transaction():
        other_connection.execute("LOCK TABLE django_pgqueue_job IN SHARE MODE")
        for _ in range(5):
            with pytest.raises(OperationalError, match="lock timeout"):
                advance_and_reclaim(claimer, clock, after=10)
    assert not advance_and_reclaim(claimer, clock, after=10)
    assert not advance_and_reclaim(claimer, clock, after=2.9)
    assert advance_and_reclaim(claimer, clock, after=5)


@pytest.mark.django_db(transaction=True)
def test_expired_job_is_reclaimed_even_if_every_query_is_slow(monkeypatch, clock) -> None:
    job_id = new_job()
    claim_one("gone")
    expire(job_id)
    claimer = make_claimer(monkeypatch)
    for _ in range(10):
        if advance_and_reclaim(claimer, clock, after=5):
            return
        claimer.reclaimer.record_outage()
    pytest.fail("The expired job was never reclaimed.")


@pytest.mark.django_db(transaction=True)
def test_lock_timeout_does_not_lose_jobs_that_were_already_reclaimed(monkeypatch, clock) -> None:
    """A row error splits the batch in two, and the second half then hits a lock timeout."""
    jobs = new_jobs(4)
    for _ in jobs:
        claim_one("gone")
    for job_id in jobs:
        expire(job_id)
    claimer = make_claimer(monkeypatch)
    batch_sizes: list[int] = []

    def failing_reclaim(**kwargs: Any) -> list[Lease]:
        batch_sizes.append(len(kwargs["only_ids"]))
        if len(batch_sizes) == 1:
            raise InternalError("not these rows") from psycopg.errors.RaiseException()
        if len(batch_sizes) == 3:
            raise OperationalError("locked") from psycopg.errors.LockNotAvailable()
        return claim.reclaim(**kwargs)

    monkeypatch.setattr("django_pgqueue.worker.claimer.reclaim", failing_reclaim)
    assert not reclaim(claimer)
    clock.now += 10
    assert [lease.job_id for lease in reclaim(claimer)] == jobs[:2]
    assert batch_sizes == [4, 2, 2]


@pytest.mark.django_db(transaction=True)
def test_expired_jobs_are_reclaimed_in_priority_order(monkeypatch, clock) -> None:
    job_ids, urgent_id = new_jobs(9), new_job(priority=100)
    for lease in claim.claim(worker="gone", limit=10):
        expire(lease.job_id)
    claimer = make_claimer(monkeypatch)
    assert not reclaim(claimer, free_slots=0)
    clock.now += 1
    batches = [reclaim(claimer, free_slots=0, limit=2) for _ in range(5)]
    assert [lease.job_id for batch in batches for lease in batch] == [urgent_id, *job_ids]
    assert claimer.reclaimer.has_nothing_to_reclaim


@pytest.mark.django_db(transaction=True)
def test_busy_worker_does_not_reclaim_job_with_one_attempt_left(monkeypatch, clock) -> None:
    new_jobs(3, max_attempts=2)
    for lease in claim.claim(worker="gone", limit=3):
        expire(lease.job_id)
    claimer = make_claimer(monkeypatch)
    for _ in range(3):
        assert not reclaim(claimer, free_slots=0)
        clock.now += 10
    assert claimer.reclaimer.has_reclaimable_jobs
    assert len(reclaim(claimer, free_slots=2)) == 2


@pytest.mark.django_db(transaction=True)
def test_earlier_task_errors_do_not_delay_reclaiming_jobs(monkeypatch, clock) -> None:
    new_jobs(3)
    for lease in claim.claim(worker="gone", limit=3):
        consumer.fail(lease, ValueError(), delay=timedelta(0))
    for lease in claim.claim(worker="gone", limit=3):
        expire(lease.job_id)
    claimer = make_claimer(monkeypatch)
    assert not reclaim(claimer)
    clock.now += 1
    assert len(reclaim(claimer)) == 3


@pytest.mark.django_db(transaction=True)
def test_jobs_that_repeatedly_lose_their_lease_are_reclaimed_one_at_a_time(clock) -> None:
    job_ids = new_jobs(2)
    for take in (claim.claim, claim.reclaim):
        for lease in take(worker="gone", limit=2):
            expire(lease.job_id)
    registry = LeaseRegistry(threading.Event())
    claimer = JobClaimer(
        WorkerSettings(using="default", options=Options()),
        registry,
        UnimportableTaskTracker(),
        LiveWorkerCounts(),
    )
    assert not reclaim(claimer)
    clock.now += 1
    (first,) = reclaim(claimer)
    registry.add([make_claimed_job(first)])
    assert not reclaim(claimer)
    assert not claimer.reclaimer.has_reclaimable_jobs  # Ready jobs may use the other slots.
    assert claimer.reclaimer.has_nothing_to_reclaim  # A batch worker can exit if the outcome is never saved.
    registry.remove([first])  # Its outcome has been saved.
    assert claimer.reclaimer.has_reclaimable_jobs
    assert [lease.job_id for lease in (first, *reclaim(claimer))] == job_ids


@pytest.mark.django_db(transaction=True)
def test_one_statement_checks_for_both_kinds_of_expired_lease(monkeypatch, clock) -> None:
    last_attempt_id = new_job(max_attempts=1, queue="reports")
    new_job()
    claim.claim(worker="owner", limit=2)
    reclaimer, on_exhausted_jobs = make_claimer(monkeypatch).reclaimer, mock.Mock()
    for is_expired in (False, True):
        if is_expired:
            expire(last_attempt_id)
        clock.now += 4
        with CaptureQueriesContext(connection) as queries:
            reclaimer.scan_for_expired_leases_if_due(on_exhausted_jobs)
        assert sum(query["sql"] not in ("BEGIN", "COMMIT") for query in queries) == 1
        assert on_exhausted_jobs.called == is_expired
        assert reclaimer.has_nothing_to_reclaim


class FakeClock:
    """A monotonic clock that tests advance manually."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now
