"""Tests for lease renewal and transaction conflicts while a fenced block locks the job's row."""

from contextlib import suppress
from datetime import timedelta

import pytest
from asgiref.sync import sync_to_async
from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import LeaseLost, task
from django_pgqueue.jobs import fence, reclaim
from django_pgqueue.jobs.running.guards import MAX_UNCOUNTED_CONFLICTS
from django_pgqueue.models import Event, Failure, Job, Rejection
from django_pgqueue.testing import run_jobs
from testproject import consumer
from testproject.lab.waiting import until
from testproject.shop.models import Order
from tests.support.concurrency import DatabaseThread, session, wait_until_blocked
from tests.support.database_faults import inject_insert_conflicts
from tests.support.jobs import LONG, claim_one, expire, new_job, only_rejection, row
from tests.support.leases import build_job_context, heartbeat_running

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

for_each_fencing_mode = pytest.mark.parametrize("fencing", ["token", "strict"])


def short_lease_context(fencing="strict", *, may_expire_early=False):
    """Return a context whose lease expires soon but has a long duration once renewed."""
    new_job()
    # A strict lease must still be valid when the test enters its block.
    seconds = 0.3 if may_expire_early or fencing == "token" else 1.2
    lease = claim_one("A", lease=timedelta(seconds=seconds))
    return build_job_context(lease._replace(fencing=fencing, duration=LONG))


def create_order(number="1"):
    Order.objects.create(number=number, customer="c", email="c@example.com", amount=1)


def order_numbers():
    return set(Order.objects.values_list("number", flat=True))


def wait_for_lease_expiry(context):
    until(lambda: Job.objects.expired().filter(pk=context.job_id).exists(), "the lease has run out")


def reclaim_in_thread():
    return DatabaseThread(lambda: reclaim.reclaim(worker="B")).result()


# Blocks that are longer than the lease


@for_each_fencing_mode
def test_completion_that_takes_longer_than_lease_succeeds(fencing):
    context = short_lease_context(fencing)
    with context.complete("late"):
        create_order()
        wait_for_lease_expiry(context)
        with context.fence():  # The outer block already holds the row lock.
            create_order("2")
    assert (row(context.job_id).state, row(context.job_id).result) == ("done", "late")
    assert order_numbers() == {"1", "2"}
    assert not Rejection.objects.exists()


@task(transactional=True, takes_context=True, fencing="strict", lease=timedelta(seconds=1))
def charge_slowly(context):
    create_order()
    wait_for_lease_expiry(context)
    return "late"


def test_transactional_task_can_run_longer_than_its_lease():
    job_id = int(charge_slowly.enqueue().id)
    call_command("runworker", "--batch", "--lease", "1", verbosity=0)
    assert (row(job_id).state, row(job_id).generation, row(job_id).result) == ("done", 1, "late")
    assert order_numbers() == {"1"}
    assert not Rejection.objects.exists()


@for_each_fencing_mode
def test_worker_keeps_job_if_transaction_outlasts_the_lease(fencing):
    context = short_lease_context(fencing)
    with context.fence():
        wait_for_lease_expiry(context)
    assert reclaim_in_thread() == []
    assert not context.lease_lost
    with context.complete():
        create_order()
    assert row(context.job_id).state == "done"


@pytest.mark.slow
@for_each_fencing_mode
@pytest.mark.parametrize("block", ["fence", "complete"])
def test_worker_keeps_job_after_long_transaction_rolls_back(block, fencing):
    """A renewal inside the block would be rolled back with the block's writes."""
    context = short_lease_context(fencing)
    with suppress(ZeroDivisionError), getattr(context, block)():
        create_order()
        wait_for_lease_expiry(context)
        raise ZeroDivisionError
    assert reclaim_in_thread() == []
    assert order_numbers() == set()


def test_lease_is_renewed_when_long_outer_transaction_commits():
    new_job()
    context = build_job_context(claim_one("A", lease=timedelta(seconds=1)))
    with transaction.atomic():
        with context.fence():
            create_order()
        wait_for_lease_expiry(context)
        before = row(context.job_id).lease_until
    assert row(context.job_id).lease_until > before + timedelta(seconds=1)


def test_saving_result_of_slow_side_effect_renews_the_lease():
    context = short_lease_context("token")
    context.once("mail", lambda: wait_for_lease_expiry(context))
    assert reclaim_in_thread() == []


def test_short_transaction_does_not_renew_the_lease():
    new_job()
    context = build_job_context(claim_one("A", lease=LONG))
    with (
        CaptureQueriesContext(
            connection,
        ) as queries,
        context.fence(),
    ):
        pass
    assert [query["sql"].split()[0] for query in queries] == ["BEGIN", "WITH", "COMMIT"]


def test_heartbeat_does_not_report_lost_lease_while_job_locks_its_row():
    """With a process pool, the row lock is the parent's only evidence of the child's fence."""
    context = short_lease_context()
    heartbeat_context = build_job_context(context.claimed_job.lease)
    with context.fence(), heartbeat_running(heartbeat_context.claimed_job):
        wait_for_lease_expiry(context)
        previous_deadline = heartbeat_context.claimed_job.validity.deadline
        until(
            lambda: heartbeat_context.claimed_job.validity.deadline > previous_deadline,
            "the next heartbeat",
        )
        assert not heartbeat_context.lease_lost
    assert not Rejection.objects.exists()


def test_strict_lease_checking_rejects_renewal_of_expired_lease():
    context = short_lease_context(may_expire_early=True)
    wait_for_lease_expiry(context)
    assert [reply.verdict for reply in consumer.renew([context.claimed_job.lease]).lost] == ["expired"]


@pytest.mark.parametrize("block", ["fence", "complete"])
def test_strict_lease_checking_detects_expiry_while_waiting_for_row_lock(block):
    """The row is unchanged, so PostgreSQL does not recheck conditions evaluated before the wait."""
    context = short_lease_context(may_expire_early=True)

    def enter():
        with getattr(context, block)():
            pytest.fail("the block was entered")

    with session() as second:
        second.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [context.job_id])
        waiting = DatabaseThread(enter)
        wait_until_blocked(waiting.pid)
        wait_for_lease_expiry(context)
        second.rollback()
        with pytest.raises(LeaseLost) as caught:
            waiting.result()
    assert caught.value.verdict == only_rejection(context.job_id).verdict == "expired"


# Conflicts with other transactions


def test_concurrent_renewal_does_not_fail_serializable_completion():
    """Simulate a heartbeat when the default isolation level is SERIALIZABLE."""
    new_job()
    context = build_job_context(claim_one("A"))

    def enter():
        with connection.cursor() as cursor:
            cursor.execute("SET default_transaction_isolation = 'serializable'")
        with context.complete():
            create_order()

    with session() as second:
        second.execute("UPDATE django_pgqueue_job SET lease_until = lease_until + interval '1 s'")
        waiting = DatabaseThread(enter)
        wait_until_blocked(waiting.pid)
        second.commit()
        waiting.result()
    assert (row(context.job_id).state, order_numbers()) == ("done", {"1"})


@task(takes_context=True, max_attempts=2)
def write_in_a_block(context, block):
    with getattr(context, block)():
        create_order()


@task(transactional=True, max_attempts=2)
def write_in_a_transaction():
    create_order()


@task(takes_context=True, max_attempts=2)
async def awrite_in_a_block(context, block):
    await sync_to_async(write_in_a_block.func)(context, block)


def run_until_finished(job_id):
    """Run a worker until the job finishes, skipping retry delays."""
    while row(job_id).state in ("ready", "scheduled"):
        Job.objects.filter(pk=job_id).update(run_after="2020-01-01T00:00Z")
        call_command("runworker", "--batch", verbosity=0)
    return row(job_id)


@pytest.mark.slow
@pytest.mark.parametrize("code", ["40001", "40P01"], ids=["serialization", "deadlock"])
@pytest.mark.parametrize(
    ("job_task", "args"),
    [
        (write_in_a_block, ["complete"]),
        (write_in_a_block, ["fence"]),
        (write_in_a_transaction, []),
        (awrite_in_a_block, ["complete"]),
    ],
    ids=["complete", "fence", "transactional", "async"],
)
def test_conflict_in_lease_checked_transaction_does_not_use_up_an_attempt(job_task, args, code):
    job_id = int(job_task.enqueue(*args).id)
    with inject_insert_conflicts("shop_order", times=2, code=code):
        job = run_until_finished(job_id)
    assert (job.state, job.attempts, job.generation, order_numbers()) == ("done", 1, 3, {"1"})
    assert not Failure.objects.exists()
    assert list(Event.objects.order_by("id").values_list("generation", "kind", "note")) == [
        (1, "conflict", "a conflict"),
        (2, "conflict", "a conflict"),
    ]


@pytest.mark.parametrize(("max_attempts", "outcome"), [(1, "failed"), (2, "released")])
def test_run_jobs_postpones_after_a_conflict_only_if_the_job_may_run_again(max_attempts, outcome):
    write_in_a_block.using(max_attempts=max_attempts).enqueue("complete")
    with inject_insert_conflicts("shop_order", times=1):
        assert run_jobs(raise_errors=False)[0].outcome == outcome


@pytest.mark.slow
def test_attempt_fails_after_too_many_transaction_conflicts():
    job_id = int(write_in_a_transaction.enqueue().id)
    Job.objects.update(attempts=1)  # The last attempt remains.
    with inject_insert_conflicts("shop_order", times=1000):
        job = run_until_finished(job_id)
    assert (job.state, job.attempts, job.generation) == ("failed", 2, MAX_UNCOUNTED_CONFLICTS + 1)
    assert Failure.objects.get().exception_class == "django.db.utils.OperationalError"
    assert Event.objects.filter(kind="conflict").count() == MAX_UNCOUNTED_CONFLICTS


@task(max_attempts=2)
def write_in_a_plain_transaction():
    with transaction.atomic():
        create_order()


@task(takes_context=True, max_attempts=2)
def write_after_a_fence(context):
    with suppress(OperationalError), context.fence():
        create_order()
    create_order()


@task(takes_context=True, max_attempts=2)
def write_after_the_commit(context):
    with context.fence():
        transaction.on_commit(create_order)


@pytest.mark.parametrize(
    "job_task", [write_in_a_plain_transaction, write_after_a_fence, write_after_the_commit]
)
def test_conflict_in_ordinary_transaction_fails_the_attempt(job_task):
    """The task may already have had other side effects, so the attempt counts."""
    job_id = int(job_task.enqueue().id)
    Job.objects.update(attempts=1)  # The last attempt remains.
    with inject_insert_conflicts("shop_order", times=2):
        job = run_until_finished(job_id)
    assert (job.state, job.attempts, Event.objects.count()) == ("failed", 2, 0)


def test_context_complete_can_be_used_again_after_transaction_conflict():
    new_job()
    context = build_job_context(claim_one("A"))
    with inject_insert_conflicts("shop_order", times=1):
        with pytest.raises(OperationalError), context.complete():
            create_order()
        with context.complete():
            create_order()
    assert (row(context.job_id).state, order_numbers()) == ("done", {"1"})


def test_stale_lease_does_not_renew_reclaimed_job():
    new_job()
    lease = claim_one("A", lease=LONG)
    expire(lease.job_id)
    (newer,) = reclaim.reclaim(worker="B")
    before = row(lease.job_id).lease_until
    fence.renew_lease_of_locked_job(lease, using="default")
    assert row(newer.job_id).lease_until == before
