"""Tests that generators leaked by a job are closed on its thread before the next job starts."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_pgqueue import task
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
