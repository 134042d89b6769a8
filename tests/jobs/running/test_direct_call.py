"""Mocking a task, and running its function without a job."""

from dataclasses import FrozenInstanceError
from secrets import token_hex
from unittest import mock

import django.tasks
import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.core.exceptions import SynchronousOnlyOperation
from django.db import transaction
from django.template import Context, Template

from django_pgqueue import JobContext, task
from django_pgqueue.models import Job

pytestmark = pytest.mark.compat


@task
def send(order_id): ...


@django.tasks.task
def django_send(order_id): ...


@task(takes_context=True)
def create_group(context, name, fail=False):
    with context.complete() as completion:
        completion.result = Group.objects.create(name=name).name
        if fail:
            raise ValueError(name)


async def insert_group(name):
    return await Group.objects.acreate(name=name)


@task(takes_context=True)
async def acreate_group(context, name):
    await context.aonce("group", insert_group, name=name)
    return (await context.aonce("group", insert_group, name=name)).name


@task(takes_context=True)
def get_context(context):
    context.check()
    context.progress(0.5)
    return context


@pytest.mark.django_db
@pytest.mark.parametrize("target", [send, django_send], ids=["django_pgqueue", "django.tasks"])
def test_enqueue_can_be_patched_and_is_restored(target):
    for patch in (
        mock.patch(f"{target.module_path}.enqueue"),
        mock.patch.object(target, "enqueue", autospec=True),
    ):
        with patch as enqueue:
            target.enqueue(1)
        enqueue.assert_called_once_with(1)
    target.enqueue(2)
    assert Job.objects.get().payload["args"] == [2]


def test_whole_task_can_be_patched_with_autospec():
    with mock.patch(f"{__name__}.send", autospec=True) as replacement:
        send.enqueue(1)
    replacement.enqueue.assert_called_once_with(1)


@pytest.mark.parametrize("name", ["priority", "max_attempts", "func", "misspelled"])
def test_task_options_cannot_be_assigned(name):
    with pytest.raises(FrozenInstanceError, match="using"):
        setattr(send, name, 1)


def test_calling_task_like_a_function_raises_helpful_type_error():
    with pytest.raises(TypeError, match=r"send\.enqueue\(\).*send\.call\(\)"):
        send(1)


def test_template_reads_task_attributes_without_calling_it():
    assert Template("{{ task.name }}").render(Context({"task": send})) == "send"


@pytest.mark.django_db
def test_completion_block_of_directly_called_task_rolls_back_on_error():
    with transaction.atomic():
        assert create_group.call("kept") == "kept"
        with pytest.raises(ValueError):
            create_group.call("rolled back", fail=True)
    assert Group.objects.get().name == "kept"
    assert not Job.objects.exists()


@pytest.mark.django_db
def test_context_is_supplied_to_sync_and_async_calls():
    assert acreate_group.call("a") == "a"
    assert async_to_sync(acreate_group.acall)("b") == "b"
    assert async_to_sync(create_group.acall)(name="c") == "c"
    assert Group.objects.count() == 3


def test_direct_call_context_needs_no_database():
    context = get_context.using(headers={"tenant": 1}).call()
    assert (context.attempt, context.headers, context.results) == (1, {"tenant": 1}, [])
    assert (context.lease_lost, context.should_stop, context.deadline) == (False, False, None)
    assert context.idempotency_key != get_context.call().idempotency_key
    assert context.once("token", token_hex) == context.once("token", token_hex)
    assert "get_context" in repr(context)


def test_directly_called_task_uses_the_context_passed_to_it():
    context = mock.Mock(spec=JobContext)
    assert get_context.call(context) is get_context.call(context=context) is context


@task(takes_context=True)
async def call_with_context(context, function):
    return await function(context)


def test_direct_call_of_async_task_must_await_results_and_side_effects():
    call = async_to_sync(call_with_context.acall)
    assert call(lambda context: context.aresults()) == []
    assert call(lambda context: context.aonce("name", lambda: 1)) == 1
    with pytest.raises(SynchronousOnlyOperation, match="await context.aresults"):
        call(lambda context: context.results)
    with pytest.raises(SynchronousOnlyOperation, match="await context.aonce"):
        call(lambda context: context.once("name", lambda: 1))
