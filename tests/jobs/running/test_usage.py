"""A mistake with a task's context causes one warning, and never changes the outcome."""

from contextlib import ExitStack, suppress
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import SynchronousOnlyOperation

from django_pgqueue import DoNotRetry, task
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


def set_result_too_late(context):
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


# The result of each function, and a part of its warning.
MISTAKES = {
    "repeat_name": (["1", "1", "1"], "its own name"),
    "complete_without_with": (None, "without `with`"),
    "fence_without_with": (7, "without `with`"),
    "return_inside_complete": (None, "completion.result = value"),
    "return_after_complete": (None, "completion.result = value"),
    "set_result_too_late": (None, "completion.result = value"),
}
CORRECT_USES = {
    "use_distinct_names": ["1", "2", "3"],
    "retry_in_loop": "sent",
    "enter_blocks_later": None,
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


@pytest.mark.essential
@pytest.mark.parametrize("name", MISTAKES)
def test_mistake_warns_once_for_each_task_and_keeps_the_outcome(run, name, caplog):
    result, advice = MISTAKES[name]
    assert [run(each, name) for each in (sync_task, async_task) * 2] == [result] * 4
    for each, message in zip((sync_task, async_task), get_messages(caplog, EVENT), strict=True):
        assert each.module_path in message
        assert advice in message
    assert "ada@example.com" not in caplog.text


@pytest.mark.parametrize("name", CORRECT_USES)
def test_correct_use_does_not_warn(run, name, caplog):
    assert [run(each, name) for each in (sync_task, async_task) * 2] == [CORRECT_USES[name]] * 4
    assert get_messages(caplog, EVENT) == []


@task(takes_context=True)
async def send_each(context, users):
    return [await context.aonce(f"send-{user}", str, position) for position, user in enumerate(users)]


def test_duplicate_item_in_aonce_returns_saved_value_with_warning(run, caplog):
    assert run(send_each, ["a", "b"]) == ["0", "1"]
    assert get_messages(caplog, EVENT) == []
    assert run(send_each, ["a", "b", "a"]) == ["0", "1", "0"]
    assert len(get_messages(caplog, EVENT)) == 1


@task(takes_context=True, max_attempts=1)
def forget_with_and_raise(context):
    context.fence()
    raise ValueError("Task failed")  # Django raises the same error for the return value of a failed job.


def test_unentered_block_warns_even_if_task_raises(run, caplog):
    with pytest.raises(ValueError, match="Task failed"):
        run(forget_with_and_raise)
    assert len(get_messages(caplog, EVENT)) == 1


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
def enqueue_follow_up(context):
    with context.complete():
        return_from_transaction.enqueue()
        return 7


def test_assert_idempotent_does_not_swallow_the_only_warning(caplog):
    assert_idempotent(enqueue_follow_up)
    assert len(get_messages(caplog, EVENT)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_worker_logs_each_kind_of_mistake_once_for_each_task(harness, pool):
    paths = [sync_task.module_path, async_task.module_path]
    results = {harness.enqueue(path, name): MISTAKES[name][0] for path in paths for name in [*MISTAKES] * 2}
    worker = harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
    harness.wait_all_done(len(results))
    assert {job_id: harness.job(job_id)["result"] for job_id in results} == results
    assert [worker.output.count(f"The task {path} ") for path in paths] == [3, 3]
