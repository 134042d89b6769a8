"""Lease renewal never waits for a row lock, and distinguishes a locked row from a lost lease."""

import pytest
from django.db import connection, transaction

from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim, reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.models import Rejection
from testproject import consumer
from tests.support.concurrency import DatabaseThread, session
from tests.support.jobs import claim_one, expire, expire_and_reclaim, new_job, new_jobs, row

pytestmark = pytest.mark.django_db(transaction=True)

LOCK = "SELECT id FROM django_pgqueue_job WHERE id = %s FOR UPDATE"


@pytest.fixture
def short_lock_timeout():
    with connection.cursor() as cursor:
        cursor.execute("SET lock_timeout = '1s'")
    yield
    with connection.cursor() as cursor:
        cursor.execute("RESET lock_timeout")


def test_lease_renewal_skips_locked_job_and_renews_the_others(short_lock_timeout):
    job_ids = new_jobs(3)
    leases = claim.claim(worker="A", size=ClaimSize(limit=3))
    with session() as other:
        other.execute(LOCK, [job_ids[1]])
        reply = consumer.renew(leases)
    assert {key[0] for key in reply.renewed} == {job_ids[0], job_ids[2]}
    assert {key[0] for key in reply.busy} == {job_ids[1]}
    assert reply.lost == ()
    assert not Rejection.objects.exists()
    assert consumer.renew(leases).renewed == {lease.key for lease in leases}


def test_heartbeat_detects_lost_lease_even_if_job_row_is_locked(short_lock_timeout):
    new_job()
    lease = claim_one("A")
    newer = expire_and_reclaim(lease)
    with session() as other:
        other.execute(LOCK, [lease.job_id])
        reply = consumer.renew([lease, newer])
    assert [(item.lease.generation, item.verdict) for item in reply.lost] == [(1, Verdict.SUPERSEDED)]
    assert reply.busy == {newer.key}


def test_lease_renewal_skips_job_that_another_worker_is_reclaiming(short_lock_timeout):
    new_job()
    lease = claim_one("A")
    expire(lease.job_id)
    with transaction.atomic():
        reclaim.reclaim(worker="B")
        reply = DatabaseThread(lambda: consumer.renew([lease])).result()
        assert (reply.busy, reply.lost) == ({lease.key}, ())
    assert consumer.renew([lease]).lost[0].verdict == Verdict.SUPERSEDED


def test_lease_renewal_skips_job_that_is_being_completed(short_lock_timeout):
    new_job()
    lease = claim_one("A")
    with transaction.atomic():
        consumer.complete(lease)
        assert DatabaseThread(lambda: consumer.renew([lease])).result().busy == {lease.key}
    assert consumer.renew([lease]).lost[0].verdict == Verdict.NOT_RUNNING


def test_expired_lease_can_be_renewed_if_not_reclaimed():
    """A worker that resumes after a suspend can renew as long as the generation is unchanged."""
    new_job()
    lease = claim_one("A")
    expire(lease.job_id)
    assert consumer.renew([lease]).renewed == {lease.key}
    assert reclaim.reclaim(worker="B") == []
    assert row(lease.job_id).attempts == 1
