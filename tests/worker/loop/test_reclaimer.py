"""Tests for reclaiming or finishing jobs with expired leases."""

import threading
from datetime import timedelta

import pytest
from django.db import OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import operations
from django_pgqueue.conf import Options
from django_pgqueue.jobs import claim
from django_pgqueue.jobs import reclaim as jobs_reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.policies.queues import QueueSelector
from django_pgqueue.worker.attempt.loader import UnimportableTaskTracker
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.loop.claimer import JobClaimer
from django_pgqueue.worker.loop.planning import ClaimAction, ClaimPlan, ClaimSnapshot, plan_claim
from django_pgqueue.worker.loop.reclaimer import ExpiredLeaseReclaimer
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import LiveWorkerCounts
from testproject import consumer
from tests.support.concurrency import session
from tests.support.harness import ProcessHarness
from tests.support.jobs import claim_one, expire, new_job, new_jobs, row
from tests.worker.factories import make_claimed_job


def make_reclaimer(
    registry: LeaseRegistry | None = None, queues: list[str] | None = None
) -> ExpiredLeaseReclaimer:
    return ExpiredLeaseReclaimer(
        WorkerSettings(using="default", options=Options(), id="A", queues=queues),
        LeaseRegistry(threading.Event()) if registry is None else registry,
        QueueSelector(queues, frozenset(), using="default"),
    )


@pytest.mark.django_db(transaction=True)
def test_job_with_expired_lease_is_reclaimed_only_after_a_grace_period(monkeypatch) -> None:
    clock = FakeClock()
    monkeypatch.setattr("django_pgqueue.jobs.reclaim.time", clock)
    monkeypatch.setattr("django_pgqueue.worker.loop.reclaimer.time", clock)
    job_id = new_job()
    lease = claim_one("owner")
    reclaimer = make_reclaimer()
    for seconds, after_an_outage in ((0.5, False), (3.0, True)):
        expire(job_id)
        if after_an_outage:
            reclaimer.record_outage()
        clock.now += 10
        assert reclaim(reclaimer) == []
        clock.now += seconds - 0.1
        assert reclaim(reclaimer) == []
        assert 0 < reclaimer.seconds_until_wakeup <= 0.11
        assert consumer.renew([lease]).renewed  # The owner renews within the grace period.
        clock.now += 10
        assert reclaim(reclaimer) == []
        assert reclaimer.is_idle
    expire(job_id)
    clock.now += 10
    assert reclaim(reclaimer) == []
    clock.now += 10
    assert [(taken.job_id, taken.generation) for taken in reclaim(reclaimer)] == [(job_id, 2)]


@pytest.mark.django_db(transaction=True)
def test_expired_job_is_still_reclaimed_after_slow_database_response(clock) -> None:
    """Otherwise a batch worker would exit without running the job."""
    new_job()
    expire(claim_one("owner").job_id)
    reclaimer = make_reclaimer()
    assert not advance_and_reclaim(reclaimer, clock, after=0)
    reclaimer.record_outage()
    assert not reclaimer.is_idle
    assert advance_and_reclaim(reclaimer, clock, after=5) or advance_and_reclaim(reclaimer, clock, after=5)
    assert reclaimer.is_idle


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """Replace the reclaimer's clock with a FakeClock."""
    clock = FakeClock()
    monkeypatch.setattr("django_pgqueue.jobs.reclaim.time", clock)
    monkeypatch.setattr("django_pgqueue.worker.loop.reclaimer.time", clock)
    return clock


def reclaim(reclaimer: ExpiredLeaseReclaimer, free_slots: int = 5, limit: int = 5) -> list[Lease]:
    reclaimer.scan_if_due()
    snapshot = ClaimSnapshot(
        slots=5,
        free_slots=free_slots,
        prefetch=limit - free_slots,
        max_prefetch=limit,
        expired_job=reclaimer.next_job,
    )
    plan = plan_claim(snapshot)
    return reclaimer.reclaim(plan.limit) if plan.action is ClaimAction.RECLAIM else []


def advance_and_reclaim(reclaimer: ExpiredLeaseReclaimer, clock: FakeClock, *, after: float) -> bool:
    clock.now += after
    return bool(reclaim(reclaimer))


@pytest.mark.django_db(transaction=True)
def test_worker_waits_longer_to_reclaim_jobs_after_database_outage(clock) -> None:
    job_id = new_job()
    claim_one("owner")
    reclaimer = make_reclaimer()
    reclaimer.record_outage()
    assert not advance_and_reclaim(reclaimer, clock, after=0)
    expire(job_id)
    assert not advance_and_reclaim(
        reclaimer, clock, after=1.5
    )  # The owner may still be waiting to reconnect.
    assert not advance_and_reclaim(reclaimer, clock, after=1.4)
    assert advance_and_reclaim(reclaimer, clock, after=5) or advance_and_reclaim(reclaimer, clock, after=5)


@pytest.mark.django_db(transaction=True)
def test_workers_get_time_to_renew_leases_after_job_table_is_unlocked(harness: ProcessHarness, clock) -> None:
    """Owners cannot renew during a table lock, such as an index build, so they need time afterwards."""
    job_id = new_job()
    claim_one("owner")
    expire(job_id)
    reclaimer = make_reclaimer()
    assert not advance_and_reclaim(reclaimer, clock, after=0)
    with harness.connect() as other_connection, other_connection.transaction():
        other_connection.execute("LOCK TABLE django_pgqueue_job IN SHARE MODE")
        for _ in range(5):
            with pytest.raises(OperationalError, match="lock timeout"):
                advance_and_reclaim(reclaimer, clock, after=10)
    assert not advance_and_reclaim(reclaimer, clock, after=10)
    assert not advance_and_reclaim(reclaimer, clock, after=2.9)
    assert advance_and_reclaim(reclaimer, clock, after=5)


@pytest.mark.django_db(transaction=True)
def test_scan_of_a_worker_that_holds_jobs_does_not_wait_for_a_table_lock() -> None:
    new_job()
    registry = LeaseRegistry(threading.Event())
    registry.add([make_claimed_job(claim_one("A"))])
    with session() as other, connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = '10s'")  # Fail instead of hanging.
        other.execute("LOCK TABLE django_pgqueue_job")
        with pytest.raises(OperationalError, match="lock timeout"):
            make_reclaimer(registry).scan_if_due()


@pytest.mark.django_db(transaction=True)
def test_grace_period_starts_only_after_the_jobs_row_is_unlocked(clock) -> None:
    """The owner cannot renew the lease while another transaction locks the row."""
    new_job()
    expire(claim_one("owner").job_id)
    reclaimer = make_reclaimer()
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job FOR NO KEY UPDATE")
        assert not advance_and_reclaim(reclaimer, clock, after=0)
    assert not advance_and_reclaim(reclaimer, clock, after=10)
    assert advance_and_reclaim(reclaimer, clock, after=1)


@pytest.mark.django_db(transaction=True)
def test_expired_job_is_reclaimed_even_if_every_query_is_slow(clock) -> None:
    job_id = new_job()
    claim_one("gone")
    expire(job_id)
    reclaimer = make_reclaimer()
    for _ in range(10):
        if advance_and_reclaim(reclaimer, clock, after=5):
            return
        reclaimer.record_outage()
    pytest.fail("The expired job was never reclaimed.")


@pytest.mark.django_db(transaction=True)
def test_expired_jobs_are_reclaimed_in_priority_order(clock) -> None:
    job_ids, urgent_id = new_jobs(9), new_job(priority=100)
    for lease in claim.claim(worker="gone", size=ClaimSize(limit=10)):
        expire(lease.job_id)
    reclaimer = make_reclaimer()
    assert not reclaim(reclaimer, free_slots=0)
    clock.now += 1
    batches = [reclaim(reclaimer, free_slots=0, limit=2) for _ in range(5)]
    assert [lease.job_id for batch in batches for lease in batch] == [urgent_id, *job_ids]
    assert reclaimer.is_idle


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "columns",
    [{"max_attempts": 2}, {"max_attempts": 3, "expires_at": "2999-01-01T00:00Z"}],
    ids=["one attempt left", "reserved"],
)
def test_busy_worker_does_not_reclaim_job_that_cannot_spare_an_attempt(clock, columns) -> None:
    new_jobs(3, **columns)
    for lease in claim.claim(worker="gone", size=ClaimSize(limit=3, free_slots=0, may_reserve=True)):
        expire(lease.job_id)
    reclaimer = make_reclaimer()
    for _ in range(3):
        assert not reclaim(reclaimer, free_slots=0)
        clock.now += 10
    assert reclaimer.next_job
    assert len(reclaim(reclaimer, free_slots=2)) == 2


@pytest.mark.django_db(transaction=True)
def test_earlier_task_errors_do_not_delay_reclaiming_jobs(clock) -> None:
    new_jobs(3)
    for lease in claim.claim(worker="gone", size=ClaimSize(limit=3)):
        consumer.fail(lease, ValueError(), delay=timedelta(0))
    for lease in claim.claim(worker="gone", size=ClaimSize(limit=3)):
        expire(lease.job_id)
    reclaimer = make_reclaimer()
    assert not reclaim(reclaimer)
    clock.now += 1
    assert len(reclaim(reclaimer)) == 3


def lose_two_leases(job_count: int) -> None:
    expire(*(lease.job_id for lease in claim.claim(worker="gone", size=ClaimSize(limit=job_count))))
    expire(*(lease.job_id for lease in jobs_reclaim.reclaim(worker="gone", limit=job_count)))


@pytest.mark.django_db(transaction=True)
def test_jobs_that_repeatedly_lose_their_lease_are_reclaimed_one_at_a_time(clock) -> None:
    job_ids = new_jobs(2)
    lose_two_leases(2)
    registry = LeaseRegistry(threading.Event())
    reclaimer = make_reclaimer(registry)
    assert not reclaim(reclaimer)
    clock.now += 1
    (first,) = reclaim(reclaimer)
    registry.add([make_claimed_job(first)])
    assert not reclaim(reclaimer)
    assert not reclaimer.next_job  # Ready jobs may use the other slots.
    assert reclaimer.is_idle  # A batch worker can exit if the outcome is never saved.
    registry.remove([first])  # Its outcome has been saved.
    assert reclaimer.next_job
    assert [lease.job_id for lease in (first, *reclaim(reclaimer))] == job_ids


def create_suspects(*queues: str) -> list[Lease]:
    """Reclaim one job per queue name after its second lost lease."""
    for queue in queues:
        new_job(queue=queue)
    lose_two_leases(len(queues))
    return jobs_reclaim.reclaim(worker="stopping", limit=len(queues))


def claim_ready_jobs(registry: LeaseRegistry, slots: int = 5) -> list[Lease]:
    settings = WorkerSettings(using="default", options=Options(), id="A")
    claimer = JobClaimer(settings, registry, UnimportableTaskTracker(), LiveWorkerCounts())
    with transaction.atomic():
        leases = claimer.claim(ClaimPlan(ClaimAction.CLAIM, slots, slots))
    registry.add([make_claimed_job(lease) for lease in leases])
    return leases


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "queues", [("default", "default"), ("limited", "limited"), ("default", "limited")], ids=str
)
@pytest.mark.parametrize(
    "requeue",
    [
        pytest.param(consumer.release, id="release"),
        pytest.param(
            lambda lease: operations.revoke_lease(lease.job_id, generation=lease.generation), id="revoke"
        ),
        pytest.param(lambda lease: consumer.fail(lease, ValueError(), delay=timedelta(0)), id="retry"),
    ],
)
def test_suspects_that_return_to_their_queue_are_claimed_one_at_a_time(queues, requeue) -> None:
    operations.set_queue_concurrency("limited", 5)
    suspects = create_suspects(*queues)
    for lease in suspects:
        requeue(lease)
    registry = LeaseRegistry(threading.Event())
    (first,) = claim_ready_jobs(registry)
    healthy_id = new_job()
    assert [lease.job_id for lease in claim_ready_jobs(registry, slots=1)] == [healthy_id]
    assert claim_ready_jobs(registry) == []
    registry.remove([first])
    (second,) = claim_ready_jobs(registry)
    assert {first.job_id, second.job_id} == {lease.job_id for lease in suspects}


@pytest.mark.django_db(transaction=True)
def test_suspect_is_not_reclaimed_while_the_worker_runs_a_released_suspect(clock) -> None:
    released, expired = create_suspects("default", "default")
    consumer.release(released)
    expire(expired.job_id)
    registry = LeaseRegistry(threading.Event())
    reclaimer = make_reclaimer(registry)
    running = claim_ready_jobs(registry)
    assert not any(advance_and_reclaim(reclaimer, clock, after=10) for _ in range(3))
    registry.remove(running)
    assert [lease.job_id for lease in reclaim(reclaimer)] == [expired.job_id]


@pytest.mark.django_db(transaction=True)
def test_manual_retry_ends_isolation() -> None:
    (lease,) = create_suspects("default")
    consumer.fail(lease, ValueError(), delay=None)
    operations.retry(lease.job_id)
    assert (lease.needs_isolation, claim_one().needs_isolation) == (True, None)


@pytest.mark.django_db(transaction=True)
def test_scan_takes_one_statement_while_no_lease_has_expired(clock) -> None:
    new_job(max_attempts=1, queue="reports")
    new_job()
    claim.claim(worker="owner", size=ClaimSize(limit=2))
    reclaimer = make_reclaimer()
    with CaptureQueriesContext(connection) as queries:
        reclaimer.scan_if_due()
        assert reclaimer.finalize_exhausted_jobs() == []
    assert len(queries) == 1
    assert reclaimer.is_idle


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("queue", ["default", "paused", "not served"])
@pytest.mark.parametrize(("had_outage", "grace_seconds"), [(False, 0.5), (True, 3.0)])
def test_exhausted_job_of_any_queue_fails_after_the_same_grace_period(
    clock, queue, had_outage, grace_seconds
) -> None:
    exhausted_id, retryable_id = new_job(max_attempts=1, queue=queue), new_job(queue=queue)
    claim.claim(worker="gone", size=ClaimSize(limit=2))
    expire(exhausted_id, retryable_id)
    operations.pause_queue("paused")
    reclaimer = make_reclaimer(queues=["default", "paused"])
    if had_outage:
        reclaimer.record_outage()
    for seconds in (0, grace_seconds - 0.25):
        assert not advance_and_reclaim(reclaimer, clock, after=seconds)
        assert (reclaimer.finalize_exhausted_jobs(), reclaimer.is_idle) == ([], False)
    clock.now += 0.25
    assert [lease.job_id for lease in reclaim(reclaimer)] == ([retryable_id] if queue == "default" else [])
    assert [(job.job_id, job.state) for job in reclaimer.finalize_exhausted_jobs()] == [
        (exhausted_id, "failed")
    ]
    assert reclaimer.is_idle


@pytest.mark.django_db(transaction=True)
def test_exhausted_jobs_are_finished_in_batches_without_waiting_for_another_scan(monkeypatch, clock) -> None:
    monkeypatch.setattr("django_pgqueue.worker.loop.reclaimer.EXHAUST_BATCH", 2)
    job_ids = new_jobs(4, max_attempts=1)
    own, *_ = claim.claim(worker="A", size=ClaimSize(limit=4))
    expire(*job_ids)
    registry = LeaseRegistry(threading.Event())
    registry.add([make_claimed_job(own)])
    reclaimer = make_reclaimer(registry)
    for seconds in (0, 1):
        advance_and_reclaim(reclaimer, clock, after=seconds)
    assert (len(reclaimer.finalize_exhausted_jobs()), reclaimer.seconds_until_wakeup) == (2, 0)
    assert (len(reclaimer.finalize_exhausted_jobs()), reclaimer.is_idle) == (1, True)
    assert row(own.job_id).state == "running"


class FakeClock:
    """A monotonic clock that tests advance manually."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now
