"""Tests for the async API, and for the errors that synchronous calls raise in an event loop."""

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import SynchronousOnlyOperation

from django_pgqueue.models import Job
from tests.support.jobs import claim_one, new_job
from tests.support.leases import build_job_context
from tests.worker.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize(
    ("call", "async_variant"),
    [
        (lambda: add.enqueue(1, 2), "await task.aenqueue"),
        (lambda: add.enqueue_many([(1, 2)]), "await task.aenqueue_many"),
        (lambda: add.get_result("1"), "await task.aget_result"),
    ],
)
def test_sync_call_in_event_loop_suggests_async_variant(call, async_variant):
    @async_to_sync
    async def view():
        call()

    with pytest.raises(SynchronousOnlyOperation, match=async_variant):
        view()
    assert not Job.objects.exists()


def test_sync_job_context_method_in_async_code_raises_helpful_error():
    new_job()
    context = build_job_context(claim_one("A"))

    @async_to_sync
    async def body():
        context.once("mail", pytest.fail, "it was called")

    with pytest.raises(SynchronousOnlyOperation, match="await context.aonce"):
        body()


def test_async_view_can_enqueue_and_read_results():
    @async_to_sync
    async def view():
        result = await add.aenqueue(1, 2)
        many = await add.aenqueue_many([(1, 2), frozendict(one=3, two=4)])
        read = [each async for each in many]
        await result.arefresh()
        again = await add.aget_result(result.id)
        return result, again, read

    result, again, read = view()
    assert again.args == result.args == [1, 2]
    assert [(each.args, each.kwargs) for each in read] == [([1, 2], {}), ([], {"one": 3, "two": 4})]


def test_indexing_bulk_results_in_event_loop_suggests_async_for():
    @async_to_sync
    async def view():
        return (await add.aenqueue_many([(1, 2)]))[0]

    with pytest.raises(SynchronousOnlyOperation, match="async for"):
        view()
