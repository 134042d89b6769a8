"""Tests for heartbeats that run concurrently with fences, completions and cancellations."""

from datetime import timedelta

import pytest

from django_pgqueue import operations
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.models import Job, Rejection
from testproject.lab.waiting import until
from testproject.shop.models import Order
from tests.support.concurrency import WAIT_TIMEOUT, DatabaseThread, session
from tests.support.jobs import claim_one, new_job, new_jobs, row
from tests.support.leases import build_job_context, heartbeat_running

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

BLOCKS = ("fence", "complete")
both_blocks = pytest.mark.parametrize("block", BLOCKS)


@pytest.fixture
def context():
    new_job()
    return build_job_context(claim_one("A"))


def create_order(number="1", using="default"):
    Order.objects.using(using).create(number=number, customer="c", email="c@example.com", amount=1)


def get_order_numbers(using="default"):
    return set(Order.objects.using(using).values_list("number", flat=True))


@pytest.mark.slow
@both_blocks
def test_job_that_locks_its_own_row_does_not_block_the_heartbeat(block):
    """The fence is held for two lease durations, during which another job's lease is still renewed."""
    lease_time = timedelta(seconds=1.5)
    new_jobs(2)
    fenced, other = (
        build_job_context(lease)
        for lease in claim.claim(worker="A", size=ClaimSize(limit=2), lease=lease_time)
    )
    beats = []
    with heartbeat_running(fenced.claimed_job, other.claimed_job) as heartbeat:
        with getattr(fenced, block)():
            create_order()
            first = DatabaseThread(lambda: row(other.job_id).lease_until).result()

            def two_leases_later() -> bool:
                beats.append(fenced.claimed_job.validity.deadline)
                assert not fenced.lease_lost
                assert not other.lease_lost
                return read_committed_lease_expiry(other.job_id) - first > 2 * lease_time

            until(two_leases_later, "the other lease was renewed for two leases", within=WAIT_TIMEOUT)
            assert beats[-1] > beats[0]  # A "busy" verdict also extends the local deadline.
        assert heartbeat.service.busy_since is None or not fenced.lease_lost
        if block == "fence":
            fenced.check()
            renewed = row(fenced.job_id).lease_until
            until(
                lambda: row(fenced.job_id).lease_until > renewed,
                "the lease is renewed again",
                within=WAIT_TIMEOUT,
            )
            with fenced.complete():
                pass
    assert row(fenced.job_id).state == "done"
    assert get_order_numbers() == {"1"}
    assert not Rejection.objects.exists()


def read_committed_lease_expiry(job_id):
    with session() as second:
        return second.execute(
            "SELECT lease_until FROM django_pgqueue_job WHERE id = %s", [job_id]
        ).fetchone()[0]


def test_heartbeat_does_not_mistake_completed_job_for_a_lost_lease():
    """Heartbeats run before, during and after the commits of the completions."""
    new_jobs(60)
    contexts = [build_job_context(lease) for lease in claim.claim(worker="A", size=ClaimSize(limit=60))]
    with heartbeat_running(*[context.claimed_job for context in contexts], beat_seconds=0.001):
        for number, context in enumerate(contexts):
            with context.complete():
                create_order(str(number))
    assert {job.state for job in Job.objects.all()} == {"done"}
    assert not Rejection.objects.exists()
    assert [context.claimed_job.validity.is_lost for context in contexts] == [False] * 60


def test_every_heartbeat_reports_pending_cancellation():
    new_jobs(2)
    target, other = (build_job_context(lease) for lease in claim.claim(worker="A", size=ClaimSize(limit=2)))
    callbacks = []
    with heartbeat_running(target.claimed_job, other.claimed_job) as heartbeat:
        heartbeat._on_cancelled = lambda: callbacks.append(target.claimed_job.is_cancel_requested)
        first = other.claimed_job.validity.deadline
        until(lambda: other.claimed_job.validity.deadline > first, "a heartbeat has run", within=WAIT_TIMEOUT)
        assert callbacks == []
        operations.cancel(target.job_id)
        until(lambda: len(callbacks) > 1, "the cancellation is reported repeatedly", within=WAIT_TIMEOUT)
    assert set(callbacks) == {True}
    assert not other.claimed_job.is_cancel_requested
