"""Tests for `context.fence()` and `context.complete()` in async tasks."""

import asyncio
import threading

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections

from django_pgqueue import LeaseLost
from django_pgqueue.db.connections import close_all_connections
from django_pgqueue.exceptions import CrossDatabaseWrite
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.running import blocks
from django_pgqueue.models import Rejection
from django_pgqueue.serialization import encode_result
from testproject.shop.models import Order
from tests.support.holding import LEASE_LOSS_CASES, build_job_context
from tests.support.tools import claim_one, new_job, new_jobs, only_rejection, row, session

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

for_fence_and_complete = pytest.mark.parametrize("block", ["fence", "complete"])


@pytest.fixture
def context():
    new_job()
    return build_job_context(claim_one("A"))


async def create_order(number="1", using="default"):
    await Order.objects.using(using).acreate(number=number, customer="c", email="c@example.com", amount=1)


def order_numbers():
    return set(Order.objects.values_list("number", flat=True))


@for_fence_and_complete
def test_plain_with_statement_in_async_code_raises_error_suggesting_async_with(block, context):
    @async_to_sync
    async def body():
        with getattr(context, block)():
            raise AssertionError("it was entered")

    with pytest.raises(SynchronousOnlyOperation, match="`async with`, not `with`"):
        body()


@for_fence_and_complete
def test_async_transaction_commits_if_worker_still_owns_job(block, context):
    @async_to_sync
    async def body():
        async with getattr(context, block)():
            await create_order()

    body()
    assert order_numbers() == {"1"}
    assert row(context.job_id).state == ("done" if block == "complete" else "running")


def test_result_set_on_completion_object_is_stored(context):
    @async_to_sync
    async def body():
        async with context.complete() as completion:
            completion.result = [1, 2]

    body()
    assert row(context.job_id).result == [1, 2]
    assert context.claimed_job.committed


@for_fence_and_complete
@pytest.mark.parametrize("move", LEASE_LOSS_CASES)
def test_async_transaction_body_does_not_run_if_worker_lost_the_job(block, move, context):
    lose_lease, verdict = LEASE_LOSS_CASES[move]
    lose_lease(context.claimed_job.lease)

    @async_to_sync
    async def body():
        async with getattr(context, block)():
            pytest.fail("the block was entered")

    with pytest.raises(LeaseLost) as caught:
        body()
    assert caught.value.verdict == verdict
    assert (only_rejection(context.job_id).action, only_rejection(context.job_id).verdict) == (block, verdict)


@for_fence_and_complete
def test_exception_rolls_back_async_transaction(block, context):
    @async_to_sync
    async def body():
        async with getattr(context, block)():
            await create_order()
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        body()
    assert order_numbers() == set()
    assert row(context.job_id).state == "running"
    assert not Rejection.objects.exists()


@for_fence_and_complete
def test_coroutine_cancelled_while_waiting_for_row_lock_leaves_no_open_transaction(block, context):
    """The database thread acquires the row lock only after the coroutine is cancelled."""

    async def job():
        try:
            async with getattr(context, block)():
                pytest.fail("the block was entered")
        except asyncio.CancelledError:
            await create_order()  # The active exception still references the context manager.

    async def body(release_lock):
        async with ThreadSensitiveContext():
            task = asyncio.ensure_future(job())
            await asyncio.sleep(0.1)
            task.cancel()
            await asyncio.sleep(0.1)
            release_lock()
            await task
            await sync_to_async(close_all_connections)()

    with session() as other:
        other.autocommit = False
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [context.job_id])
        asyncio.run(body(other.rollback))
    assert order_numbers() == {"1"}
    assert row(context.job_id).state == "running"
    assert not context.claimed_job.has_locked_row


def test_cancellation_during_commit_still_marks_job_completed(context, monkeypatch):
    """The commit succeeds, so the attempt must not be recorded as cancelled."""
    committing, may_commit = threading.Event(), threading.Event()

    async def body():
        async with ThreadSensitiveContext():
            task = asyncio.ensure_future(complete())
            await asyncio.to_thread(committing.wait, 60)
            task.cancel()
            asyncio.get_running_loop().call_later(0.3, may_commit.set)
            with pytest.raises(asyncio.CancelledError):
                await task
            assert context.claimed_job.committed
            await sync_to_async(close_all_connections)()

    async def complete():
        async with context.complete():
            await create_order()

    def encode_slowly(result, **options):
        committing.set()
        may_commit.wait(60)
        return encode_result(result, **options)

    monkeypatch.setattr(blocks, "encode_result", encode_slowly)
    asyncio.run(body())
    assert order_numbers() == {"1"}
    assert row(context.job_id).state == "done"


def test_writing_to_another_database_inside_async_transaction_raises(context):
    @async_to_sync
    async def body():
        async with context.fence():
            await create_order()
            await create_order("2", using="other")

    with pytest.raises(CrossDatabaseWrite):
        body()
    assert order_numbers() == set()


def test_two_jobs_of_one_event_loop_do_not_share_a_transaction():
    """Both jobs are inside `complete()` concurrently. One rolls back and the other commits."""
    new_jobs(2)
    good, bad = (build_job_context(lease) for lease in claim.claim(worker="A", size=ClaimSize(limit=2)))

    async def job(context, number, both_inside, fails):
        async with ThreadSensitiveContext():
            try:
                async with context.complete(number):
                    await create_order(number)
                    await asyncio.wait_for(both_inside.wait(), 20)
                    if fails:
                        raise ZeroDivisionError
            finally:
                await sync_to_async(close_all_connections)()

    async def body():
        both_inside = asyncio.Barrier(2)
        return await asyncio.gather(
            job(good, "good", both_inside, fails=False),
            job(bad, "bad", both_inside, fails=True),
            return_exceptions=True,
        )

    replies = asyncio.run(body())  # As in a worker, there is no outer async_to_sync() call.
    assert [type(reply) for reply in replies] == [type(None), ZeroDivisionError]
    assert order_numbers() == {"good"}
    assert (row(good.job_id).state, row(bad.job_id).state) == ("done", "running")
    assert connections["default"].in_atomic_block is False
