"""An async task uses `context.fence()` and `context.complete()` through `sync_to_async()`, as it would `atomic()`."""

import asyncio
import threading

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection, transaction
from django.tasks.exceptions import InvalidTask

from django_pgqueue import DoNotRetry, LeaseLost, task
from django_pgqueue.exceptions import CrossDatabaseWrite
from django_pgqueue.testing import run_jobs
from testproject.lab.waiting import until
from tests.jobs.running.fenced_writes import create_order, for_fence_and_complete, order_numbers
from tests.support.concurrency import WAIT_TIMEOUT, session
from tests.support.jobs import expire_and_reclaim, only_rejection, row

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]

REMEDY = r"block in a function, and await that function with sync_to_async\(\)"


@task(takes_context=True, max_attempts=3)
async def use_async_with(context, block):
    async with getattr(context, block)():
        await sync_to_async(create_order)()


@task(takes_context=True)
async def use_plain_with(context, block):
    with getattr(context, block)():
        await sync_to_async(create_order)()


@for_fence_and_complete
def test_async_with_fails_the_job_permanently(block):
    job_id = int(use_async_with.enqueue(block).id)
    with pytest.raises(DoNotRetry, match=REMEDY):
        run_jobs(raise_errors=True)
    assert (row(job_id).state, row(job_id).attempts, order_numbers()) == ("failed", 1, set())


@task(takes_context=True, max_attempts=3)
async def use_async_with_in_task_group(context):
    async with asyncio.TaskGroup() as group:
        for _ in range(3):
            group.create_task(use_async_with.func(context, "fence"))


def test_async_with_in_several_coroutines_fails_the_job_permanently():
    job_id = int(use_async_with_in_task_group.enqueue().id)
    with pytest.raises(DoNotRetry, match=REMEDY):
        run_jobs(raise_errors=True)
    assert (row(job_id).state, row(job_id).attempts) == ("failed", 1)


@for_fence_and_complete
def test_plain_with_in_a_coroutine_is_refused(block, context):
    with pytest.raises(SynchronousOnlyOperation, match=REMEDY):
        async_to_sync(use_plain_with.func)(context, block)
    assert (row(context.job_id).state, order_numbers()) == ("running", set())


@for_fence_and_complete
def test_direct_call_refuses_the_same_code_as_a_worker(block):
    with pytest.raises(DoNotRetry, match=REMEDY):
        use_async_with.call(block)
    with pytest.raises(SynchronousOnlyOperation, match=REMEDY):
        use_plain_with.call(block)


async def do_nothing(): ...


def test_coroutine_function_cannot_be_transactional():
    with pytest.raises(InvalidTask, match=f"do_nothing is async.*{REMEDY}"):
        task(transactional=True)(do_nothing)


@for_fence_and_complete
def test_stale_block_is_rejected_and_raises_in_the_coroutine(block, context):
    expire_and_reclaim(context.claimed_job.lease)

    def write():
        with getattr(context, block)():
            pytest.fail("the block was entered")

    async def await_block():
        with pytest.raises(LeaseLost):
            await sync_to_async(write)()

    async_to_sync(await_block)()
    rejection = only_rejection(context.job_id)
    assert (rejection.action, rejection.verdict) == (block, "superseded")


@pytest.mark.parametrize("block", ["atomic", "fence", "complete"])
def test_asyncio_timeout_does_not_roll_back_a_running_block(block, context):
    has_timed_out = threading.Event()

    def write(expire_timeout):
        with transaction.atomic() if block == "atomic" else getattr(context, block)():
            create_order()
            expire_timeout()
            assert has_timed_out.wait(WAIT_TIMEOUT.total_seconds())

    async def await_block():
        loop = asyncio.get_running_loop()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await sync_to_async(write)(lambda: loop.call_soon_threadsafe(timeout.reschedule, 0))
        has_timed_out.set()

    async_to_sync(await_block)()
    assert order_numbers() == {"1"}
    assert row(context.job_id).state == ("done" if block == "complete" else "running")
    assert not context.claimed_job.has_locked_row


@for_fence_and_complete
def test_block_that_waits_for_the_row_lock_still_runs_after_its_coroutine_is_cancelled(block, context):
    pid = connection.connection.info.backend_pid

    def is_blocked():
        return bool(other.execute("SELECT pg_blocking_pids(%s) <> '{}'", [pid]).fetchone()[0])

    def write():
        with getattr(context, block)():
            create_order("in block")

    async def cancel_block(release_lock):
        call = asyncio.create_task(sync_to_async(write)())
        await asyncio.to_thread(until, is_blocked, "the block waits for the lock")
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        release_lock()
        await sync_to_async(create_order)("afterwards")

    with session() as other:
        other.autocommit = False
        other.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        async_to_sync(cancel_block)(other.rollback)
    assert order_numbers() == {"in block", "afterwards"}
    assert not (context.claimed_job.has_locked_row or connection.in_atomic_block)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_write_to_another_database_rolls_back_the_block_of_an_async_task(context):
    def write():
        with context.fence():
            create_order()
            create_order("2", using="other")

    with pytest.raises(CrossDatabaseWrite):
        async_to_sync(sync_to_async(write))()
    assert order_numbers() == order_numbers("other") == set()
