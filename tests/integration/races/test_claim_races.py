"""Concurrent claims: SKIP LOCKED, rollbacks, interrupted transactions and many threads."""

from collections import Counter

import psycopg
import pytest
from django.db import connection, transaction
from django.db.utils import OperationalError

from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim, outcomes, reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.maintenance.promote import promote_due_jobs
from django_pgqueue.models import Failure, Job, Rejection
from testproject import consumer
from tests.support.concurrency import DatabaseThread, run_concurrently, session, wait_until_blocked
from tests.support.jobs import claim_one, expire, new_job, new_jobs, row, save_outcome_batch

pytestmark = pytest.mark.django_db(transaction=True)

LOCK = "SELECT id FROM django_pgqueue_job WHERE id = %s FOR UPDATE"


def test_claim_skips_locked_job():
    first, second = new_jobs(2)
    with session("locker") as locker:
        locker.execute(LOCK, [first])

        lease = claim_one()
        assert (lease.job_id, lease.generation) == (second, 1)
        assert claim.claim(worker="A") == []

        locker.rollback()
        lease = claim_one()
        assert (lease.job_id, lease.generation) == (first, 1)


def test_later_jobs_are_claimed_while_first_job_stays_locked():
    first, *others = new_jobs(4)
    with session("locker") as locker:
        locker.execute(LOCK, [first])
        assert [claim_one().job_id for _ in others] == others


def test_rolled_back_claim_leaves_job_unchanged_and_claimable():
    job_id = new_job()
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        assert claim_one("A").generation == 1
        raise ZeroDivisionError

    job = row(job_id)
    assert (job.state, job.generation, job.attempts, job.worker_ids) == ("ready", 0, 0, [])
    assert job.lease_until is job.started_at is job.last_attempted_at is None
    lease = claim_one("B")
    assert (lease.job_id, lease.generation, lease.worker_ids) == (job_id, 1, ["B"])


def test_uncommitted_claim_hides_job_from_other_workers():
    job_id = new_job()
    with transaction.atomic():
        assert claim_one("A").job_id == job_id
        assert DatabaseThread(lambda: claim.claim(worker="B")).result() == []
        assert DatabaseThread(lambda: reclaim.reclaim(worker="B")).result() == []
    assert DatabaseThread(lambda: claim.claim(worker="B")).result() == []


def test_rolled_back_reclaim_records_no_failure():
    job_id = new_job()
    claim_one()
    expire(job_id)
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        assert reclaim.reclaim(worker="B")[0].generation == 2
        raise ZeroDivisionError
    assert not Failure.objects.exists()
    assert row(job_id).generation == 1
    assert reclaim.reclaim(worker="C")[0].generation == 2


@pytest.mark.parametrize("interrupt_sql", ["pg_cancel_backend(%s)", "pg_terminate_backend(%s, 10000)"])
def test_interrupted_claim_transaction_frees_job_for_other_workers(interrupt_sql):
    job_id = new_job()

    def claim_and_hang():
        try:
            with transaction.atomic():
                leases.append(claim_one("A"))
                with connection.cursor() as cursor:
                    cursor.execute("SELECT pg_advisory_lock(1)")  # Simulates a claim that hangs.
        except OperationalError as error:
            return type(error.__cause__)

    leases = []
    with session("gatekeeper") as blocker:
        blocker.execute("SELECT pg_advisory_lock(1)")
        claimer = DatabaseThread(claim_and_hang)
        wait_until_blocked(claimer.pid)
        assert [lease.job_id for lease in leases] == [job_id]
        assert claim.claim(worker="B") == []

        with connection.cursor() as cursor:
            cursor.execute(f"SELECT {interrupt_sql}", [claimer.pid])
        error_class = claimer.result()
        blocker.execute("SELECT pg_advisory_unlock(1)")

    assert issubclass(error_class, psycopg.OperationalError)
    lease = claim_one("B")
    assert (lease.job_id, lease.generation, lease.worker_ids) == (job_id, 1, ["B"])


def test_concurrent_reclaims_take_each_expired_job_once():
    job_ids = new_jobs(40)
    claim.claim(worker="A", size=ClaimSize(limit=40))
    expire(*job_ids)
    batches = run_concurrently(*[lambda: reclaim.reclaim(worker="B", limit=25) for _ in range(3)])
    keys = [lease.key[:2] for batch in batches for lease in batch]
    assert sorted(keys) == [(job_id, 2) for job_id in job_ids]
    assert Failure.objects.filter(kind="lease_expired", generation=1).count() == 40


def test_lease_with_uncommitted_renewal_is_not_reclaimed():
    """The reclaimer skips the locked row, and after the renewal's commit the lease is not expired."""
    job_id = new_job()
    lease = claim_one()
    expire(job_id)
    with transaction.atomic():
        assert consumer.renew([lease]).renewed == {lease.key}
        assert DatabaseThread(lambda: reclaim.reclaim(worker="B")).result() == []
    assert reclaim.reclaim(worker="B") == []


def test_concurrent_workers_mark_each_due_scheduled_job_ready_once():
    new_jobs(300, state="scheduled")
    assert sum(run_concurrently(*[lambda: promote_due_jobs(limit=200) for _ in range(3)])) == 300
    assert not Job.objects.exclude(state="ready").exists()


def test_concurrent_workers_never_claim_the_same_job_at_once():
    job_ids = new_jobs(2000)

    def work():
        started = []
        while batch := claim.claim(worker="w", size=ClaimSize(limit=16)):
            started += [lease.key[:2] for lease in batch]
            # Release every third job once, so that its generation differs from its attempt count.
            to_release = [item for item in batch if item.job_id % 3 == 0 and item.generation == 1]
            done = [outcomes.AttemptOutcome.done(item) for item in batch if item not in to_release]
            replies = save_outcome_batch(
                [outcomes.AttemptOutcome.released(item) for item in to_release] + done
            )
            assert {reply.verdict for reply in replies} == {Verdict.ACCEPTED}
        return started

    starts = Counter(key for started in run_concurrently(*[work] * 8) for key in started)

    released_ids = {job_id for job_id in job_ids if job_id % 3 == 0}
    assert set(starts.values()) == {1}
    assert set(starts) == {(job_id, 1) for job_id in job_ids} | {(job_id, 2) for job_id in released_ids}
    rows = Job.objects.values_list("id", "state", "generation", "attempts")
    assert set(rows) == {(job_id, "done", 2 if job_id in released_ids else 1, 1) for job_id in job_ids}
    assert not Rejection.objects.exists()


def test_claim_does_not_wait_for_any_row_lock_mode():
    job_ids = new_jobs(4)
    with session("locker") as locker:
        for job_id, strength in zip(job_ids, ("UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE"), strict=True):
            locker.execute(f"SELECT id FROM django_pgqueue_job WHERE id = %s FOR {strength}", [job_id])
        with connection.cursor() as cursor:
            cursor.execute("SET lock_timeout = '1s'")
        try:
            assert claim.claim(worker="A", size=ClaimSize(limit=4)) == []
        finally:
            with connection.cursor() as cursor:
                cursor.execute("RESET lock_timeout")
    assert len(claim.claim(worker="A", size=ClaimSize(limit=4))) == 4
