"""Tests for cleaning up database connections between jobs."""

import asyncio
import threading
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, connections, transaction
from django.tasks import TaskResultStatus

from django_pgqueue import Backoff, JobContext, task
from django_pgqueue.db.sessions import ConnectionTracker
from django_pgqueue.worker.isolation.connections import ConnectionCleaner
from testproject.shop.models import Order
from tests.worker.batches import run_worker

# Connections


@pytest.mark.parametrize("alias", ["default", "tenant"])
def test_transaction_left_open_by_job_is_closed_on_any_database_alias(
    alias: str, django_db_setup: None, django_db_blocker: Any
) -> None:
    left = []

    def body() -> None:
        cleaner = ConnectionCleaner(name="a job", sessions=ConnectionTracker())
        connections.databases[alias] = connections.databases["default"]
        connections[alias].set_autocommit(False)
        connections[alias].cursor().execute("SELECT 1")
        cleaner.clean_up_after_job()
        left.append(connections[alias].connection)
        cleaner.close()

    known = set(connections.databases)
    try:
        with django_db_blocker.unblock():
            thread = threading.Thread(target=body)
            thread.start()
            thread.join(60)
    finally:
        for created in set(connections.databases) - known:
            del connections.databases[created]
    assert left == [None]


NO_BACKOFF = Backoff(base=timedelta(0), cap=timedelta(0))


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


@task(max_attempts=2, backoff=NO_BACKOFF, takes_context=True)
def damage_and_fail(context: JobContext, name: str) -> None:
    DAMAGE[name]()
    raise ValueError(f"attempt {context.attempt}")


@task
def count_orders() -> int:
    return Order.objects.count()


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", DAMAGE)
def test_broken_connection_does_not_affect_next_job(name: str) -> None:
    bad, good = damage_and_fail.using(priority=1).enqueue(name), count_orders.enqueue()
    run_worker("--concurrency", "1")
    for result in (bad, good):
        result.refresh()
    assert (bad.status, bad.attempts) == (TaskResultStatus.FAILED, 2)
    assert ["attempt 1" in bad.errors[0].traceback, "attempt 2" in bad.errors[1].traceback] == [True, True]
    assert good.return_value == 0


# Executor threads, which outlive async jobs


def _set_schema() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET search_path TO elsewhere, public")


STATE_CHANGES = {
    left.__name__: left for left in (_set_schema, _leave_atomic_block_open, _leave_transaction_open)
}


@task
async def call_in_a_thread(name: str) -> None:
    await asyncio.to_thread(STATE_CHANGES[name])


@task
async def read_state_in_thread() -> list[Any]:
    def read_state() -> list[Any]:
        with connection.cursor() as cursor:
            cursor.execute("SHOW search_path")
            return [cursor.fetchone()[0], connection.in_atomic_block, connection.get_autocommit()]

    return await asyncio.to_thread(read_state)


@pytest.mark.slow
@pytest.mark.compat
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", STATE_CHANGES)
def test_connection_state_set_in_helper_thread_does_not_leak_to_next_job(name: str) -> None:
    call_in_a_thread.using(priority=1).enqueue(name)
    result = read_state_in_thread.enqueue()
    run_worker("--concurrency", "1")
    result.refresh()
    assert result.return_value == ['"$user", public', False, True]
