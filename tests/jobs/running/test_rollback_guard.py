"""A coroutine that was started in a fenced block cannot use the database after that block has rolled back."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, transaction
from django.db.transaction import TransactionManagementError

from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.models import Failure, Queue
from django_pgqueue.testing import run_jobs
from testproject.shop.models import Order
from tests.integration.processes import attempt_tasks
from tests.jobs.running.test_async_transaction import (
    context,
    create_order,
    for_fence_and_complete,
    order_numbers,
)

__all__ = ["context"]  # the fixture

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True, databases=["default", "other"])]

set_rollback = sync_to_async(transaction.set_rollback)


def start_waiting_coroutine(query=create_order):
    """Start an asyncio task, and return a function that lets it run `query` and waits for it."""
    may_continue = asyncio.Event()

    async def wait_and_query():
        await may_continue.wait()
        await query()

    task = asyncio.create_task(wait_and_query())

    async def resume():
        may_continue.set()
        await task

    return resume


async def assert_refused(resume):
    with pytest.raises(TransactionManagementError, match="has rolled back. Use asyncio.TaskGroup"):
        await resume()


@pytest.mark.parametrize("runner", ["run_jobs", "threads", pytest.param("processes", marks=pytest.mark.slow)])
def test_failed_jobs_that_use_gather_commit_no_rows(harness, runner):
    for task in ("gather_in_complete", "gather_in_transactional_task", "gather_inside_middleware") * 3:
        getattr(attempt_tasks, task).using(max_attempts=1).enqueue()
    if runner == "run_jobs":
        run_jobs(raise_errors=False)
    else:
        flags = ("--batch", "--pool", runner, "--concurrency", "1", "--lease", "30")
        assert harness.worker(*flags, wait=False).wait() == 0
    assert [failure.message for failure in Failure.objects.all()] == ["on purpose"] * 9
    assert Queue.objects.filter(name__startswith="written").count() == 0


@pytest.mark.parametrize("cause", ["exception", "cancellation", "set_rollback", "invalid result"])
def test_only_the_task_itself_can_query_after_a_rollback(context, cause):
    @async_to_sync
    async def body():
        with suppress(ZeroDivisionError, TimeoutError, InvalidPayload):
            block = context.complete(object()) if cause == "invalid result" else context.fence()
            async with asyncio.timeout(None) as timeout, block:
                async with context.fence():  # This block succeeds, but the outer one undoes it.
                    on_default = start_waiting_coroutine()
                on_other = start_waiting_coroutine(lambda: create_order(using="other"))
                if cause == "exception":
                    raise ZeroDivisionError
                if cause == "cancellation":
                    timeout.reschedule(0)
                    await asyncio.Event().wait()
                if cause == "set_rollback":
                    await set_rollback(True)
        await assert_refused(on_default)
        await assert_refused(on_other)
        await asyncio.gather(create_order("cleanup"))

    body()
    assert order_numbers() == {"cleanup"}


@for_fence_and_complete
def test_coroutine_can_query_after_its_block_has_committed(context, block):
    @async_to_sync
    async def body():
        async with context.fence():
            await set_rollback(True)  # Installs the guard.
        async with getattr(context, block)():
            resume = start_waiting_coroutine()
        await resume()

    body()
    assert order_numbers() == {"1"}


@pytest.mark.parametrize("query", [create_order, lambda: Order.objects.abulk_create([Order(amount=1)])])
@pytest.mark.parametrize("own_rollback", [None, "before", "after"])
def test_refused_query_does_not_decide_whether_the_next_block_commits(context, query, own_rollback):
    @async_to_sync
    async def body():
        async with context.fence():
            first, second = start_waiting_coroutine(query), start_waiting_coroutine(query)
            await set_rollback(True)
        async with context.fence():
            await assert_refused(first)
            await create_order("next")
            if own_rollback == "before":
                await set_rollback(True)
            await assert_refused(second)
            if own_rollback == "after":
                await set_rollback(True)

    # The guard cannot tell whether a request after a refusal was meant only for an inner atomic() block.
    with pytest.raises(TransactionManagementError) if own_rollback else nullcontext():
        body()
    assert order_numbers() == (set() if own_rollback else {"next"})


def test_next_block_raises_if_a_refused_query_has_cost_it_a_savepoint(context):
    @sync_to_async
    def catch_database_error():
        with suppress(IntegrityError), transaction.atomic():
            Order.objects.create(amount=None)

    @async_to_sync
    async def body():
        async with context.fence():
            resume = start_waiting_coroutine()
            await set_rollback(True)
        async with context.fence():
            await assert_refused(resume)
            await catch_database_error()

    with pytest.raises(TransactionManagementError, match="This block cannot commit"):
        body()


@pytest.mark.parametrize("has_outer_block", [False, True])
@pytest.mark.parametrize("is_async", [True, False])
def test_block_cannot_begin_inside_the_block_of_a_sibling_coroutine(context, has_outer_block, is_async):
    """The second block would be a savepoint, which seems to commit but can still roll back with the first."""

    @sync_to_async
    def save_synchronously():
        with context.fence():
            pytest.fail("the block was entered")

    async def save():
        async with context.fence():
            await create_order("second")

    @async_to_sync
    async def body():
        async with context.fence() if has_outer_block else nullcontext():
            resume = start_waiting_coroutine(save if is_async else save_synchronously)
            async with context.fence():
                with pytest.raises(TransactionManagementError, match="asyncio.Lock"):
                    await resume()
                await create_order("first")

    body()
    assert order_numbers() == {"first"}
