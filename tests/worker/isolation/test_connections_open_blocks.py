"""Tests that generators leaked by a job are closed on its thread before the next job starts, and no others."""

import asyncio
import gc
import inspect
import threading
import time
import traceback
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.worker.isolation.atomic_blocks import has_any_open_block
from testproject.shop.models import Order
from tests.support.job_thread import run_on_job_thread
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

ended: list[tuple[bool, bool]] = []


def yield_in_atomic(starting_thread: int) -> Iterator[int]:
    try:
        with transaction.atomic():
            yield 1
    finally:
        ended.append((threading.get_ident() == starting_thread, connection.in_atomic_block))


def fail_while_iterating() -> None:
    found = yield_in_atomic(threading.get_ident())
    for number in found:
        raise ValueError(number)


@task(max_attempts=1)
def leak_generator() -> None:
    fail_while_iterating()


@task(max_attempts=1)
def leak_generator_in_exception_group() -> None:
    try:
        fail_while_iterating()
    except ValueError as error:
        raise ExceptionGroup("several", [TypeError(), error]) from None


@task(max_attempts=1)
def leak_generator_in_cycle() -> None:
    found = yield_in_atomic(threading.get_ident())
    next(found)
    cycle = [found]
    cycle.append(cycle)  # type: ignore[arg-type]


@task(max_attempts=1)
def leak_generator_in_reported_error() -> None:
    try:
        fail_while_iterating()
    except ValueError as error:
        traceback.TracebackException.from_exception(error, capture_locals=True)  # As Sentry does.
        raise


@task(max_attempts=1)
async def leak_generator_in_sync_to_async() -> None:
    await sync_to_async(fail_while_iterating)()


@pytest.mark.slow
@pytest.mark.compat
@pytest.mark.parametrize(
    "left",
    [
        leak_generator,
        leak_generator_in_exception_group,
        leak_generator_in_cycle,
        leak_generator_in_reported_error,
        leak_generator_in_sync_to_async,
    ],
    ids=lambda left: left.func.__name__,
)
def test_generator_suspended_in_atomic_block_is_closed_on_job_thread(left: object) -> None:
    """Regression test: closing it on the worker loop's thread rolled back the loop's writes or deadlocked."""
    ended.clear()
    left.enqueue()  # type: ignore[attr-defined]
    run_worker("--concurrency", "1")
    assert ended == [(True, False)]


def test_generator_in_a_cycle_is_closed_although_another_thread_is_collecting() -> None:
    collecting = threading.Event()

    class SlowGarbage:
        def __del__(self) -> None:
            collecting.set()
            time.sleep(0.3)

    def collect() -> None:
        garbage = SlowGarbage()
        garbage.cycle = garbage  # type: ignore[attr-defined]
        del garbage
        gc.collect()

    def leak() -> None:
        collector.start()
        assert collecting.wait(10)
        leak_generator_in_cycle.func()

    ended.clear()
    collector = threading.Thread(target=collect)
    run_on_job_thread(leak)
    collector.join()
    assert ended == [(True, False)]


kept: list[Iterator[int]] = []


def keep_generator() -> None:
    kept.append(yield_in_atomic(0))
    next(kept[-1])


def transfer(between: Callable[[], object]) -> None:
    with transaction.atomic():
        Order.objects.create(number="debit", amount=1)
        between()
        Order.objects.create(number="credit", amount=1)


def get_orders() -> list[str]:
    return list(Order.objects.order_by("pk").values_list("number", flat=True))


@pytest.mark.compat
@pytest.mark.parametrize(
    "leak", [keep_generator, transaction.atomic(keep_generator)], ids=["alone", "nested"]
)
def test_generator_that_outlives_its_job_does_not_end_a_later_transaction(leak: Callable[[], None]) -> None:
    run_on_job_thread(leak, lambda: transfer(kept.clear))
    assert get_orders() == ["debit", "credit"]


def test_generator_that_outlives_its_job_does_not_end_a_transaction_of_another_thread() -> None:
    run_on_job_thread(keep_generator)
    transfer(kept.clear)
    assert get_orders() == ["debit", "credit"]


def test_generator_that_a_later_job_finishes_cannot_commit() -> None:
    def finish() -> None:
        with pytest.raises(transaction.TransactionManagementError, match="earlier job's generator"):
            list(kept.pop())

    run_on_job_thread(keep_generator, lambda: transfer(finish))
    assert get_orders() == ["debit", "credit"]


def test_decorated_function_can_run_on_two_threads_and_call_itself() -> None:
    @transaction.atomic
    def create(*steps: Callable[[], object]) -> None:
        Order.objects.create(number=str(Order.objects.count() + 10 * len(steps)), amount=1)
        for step in steps:
            step()

    def create_on_two_threads() -> None:
        with ThreadPoolExecutor(1) as executor:
            create(create, lambda: executor.submit(create).result())
            executor.submit(connections.close_all)

    run_on_job_thread(create_on_two_threads)
    assert get_orders() == ["20", "1", "0"]


def test_block_can_be_ended_with_keyword_arguments() -> None:
    def create() -> None:
        block = transaction.atomic()
        block.__enter__()
        Order.objects.create(number="1", amount=1)
        block.__exit__(exc_type=None, exc_value=None, traceback=None)

    run_on_job_thread(create)
    assert get_orders() == ["1"]


def test_block_that_another_instance_has_ended_is_not_left_open() -> None:
    """A pair of signal receivers can begin and end a transaction in this way."""

    def create() -> bool:
        transaction.atomic().__enter__()
        Order.objects.create(number="1", amount=1)
        transaction.atomic().__exit__(None, None, None)
        return has_any_open_block()

    assert run_on_job_thread(create) == [False]
    assert get_orders() == ["1"]


def test_decorated_function_that_began_before_the_guards_commits_after_a_job_has_called_it() -> None:
    block = transaction.atomic()
    inspect.unwrap(transaction.Atomic.__enter__)(block)
    try:
        Order.objects.create(number="1", amount=1)
        run_on_job_thread(block(Order.objects.exists))
        block.__exit__(None, None, None)
    finally:
        if connection.in_atomic_block:
            inspect.unwrap(transaction.Atomic.__exit__)(block, Exception, None, None)
    assert get_orders() == ["1"]


def parse_numbers() -> Generator[object, str]:
    reply: object = None
    while True:
        try:
            reply = int((yield reply))
        except ValueError as error:
            reply = error


parsers: list[Generator[object, str]] = []


@task(max_attempts=1)
def raise_error_of_parser() -> None:
    raise parsers[-1].send("bad")  # type: ignore[misc]


@pytest.mark.slow
@pytest.mark.compat
def test_generator_that_passes_its_error_to_a_job_keeps_running() -> None:
    parsers.append(parser := parse_numbers())
    next(parser)
    raise_error_of_parser.enqueue()
    run_worker("--concurrency", "1")
    assert parser.send("1") == 1


class ParsingClient:
    """Answers requests from a background coroutine, which passes each error to the caller and continues."""

    def __init__(self) -> None:
        self.requests: asyncio.Queue[tuple[str, asyncio.Future[int]]] = asyncio.Queue()
        self.background_task = asyncio.create_task(self.answer_requests())

    async def answer_requests(self) -> None:
        while True:
            text, reply = await self.requests.get()
            try:
                reply.set_result(int(text))
            except ValueError as error:
                reply.set_exception(error)


clients: list[ParsingClient] = []


@task(max_attempts=1)
async def parse_with_client(text: str) -> int:
    if not clients:
        clients.append(ParsingClient())
    reply: asyncio.Future[int] = asyncio.Future()
    clients[0].requests.put_nowait((text, reply))
    return await asyncio.wait_for(reply, 10)


@pytest.mark.slow
@pytest.mark.compat
def test_background_coroutine_that_passes_its_error_to_a_job_serves_later_jobs() -> None:
    """Clearing the traceback must not close the coroutine, or later jobs would hang."""
    clients.clear()
    for text in ("bad", "1"):
        parse_with_client.enqueue(text)
    run_worker("--concurrency", "1")
    assert list(Job.objects.order_by("pk").values_list("state", "result")) == [("failed", None), ("done", 1)]
