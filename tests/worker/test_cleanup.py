"""What a job leaves on its connections, and what the next job finds there."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, connections, transaction

from django_pgqueue import Backoff, JobContext, task
from django_pgqueue.compat import TaskResultStatus
from django_pgqueue.db.sessions import ConnectionTracker
from django_pgqueue.worker.cleanup import ConnectionCleaner
from testproject.shop.models import Order
from tests.worker.batches import run_worker

# Connections


@pytest.mark.parametrize("alias", ["default", "tenant"])
def test_the_first_connection_that_a_job_opens_is_cleaned_also_of_an_alias_that_it_made(
    alias: str, django_db_setup: None, django_db_blocker: Any
) -> None:
    """A transaction that a job leaves open does not stay. Report 69."""
    left = []

    def body() -> None:
        cleaning = ConnectionCleaner(name="a job", sessions=ConnectionTracker())
        connections.databases[alias] = connections.databases["default"]
        connections[alias].set_autocommit(False)
        connections[alias].cursor().execute("SELECT 1")
        cleaning.clean_up_after_job()
        left.append(connections[alias].connection)
        cleaning.close()

    known = set(connections.databases)
    try:
        with django_db_blocker.unblock():
            thread = threading.Thread(target=body)
            thread.start()
            thread.join(60)
    finally:
        for made in set(connections.databases) - known:
            del connections.databases[made]
    assert left == [None]


AT_ONCE = Backoff(base=timedelta(0), cap=timedelta(0))


def _swallow_bad_sql() -> None:
    with transaction.atomic():
        try:
            Order.objects.raw("SELECT nonsense")[0]
        except Exception:
            return


def _leave_aborted_transaction() -> None:
    transaction.set_autocommit(False)
    try:
        connection.cursor().execute("SELECT nonsense")
    except Exception:
        return


def _leave_transaction_open() -> None:
    transaction.set_autocommit(False)
    Order.objects.create(number="never committed", amount=1)


def _leave_atomic_block_open() -> None:
    transaction.atomic().__enter__()
    Order.objects.create(number="in a block", amount=1)


def _close() -> None:
    connection.close()


def _close_the_socket() -> None:
    connection.ensure_connection()
    connection.connection.close()


def _terminate() -> None:
    try:
        connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")
    except Exception:
        return


DAMAGE = {
    damage.__name__: damage
    for damage in (
        _swallow_bad_sql,
        _leave_aborted_transaction,
        _leave_transaction_open,
        _leave_atomic_block_open,
        _close,
        _close_the_socket,
        _terminate,
    )
}


@task(max_attempts=2, backoff=AT_ONCE, takes_context=True)
def damage_and_fail(context: JobContext, name: str) -> None:
    DAMAGE[name]()
    raise ValueError(f"attempt {context.attempt}")


@task
def count_orders() -> int:
    return Order.objects.count()


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", DAMAGE)
def test_a_damaged_connection_costs_its_job_an_attempt_and_the_next_job_nothing(name: str) -> None:
    """Report 35."""
    bad, good = damage_and_fail.using(priority=1).enqueue(name), count_orders.enqueue()
    run_worker("--concurrency", "1")
    for result in (bad, good):
        result.refresh()
    assert (bad.status, bad.attempts) == (TaskResultStatus.FAILED, 2)
    assert ["attempt 1" in bad.errors[0].traceback, "attempt 2" in bad.errors[1].traceback] == [True, True]
    assert good.return_value == 0


# Threads of async jobs, which outlive them


def _set_schema() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET search_path TO elsewhere, public")


LEFT = {left.__name__: left for left in (_set_schema, _leave_atomic_block_open, _leave_transaction_open)}


@task
async def call_in_a_thread(name: str) -> None:
    await asyncio.to_thread(LEFT[name])


@task
async def look_in_a_thread() -> list[Any]:
    def look() -> list[Any]:
        with connection.cursor() as cursor:
            cursor.execute("SHOW search_path")
            return [cursor.fetchone()[0], connection.in_atomic_block, connection.get_autocommit()]

    return await asyncio.to_thread(look)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", LEFT)
def test_what_an_async_job_leaves_on_a_thread_that_it_called_the_next_never_sees(name: str) -> None:
    call_in_a_thread.using(priority=1).enqueue(name)
    result = look_in_a_thread.enqueue()
    run_worker("--concurrency", "1")
    result.refresh()
    assert result.return_value == ['"$user", public', False, True]
