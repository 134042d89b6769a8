"""What a fenced block does for the lease of its job, which nobody else can renew meanwhile; and in a conflict."""

from contextlib import suppress
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import LeaseLost, task
from django_pgqueue.jobs import claim, store
from django_pgqueue.jobs.fence import MAX_UNCOUNTED_CONFLICTS
from django_pgqueue.models import Event, Failure, Job, Rejection
from testproject.lab.waiting import until
from testproject.shop.models import Order
from tests.support.holding import beating, conflicting, context_of
from tests.support.tools import (
    LONG,
    InThread,
    claim_one,
    expire,
    new_job,
    only_rejection,
    row,
    session,
    wait_until_blocked,
)

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

fencings = pytest.mark.parametrize("fencing", ["token", "strict"])


def short_lease(fencing="strict"):
    """Return the context of a job whose lease runs out at once, and which a renewal pushes ahead by LONG."""
    new_job()
    lease = claim_one("A", lease=timedelta(seconds=0.3))
    return context_of(lease._replace(fencing=fencing, duration=LONG))


def write(number="1"):
    Order.objects.create(number=number, customer="c", email="c@example.com", amount=1)


def numbers():
    return set(Order.objects.values_list("number", flat=True))


def outlast(context):
    """Return once the lease has run out."""
    until(lambda: Job.objects.expired().filter(pk=context.job_id).exists(), "the lease has run out")


def reclaimed_by_others():
    return InThread(lambda: claim.reclaim(worker="B")).result()


# Blocks that are longer than the lease


@fencings
def test_a_completion_that_takes_longer_than_the_lease_succeeds(fencing):
    context = short_lease(fencing)
    with context.complete("late"):
        write()
        outlast(context)
        with context.fence():  # the row is this block's already
            write("2")
    assert (row(context.job_id).state, row(context.job_id).result) == ("done", "late")
    assert numbers() == {"1", "2"}
    assert not Rejection.objects.exists()


@task(transactional=True, takes_context=True, fencing="strict", lease=timedelta(seconds=1))
def charge_slowly(context):
    write()
    outlast(context)
    return "late"


def test_a_strict_transactional_task_that_takes_longer_than_its_lease_succeeds():
    job_id = int(charge_slowly.enqueue().id)
    call_command("runworker", "--batch", "--lease", "1", verbosity=0)
    assert (row(job_id).state, row(job_id).generation, row(job_id).result) == ("done", 1, "late")
    assert numbers() == {"1"}
    assert not Rejection.objects.exists()


@fencings
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_fence_that_takes_longer_than_the_lease_keeps_the_job(kind, fencing):
    context = short_lease(fencing)

    async def afence():
        async with context.fence():
            await sync_to_async(outlast)(context)

    if kind == "async":
        async_to_sync(afence)()
    else:
        with context.fence():
            outlast(context)
    assert reclaimed_by_others() == []
    assert not context.lease_lost
    with context.complete():
        write()
    assert row(context.job_id).state == "done"


@fencings
@pytest.mark.parametrize("block", ["fence", "complete"])
def test_so_does_one_that_raises(block, fencing):
    """What it renewed would be rolled back with the rest."""
    context = short_lease(fencing)
    with suppress(ZeroDivisionError), getattr(context, block)():
        write()
        outlast(context)
        raise ZeroDivisionError
    assert reclaimed_by_others() == []
    assert numbers() == set()


def test_a_fence_inside_a_long_transaction_of_the_tasks_own_keeps_the_job():
    new_job()
    context = context_of(claim_one("A", lease=timedelta(seconds=1)))
    with transaction.atomic():
        with context.fence():
            write()
        outlast(context)
        before = row(context.job_id).lease_until
    assert row(context.job_id).lease_until > before + timedelta(seconds=1)


def test_an_effect_whose_save_comes_late_keeps_the_job():
    context = short_lease("token")
    context.once("mail", lambda: outlast(context))
    assert reclaimed_by_others() == []


def test_a_short_fence_sends_no_statement_for_the_lease():
    new_job()
    context = context_of(claim_one("A", lease=LONG))
    with (
        CaptureQueriesContext(
            connection,
        ) as queries,
        context.fence(),
    ):
        pass
    assert [query["sql"].split()[0] for query in queries] == ["BEGIN", "WITH", "COMMIT"]


def test_a_heartbeat_does_not_give_up_a_strict_lease_that_runs_out_under_its_own_fence():
    """In a parent of processes nothing else tells of the fence."""
    context = short_lease()
    beats = context_of(context.claimed_job.lease)
    with beating(beats.claimed_job), context.fence():
        outlast(context)
        seen = beats.claimed_job.lease_state.deadline
        until(lambda: beats.claimed_job.lease_state.deadline > seen, "the heart has beaten")
        assert not beats.lease_lost
    assert not Rejection.objects.exists()


def test_a_strict_lease_that_has_expired_in_nobodys_hands_is_lost():
    context = short_lease()
    outlast(context)
    assert [reply.verdict for reply in claim.renew([context.claimed_job.lease]).lost] == ["expired"]


@pytest.mark.parametrize("block", ["fence", "complete"])
def test_a_strict_lease_that_runs_out_while_the_block_waits_for_the_row_is_refused(block):
    """Whatever was asked before the wait: the row has not changed in it."""
    context = short_lease()

    def enter():
        with getattr(context, block)():
            pytest.fail("the block was entered")

    with session() as second:
        second.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [context.job_id])
        waiting = InThread(enter)
        wait_until_blocked(waiting.pid)
        outlast(context)
        second.rollback()
        with pytest.raises(LeaseLost) as caught:
            waiting.result()
    assert caught.value.verdict == only_rejection(context.job_id).verdict == "expired"


# Conflicts with other transactions


def test_a_renewal_while_the_block_locks_the_row_is_no_conflict_of_the_job():
    """As by the heartbeat, under a role or a database whose default is SERIALIZABLE."""
    new_job()
    context = context_of(claim_one("A"))

    def enter():
        with connection.cursor() as cursor:
            cursor.execute("SET default_transaction_isolation = 'serializable'")
        with context.complete():
            write()

    with session() as second:
        second.execute("UPDATE django_pgqueue_job SET lease_until = lease_until + interval '1 s'")
        waiting = InThread(enter)
        wait_until_blocked(waiting.pid)
        second.commit()
        waiting.result()
    assert (row(context.job_id).state, numbers()) == ("done", {"1"})


@task(takes_context=True, max_attempts=1)
def write_in_a_block(context, block):
    with getattr(context, block)():
        write()


@task(transactional=True, max_attempts=1)
def write_in_a_transaction():
    write()


@task(takes_context=True, max_attempts=1)
async def awrite_in_a_block(context, block):
    async with getattr(context, block)():
        await sync_to_async(write)()


def work_off(job_id):
    """Let a worker run the job until it has ended, without waiting for its time."""
    while row(job_id).state in ("ready", "scheduled"):
        Job.objects.filter(pk=job_id).update(run_after="2020-01-01T00:00Z")
        call_command("runworker", "--batch", verbosity=0)
    return row(job_id)


@pytest.mark.parametrize("code", ["40001", "40P01"], ids=["serialization", "deadlock"])
@pytest.mark.parametrize(
    ("one", "args"),
    [
        (write_in_a_block, ["complete"]),
        (write_in_a_block, ["fence"]),
        (write_in_a_transaction, []),
        (awrite_in_a_block, ["complete"]),
    ],
    ids=["complete", "fence", "transactional", "async"],
)
def test_a_block_that_had_to_yield_to_another_transaction_runs_again_and_uses_up_no_attempt(one, args, code):
    job_id = int(one.enqueue(*args).id)
    with conflicting("shop_order", times=2, code=code):
        job = work_off(job_id)
    assert (job.state, job.attempts, job.generation, numbers()) == ("done", 1, 3, {"1"})
    assert not Failure.objects.exists()
    assert list(Event.objects.order_by("id").values_list("generation", "kind", "note")) == [
        (1, "conflict", "a conflict"),
        (2, "conflict", "a conflict"),
    ]


def test_after_many_conflicts_in_a_row_the_next_one_is_a_failed_attempt():
    job_id = int(write_in_a_transaction.enqueue().id)
    with conflicting("shop_order", times=1000):
        job = work_off(job_id)
    assert (job.state, job.attempts, job.generation) == ("failed", 1, MAX_UNCOUNTED_CONFLICTS + 1)
    assert Failure.objects.get().exception_class == "django.db.utils.OperationalError"
    assert Event.objects.filter(kind="conflict").count() == MAX_UNCOUNTED_CONFLICTS


@task(max_attempts=1)
def write_in_a_plain_transaction():
    with transaction.atomic():
        write()


@task(takes_context=True, max_attempts=1)
def write_after_a_fence(context):
    with suppress(OperationalError), context.fence():
        write()
    write()


@task(takes_context=True, max_attempts=1)
def write_after_the_commit(context):
    with context.fence():
        transaction.on_commit(write)


@pytest.mark.parametrize("one", [write_in_a_plain_transaction, write_after_a_fence, write_after_the_commit])
def test_a_conflict_outside_of_the_jobs_own_blocks_is_an_error_like_any_other(one):
    """Nobody knows what the task has done besides."""
    job_id = int(one.enqueue().id)
    with conflicting("shop_order", times=2):
        job = work_off(job_id)
    assert (job.state, job.attempts, Event.objects.count()) == ("failed", 1, 0)


def test_a_completion_that_had_to_yield_may_be_entered_again():
    new_job()
    context = context_of(claim_one("A"))
    with conflicting("shop_order", times=1):
        with pytest.raises(OperationalError), context.complete():
            write()
        with context.complete():
            write()
    assert (row(context.job_id).state, numbers()) == ("done", {"1"})


def test_an_expired_lease_is_renewed_only_for_its_own_claim():
    new_job()
    lease = claim_one("A", lease=LONG)
    expire(lease.job_id)
    (newer,) = claim.reclaim(worker="B")
    before = row(lease.job_id).lease_until
    store.renew_locked_lease(lease, using="default")
    assert row(newer.job_id).lease_until == before
