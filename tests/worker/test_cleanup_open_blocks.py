"""What a failed job's exception would keep alive ends on the job's own thread, before the next one begins."""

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


def numbers(begun_by: int) -> Iterator[int]:
    try:
        with transaction.atomic():
            yield 1
    finally:
        ended.append((threading.get_ident() == begun_by, connection.in_atomic_block))


def fail_inside() -> None:
    found = numbers(threading.get_ident())
    for number in found:
        raise ValueError(number)


@task(max_attempts=1)
def leave_a_generator() -> None:
    fail_inside()


@task(max_attempts=1)
def leave_it_below_another_error() -> None:
    try:
        fail_inside()
    except ValueError as error:
        raise ExceptionGroup("several", [TypeError(), error]) from None


@task(max_attempts=1)
def leave_it_in_a_cycle() -> None:
    found = numbers(threading.get_ident())
    next(found)
    cycle = [found]
    cycle.append(cycle)  # type: ignore[arg-type]


@task(max_attempts=1)
async def leave_it_in_a_synchronous_part() -> None:
    await sync_to_async(fail_inside)()


@pytest.mark.parametrize(
    "left",
    [leave_a_generator, leave_it_below_another_error, leave_it_in_a_cycle, leave_it_in_a_synchronous_part],
    ids=lambda left: left.func.__name__,
)
def test_a_generator_inside_an_atomic_block_ends_on_the_thread_that_has_the_block(left: object) -> None:
    """On the loop's thread its end rolled back what that was writing, or waited for itself for ever."""
    ended.clear()
    left.enqueue()  # type: ignore[attr-defined]
    run_worker("--concurrency", "1")
    assert ended == [(True, False)]
