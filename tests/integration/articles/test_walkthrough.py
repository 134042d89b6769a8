"""Follow the first article on the package's job table: claims, leases, generations and rejected completions.

Race conditions are tested in tests/integration/races and query plans in tests/integration/plans.
"""

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Now

from django_pgqueue.constants import Verdict
from django_pgqueue.exceptions import LeaseLost
from django_pgqueue.jobs import claim, finish, outcomes, reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.maintenance import expire as maintenance_expire
from django_pgqueue.models import Job, Rejection
from testproject import consumer
from testproject.lab.scenarios.article_sql import GENERATION_COMPLETE
from testproject.shop.models import Order, Receipt
from tests.integration.articles.statements import ARTICLES_CLAIM
from tests.support.concurrency import backend_pid, session
from tests.support.jobs import claim_one, expire, expire_and_reclaim, new_job, new_jobs, only_rejection, row

pytestmark = pytest.mark.django_db(transaction=True)

ARTICLES_COMPLETION = GENERATION_COMPLETE.replace("lab_article_job", "django_pgqueue_job")


def database_now():
    with connection.cursor() as cursor:
        cursor.execute("SELECT clock_timestamp()")
        return cursor.fetchone()[0]


def test_article_sql_gives_documented_results_on_job_table():
    first, second = new_jobs(2)
    with session("manual-locker") as locker, connection.cursor() as cursor:
        locker.execute("SELECT id FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [first])
        cursor.execute(ARTICLES_CLAIM)
        assert cursor.fetchall() == [(second, 1)]
        locker.rollback()
        cursor.execute(ARTICLES_CLAIM)
        assert cursor.fetchall() == [(first, 1)]
        expire(first)
        cursor.execute(ARTICLES_CLAIM)
        assert cursor.fetchall() == [(first, 2)]
        changed = []
        for generation in (1, 2):
            cursor.execute(ARTICLES_COMPLETION, [first, generation])
            changed.append(cursor.rowcount)
    assert changed == [0, 1]


def test_only_new_owner_can_complete_reclaimed_job():
    job_id = new_job()
    old = claim_one("A")
    assert reclaim.reclaim(worker="B") == []  # The lease has not expired yet.

    newer = expire_and_reclaim(old)
    assert newer.key[:2] == (job_id, 2)
    assert consumer.complete(old, "old") == Verdict.SUPERSEDED
    assert (row(job_id).state, row(job_id).result) == ("running", None)
    assert consumer.complete(newer, "new") == Verdict.ACCEPTED
    assert (row(job_id).state, row(job_id).result) == ("done", "new")


def test_batch_completion_accepts_only_the_latest_claim_of_a_job():
    new_job()
    old = claim_one("A")
    newer = expire_and_reclaim(old)
    with transaction.atomic():
        accepted = finish.save_outcomes(
            [outcomes.AttemptOutcome.done(old), outcomes.AttemptOutcome.done(newer)], using="default"
        )
    assert list(accepted) == [newer.key]


def test_claim_updates_only_the_requested_number_of_jobs():
    new_jobs(10)
    for claimed in range(1, 4):
        assert len(claim.claim(worker="A", size=ClaimSize(limit=2))) == 2
        assert Job.objects.filter(state="running", generation=1, attempts=1).count() == claimed * 2
    assert Job.objects.filter(state="ready", generation=0, attempts=0).count() == 4


def test_claim_sets_generation_lease_deadline_and_worker():
    job_id = new_job()
    before = database_now()
    lease = claim_one("A", lease=timedelta(seconds=45))
    job = row(job_id)
    assert (job.state, job.generation, job.attempts, job.worker_ids) == ("running", 1, 1, ["A"])
    assert before + timedelta(seconds=45) <= job.lease_until <= database_now() + timedelta(seconds=45)
    assert lease.key[:2] == (job_id, 1)
    assert lease.claimed_at == job.last_attempted_at == job.started_at


def test_lease_deadline_counts_from_claim_not_from_transaction_start():
    """now() returns the transaction's start time, so a one-second lease based on it would already be expired."""
    new_job()
    duration = timedelta(seconds=1)
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute("SELECT now(), pg_sleep(1.2)")
            started = cursor.fetchone()[0]
        before = database_now()
        lease = claim_one(lease=duration)
        claimed_until = row(lease.job_id).lease_until
        assert claimed_until >= before + duration
        assert claimed_until - started > duration + timedelta(seconds=1)

        before = database_now()
        assert consumer.renew([lease]).renewed == {lease.key}
        assert row(lease.job_id).lease_until >= before + duration


def test_reclaim_sees_lease_that_expired_during_transaction():
    """With now() a reclaimer inside a transaction would miss leases that expired after its start."""
    job_id = new_job()
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute("SELECT now()")
        claim_one(lease=timedelta(milliseconds=1))
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_sleep(0.01)")
        assert Job.objects.expired().filter(lease_until__gt=Now() - timedelta(seconds=5)).exists()
        (lease,) = reclaim.reclaim(worker="B")
    assert lease.key[:2] == (job_id, 2)


def test_worker_can_complete_job_with_expired_lease_if_nobody_reclaimed_it():
    """As in the second article, the check compares the fencing token and ignores the expiry time."""
    new_job()
    lease = claim_one()
    expire(lease.job_id, ago=timedelta(hours=3))
    assert consumer.complete(lease, "late") == Verdict.ACCEPTED
    assert row(lease.job_id).result == "late"
    assert not Rejection.objects.exists()


def test_strict_lease_checking_rejects_completion_after_lease_expiry():
    """As in the first article, the check also requires lease_until > clock_timestamp()."""
    new_job()
    lease = claim_one()._replace(fencing="strict")
    expire(lease.job_id, ago=timedelta(seconds=5))
    assert consumer.complete(lease, "late") == Verdict.EXPIRED
    job = row(lease.job_id)
    assert (job.state, job.generation, job.result) == ("running", 1, None)
    rejection = only_rejection(lease.job_id)
    assert (rejection.verdict, rejection.seen_lease_until) == ("expired", job.lease_until)
    assert timedelta(seconds=5) <= rejection.late_by < timedelta(minutes=1)
    assert reclaim.reclaim(worker="B")[0].generation == 2


def test_repeated_completions_by_previous_worker_are_all_rejected():
    """Every repeated completion uses generation 1 and leaves the job unchanged."""
    new_job()
    old = claim_one("A")
    expire_and_reclaim(old)
    before = row(old.job_id)
    assert [consumer.complete(old) for _ in range(5)] == [Verdict.SUPERSEDED] * 5
    after = row(old.job_id)
    assert [getattr(before, f.attname) for f in Job._meta.fields] == [
        getattr(after, f.attname) for f in Job._meta.fields
    ]
    assert list(Rejection.objects.values_list("generation", flat=True)) == [1] * 5


def pay_and_complete(lease, order):
    """Record a payment and complete the job in one transaction. Roll back if the completion is rejected."""
    with transaction.atomic():
        Order.objects.filter(pk=order.pk).update(amount=F("amount") + 1)
        Receipt.objects.create(order=order, job_id=lease.job_id, generation=lease.generation, pdf="x.pdf")
        verdict = consumer.complete(lease)
        if verdict.is_rejection:
            raise LeaseLost(lease.job_id, lease.generation, verdict)


def test_rejected_completion_rolls_back_writes_and_records_rejection():
    order = Order.objects.create(number="1", amount=10)
    new_job()
    old = claim_one("A")
    newer = expire_and_reclaim(old)
    with pytest.raises(LeaseLost, match="generation 1 no longer owns job"):
        pay_and_complete(old, order)
    order.refresh_from_db()
    assert order.amount == 10
    assert not Receipt.objects.exists()
    rejection = only_rejection(old.job_id)
    assert (rejection.worker, rejection.generation, rejection.current_generation) == ("A", 1, 2)

    pay_and_complete(newer, order)
    order.refresh_from_db()
    assert order.amount == 11
    assert Receipt.objects.get().generation == 2


def test_completion_and_application_writes_commit_atomically():
    order = Order.objects.create(number="1", amount=10)
    job_id = new_job()
    lease = claim_one()
    state_sql = (
        "SELECT (SELECT state FROM django_pgqueue_job WHERE id = %s), (SELECT count(*) FROM shop_receipt)"
    )
    with session() as other:
        other.autocommit = True
        with transaction.atomic():
            pay_and_complete(lease, order)
            assert other.execute(state_sql, [job_id]).fetchone() == ("running", 0)
        assert other.execute(state_sql, [job_id]).fetchone() == ("done", 1)


def test_deferred_constraint_failure_rolls_back_completion():
    """The job stays running, so its worker can still record the failure."""
    job_id = new_job()
    lease = claim_one()
    with pytest.raises(Exception, match="shop_receipt_order_id"), transaction.atomic():
        assert consumer.complete(lease) == Verdict.ACCEPTED
        Receipt.objects.create(order_id=-1, job_id=job_id, generation=1, pdf="x.pdf")
    assert row(job_id).state == "running"
    assert consumer.fail(lease, ValueError("no such order")) == Verdict.ACCEPTED


def test_claim_leaves_no_open_transaction_or_row_lock():
    new_job()
    claim_one()
    with session() as other:
        (state,) = other.execute(
            "SELECT state FROM pg_stat_activity WHERE pid = %s", [backend_pid()]
        ).fetchone()
        assert state == "idle"
        assert len(other.execute("SELECT id FROM django_pgqueue_job FOR UPDATE NOWAIT").fetchall()) == 1


def test_worker_can_look_up_its_claimed_jobs_after_losing_the_database_reply():
    """After an uncertain commit, the worker reads its fencing token from the table instead of guessing it."""
    job_id = new_job()
    claim_one("A")  # The commit succeeds, but A does not receive the reply.
    params = {"known": set(), "lease": timedelta(seconds=30), "using": "default"}
    assert claim.find_orphaned_leases(worker="B", **params) == []
    (found,) = claim.find_orphaned_leases(worker="A", **params)
    assert found.key[:2] == (job_id, 1)
    assert claim.find_orphaned_leases(worker="A", **{**params, "known": {found.key}}) == []
    assert consumer.complete(found) == Verdict.ACCEPTED


def test_job_that_kills_workers_stops_at_max_attempts():
    """Reclaims count as attempts, and maintenance fails the job when none are left."""
    job_id = new_job(max_attempts=3)
    claim_one("A")
    for generation in (2, 3):
        expire(job_id)
        assert reclaim.reclaim(worker="B")[0].generation == generation
    expire(job_id)
    assert reclaim.reclaim(worker="B") == []
    assert [job.state for job in maintenance_expire.finalize_exhausted_jobs()] == ["failed"]
    assert (row(job_id).state, row(job_id).attempts, row(job_id).generation) == ("failed", 3, 3)
