"""A direct call has the same idempotency key and `once()` values in each attempt of the job that makes it."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta
from decimal import Decimal
from itertools import count

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import connections, transaction
from django.utils.translation import gettext_lazy

from django_pgqueue import Backoff, task
from django_pgqueue.models import Effect, Queue
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.django_db(transaction=True)

AT_ONCE = Backoff(base=timedelta(milliseconds=1))
NUMBERS = count()
CALLS = []  # The argument, the key and the value of each call.


def pay():
    return {next(NUMBERS): Decimal("1.50")}


@task(takes_context=True)
def charge(context, order=None):
    CALLS.append((order, context.idempotency_key, context.once("pay", pay)))


@task(takes_context=True)
async def charge_async(context, order=None):
    CALLS.append((order, context.idempotency_key, await context.aonce("pay", pay)))


@task(takes_context=True)
def create_queue(context):
    return context.once("queue", lambda: Queue.objects.create(name="staff").pk)


@task(takes_context=True)
def open_client(context):
    CALLS.append((None, context.idempotency_key, context.once("client", object)))


def call_plainly(context):
    charge.call(1)


def call_async_task(context):
    charge_async.call(1)


def call_with_other_types(context):
    queue = Queue.objects.get_or_create(name="staff")[0]
    charge.call([queue, {1, 2}, b"\xff", gettext_lazy("job"), context.headers, range(3)])


def call_in_atomic(context):
    with transaction.atomic():
        charge.call(1)


def call_in_fence(context):
    with context.fence():
        charge.call(1)


def call_on_a_thread():
    with ThreadPoolExecutor(1) as thread:
        thread.submit(copy_context().run, charge.call, 1).result(timeout=20)
        thread.submit(connections.close_all)


def call_on_a_thread_beside_a_block(context):
    with context.fence():
        call_on_a_thread()
    assert Effect.objects.exists()


def call_on_a_thread_beside_a_block_that_rolls_back(context):
    with suppress(KeyError), context.complete():
        call_on_a_thread()
        raise KeyError


@task(takes_context=True, backoff=AT_ONCE)
def checkout(context, name):
    globals()[name](context)
    if context.attempt == 1:
        raise ConnectionError
    return repr(CALLS[-1]) == repr(CALLS[-2])


@task(takes_context=True, backoff=AT_ONCE)
async def checkout_async(context):
    await charge_async.acall(1)
    await charge.acall(1)
    if context.attempt == 1:
        raise ConnectionError
    return CALLS[-2:] == CALLS[-4:-2]


REPEATED = ["call_plainly", "call_async_task", "call_with_other_types", "call_in_atomic", "call_in_fence"]


@pytest.fixture(autouse=True)
def _clear_calls():
    CALLS.clear()


def run(each, *args):
    result = each.enqueue(*args)
    if each.get_backend().has_workers:
        run_jobs(until_idle=True)
    result.refresh()
    return result.return_value


@pytest.mark.parametrize("backend", ["backend.PgQueueBackend", "testing.ImmediateBackend"])
@pytest.mark.parametrize("name", REPEATED)
def test_retry_gets_same_key_and_value(name, backend, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "BACKEND": f"django_pgqueue.{backend}"}}
    assert run(checkout, name)


@pytest.mark.parametrize(
    "name", ["call_on_a_thread_beside_a_block", "call_on_a_thread_beside_a_block_that_rolls_back"]
)
def test_value_from_another_thread_is_saved_after_the_block_that_locked_the_job(name):
    assert run(checkout, name)


@pytest.mark.django_db
@pytest.mark.parametrize("name", REPEATED)
def test_retry_gets_same_key_and_value_in_test_transaction(name):
    assert run(checkout, name)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_retry_in_worker_gets_same_key_and_value(harness, pool):
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
    for call in [*((checkout.module_path, name) for name in REPEATED), (checkout_async.module_path,)]:
        job_id = harness.enqueue(*call)
        harness.wait_state(job_id, "done")
        assert harness.job(job_id)["result"] is True


def call_in_changing_order(context):
    for order in [1, 2, 2] if context.attempt == 1 else [2, 2, 1]:
        charge.call(order)


def test_calls_are_identified_by_arguments_and_count():
    run(checkout, "call_in_changing_order")
    assert CALLS[3:] == [CALLS[1], CALLS[2], CALLS[0]]
    run(checkout, "call_in_changing_order")
    assert len({key for _, key, _ in CALLS}) == 6


def call_inside_once(context):
    context.once("deposit", charge.call)
    if context.attempt > 1:
        context.once("balance", charge.call)


def test_call_never_gets_key_or_value_of_skipped_call():
    run(checkout, "call_inside_once")
    (_, first_key, first_value), (_, key, value) = CALLS
    assert key != first_key
    assert value != first_value


@task(takes_context=True)
def use_context(context, use, orders):
    if use == "key":
        CALLS.append(context.idempotency_key)
    elif use == "once":
        context.once("pay", CALLS.append, 1)
    elif use == "aonce":
        async_to_sync(context.aonce)("pay", CALLS.append, 1)
    with context.fence():
        return orders.count()


@task
def call_with_queryset(use):
    return use_context.call(use, Queue.objects.none())


@pytest.mark.parametrize("use", ["key", "once", "aonce"])
def test_call_that_a_retry_cannot_recognize_fails_before_its_side_effect(use):
    result = call_with_queryset.enqueue(use)
    run_jobs()
    result.refresh()
    assert (result.status, CALLS) == ("FAILED", [])
    assert "use_context.call() has an argument" in result.errors[0].traceback
    assert call_with_queryset.call(use) == 0  # Nothing is retried outside a job.


def test_call_that_needs_no_key_accepts_any_argument():
    call_with_queryset.enqueue("fence")
    assert [attempt.value for attempt in run_jobs().done] == [0]


@task
def call_with_unstorable_value():
    open_client.call()


def test_value_that_is_not_json_fails_the_job_without_a_retry():
    result = call_with_unstorable_value.enqueue()
    run_jobs(until_idle=True)
    result.refresh()
    assert (result.status, result.attempts, CALLS) == ("FAILED", 1, [])
    assert "the return value of the once() function" in result.errors[0].traceback
    open_client.call()  # Outside a job, nothing is saved.
    assert type(CALLS[0][2]) is object


@task(takes_context=True)
def render(context):
    pdf, pages = context.once("pdf", bytes, b"%PDF"), context.once("pages", Counter, "aab")
    return f"{pdf!r} {type(pages).__name__}"


@task
def call_render():
    return render.call()


def test_value_is_converted_and_saved_like_the_jobs_own():
    assert run(call_render) == "'%PDF' dict"
    assert [effect.result for effect in Effect.objects.order_by("pk")] == ["%PDF", {"a": 2, "b": 1}]
    assert render.call() == "b'%PDF' Counter"


@task(takes_context=True, transactional=True)
def roll_back_call(context):
    pk = create_queue.call()
    if context.attempt == 1:
        raise ConnectionError
    return pk


def test_value_is_discarded_with_transaction_that_held_its_effect():
    assert run(roll_back_call) == Queue.objects.get(name="staff").pk


@task(takes_context=True)
def call_while_row_is_locked_and_after_completion(context):
    with context.complete(), ThreadPoolExecutor(1) as thread:
        thread.submit(copy_context().run, charge.call).result(timeout=20)
        thread.submit(connections.close_all)
    charge.call()
    return len(CALLS)


def test_call_runs_although_its_value_cannot_be_saved():
    assert run(call_while_row_is_locked_and_after_completion) == 2


@task
def double(number):
    return 2 * number


@task(takes_context=True, backoff=AT_ONCE)
def call_on_threads(context, how):
    with ThreadPoolExecutor(1) as thread:
        if how == "unseen":
            list(thread.map(charge.call, [1]))
        elif how == "copied":
            thread.submit(copy_context().run, charge.call, 1).result()
            thread.submit(connections.close_all)
            if context.attempt == 1:
                raise ConnectionError
            return CALLS[-1] == CALLS[-2]
        return [*thread.map(double.call, [1]), thread.submit(use_context.call, "fence", Counted()).result()]


class Counted:
    def count(self):
        return 3


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_call_on_a_thread_that_cannot_see_its_job_refuses_keys(harness, pool):
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
    unseen, copied, keyless = (call_on_threads.enqueue(how) for how in ["unseen", "copied", "keyless"])
    assert keyless.wait(timeout=20).return_value == [2, 3]
    assert copied.wait(timeout=20).return_value is True
    assert (unseen.wait(timeout=20).status, unseen.attempts) == ("FAILED", 1)
    assert "copy_context().run" in unseen.errors[0].traceback


def test_call_works_again_after_a_worker_in_this_process_has_stopped():
    call_command("runworker", "--batch", "--pool", "threads")
    charge.call(1)
    assert len(CALLS) == 1
