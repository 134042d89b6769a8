"""A mistake with a task's context fails the job without a retry, and the nearest correct code does not."""

import asyncio
from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import Mock
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.core.mail import EmailMessage

from django_pgqueue import DoNotRetry, Retry, chain, task
from django_pgqueue.models import Job
from django_pgqueue.testing import assert_idempotent, run_jobs
from tests.support.logs import get_messages

pytestmark = pytest.mark.django_db

EVENT = "context_misused"


def repeat_name(context):
    return [context.once("ada@example.com", str, user) for user in (1, 2, 3)]


def complete_without_with(context):
    context.complete(7)


def fence_without_with(context):
    context.fence()
    return 7


def return_inside_complete(context):
    with context.complete():
        return 7


def return_after_complete(context):
    with context.complete():
        pass
    return 0


def set_result_after_complete(context):
    with context.complete() as completion:
        pass
    completion.result = 7


def use_distinct_names(context):
    return [context.once(f"send-{user}", str, user) for user in (1, 2, 3)]


def retry_in_loop(context):
    send = Mock(side_effect=[OSError, OSError, "sent"])
    while True:
        with suppress(OSError):
            return context.once("send", send)


def enter_blocks_later(context):
    fence, complete = context.fence(), context.complete()
    with ExitStack() as stack:
        stack.enter_context(fence)
    with complete:
        pass


def store_and_return(context):
    with context.complete(0):
        return 7


def return_after_rollback(context):
    with suppress(OSError), context.complete(5):
        raise OSError
    return 7


def repeat_with_new_lambda(context):
    for user in (1, 2):
        context.once("send", lambda user=user: user)


def repeat_with_changed_dictionary(context):
    message = {}
    for message["to"] in (1, 2):
        context.once("send", str, message)


def repeat_with_changed_message(context):
    message = EmailMessage()
    for message.to in (["ada@example.com"], ["bob@example.com"]):
        context.once("send", message.recipients)


def repeat_with_changed_closure(context):
    def send():
        return user

    for user in (1, 2):  # noqa: B007
        context.once("send", send)


def catch_refusal(context):
    with suppress(Exception):
        repeat_name(context)


def catch_refusal_and_complete(context):
    catch_refusal(context)
    with context.complete():
        pass


def replace_refusal(context):
    catch_refusal(context)
    raise Retry


def return_block(context):
    return context.complete(7)


def fence_without_with_and_complete(context):
    context.fence()
    with context.complete():
        pass


def make_token(*args, **kwargs):
    return uuid4().hex


def repeat_equal_call(context):
    return len({context.once("send", partial(make_token, 1), {"to": [2]}, by=make_token) for _ in range(2)})


def fall_back_after_failure(context):
    with suppress(OSError):
        context.once("send", Mock(side_effect=OSError))
    return context.once("send", lambda: "sent")


def choose_between_blocks(context):
    blocks = {"last": context.complete(), "other": context.fence()}
    with blocks["other"]:
        return 7


# A part of each error message.
MISTAKES = {
    "repeat_name": "its own name",
    "repeat_with_new_lambda": "top-level function",
    "repeat_with_changed_dictionary": "its own name",
    "repeat_with_changed_message": "its own name",
    "repeat_with_changed_closure": "its own name",
    "catch_refusal": "its own name",
    "catch_refusal_and_complete": "its own name",
    "replace_refusal": "its own name",
    "complete_without_with": "without `with`",
    "fence_without_with": "without `with`",
    "return_block": "without `with`",
    "fence_without_with_and_complete": "without `with`",
}
CORRECT_USES = {
    "use_distinct_names": ["1", "2", "3"],
    "retry_in_loop": "sent",
    "repeat_equal_call": 1,
    "fall_back_after_failure": "sent",
    "enter_blocks_later": None,
    "choose_between_blocks": 7,
    "return_inside_complete": 7,
    "return_after_complete": 0,
    "set_result_after_complete": 7,
    "store_and_return": 0,
    "return_after_rollback": 7,
}


@task(takes_context=True)
def sync_task(context, name):
    return globals()[name](context)


@task(takes_context=True)
async def async_task(context, name):
    return await sync_to_async(globals()[name])(context)


@pytest.fixture(params=["run_jobs", "immediate", "call", "acall"])
def run(request, settings):
    """Return a function that runs a task and returns its result."""
    if request.param == "immediate":
        settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}

    def run_as_job(task, *args):
        task.enqueue(*args)
        (attempt,) = run_jobs(raise_errors=True).done
        return attempt.value

    return {
        "run_jobs": run_as_job,
        "immediate": lambda task, *args: task.enqueue(*args).return_value,
        "call": lambda task, *args: task.call(*args),
        "acall": lambda task, *args: async_to_sync(task.acall)(*args),
    }[request.param]


@pytest.mark.parametrize("each", [sync_task, async_task])
@pytest.mark.parametrize("name", MISTAKES)
def test_mistake_fails_job_without_retry(name, each, caplog):
    result = each.enqueue(name)
    run_jobs(until_idle=True)
    result.refresh()
    (error,) = result.errors
    assert (Job.objects.get().state, error.exception_class) == ("failed", DoNotRetry)
    assert MISTAKES[name] in error.traceback
    assert "ada@example.com" not in Job.objects.get().failures.get().message


@pytest.mark.parametrize("name", MISTAKES)
def test_mistake_raises_in_direct_call(name):
    with pytest.raises(DoNotRetry, match=MISTAKES[name]):
        sync_task.call(name)
    with pytest.raises(DoNotRetry, match=MISTAKES[name]):
        async_to_sync(async_task.acall)(name)


@task(takes_context=True, transactional=True)
def write_after_unentered_fence(context):
    context.fence()
    sync_task.enqueue("use_distinct_names")


def test_mistake_rolls_back_transactional_task():
    write_after_unentered_fence.enqueue()
    assert len(run_jobs(until_idle=True).failed) == 1
    assert Job.objects.count() == 1


@pytest.mark.parametrize("name", CORRECT_USES)
def test_correct_use_does_not_warn(run, name, caplog):
    assert [run(each, name) for each in (sync_task, async_task) * 2] == [CORRECT_USES[name]] * 4
    assert get_messages(caplog, EVENT) == []


@task(takes_context=True)
async def send_each(context, users):
    return [await context.aonce(f"send-{user}", sync_to_async(str), user) for user in users]


def test_duplicate_item_in_aonce_returns_saved_value(run):
    assert run(send_each, ["a", "b", "a"]) == ["a", "b", "a"]


@task(takes_context=True)
async def send_concurrently(context):
    await asyncio.gather(
        *(context.aonce("send", asyncio.sleep, 0, user) for user in (1, 2)), return_exceptions=True
    )


def test_concurrent_calls_with_one_name_fail_job():
    send_concurrently.enqueue()
    run_jobs(until_idle=True)
    assert Job.objects.values_list("state", "attempts").get() == ("failed", 1)


@task(takes_context=True)
def fail_before_entering_block(context):
    block = context.complete()
    assert context.attempt > 1
    with block:
        pass


def test_error_before_entering_block_is_retried():
    fail_before_entering_block.enqueue()
    assert len(run_jobs(until_idle=True).done) == 1


@task(takes_context=True)
async def enter_blocks_in_coroutine(context):
    with pytest.raises(SynchronousOnlyOperation), context.fence():
        pass
    with pytest.raises(DoNotRetry):
        async with context.fence():
            pass


def test_block_that_refuses_a_coroutine_is_not_reported_as_unentered(run, caplog):
    run(enter_blocks_in_coroutine)
    assert get_messages(caplog, EVENT) == []


@task(takes_context=True)
def fail_first_attempt(context):
    value = context.once("send", int, context.attempt)
    assert context.attempt > 1
    return value


@task(transactional=True)
def return_from_transaction():
    return 7


def test_later_attempt_and_transactional_task_do_not_warn(caplog):
    return_from_transaction.enqueue()
    fail_first_attempt.enqueue()
    assert [attempt.value for attempt in run_jobs(until_idle=True).done] == [7, 1]
    assert get_messages(caplog, EVENT) == []


@task(takes_context=True)
def return_unsupported_value(context):
    with context.complete():
        return_from_transaction.enqueue()
        return object()


def test_job_stays_done_if_its_late_result_cannot_be_stored(caplog):
    assert_idempotent(return_unsupported_value)
    (message, *_) = get_messages(caplog, EVENT)
    assert "completion.result" in message


@task(takes_context=True)
def read_results(context):
    return context.results


@pytest.mark.parametrize(
    ("name", "value"),
    [("return_inside_complete", 7), ("enter_blocks_later", None)],
)
def test_next_step_gets_value_returned_after_complete(name, value):
    first, last = chain(sync_task.s(name), read_results.s()).enqueue()
    run_jobs(until_idle=True)
    last.refresh()
    assert last.return_value == [value]
    assert Job.objects.filter(pk=first.id, result__isnull=value is None).exists()


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_worker_fails_mistakes_and_runs_correct_code(harness, pool):
    paths = [sync_task.module_path, async_task.module_path]
    jobs = {harness.enqueue(path, name): name for path in paths for name in [*MISTAKES, *CORRECT_USES]}
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
    for job_id, name in jobs.items():
        harness.wait_state(job_id, "failed" if name in MISTAKES else "done")
        if (
            result := CORRECT_USES.get(name)
        ) is not None:  # A value that follows complete() is saved after it.
            harness.wait(partial(harness.job_matches, job_id, result=result), f"{name} has its result")
        harness.assert_job(job_id, attempts=1, result=result)
